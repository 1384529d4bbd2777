package system

import (
	"cmp"
	"slices"
	"time"

	"github.com/posthouse/posthouse/router/common/model"
)

// backlogModel is what deploy/docs/guides/limits.md and guides/drops.md say about one backlog with at most one consumer.
// It shares no code with the product, and stores one message at a time.
type backlogModel struct {
	limits model.Limits
	now    moment

	entries []*entry // the backlog, oldest first
	kept    []*entry // the dropped messages that can be recovered, oldest first
	// closedBy is the cause for which the backlog drops or rejects new messages. It is empty while the backlog takes them.
	closedBy string
	// rejections has the publishes and transactions that did not fit, oldest first.
	rejections []rejection

	positions    int // how many messages and copies have been offered to the backlog
	enqueued     uint64
	acknowledged uint64
	redelivered  uint64
	dropped      map[string]uint64 // by cause

	isAttached bool
	credit     int
	unsettled  []*entry // at the consumer, in the order delivered
	gaps       gapModel
	// isUncertain is set when the result depends on the exact time of an expiry. The model then says nothing more.
	isUncertain bool
	arrivals    []expectedArrival // since the last observation
	observed    []probeArrival    // the real deliveries of the same time; see gapEntry.isPending
}

// rejection is a publish or a transaction that did not fit into the backlog.
type rejection struct {
	entries []*entry // its messages, up to the first that did not fit
	at      moment
	wasOpen bool // the backlog was not yet rejecting every publish
}

// entry is a message at one position of a backlog. A redelivered copy is another entry of the same message.
type entry struct {
	*probeMessage
	position   int
	stored     period
	expires    period // by its time to live; zero without one
	isInFlight bool

	cause     string // why it was dropped
	droppedAt moment
	loggedAt  moment // when it entered the drop log; never while the backlog is still skipping messages
}

type expectedArrival struct {
	entry    *entry
	reported []*entry // the drops that its gap counts
	total    uint64   // of its gap
	// hasEstimatedCauses is set if the gap covers only a part of the unacknowledged drops. The product does not record
	// the order of the causes within a range, so it may estimate the causes of that part.
	hasEstimatedCauses bool
}

func newBacklogModel(limits model.Limits) *backlogModel {
	return &backlogModel{limits: limits, dropped: map[string]uint64{}}
}

func sizeOf(entries []*entry) (bytes uint64) {
	for _, e := range entries {
		bytes += e.size
	}
	return bytes
}

func (b *backlogModel) inFlight() []*entry {
	return slices.DeleteFunc(slices.Clone(b.entries), func(e *entry) bool { return !e.isInFlight })
}

func (b *backlogModel) waiting() []*entry {
	return slices.DeleteFunc(slices.Clone(b.entries), func(e *entry) bool { return e.isInFlight })
}

// usableCredit returns how many more messages the consumer has credit and window for.
func (b *backlogModel) usableCredit() int {
	const defaultWindow = 1000
	window := int(cmp.Or(b.limits.MaxInFlight, defaultWindow))
	return max(min(b.credit, window-len(b.inFlight())), 0)
}

// counted returns what max-messages would count if the backlog had some more messages.
func (b *backlogModel) counted(more int) uint64 {
	if b.limits.Overflow == model.OverflowReject {
		return uint64(len(b.entries) + more)
	}
	return uint64(max(len(b.waiting())+more-b.usableCredit(), 0))
}

// exceeded returns the limit that the backlog would exceed with further entries, or "" if they fit.
func (b *backlogModel) exceeded(more ...*entry) string {
	switch l := b.limits; {
	case l.MaxMessages > 0 && b.counted(len(more)) > l.MaxMessages:
		return "max-messages"
	case l.MaxBytes > 0 && sizeOf(b.entries)+sizeOf(more) > l.MaxBytes:
		return "max-bytes"
	}
	return ""
}

// lowMark returns the size at which a full backlog takes messages again.
func lowMark(limit uint64) uint64 { return limit * 9 / 10 }

