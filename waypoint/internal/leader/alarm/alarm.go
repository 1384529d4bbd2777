// Package alarm emits the events and log lines about limits, dropped messages and stalls.
//
// Each time that a problem occurs, it is reported once. The alarms are checked periodically, and one check emits a bounded number
// of events. After a failover, the shard's new leader may repeat an event, but an event about a limit is never lost. All methods
// must be called on the leader's loop.
//
// # Terms
//
// The Terms of package leader define epoch, loop, batch, feed, scan, suspended, low mark and stall.
//
//   - alarm: the state of a subscription that is at a limit or is stalled. An alarm is raised when that state begins, and cleared
//     when the state ends.
//   - size alarm, age alarm: the alarm for max-messages and max-bytes, and the alarm for max-age.
//   - reported: the alarm's event has been emitted. For a limit, a later batch (a Raft command) records that in the
//     subscription's status.
//   - budget: the number of events that a check may still emit (maxEvents).
package alarm

import (
	"cmp"
	"log/slog"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/posthouse/posthouse/raft/clustertime"
	"github.com/posthouse/posthouse/router/common/loglimit"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/leader/batch"
	"github.com/posthouse/posthouse/waypoint/internal/leader/metrics"
	"github.com/posthouse/posthouse/waypoint/internal/loop"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

const (
	// Interval is how often the alarms are checked.
	Interval = time.Second
	// dropReportInterval is how often dropped messages are reported.
	dropReportInterval = 10 * time.Second
	// maxEvents bounds the events of one check, because one message may take thousands of subscriptions to their limits.
	maxEvents = 200
	// minAgeAlarmClearDelay is the minimum time without a max-age drop before the age alarm clears.
	minAgeAlarmClearDelay = 10 * time.Minute
)

// Config is what the alarms of one epoch need. All fields are required.
type Config struct {
	Shard   uint32
	Machine *shard.Machine
	Raft    clustertime.Clock
	Now     func() time.Time // the loop's time
	Events  func(rpc.Event)  // must not block
	Log     *slog.Logger
	Metrics *metrics.Metrics
	// Counted returns the part of a backlog that counts toward the size limits. If isExact is false, the number of messages may
	// be too high.
	Counted       func(*shard.Cursor) (counted shard.Totals, isExact bool)
	HasSubscriber func(sub uint64) bool
}

// Alarms emits events and log lines when a subscription reaches a limit, falls below the limit again, or drops messages, so that
// operators do not have to poll.
type Alarms struct {
	cfg  Config
	size limitAlarm // max-messages and max-bytes
	age  limitAlarm // max-age

	nearLimit map[uint64]struct{} // the queues that this leader has reported as nearly full; see near.go

	grown   map[uint64]struct{}               // feeds with new messages since the last check
	dropped map[uint64]map[model.Cause]uint64 // the dropped messages that are not yet reported, by subscription and cause

	nextCheck, nextDropReport time.Time
}

// limitAlarm tracks the subscriptions that are at one kind of limit. The event is emitted first and persisted in the
// subscription's status afterwards, so a failover may repeat the event but never loses it.
type limitAlarm struct {
	raised     map[uint64]alarmState
	unreported []uint64        // subscriptions whose alarm is raised but has had no event yet
	unsaved    map[uint64]bool // by subscription, whether the next batch persists the alarm as raised or cleared

	flag     func(*shard.SubscriptionStatus) *bool
	cleared  func(sub uint64, limits model.Limits, backlog shard.Totals, lastRaised time.Time) bool
	describe func(cur *shard.Cursor) (name string, limit, used uint64, overflow string)
}

type alarmState struct {
	reported   bool
	wasBelow   bool // FellBelowLimit has been called since lastRaised, so the next check clears the alarm
	lastRaised time.Time
}

// New returns an Alarms that starts with the alarms that earlier leaders have reported and not cleared.
func New(cfg Config) *Alarms {
	now := cfg.Now()
	a := &Alarms{
		cfg: cfg, grown: map[uint64]struct{}{}, dropped: map[uint64]map[model.Cause]uint64{}, nextDropReport: now.Add(dropReportInterval),
		nearLimit: map[uint64]struct{}{},
	}
	// The size alarm clears when the backlog has fallen to the low mark (90%) of both limits. It stays raised while the
	// subscription is suspended, which means that it drops all new messages.
	a.size = limitAlarm{
		flag: func(s *shard.SubscriptionStatus) *bool { return &s.AtLimit },
		cleared: func(sub uint64, limits model.Limits, backlog shard.Totals, _ time.Time) bool {
			// Without a subscriber, the whole backlog normally counts toward the limits, so a backlog above the low mark keeps
			// the alarm raised. Return early in that case. There may be thousands of such subscriptions, and copying their
			// cursors for the exact test below in every check would be slow.
			if shard.AboveLowMark(limits, backlog) && !cfg.HasSubscriber(sub) {
				return false
			}
			cur, _ := cfg.Machine.Cursor(sub)
			counted, _ := cfg.Counted(&cur)
			return cur.SuspendCause == 0 && !shard.AboveLowMark(cur.SizeLimits(), counted)
		},
		describe: func(cur *shard.Cursor) (string, uint64, uint64, string) {
			name, limit, used := a.nearestLimit(cur)
			return name, limit, used, cur.Limits.Overflow.String()
		},
	}
	// The age alarm clears after a tenth of max-age without a drop, but no sooner than minAgeAlarmClearDelay: after 2.4 h if
	// max-age is 24 h, and after 10 min if it is 1 h. Clearing the alarm whenever the oldest message is young would be wrong.
	// With little traffic, the oldest remaining message is young after each drop, even if every message is eventually dropped.
	a.age = limitAlarm{
		flag: func(s *shard.SubscriptionStatus) *bool { return &s.AtMaxAge },
		cleared: func(_ uint64, limits model.Limits, _ shard.Totals, lastRaised time.Time) bool {
			return limits.MaxAge() == 0 || cfg.Now().Sub(lastRaised) >= max(limits.MaxAge()/10, minAgeAlarmClearDelay)
		},
		describe: func(cur *shard.Cursor) (string, uint64, uint64, string) {
			return model.CauseMaxAge.String(), uint64(cur.Limits.MaxAge() / time.Second), 0, ""
		},
	}
	a.size.restore(cfg.Machine.AtLimit(), now)
	a.age.restore(cfg.Machine.AtMaxAge(), now)
	return a
}

// restore initializes la with the subscriptions that earlier leaders have reported.
func (la *limitAlarm) restore(subs []uint64, now time.Time) {
	la.raised = map[uint64]alarmState{}
	la.unsaved = map[uint64]bool{}
	for _, sub := range subs {
		la.raised[sub] = alarmState{reported: true, lastRaised: now}
	}
}

func (la *limitAlarm) raise(sub uint64, now time.Time) {
	state, ok := la.raised[sub]
	if !ok {
		la.unreported = append(la.unreported, sub)
	}
	// The new state has wasBelow unset, because the backlog is at the limit again.
	la.raised[sub] = alarmState{reported: state.reported, lastRaised: now}
}

// LimitReached records that a subscription has reached max-messages or max-bytes, however briefly. A history, which retains an
// address's messages for replay, raises no alarm, because it is normally full.
func (a *Alarms) LimitReached(sub uint64) {
	if !a.cfg.Machine.Retains(sub) {
		a.size.raise(sub, a.cfg.Now())
	}
}

// RaiseIfFull calls LimitReached if a subscription is suspended, or has no room for another message of the average size in its
// feed t. RaiseIfFull ignores max-messages while Config.Counted may report too many messages.
func (a *Alarms) RaiseIfFull(cur *shard.Cursor, t *shard.Feed) {
	counted, isExact := a.cfg.Counted(cur)
	over := shard.Excess(cur.SizeLimits(), counted.Add(t.AverageMessage()))
	isFull := over.Bytes > 0 || (over.Messages > 0 && isExact)
	if isFull || cur.SuspendCause != 0 {
		a.LimitReached(cur.Sub)
	}
}

// FellBelowLimit makes the next check clear a subscription's size alarm, even if the backlog is above the low mark again by then.
// A call of LimitReached before that check keeps the alarm raised.
func (a *Alarms) FellBelowLimit(sub uint64) {
	if state, ok := a.size.raised[sub]; ok {
		state.wasBelow = true
		a.size.raised[sub] = state
	}
}

// AtLimit reports whether a subscription's size alarm is raised.
func (a *Alarms) AtLimit(sub uint64) bool {
	_, ok := a.size.raised[sub]
	return ok
}

// FeedGrew records that a feed (a message log) has new messages, so that the next check covers the subscriptions that read it.
func (a *Alarms) FeedGrew(feed uint64) { a.grown[feed] = struct{}{} }

// CountDropped records that a subscription has dropped n messages.
func (a *Alarms) CountDropped(sub uint64, cause model.Cause, n uint64) {
	if n == 0 || !cause.IsLoss() || a.cfg.Machine.Retains(sub) {
		return
	}
	a.cfg.Metrics.Dropped.WithLabelValues(cause.String()).Add(float64(n))
	if a.dropped[sub] == nil {
		a.dropped[sub] = map[model.Cause]uint64{}
	}
	a.dropped[sub][cause] += n
	switch cause {
	case model.CauseMaxMessages, model.CauseMaxBytes, model.CauseDisk:
		a.LimitReached(sub)
	case model.CauseMaxAge:
		a.age.raise(sub, a.cfg.Now())
	}
}

// Tick emits the events that are due.
func (a *Alarms) Tick() {
	now := a.cfg.Now()
	if !loop.Due(&a.nextCheck, now, Interval) {
		return
	}
	budget := maxEvents
	a.forgetDrainedQueues()
	for _, id := range slices.Sorted(maps.Keys(a.grown)) {
		if t, ok := a.cfg.Machine.Feed(id); ok {
			if budget > 0 && a.warnNearLimit(&t) {
				budget--
			}
			for _, sub := range a.cfg.Machine.FullSubscriptions(&t) {
				if cur, ok := a.cfg.Machine.Cursor(sub); ok {
					a.RaiseIfFull(&cur, &t)
				}
			}
		}
	}
	clear(a.grown)
	for _, la := range [...]*limitAlarm{&a.size, &a.age} {
		budget = a.reportRaised(la, budget)
		budget = a.reportCleared(la, budget)
	}
	if loop.Due(&a.nextDropReport, now, dropReportInterval) {
		a.reportDropped() // has its own budget of maxEvents
	}
	a.cfg.Metrics.Full.Set(float64(len(a.size.raised)))
}

// reportRaised emits up to budget events for newly raised alarms, and returns what is left of the budget.
func (a *Alarms) reportRaised(la *limitAlarm, budget int) int {
	for len(la.unreported) > 0 && budget > 0 {
		sub := la.unreported[0]
		la.unreported = la.unreported[1:]
		cur, exists := a.cfg.Machine.Cursor(sub)
		state, raised := la.raised[sub]
		if !exists || !Reportable(&cur) || !raised {
			continue
		}
		budget--
		e := a.cfg.newEvent(rpc.EventLimitReached, &cur)
		e.Limit, e.Max, e.Used, e.Overflow = la.describe(&cur)
		a.cfg.Log.Warn("a subscription has reached its limit", "subscription", e.Name, "id", e.Sub, "owner", e.Owner, "address", e.Address,
			"limit", e.Limit, "max", e.Max, "overflow", e.Overflow)
		a.cfg.Events(e)
		state.reported = true
		la.raised[sub] = state
		la.unsaved[sub] = true
	}
	if len(la.unreported) == 0 {
		la.unreported = nil
	}
	return budget
}

// reportCleared is like reportRaised for the alarms that have cleared.
func (a *Alarms) reportCleared(la *limitAlarm, budget int) int {
	for sub, state := range la.raised {
		backlog, limits, exists := a.cfg.Machine.Usage(sub)
		// Keep the alarm if its cause persists, or if this check has no budget left for the event that announces its end. The
		// alarm of a deleted subscription needs no event, and always ends.
		if exists && (budget <= 0 || (!state.wasBelow && !la.cleared(sub, limits, backlog, state.lastRaised))) {
			continue
		}
		delete(la.raised, sub)
		cur, exists := a.cfg.Machine.Cursor(sub)
		if !exists || !state.reported {
			// Emit nothing if the subscription is gone, or if no event announced the alarm in the first place.
			continue
		}
		la.unsaved[sub] = false
		if !Reportable(&cur) {
			continue
		}
		budget--
		e := a.cfg.newEvent(rpc.EventLimitCleared, &cur)
		e.Limit, e.Max, e.Used, _ = la.describe(&cur)
		a.cfg.Log.Info("a subscription is below its limit again",
			"subscription", e.Name, "id", e.Sub, "owner", e.Owner, "address", e.Address, "limit", e.Limit, "max", e.Max, "used", e.Used)
		a.cfg.Events(e)
	}
	return budget
}

// reportDropped reports the maxEvents subscriptions that have dropped the most. The other counts accumulate for a later report.
func (a *Alarms) reportDropped() {
	total := func(sub uint64) (sum uint64) {
		for _, n := range a.dropped[sub] {
			sum += n
		}
		return sum
	}
	subs := slices.SortedFunc(maps.Keys(a.dropped), func(x, y uint64) int {
		return cmp.Or(cmp.Compare(total(y), total(x)), cmp.Compare(x, y))
	})
	for _, sub := range subs[:min(maxEvents, len(subs))] {
		if cur, ok := a.cfg.Machine.Cursor(sub); ok && Reportable(&cur) {
			e := a.cfg.newEvent(rpc.EventDropped, &cur)
			e.Messages = total(sub)
			e.TotalDropped = cur.Dropped.Messages
			e.Causes = map[string]uint64{}
			for cause, n := range a.dropped[sub] {
				e.Causes[cause.String()] = n
			}
			a.cfg.Log.InfoContext(loglimit.Keep(), "a subscription has dropped messages",
				"subscription", e.Name, "id", e.Sub, "owner", e.Owner, "address", e.Address,
				"messages", e.Messages, "causes", e.Causes, "total", e.TotalDropped)
			// The log line above includes the messages that the subscriber itself has rejected. The event leaves them out, just
			// as they are left out of the gaps (reports of missed messages) that the subscriber gets.
			e.Causes = maps.Clone(e.Causes)
			delete(e.Causes, model.CauseRejected.String())
			e.Messages -= a.dropped[sub][model.CauseRejected]
			if e.Messages > 0 {
				a.cfg.Events(e)
			}
		}
		delete(a.dropped, sub)
	}
}

// Collect adds operations to the batch that record, in each subscription's status, which alarms have been reported or cleared.
func (a *Alarms) Collect(b *batch.Batch) {
	for _, la := range [...]*limitAlarm{&a.size, &a.age} {
		for sub, raised := range la.unsaved {
			if cur, ok := a.cfg.Machine.Cursor(sub); ok && *la.flag(&cur.Status) != raised {
				*la.flag(b.EditStatus(&cur)) = raised
			}
		}
		clear(la.unsaved)
	}
}

func (c *Config) newEvent(kind rpc.EventKind, cur *shard.Cursor) rpc.Event {
	return rpc.Event{
		Time: clustertime.WallNow(c.Raft), Kind: kind, Sub: cur.Sub, Name: cur.Name, Owner: cur.Owner, Address: cur.Address, Shard: c.Shard,
	}
}

// Reportable reports whether events may be emitted for a subscription. Removed subscriptions and subscriptions to system
// addresses (which start with "$") are excluded. Events are themselves published to a system address, so a full subscription to
// that address would otherwise cause events forever.
func Reportable(cur *shard.Cursor) bool {
	return !cur.Status.Removed && !strings.HasPrefix(cur.Address, "$")
}

// nearestLimit returns the size limit that has just dropped messages, or else the size limit of which the backlog uses the larger
// fraction.
func (a *Alarms) nearestLimit(cur *shard.Cursor) (name string, limit, used uint64) {
	l := cur.SizeLimits()
	backlog, _ := a.cfg.Counted(cur)
	nearest, _, _ := cur.NearestSizeLimit(backlog)
	messagesAreNearer := nearest == model.CauseMaxMessages
	// Prefer the limit that caused more of the unreported drops. The backlog may have shrunk since those drops, so its current
	// size can point to the wrong limit.
	drops := a.dropped[cur.Sub]
	if byMessages, byBytes := drops[model.CauseMaxMessages], drops[cur.BytesCause()]; byMessages != byBytes {
		messagesAreNearer = byMessages > byBytes
	}
	if messagesAreNearer {
		return model.CauseMaxMessages.String(), l.MaxMessages, backlog.Messages
	}
	return cur.BytesCause().String(), l.MaxBytes, backlog.Bytes
}
