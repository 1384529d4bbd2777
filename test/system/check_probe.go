package system

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// expiryLag is how long a leader may take to drop a message whose lifetime has ended.
const expiryLag = 100 * time.Millisecond

// G6, G17: after each step, a probe has exactly the messages, drops and gaps of the model.
func (c checker) probeFollowsTheModel(p *probe) {
	b := newBacklogModel(p.limits)
	var consumed []period // while the probe had a consumer
	for i, step := range p.steps {
		b.observed = step.arrivals
		b.advance(step.acted.began)
		acting := step.acted
		if step.action == doDetach {
			acting = acting.extended(probeBeat) // the leader drops the excess at its next tick
		}
		mayRepeatGap := !b.isAttached && b.gaps.mayRepeat()
		isPredictable := !b.hasDeadlineNear(acting) && !mayRepeatGap
		if step.action == doGrant && !b.isAttached {
			consumed = append(consumed, period{step.acted.began, never})
		}
		if step.action == doDetach {
			consumed[len(consumed)-1].ended = step.observed.ended
		}
		differences := b.apply(step)
		isPredictable = isPredictable && !b.hasDeadlineNear(step.observed)
		b.advance(step.observed.began)
		b.trimKept()
		if !isPredictable || b.isUncertain {
			return
		}
		if !step.isUnobserved {
			differences = append(differences, b.compare(step)...)
		}
		if len(differences) == 0 {
			c.report.ProbeSteps++
			continue
		}
		if !c.allows(c.probeException(p, step, consumed)) {
			c.violation(p.describe(i, differences))
		}
		return // the later steps begin from another state than the model's
	}
}

// describe returns the report of a probe that differs from the model after one of its steps.
func (p *probe) describe(last int, differences []string) string {
	limits, _ := p.limits.MarshalJSON()
	text := fmt.Sprintf("G6: the probe %s differs from the model:\n    %s\n    queue=%t crowd=%t limits=%s",
		p.name, strings.Join(differences, "\n    "), p.isQueue, p.hasCrowd, limits)
	for _, step := range p.steps[:last+1] {
		text += fmt.Sprintf("\n      %v: %d messages, dropped %v", step, step.status.Messages, step.status.Causes)
	}
	return text
}

// hasDeadlineNear reports whether a message may or may not have expired within a period. That follows a slow step.
func (b *backlogModel) hasDeadlineNear(within period) bool {
	return slices.ContainsFunc(b.deadlines(), func(deadline period) bool {
		return period{deadline.began - clockTolerance, deadline.ended + expiryLag}.overlaps(within)
	})
}

// apply takes a step on the model, and returns how the outcomes of its publishes differ.
func (b *backlogModel) apply(step *probeStep) (differences []string) {
	publish := func(messages ...*probeMessage) {
		if want := b.publish(step.acted, step.action == doCommit, messages...); messages[0].isAccepted != want {
			differences = append(differences, fmt.Sprintf("message %v: got accepted=%t, want %t", messages[0], !want, want))
		}
	}
	switch step.action {
	case doPublish, doBurst:
		for _, m := range step.messages {
			publish(m)
		}
	case doCommit:
		publish(step.messages...)
	case doGrant:
		b.grant(step.credit)
	case doAccept:
		b.settle(len(step.messages), accepted)
	case doReject:
		b.settle(len(step.messages), rejected)
	case doDetach:
		b.detach()
	case doSetLimits:
		b.setLimits(step.limits)
	case doResume:
		b.reopen()
	case doRedeliver:
		b.redeliver(step.acted)
	case doPurge:
		b.purge()
	case doEdit:
		// After an edit, as after a failover, a backlog that has been full rejects publishes until it has fallen to the low mark.
		mayBeginToReject := b.limits.Overflow == model.OverflowReject && b.closedBy == "" && b.isAboveLowMark()
		b.isUncertain = b.isUncertain || mayBeginToReject
	case doSeek:
		differences = b.compareSeek(step)
	case doWait:
	}
	return differences
}

// compare returns how an observation differs from the model.
func (b *backlogModel) compare(step *probeStep) (differences []string) {
	expect := func(what string, got, want any) {
		if got, want := fmt.Sprint(got), fmt.Sprint(want); got != want {
			differences = append(differences, fmt.Sprintf("%s: got %s, want %s", what, got, want))
		}
	}
	b.eraseOutdated(step)

	listEntry := func(e *entry) string { return listed(e.id, e.isInFlight && e.cause == "", e.cause) }
	listPeeked := func(m peeked) string { return listed(m.id, m.isInFlight, m.cause) }
	expect("backlog", mapped(step.backlog, listPeeked), mapped(b.entries, listEntry))
	expect("kept messages", mapped(step.kept, listPeeked), mapped(b.kept, listEntry))
	expect("deliveries", mapped(step.arrivals, probeArrival.String), b.expectedArrivals(step.arrivals))
	b.arrivals = nil
	b.gaps.endStep()

	s := step.status
	expect("messages", s.Messages, len(b.entries))
	expect("bytes", s.Bytes, sizeOf(b.entries))
	expect("enqueued", s.Enqueued, b.enqueued)
	expect("acknowledged", s.Acknowledged, b.acknowledged)
	expect("redelivered", s.Redelivered, b.redelivered)
	expect("dropped", s.Causes, b.dropped)
	expect("unreported", s.Unreported, len(b.gaps.unacknowledged)+len(b.gaps.skipped))
	if possible := b.limitStates(step); !slices.Contains(possible, limitStateOf(s)) {
		expect("state", limitStateOf(s), strings.Join(possible, " or "))
	}
	return differences
}