func (b *backlogModel) isAboveLowMark() bool {
	l := b.limits
	hasTooMany := l.MaxMessages > 0 && b.counted(0) > lowMark(l.MaxMessages)
	isTooLarge := l.MaxBytes > 0 && sizeOf(b.entries) > lowMark(l.MaxBytes)
	return hasTooMany || isTooLarge
}

func (b *backlogModel) isAtLimit() bool {
	l := b.limits
	return (l.MaxMessages > 0 && b.counted(0) >= l.MaxMessages) || (l.MaxBytes > 0 && sizeOf(b.entries) >= l.MaxBytes)
}

// isFull reports whether the backlog has no room for a message of its average size.
func (b *backlogModel) isFull() bool {
	average := &probeMessage{size: sizeOf(b.entries) / uint64(max(len(b.entries), 1))}
	return b.exceeded(&entry{probeMessage: average}) != ""
}

func (b *backlogModel) neverFits(e *entry) bool {
	return b.limits.MaxBytes > 0 && e.size > b.limits.MaxBytes
}

// publish offers one message, or those of a transaction, and reports whether they are accepted.
func (b *backlogModel) publish(stored period, isTransaction bool, messages ...*probeMessage) (isAccepted bool) {
	var offered []*entry
	for _, m := range messages {
		e := &entry{probeMessage: m, stored: stored}
		if m.ttl > 0 {
			e.expires = period{stored.began + m.ttl, stored.ended + m.ttl}
		}
		offered = append(offered, e)
	}
	defer b.settleDown()
	// If this publish makes an expired message the oldest, the leader may drop that before or after the next publish.
	mayUncoverExpired := b.limits.Overflow == model.OverflowDropOldest && slices.ContainsFunc(b.waiting(), b.hasExpired)
	b.isUncertain = b.isUncertain || mayUncoverExpired
	if b.limits.Overflow == model.OverflowReject && !b.admits(offered, isTransaction) {
		return false
	}
	for _, e := range offered {
		b.add(e)
	}
	if b.limits.Overflow == model.OverflowReject && b.isAtLimit() {
		b.closedBy = "limit"
	}
	return true
}

// admits reports whether a backlog with the overflow reject takes all the offered entries.
func (b *backlogModel) admits(offered []*entry, isTransaction bool) bool {
	if b.exceeded(offered...) == "" {
		return b.closedBy == ""
	}
	fitting := 0
	for b.exceeded(offered[:fitting+1]...) == "" {
		fitting++
	}
	b.rejections = append(b.rejections, rejection{entries: offered[:fitting+1], at: b.now, wasOpen: b.closedBy == ""})
	// The refusal of a transaction or of a message that is too large does not show that the backlog is full.
	if !isTransaction && !b.neverFits(offered[0]) {
		b.closedBy = "limit"
	}
	return false
}

// add appends an entry, or drops it if the backlog does not take it.
func (b *backlogModel) add(e *entry) {
	b.positions++
	e.position = b.positions
	b.enqueued++
	keepsOldest := b.limits.Overflow == model.OverflowDropNewest || b.limits.Overflow == model.OverflowSuspend
	if keepsOldest && b.closedBy == "" && !b.neverFits(e) {
		b.close(b.exceeded(e))
	}
	switch {
	case b.closedBy != "":
		b.drop(e, b.closedBy)
	case b.neverFits(e):
		b.drop(e, "max-bytes")
	default:
		b.entries = append(b.entries, e)
	}
}

// close makes the backlog drop new messages, unless limit is empty.
func (b *backlogModel) close(limit string) {
	b.closedBy = limit
	if limit != "" && b.limits.Overflow == model.OverflowSuspend {
		b.closedBy = "suspended"
	}
}

// settleDown does all that follows from a change: it enforces the limits, reopens the backlog, and delivers.
func (b *backlogModel) settleDown() {
	// The leader checks expiry and size limits at different times, so either may drop an expired message from a full backlog.
	hasTwoCauses := b.exceeded() != "" && b.limits.Overflow != model.OverflowReject && slices.ContainsFunc(b.waiting(), b.hasExpired)
	b.isUncertain = b.isUncertain || hasTwoCauses
	b.expire()
	b.enforceSizeLimits()
	b.reopenAtLowMark()
	for b.usableCredit() > 0 && len(b.waiting()) > 0 {
		e := b.waiting()[0]
		e.isInFlight = true
		b.credit--
		b.unsettled = append(b.unsettled, e)
		b.arrivals = append(b.arrivals, b.gaps.deliver(e, b.observedGap()))
		b.expire() // another message is now the oldest that waits
		b.reopenAtLowMark()
	}
	b.pruneKept()
}

