package leader

import (
	"errors"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/amqp/selector"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/waypoint/internal/dispatch"
	"github.com/posthouse/posthouse/waypoint/internal/leader/message"
	"github.com/posthouse/posthouse/waypoint/internal/leader/priority"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// cursorBacklog implements dispatch.Backlog for one cursor (a subscription's position in the stored messages). The cursor's core
// (the dispatch.Cursor that chooses a consumer for each message) does no I/O, and calls these methods during its Step to learn
// about the stored messages. The methods never wait for a payload to be read from disk. If a message is not in memory, the core
// waits, and is stepped again after the read.
type cursorBacklog struct {
	d *dispatcher
	c *cursor

	// scanned is the message that the method After returned during the core's current Step, or nil. The pointer is valid only for
	// that Step, because the message may then be evicted from memory.
	scanned *message.Message
	// loaded is the message that IsLoaded last found during the current Step, or nil. The delivery uses this pointer instead of
	// looking the message up again. A second lookup could fail, because Raft's goroutine may change the message's annotations at
	// any time, which makes the copy in memory stale.
	loaded *message.Message

	finder *priority.Finder // finder searches for urgent (high-priority) messages. It is nil until the core calls NextAt.
}

// endStep clears scanned and loaded, after the dispatcher has carried out the action of a Step.
func (b *cursorBacklog) endStep() {
	b.scanned = nil
	b.loaded = nil
}

// describe converts a stored message to the metadata that the core needs.
func (d *dispatcher) describe(m *message.Message) dispatch.Message {
	described := dispatch.Message{
		Seq: m.Seq, Before: m.Before, After: m.After, Time: m.Time, TTL: m.Expiry.TTL, Until: m.Expiry.Until, Group: m.Group,
	}
	if m.Group == 0 {
		described.Priority = m.Priority
	}
	if m.Delay != (shard.Delay{}) {
		described.Due = m.Due(d.cfg.Raft.Timeline())
	}
	return described
}

func (b *cursorBacklog) After(seq uint64) (*dispatch.Message, bool) {
	d, c := b.d, b.c
	m, atEnd := d.reads.next(c, seq)
	if m == nil {
		return nil, atEnd
	}
	// A consumer's outcome can add annotations to a message, so a copy that was read before that outcome is stale. Messages above
	// c.maybeSeen skip the check. Such a message either has never been sent, or still has its entry in the core. In the second
	// case the scan does not send the message, and readAhead.waiting checks the annotations later.
	if m.Seq <= c.maybeSeen && m.AnnotationVersion() != d.machine.AnnotationVersion(c.sub, m.Seq) {
		d.reads.discardAhead(c) // so that the message is read again, with the current annotations
		return nil, false
	}
	b.scanned = m
	d.described = d.describe(m)
	return &d.described, false
}

func (b *cursorBacklog) NextAt(p shard.Priority, after, scanned uint64) (*dispatch.Message, bool) {
	d, c := b.d, b.c
	if b.finder == nil {
		b.finder = new(priority.Finder)
	}
	backlog := priority.Backlog{Scanned: scanned, End: min(c.feed.head, c.end), Recent: &c.feed.recent}
	m, atEnd := b.finder.Next(p, after, backlog)
	d.work += time.Duration(b.finder.TakeVisited()) * recordWork
	if m != nil {
		d.work += actionWork
		return new(d.describe(m)), false
	}
	if atEnd {
		return nil, true
	}
	search, wait := b.finder.Begin(p, backlog, d.epoch.Now())
	if search != nil {
		b.searchDisk(search)
	}
	return nil, !wait
}

// searchDisk runs a search for urgent messages on another goroutine, and then wakes the cursor.
func (b *cursorBacklog) searchDisk(search *priority.Search) {
	d, c := b.d, b.c
	finder := b.finder // a seek may replace b.finder during the search
	d.searcher.Do(c.payer, func(m *shard.Machine) {
		err := search.Run(m, c.sub)
		d.epoch.Post(func() {
			finder.Finish(search, d.epoch.Now())
			if err == nil {
				d.wake(c)
			} else if !errors.Is(err, storage.ErrNotFound) { // ErrNotFound means that the subscription was deleted
				d.log.Error("cannot search for urgent messages", "subscription", c.name, "error", err)
				finder.Pause(d.epoch.Now()) // No wake is needed here, because the next tick wakes every cursor that waits for a search.
			}
		})
	})
}

func (b *cursorBacklog) HasPriorityMark(m *dispatch.Message) bool {
	return m.Seq <= b.c.sendLimit(b.c.mark.byPriority.At(m.Priority))
}

func (b *cursorBacklog) History(m *dispatch.Message) dispatch.History {
	d, c := b.d, b.c
	// Decide whether a consumer may already have seen m, in which case m is flagged as redelivered. An earlier leader may have
	// sent any message up to the replicated high-water marks (wasMarked). But a delayed message is never sent before its delivery
	// time, so m counts as unseen if it was not yet due when the core started. There are two exceptions:
	//   - The clock has been set back, which moves the delivery times.
	//   - m was stored before a recovery. It may have become due, and been sent, during the period whose commands the recovery
	//     has lost.
	timeline := d.cfg.Raft.Timeline()
	clockWasAdjusted := timeline != nil && (timeline.SetBack != 0 || timeline.Reversal != nil)
	wasDue := m.Due <= c.maybeSeenAt || clockWasAdjusted || m.Seq < d.machine.Recovery()
	wasMarked := m.Seq <= c.maybeSeen && c.startMarks.cover(m)
	return dispatch.History{DeliveryState: d.machine.DeliveryState(c.sub, m.Seq), MaybeSeen: wasMarked && wasDue}
}

// message returns the message at seq with payload and current annotations, or nil if the message is not in memory.
func (b *cursorBacklog) message(seq uint64) *message.Message {
	if b.scanned != nil && b.scanned.Seq == seq {
		return b.scanned
	}
	if b.loaded == nil || b.loaded.Seq != seq {
		b.loaded = b.d.reads.waiting(b.c, seq)
	}
	return b.loaded
}

func (b *cursorBacklog) IsLoaded(seq uint64) bool { return b.message(seq) != nil }

// Selects evaluates the selector of a queue's consumer. A subscription's selector is evaluated when a message is stored, but a
// queue stores every message, so its consumers' selectors are evaluated here. In both places, a malformed message matches.
func (b *cursorBacklog) Selects(x *dispatch.Consumer, seq uint64) bool {
	var head amqp.Sections
	if _, err := head.ScanHead(b.message(seq).Payload); err != nil {
		return true
	}
	scanned := selector.NewMessage(&head)
	selected := memberOf(x).selector.Selects(&scanned)
	b.d.work += scanned.Work()
	return selected
}

func (b *cursorBacklog) IsExpired(m *dispatch.Message) bool { return b.expiryCause(m) != 0 }

// InDoubtUntil returns the time until which m must be held back, or 0 if m need not wait. After the wall clock has jumped
// forward, and until the jump is confirmed, the cluster cannot tell whether it was down for that long or a clock is wrong. If m
// has expired only when the jump is counted, then m must not be sent in the first case, and must not be dropped in the second. So
// m waits, at most until its deadline without the jump. When the jump is resolved, dispatcher.timelineChanged ends the wait.
func (b *cursorBacklog) InDoubtUntil(m *dispatch.Message) int64 {
	if m.Expiry() == (shard.Expiry{}) {
		return 0
	}
	clock := b.d.cfg.Raft
	timeline := clock.Timeline()
	if timeline.Settled() || m.Expiry().Deadline(m.Time, timeline.AssumeConfirmed()) > clock.Now() {
		return 0
	}
	return m.Expiry().Deadline(m.Time, timeline)
}

// expiryCause returns why a message must not be sent (it is superseded, has expired or exceeds max-age), or 0 if it may be sent.
func (b *cursorBacklog) expiryCause(m *dispatch.Message) model.Cause {
	cfg := b.d.cfg
	c := b.c
	clock := cfg.Raft
	if b.d.lastValues.IsSuperseded(c.sub, m.Seq) {
		return model.CauseSuperseded
	}
	if m.Expiry() != (shard.Expiry{}) && m.Expiry().Deadline(m.Time, clock.Timeline()) <= clock.Now() {
		return model.CauseExpired
	}
	// Normally package limiter enforces max-age, and an old message may be sent until the limiter drops it. That is not safe if
	// the subscription dead-letters old messages. An earlier leader may have begun to move m to the dead-letter address, and then
	// sent later messages, so sending m now would break the delivery order (G3). This leader cannot tell whether that happened,
	// because a move is not replicated while in progress, so it sends no message that exceeds max-age. The age is measured
	// against the time of the last applied command, as in limiter.Limiter.dropOverAge.
	maxAge := c.limits.MaxAge().Milliseconds()
	isOverAge := maxAge > 0 && m.Time <= clock.Timeline().Cutoff(b.d.appliedTime, maxAge)
	if isOverAge && c.movesDrops(cfg, model.CauseExpired) {
		return model.CauseMaxAge
	}
	return 0
}

func (b *cursorBacklog) IsLocked(seq uint64) bool { return b.d.locks.has(b.c.sub, seq) }

func (b *cursorBacklog) HasWindow(x *dispatch.Consumer) bool {
	l := memberOf(x).link
	if l.session.links.hasWindow() {
		return true
	}
	if !l.stalled {
		// The router accepts no more deliveries on this session for now. List the link, so that dispatcher.raiseWindow wakes the
		// link's cursor when the router allows more.
		l.stalled = true
		l.session.links.stalled = append(l.session.links.stalled, l)
	}
	return false
}