// limitStateOf returns the first blocked reason of a backlog, if that is about its limits, and otherwise "none".
func limitStateOf(s admin.Subscription) string {
	if s.Summary().Blocked == "dropping" && strings.Contains(s.BlockedReasons[0].Text, "dead-letter address") {
		return "none" // messages were rejected or have expired, which is reported only if no limit applies
	}
	if first := s.Summary().Blocked; slices.Contains([]string{"suspended", "rejecting", "dropping", "full"}, first) {
		return first
	}
	return "none"
}

// limitStates returns the states that the status may give after a step (G18); see deploy/docs/guides/limits.md.
func (b *backlogModel) limitStates(step *probeStep) (possible []string) {
	rejects := b.limits.Overflow == model.OverflowReject
	const overhead = 64 // what max-bytes counts in addition to a message's size
	emptyMessage := &entry{probeMessage: &probeMessage{size: overhead}}
	hasJustOverflowed := slices.ContainsFunc(b.kept, func(e *entry) bool {
		return e.cause == "max-messages" && e.droppedAt >= step.acted.began
	})
	stillDoesNotFit := func(r rejection) bool { return rejects && b.exceeded(r.entries...) != "" }
	hasJustRejected := slices.ContainsFunc(b.rejections, func(r rejection) bool {
		return r.wasOpen && r.at >= step.acted.began && stillDoesNotFit(r)
	})
	switch {
	case b.closedBy == "suspended":
		return []string{"suspended"}
	case rejects && (b.closedBy != "" || b.exceeded(emptyMessage) != ""):
		return []string{"rejecting"}
	case hasJustRejected:
		return []string{"rejecting"}
	case rejects && b.isFull():
		// The state depends on whether the backlog has rejected a publish since it became full, which the model does not record.
		possible = []string{"full", "rejecting"}
	case b.closedBy != "", b.isFull() && hasJustOverflowed:
		return []string{"dropping"}
	case b.isFull():
		possible = []string{"full"}
	default:
		possible = []string{"none"}
	}
	if slices.ContainsFunc(b.rejections, stillDoesNotFit) {
		// An earlier rejection counts for up to a minute.
		possible = append(possible, "rejecting")
	}
	// An earlier drop counts for up to a minute.
	for _, cause := range []string{"max-messages", "max-bytes", "max-age", "limit-in-flight", "suspended"} {
		if b.dropped[cause] > 0 {
			return append(possible, "dropping")
		}
	}
	return possible
}

// eraseOutdated applies keep-dropped. The drop log has one time for each run of drops, which is that of its last drop. So a
// message may stay for as long as any later drop does, and within that time the model follows the observation.
func (b *backlogModel) eraseOutdated(step *probeStep) {
	keepTime := b.keepTime()
	if keepTime == 0 {
		return
	}
	var lastDrop moment
	for _, e := range b.kept {
		lastDrop = max(lastDrop, e.loggedAt)
	}
	// Some drops wait for the leader's next tick.
	allAreOutdated := step.observed.began > lastDrop+probeBeat+keepTime
	b.kept = slices.DeleteFunc(b.kept, func(e *entry) bool {
		isListed := slices.ContainsFunc(step.kept, func(m peeked) bool { return m.id == e.id })
		return allAreOutdated || (step.observed.ended >= e.droppedAt+keepTime && !isListed)
	})
}

// listed describes a message in a list, such as "7", "7:in-flight" or "7:max-bytes".
func listed(id uint64, isInFlight bool, cause string) string {
	switch {
	case isInFlight:
		return fmt.Sprint(id, ":in-flight")
	case cause != "":
		return fmt.Sprint(id, ":", cause)
	}
	return fmt.Sprint(id)
}

func (a probeArrival) String() string {
	if a.gap == nil {
		return fmt.Sprint(a.id)
	}
	return fmt.Sprintf("%d:gap(%d of %d, %v)", a.id, a.gap.messages, a.gap.total, a.gap.causes)
}

// expectedArrivals describes the deliveries of the model. Causes that the product may estimate are taken from those observed.
func (b *backlogModel) expectedArrivals(observed []probeArrival) (all []string) {
	for i, a := range b.arrivals {
		arrival := probeArrival{id: a.entry.id}
		if len(a.reported) > 0 {
			arrival.gap = &gap{messages: uint64(len(a.reported)), total: a.total, causes: map[string]uint64{}}
			for _, e := range a.reported {
				arrival.gap.causes[e.cause]++
			}
			if a.hasEstimatedCauses && i < len(observed) && observed[i].gap != nil && observed[i].gap.causesAddUp() {
				arrival.gap.causes = observed[i].gap.causes
			}
		}
		all = append(all, arrival.String())
	}
	return all
}

func mapped[T, U any](items []T, f func(T) U) (all []U) {
	for _, item := range items {
		all = append(all, f(item))
	}
	return all
}