// observedGap returns how many drops the next delivery has really reported.
func (b *backlogModel) observedGap() int {
	if next := len(b.arrivals); next < len(b.observed) && b.observed[next].gap != nil {
		return int(b.observed[next].gap.messages)
	}
	return 0
}

func (b *backlogModel) reopenAtLowMark() {
	if b.limits.Overflow != model.OverflowSuspend && !b.isAboveLowMark() {
		b.reopen()
	}
}

func (b *backlogModel) reopen() {
	// The drop log records the skipped messages only now, so keep-dropped counts from here.
	for _, e := range b.gaps.skipped {
		e.loggedAt = b.now
	}
	b.closedBy = ""
	b.gaps.reopen()
}

// enforceSizeLimits drops what the backlog has beyond max-messages and max-bytes.
func (b *backlogModel) enforceSizeLimits() {
	if b.limits.Overflow == model.OverflowReject {
		return // it never drops what it has accepted
	}
	for limit := b.exceeded(); limit != ""; limit = b.exceeded() {
		candidates, cause := b.waiting(), limit
		if len(candidates) == 0 {
			candidates, cause = b.inFlight(), "limit-in-flight"
		}
		victim := candidates[0]
		if b.limits.Overflow != model.OverflowDropOldest {
			victim = candidates[len(candidates)-1]
		}
		b.drop(victim, cause)
		if b.limits.Overflow == model.OverflowSuspend {
			b.close(limit) // no message may follow a loss until an operator has decided
		}
	}
}

// drop removes an entry, if the backlog has it, and records the loss.
func (b *backlogModel) drop(e *entry, cause string) {
	isSkipped := b.closedBy != "" && !slices.Contains(b.entries, e)
	b.remove(e)
	e.cause = cause
	e.droppedAt = b.now
	e.loggedAt = b.now
	if isSkipped {
		e.loggedAt = never
	}
	b.dropped[cause]++
	b.gaps.returned(e)
	if cause != "rejected" {
		b.gaps.add(e, isSkipped)
	}
	if b.limits.KeepDroppedMS != model.Off {
		b.kept = append(b.kept, e)
		slices.SortFunc(b.kept, func(x, y *entry) int { return x.position - y.position })
	}
}

func (b *backlogModel) remove(e *entry) {
	b.entries = slices.DeleteFunc(b.entries, func(other *entry) bool { return other == e })
}

func (b *backlogModel) isOverAge(e *entry) bool {
	return b.limits.MaxAgeMS > 0 && b.now >= e.stored.began+b.limits.MaxAge()
}

func (b *backlogModel) hasExpired(e *entry) bool { return e.ttl > 0 && b.now >= e.expires.began }

// expire applies max-age to all messages, and a time to live to the oldest message that waits.
func (b *backlogModel) expire() {
	hadWaitingMessages := len(b.waiting()) > 0
	for _, e := range slices.Concat(b.waiting(), b.inFlight()) {
		switch {
		case b.isOverAge(e) && e.isInFlight:
			// The messages of one step expire milliseconds apart, so the freed window may have let a later one through.
			b.isUncertain = b.isUncertain || (b.credit > 0 && hadWaitingMessages)
			b.drop(e, "limit-in-flight")
		case b.isOverAge(e):
			b.drop(e, "max-age")
		}
	}
	for _, e := range b.waiting() {
		if !b.hasExpired(e) {
			break
		}
		b.drop(e, "expired")
	}
}

// deadlines returns the periods within which the entries of the backlog, or the kept ones, reach the end of a lifetime.
func (b *backlogModel) deadlines() (all []period) {
	for _, e := range slices.Concat(b.entries, b.kept) {
		if age := b.limits.MaxAge(); age > 0 {
			all = append(all, period{e.stored.began + age, e.stored.ended + age})
		}
		if e.ttl > 0 {
			all = append(all, e.expires)
		}
	}
	return all
}

// advance lets time pass, and stops at each deadline on the way.
func (b *backlogModel) advance(to moment) {
	deadlines := b.deadlines()
	slices.SortFunc(deadlines, func(x, y period) int { return cmp.Compare(x.began, y.began) })
	for _, deadline := range append(deadlines, period{to, to}) {
		if deadline.began > b.now && deadline.began <= to {
			b.now = deadline.began
			delivered := len(b.arrivals)
			b.settleDown()
			// The consumer may have got a message that expired a moment later instead.
			b.isUncertain = b.isUncertain || len(b.arrivals) > delivered
		}
	}
}

// pruneKept erases the kept messages that are past max-age or their time to live.
func (b *backlogModel) pruneKept() {
	b.kept = slices.DeleteFunc(b.kept, func(e *entry) bool { return b.isOverAge(e) || b.hasExpired(e) })
}

// trimKept erases the kept messages beyond keep-dropped-bytes, as the leader does once per tick. Rejected messages go last.
func (b *backlogModel) trimKept() {
	for b.limits.KeepDroppedBytes > 0 && sizeOf(b.kept) > b.limits.KeepDroppedBytes {
		i := max(slices.IndexFunc(b.kept, func(e *entry) bool { return e.cause != "rejected" }), 0)
		b.kept = slices.Delete(b.kept, i, i+1)
	}
}

// keepTime returns the value of keep-dropped, or 0 if no message of a probe can reach it.
func (b *backlogModel) keepTime() time.Duration {
	if b.limits.KeepDroppedMS == model.Off {
		return 0
	}
	return b.limits.KeepDropped()
}

func (b *backlogModel) grant(credit int) {
	b.isAttached = true
	b.credit += credit
	b.settleDown()
}

// settle gives an outcome to the consumer's oldest deliveries.
func (b *backlogModel) settle(count int, result outcome) {
	settled := b.unsettled[:min(count, len(b.unsettled))]
	b.unsettled = b.unsettled[len(settled):]
	for _, e := range settled {
		switch {
		case e.cause != "":
			// The message was dropped in flight, so its outcome has no effect.
		case result == rejected:
			b.drop(e, "rejected")
		default:
			b.remove(e)
			b.acknowledged++
			b.gaps.accepted(e)
		}
	}
	b.settleDown()
}

func (b *backlogModel) detach() {
	b.isAttached = false
	b.credit = 0
	b.unsettled = nil
	for _, e := range b.entries {
		e.isInFlight = false
	}
	b.gaps.detach()
	b.settleDown()
}

func (b *backlogModel) setLimits(change model.Limits) {
	b.limits = withSizeLimits(b.limits, change)
	if b.limits.Overflow == model.OverflowReject && b.isAtLimit() {
		b.closedBy = "limit"
	}
	b.settleDown()
}

func (b *backlogModel) purge() {
	for _, e := range slices.Clone(b.entries) {
		b.drop(e, "operator")
	}
	b.settleDown()
}

// redeliver appends copies of the kept messages, as far as they fit without dropping or rejecting anything.
func (b *backlogModel) redeliver(stored period) {
	defer b.settleDown()
	// Only an observation tells the model whether a message is still kept after keep-dropped; see eraseOutdated.
	mayBeErased := func(e *entry) bool { return b.keepTime() > 0 && stored.ended >= e.droppedAt+b.keepTime() }
	b.isUncertain = b.isUncertain || slices.ContainsFunc(b.kept, mayBeErased)
	room := b.limits
	if room.Overflow == model.OverflowReject || room.Overflow == model.OverflowSuspend {
		// The next publish must still fit.
		room.MaxMessages = cmp.Or(lowMark(room.MaxMessages), room.MaxMessages)
		room.MaxBytes = lowMark(room.MaxBytes)
	}
	for _, original := range slices.Clone(b.kept) {
		if b.neverFits(original) {
			continue
		}
		hasTooMany := room.MaxMessages > 0 && uint64(len(b.entries)) >= room.MaxMessages
		isTooLarge := room.MaxBytes > 0 && sizeOf(b.entries)+original.size > room.MaxBytes
		isFull := len(b.entries) > 0 && (hasTooMany || isTooLarge)
		if isFull || b.closedBy != "" {
			return
		}
		b.kept = slices.DeleteFunc(b.kept, func(e *entry) bool { return e == original })
		b.redelivered++
		b.add(&entry{probeMessage: original.probeMessage, stored: stored, expires: original.expires})
	}
}

// gapModel says which drops each delivery reports; see "Gaps" in deploy/docs/guides/limits.md.
type gapModel struct {
	unacknowledged []*gapEntry // in the order dropped
	acknowledged   uint64
	// lastCleared is the value of acknowledged when the subscriber had last acknowledged every drop.
	lastCleared uint64
	// skipped holds the messages that a closed backlog has dropped. They come after all that the backlog holds, so they are
	// reported once it takes messages again.
	skipped []*entry
}

// gapEntry is one drop that the subscriber has not acknowledged.
type gapEntry struct {
	dropped     *entry
	carrier     *entry // the delivery in flight that reports the drop, or nil
	isAccepted  bool   // its carrier was accepted, but that of an earlier drop was not
	wasReported bool   // on the present link
	// isPending marks a drop that takes a command of its own: an expiry, or the end of skipping. That command races with the
	// deliveries of the same step, so each of them may or may not report the drop.
	isPending bool
}

func (g *gapModel) add(e *entry, isSkipped bool) {
	if isSkipped {
		g.skipped = append(g.skipped, e)
	} else {
		g.unacknowledged = append(g.unacknowledged, &gapEntry{dropped: e, isPending: e.cause == "expired"})
	}
}

func (g *gapModel) reopen() {
	for _, e := range g.skipped {
		g.unacknowledged = append(g.unacknowledged, &gapEntry{dropped: e, isPending: true})
	}
	g.skipped = nil
}

// deliver gives a delivery the first consecutive drops that no other delivery carries. observed is how many drops the real
// delivery has reported, which decides whether it gets those that are pending.
func (g *gapModel) deliver(e *entry, observed int) expectedArrival {
	arrival := expectedArrival{entry: e}
	hasBegun := false
	for i, drop := range g.unacknowledged {
		if drop.carrier != nil || drop.isAccepted {
			if hasBegun {
				break
			}
			continue
		}
		if drop.isPending && len(arrival.reported) >= observed {
			break
		}
		hasBegun = true
		drop.carrier = e
		if !drop.wasReported {
			drop.wasReported = true
			arrival.reported = append(arrival.reported, drop.dropped)
			arrival.total = g.acknowledged + uint64(i) + 1
		}
	}
	sinceCleared := int(g.acknowledged-g.lastCleared) + len(g.unacknowledged)
	arrival.hasEstimatedCauses = len(arrival.reported) < sinceCleared
	return arrival
}

// endStep notes that the commands of a step have all been applied.
func (g *gapModel) endStep() {
	for _, drop := range g.unacknowledged {
		drop.isPending = false
	}
}

// returned frees the drops of a delivery that has ended without being accepted.
func (g *gapModel) returned(e *entry) {
	for _, drop := range g.unacknowledged {
		if drop.carrier == e {
			drop.carrier = nil
		}
	}
}

func (g *gapModel) accepted(e *entry) {
	for _, drop := range g.unacknowledged {
		if drop.carrier == e {
			drop.carrier = nil
			drop.isAccepted = true
		}
	}
	for len(g.unacknowledged) > 0 && g.unacknowledged[0].isAccepted {
		g.unacknowledged = g.unacknowledged[1:]
		g.acknowledged++
	}
	if len(g.unacknowledged) == 0 {
		g.lastCleared = g.acknowledged
	}
}

func (g *gapModel) detach() {
	for _, drop := range g.unacknowledged {
		drop.carrier = nil
		drop.wasReported = false
	}
}

// mayRepeat reports whether a drop is accepted only in the leader's memory, so that a new link may or may not report it again.
func (g *gapModel) mayRepeat() bool {
	return slices.ContainsFunc(g.unacknowledged, func(drop *gapEntry) bool { return drop.isAccepted })
}
