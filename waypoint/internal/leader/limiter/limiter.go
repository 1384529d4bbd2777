// Package limiter chooses the messages that limits, expiry and operators drop, and suspends full subscriptions.
//
//   - The command that stores a message also drops what the message pushes over a size limit.
//   - max-messages counts and drops only what waits (exempt.go).
//   - Other limits drop messages in flight last, with their own cause. No limit drops a locked message.
//   - A search that cannot read from disk selects nothing.
//
// It sees dispatch only through Cursors and DeadLetters. All methods belong to the loop.
package limiter

import (
	"log/slog"
	"maps"
	"slices"
	"time"

	"github.com/posthouse/posthouse/raft/clustertime"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/router/common/queue"
	"github.com/posthouse/posthouse/waypoint/internal/dispatch"
	"github.com/posthouse/posthouse/waypoint/internal/leader/alarm"
	"github.com/posthouse/posthouse/waypoint/internal/leader/batch"
	"github.com/posthouse/posthouse/waypoint/internal/leader/disk"
	"github.com/posthouse/posthouse/waypoint/internal/leader/lastvalue"
	"github.com/posthouse/posthouse/waypoint/internal/leader/message"
	"github.com/posthouse/posthouse/waypoint/internal/leader/pressure"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// Config is what the limiter of one epoch needs. All fields are required.
type Config struct {
	Machine      *shard.Machine
	Raft         clustertime.Clock
	Clock        func() time.Time // measures the time budget of scans
	Now          func() time.Time // the loop's time
	Started      time.Time        // when the epoch began, by the loop's time
	CommandBytes int              // the usual bound on the size of a command
	Log          *slog.Logger

	Cursors      Cursors
	DeadLetters  DeadLetters
	Alarms       *alarm.Alarms
	Backpressure *pressure.Backpressure
	Trimmer      *disk.Trimmer
	LastValues   *lastvalue.Table
}

// Cursors is the side of the leader that sends messages. It knows which ones are out, and follows the limiter's changes.
type Cursors interface {
	// View returns what dispatch knows of a backlog. It is valid until dispatch runs again.
	View(cur *shard.Cursor) View
	// ExpiryChecked asks for a new expiry check at the next delivery, since the oldest free message then changes.
	ExpiryChecked(sub uint64)
	// BacklogChanged reports a change that has been applied.
	BacklogChanged(sub uint64, change *batch.Change)
	// Suspended reports that a backlog now ends at the seq end, and Resumed that it takes new messages again.
	Suspended(sub, end uint64)
	Resumed(sub uint64)
}

// View is what the leader knows of a backlog beyond the state machine. The limiter only reads it.
type View struct {
	Core    *dispatch.Cursor       // nil if the subscription has not been opened in this epoch
	Recent  *message.Recent        // of its topic; may be nil
	Locked  map[uint64]shard.Range // by seq, the messages that transactions have locked
	InDoubt uint64                 // a router that has not reattached may hold the messages up to this seq; 0 if none may
}

// DeadLetters moves expired messages to a dead-letter address.
type DeadLetters interface {
	// MovesExpired reports whether a subscription dead-letters the messages that exceed their TTL or its max-age.
	MovesExpired(cur *shard.Cursor) bool
	// MoveExpired starts moving the free messages in x. They stay in the backlog until they have been moved.
	MoveExpired(cur *shard.Cursor, x shard.Range, cause model.Cause) error
	// TooManyExpiring reports whether a scan has to leave further expired messages until others have been moved.
	TooManyExpiring(cur *shard.Cursor) bool
}

// Limiter enforces the subscriptions' limits and the messages' TTLs (G6).
//
// Size limits are enforced by the batch that stores the publishes, according to the subscription's overflow:
//
//   - drop-oldest: the batch drops the oldest messages.
//   - drop-newest and suspend: the batch suspends the cursor, whose backlog then ends at that position. Later messages
//     count as dropped and cost nothing. drop-newest resumes at the low mark, and suspend when an operator says so.
//   - reject: ingest refuses the publishes; see package pressure.
//
// A message that alone exceeds max-bytes causes no overflow. Ingest refuses it under reject, and otherwise makes it a
// TargetedMessage, so that the subscription drops only that message.
//
// Suspensions are in the state machine, so they survive a leader change.
type Limiter struct {
	cfg Config

	recheck    []uint64            // topics whose subscriptions may exceed their limits
	suspended  map[uint64]uint64   // the topic of each suspended subscription
	resuming   []uint64            // subscriptions for the next batch to resume
	mayResume  map[uint64]struct{} // see MaybeResume
	nextExpiry time.Time           // the earliest time for the next expiry scan

	exempted    map[uint64]struct{} // subscriptions that may be above max-messages by their exempt messages
	exemptedDue bool                // the next batch checks them

	proposedResumes []shard.Cursor // as they were before the batch
}

// FeedAppend is what a batch appends to one topic.
type FeedAppend struct {
	ID       uint64
	Head     shard.Position // before the batch
	Added    shard.Totals
	Messages []message.Message // projected positions, without payloads
	Targeted []TargetedMessage
}

// TargetedMessage is a message for only some subscriptions: a requeued message, a dead letter or forwarded message that
// must not return, or a message that is too large for some backlogs. The topic stores it like any other, and the same
// batch drops it from the other subscriptions. Only the addressees in NoRoom report a gap.
type TargetedMessage struct {
	Sub    uint64 // the only subscription that gets it; 0 for all but Except
	Except []uint64
	NoRoom map[uint64]model.Cause // the subscriptions that lose it to a limit, if it is addressed to them
	At     shard.Range
}

// IsFor reports whether a subscription gets the message.
func (m *TargetedMessage) IsFor(sub uint64) bool {
	return m.isAddressedTo(sub) && m.NoRoom[sub] == 0
}

// isAddressedTo reports whether a subscription would get the message if it had room.
func (m *TargetedMessage) isAddressedTo(sub uint64) bool {
	if m.Sub != 0 {
		return m.Sub == sub
	}
	return !slices.Contains(m.Except, sub)
}

// ForOthers returns the totals of the messages up to seq that are targeted at subscriptions other than sub.
func (a *FeedAppend) ForOthers(sub, seq uint64) (sum shard.Totals) {
	for _, m := range a.Targeted {
		if !m.IsFor(sub) && m.At.From <= seq {
			sum = sum.Add(m.At.Totals())
		}
	}
	return sum
}

// Near lists, by overflow, the subscriptions of a topic that a batch may take to a limit.
type Near struct{ DropOldest, Suspend, Reject []shard.Cursor }

// New schedules a check of all topics, because the previous leader may have left limits exceeded.
func New(cfg Config) *Limiter {
	r := &Limiter{cfg: cfg, suspended: map[uint64]uint64{}, mayResume: map[uint64]struct{}{}, exempted: map[uint64]struct{}{}}
	for _, feed := range cfg.Machine.Feeds() {
		r.recheck = append(r.recheck, feed.ID)
	}
	for _, sub := range cfg.Machine.Suspended() {
		if feed, ok := cfg.Machine.FeedOf(sub); ok {
			r.suspended[sub] = feed
			r.MaybeResume(sub)
		}
	}
	return r
}

// LimitsChanged makes the next batch enforce a subscription's new limits, or resume it if they allow that.
func (r *Limiter) LimitsChanged(cur *shard.Cursor) {
	if _, ok := r.suspended[cur.Sub]; ok {
		r.suspended[cur.Sub] = cur.Feed // it may have been rebound
	}
	r.recheck = append(r.recheck, cur.Feed)
	r.MaybeResume(cur.Sub)
}

// CursorDeleted forgets that a subscription is suspended.
func (r *Limiter) CursorDeleted(sub uint64) { delete(r.suspended, sub) }

// Tick has the topics of suspended subscriptions trimmed. Their new messages become unneeded without any outcome.
// It also schedules a check of the exemptions.
func (r *Limiter) Tick() {
	r.exemptedDue = true
	for _, feed := range r.suspended {
		r.cfg.Trimmer.Watch(feed)
	}
}

// FindNearLimit returns the subscriptions that would reach a limit if the topic's totals grew to head. It does not
// visit the others. It leaves out those that would lose messages while their keys load, which are checked afterwards.
func (r *Limiter) FindNearLimit(feed uint64, head shard.Totals) (near Near) {
	// One more message also finds the subscriptions that end exactly at the limit.
	subs := r.cfg.Machine.Overflowing(feed, head.Add(shard.Size(0)))
	// The state machine still has these cursors as suspended, but they will store the messages of this batch.
	for i := range r.proposedResumes {
		if r.proposedResumes[i].Feed == feed {
			subs = append(subs, r.proposedResumes[i].Sub)
		}
	}
	near.DropOldest = make([]shard.Cursor, 0, len(subs)) // there may be thousands, usually all of this kind
	for _, sub := range subs {
		switch cur, ok := r.cfg.Machine.Cursor(sub); {
		case !ok:
		case cur.Limits.Overflow == model.OverflowReject:
			near.Reject = append(near.Reject, cur)
		case r.cfg.LastValues.IsLoading(sub):
		case shard.SuspendsAtLimit(cur.Limits):
			near.Suspend = append(near.Suspend, cur)
		default:
			near.DropOldest = append(near.DropOldest, cur)
		}
	}
	return near
}

// shrink returns the drops that bring a backlog down to its size limits. The backlog ends at end, and includes appended
// if the batch appends messages.
func (r *Limiter) shrink(
	b *batch.Batch, cur *shard.Cursor, backlog shard.Totals, end shard.Position, appended []message.Message,
) (drops []shard.Drop) {
	need := shard.Excess(cur.SizeLimits(), withoutExempt(backlog, r.grantExemption(b, cur)))
	drop := (*eviction).dropOldest
	if shard.SuspendsAtLimit(cur.Limits) {
		// A publish would have suspended it in time, so its limits were lowered or an exemption has ended. These modes keep
		// the oldest messages.
		drop = (*eviction).dropNewest
	}
	// Each limit gets its own pass, so that each drop has its true cause. The first pass also frees bytes.
	if need.Messages > 0 {
		e := r.newEviction(b, cur, end, appended)
		if r.expectsReports(e.inDoubt) {
			e.spareInDoubt()
		}
		dropped := drop(e, model.CauseMaxMessages, shard.Totals{Messages: need.Messages})
		need.Bytes -= min(need.Bytes, dropped.Bytes)
		drops = e.drops
	}
	if need.Bytes > 0 {
		e := r.newEviction(b, cur, end, appended)
		drop(e, cur.BytesCause(), shard.Totals{Bytes: need.Bytes})
		drops = append(drops, e.drops...)
	}
	return drops
}

// CollectDrops adds the drops that no publish causes: for ended exemptions, for changed limits, and for age and expiry.
func (r *Limiter) CollectDrops(b *batch.Batch) {
	r.recheckExempted(b)
	r.recheckFeeds(b)
	r.collectExpired(b)
}

// recheckExempted brings the backlogs with an exemption down to their limits, once per tick.
func (r *Limiter) recheckExempted(b *batch.Batch) {
	if !r.exemptedDue {
		return
	}
	r.exemptedDue = false
	for _, sub := range slices.Sorted(maps.Keys(r.exempted)) {
		delete(r.exempted, sub) // shrink adds it again if it still has an exemption
		cur, head, ok := r.cursorAndHead(sub)
		if !ok || cur.Limits.Overflow == model.OverflowReject {
			continue
		}
		if shard.Excess(cur.Limits, cur.Backlog).Messages > 0 {
			r.restoreLimits(b, &cur, head)
		}
	}
}

// restoreLimits drops what a backlog has beyond its size limits, when no publish is the cause.
func (r *Limiter) restoreLimits(b *batch.Batch, cur *shard.Cursor, head shard.Position) {
	if r.cfg.LastValues.IsLoading(cur.Sub) {
		return // it is checked again when its keys are loaded
	}
	drops := r.shrink(b, cur, b.Remaining(cur.Sub, cur.Backlog), head, nil)
	b.Cmd.Drop = append(b.Cmd.Drop, drops...)
	if len(drops) > 0 && cur.Limits.Overflow == model.OverflowSuspend && cur.SuspendCause == 0 {
		// In this mode, no message may follow a loss until an operator has decided.
		b.Cmd.SuspendCursor = append(b.Cmd.SuspendCursor, shard.SuspendCursor{Sub: cur.Sub, Cause: model.CauseSuspended, At: head})
	}
}

// recheckFeeds checks the scheduled topics. It visits each subscription at most once, however many have changed.
func (r *Limiter) recheckFeeds(b *batch.Batch) {
	if len(r.recheck) == 0 {
		return
	}
	suspended := map[uint64][]uint64{} // by topic
	for sub, feed := range r.suspended {
		suspended[feed] = append(suspended[feed], sub)
	}
	slices.Sort(r.recheck)
	for _, feed := range slices.Compact(r.recheck) {
		r.recheckFeed(b, feed, suspended[feed])
	}
	r.recheck = r.recheck[:0]
}

// recheckFeed brings the backlogs of a topic down to their limits. It also makes the topic refuse if its next message
// would be refused, because the previous leader may have failed before it persisted the alarm.
func (r *Limiter) recheckFeed(b *batch.Batch, id uint64, suspended []uint64) {
	feed, ok := r.cfg.Machine.Feed(id)
	if !ok {
		return
	}
	slices.Sort(suspended)
	for _, sub := range append(r.cfg.Machine.FullSubscriptions(&feed), suspended...) {
		cur, ok := r.cfg.Machine.Cursor(sub)
		if !ok {
			continue
		}
		r.cfg.Alarms.RaiseIfFull(&cur, &feed)
		if cur.Limits.Overflow == model.OverflowReject {
			r.cfg.Backpressure.LimitReached(sub) // it never drops what it has accepted
			continue
		}
		r.restoreLimits(b, &cur, feed.Head)
	}
}

// Resume schedules suspended subscriptions to resume, at an operator's request.
func (r *Limiter) Resume(subs []uint64) { r.resuming = append(r.resuming, subs...) }

// MaybeResume has the next batch check whether a suspended subscription can resume. Only between two commands do the state
// machine and dispatch agree on what is in flight.
func (r *Limiter) MaybeResume(sub uint64) {
	if _, suspended := r.suspended[sub]; suspended {
		r.mayResume[sub] = struct{}{}
	}
}

// canResume reports whether a suspended subscription has fallen to the low mark, or its overflow has changed.
func (r *Limiter) canResume(cur *shard.Cursor) bool {
	if cur.Limits.Overflow == model.OverflowDropNewest {
		// If it resumed just below the limit, the next few messages would suspend it again.
		counted, _ := r.Counted(cur)
		return !shard.AboveLowMark(cur.SizeLimits(), counted)
	}
	return cur.Limits.Overflow != model.OverflowSuspend // only an operator resumes that
}

// CollectResumes adds the scheduled resumptions to the batch.
func (r *Limiter) CollectResumes(b *batch.Batch) {
	for sub := range r.mayResume {
		if cur, ok := r.cfg.Machine.Cursor(sub); ok && r.canResume(&cur) {
			r.resuming = append(r.resuming, sub)
		}
	}
	clear(r.mayResume)
	for _, sub := range r.resuming {
		cur, head, ok := r.cursorAndHead(sub)
		if !ok || !b.Suspended(&cur) {
			continue // deleted, not suspended, or resumed by this batch already
		}
		b.Cmd.ResumeCursor = append(b.Cmd.ResumeCursor, sub)
		r.proposedResumes = append(r.proposedResumes, cur)
		// The skipped messages were never part of the backlog, so later evictions must leave them out.
		b.Change(sub).Exclude(shard.Range{From: cur.End.Seq + 1, Through: head.Seq, Before: cur.End.Totals, After: head.Totals})
	}
	r.resuming = r.resuming[:0]
}

// cursorAndHead returns a subscription's cursor and the head of its topic.
func (r *Limiter) cursorAndHead(sub uint64) (cur shard.Cursor, head shard.Position, ok bool) {
	if cur, ok = r.cfg.Machine.Cursor(sub); !ok {
		return cur, head, false
	}
	feed, ok := r.cfg.Machine.Feed(cur.Feed)
	return cur, feed.Head, ok
}

// Applied passes the batch's suspensions, resumptions and backlog changes on to the other components.
func (r *Limiter) Applied(b *batch.Batch) {
	for i := range r.proposedResumes {
		r.resumeApplied(&r.proposedResumes[i])
	}
	r.proposedResumes = queue.Emptied(r.proposedResumes)
	for _, op := range b.Cmd.SuspendCursor {
		r.suspendApplied(op.Sub)
	}
	for sub, change := range b.Changes {
		if change.Settled != (shard.Totals{}) {
			// The backlog has shrunk, so messages may be unneeded now, and it may have reached the low mark.
			if feed, ok := r.cfg.Machine.FeedOf(sub); ok {
				r.cfg.Trimmer.Watch(feed)
			}
			r.MaybeResume(sub)
		}
		r.cfg.Cursors.BacklogChanged(sub, change)
	}
	for _, drops := range [...][]shard.Drop{b.Cmd.Drop, b.Cmd.Evict} {
		for i := range drops {
			r.cfg.Alarms.CountDropped(drops[i].Sub, drops[i].Cause, drops[i].Totals().Messages)
		}
	}
	for _, x := range b.Cmd.Rejected {
		r.cfg.Alarms.CountDropped(x.Sub, model.CauseRejected, (&shard.Drop{Ranges: x.Ranges}).Totals().Messages)
	}
}

func (r *Limiter) resumeApplied(x *shard.Cursor) {
	delete(r.suspended, x.Sub)
	r.cfg.Alarms.CountDropped(x.Sub, x.SuspendCause, x.DroppedWhileSuspended.Messages)
	if x.AwaitsResume() {
		r.cfg.Log.Info("a suspended subscription has resumed", "subscription", x.Name, "address", x.Address,
			"dropped", x.DroppedWhileSuspended.Messages)
	}
	r.cfg.Cursors.Resumed(x.Sub)
}

func (r *Limiter) suspendApplied(sub uint64) {
	cur, ok := r.cfg.Machine.Cursor(sub)
	if !ok || cur.SuspendCause == 0 {
		return
	}
	r.suspended[sub] = cur.Feed
	r.cfg.Alarms.LimitReached(sub)
	r.cfg.Cursors.Suspended(sub, cur.End.Seq)
	if cur.AwaitsResume() {
		r.cfg.Log.Warn("a subscription has reached its limit and is suspended; it stores no new messages until it is resumed",
			"subscription", cur.Name, "address", cur.Address, "messages", cur.Backlog.Messages, "bytes", cur.Backlog.Bytes)
	}
	r.MaybeResume(sub) // a large message can suspend a backlog that is below the low mark
}

// DropRequested returns the drops for a skip or a purge. They may include messages in flight, whose outcomes are then
// acknowledged and ignored. missing reports that the request names one message and it is not in the backlog.
func (r *Limiter) DropRequested(b *batch.Batch, cur *shard.Cursor, req *pb.DropMessagesRequest) (drops []shard.Drop, missing bool) {
	feed, ok := r.cfg.Machine.Feed(cur.Feed)
	if !ok {
		return nil, false
	}
	e := r.newEviction(b, cur, feed.Head, nil)
	if req.Seq != 0 {
		m, found := e.findForOperator(req.Seq)
		if found {
			e.drop(model.CauseOperator, m.Range())
		}
		missing = !found
	} else {
		e.dropThrough(min(req.Through, feed.Head.Seq), req.SpareInFlight)
	}
	return e.drops, missing
}

// FindMessage returns a message without its payload, unless it is not in the backlog, is locked, or is about to be settled.
func (r *Limiter) FindMessage(b *batch.Batch, cur *shard.Cursor, seq uint64) (message.Message, bool) {
	return r.newEviction(b, cur, cur.End, nil).findForOperator(seq)
}

// DryRun returns what a subscription would drop at once if it had the given limits. It changes no backlog.
func (r *Limiter) DryRun(sub uint64, limits model.Limits) (drops []shard.Drop) {
	cur, head, ok := r.cursorAndHead(sub)
	if !ok {
		return nil
	}
	cur.Limits = limits
	b := new(batch.Batch)
	if limits.Overflow != model.OverflowReject {
		drops = r.shrink(b, &cur, cur.Backlog, head, nil)
	}
	if limits.MaxAge() > 0 {
		e := r.newEviction(b, &cur, head, nil)
		e.dropOlder(r.ageCutoff(&cur, r.cfg.Raft.Now()))
		drops = append(drops, e.drops...)
	}
	if limits.MaxDeliveries > 0 {
		e := r.newEviction(b, &cur, cur.End, nil)
		var exhausted []shard.Range
		for _, seq := range r.cfg.Machine.ExhaustedBy(sub, limits.MaxFailures()) {
			// A message that is out or locked may still be settled, so the new limit would not drop it at once.
			if !e.isFree(seq) {
				continue
			}
			if m, err := r.cfg.Machine.Message(cur.Feed, seq); err == nil {
				exhausted = append(exhausted, m.Range())
			}
		}
		if len(exhausted) > 0 {
			drops = append(drops, shard.Drop{Sub: sub, Cause: model.CauseMaxDeliveries, Ranges: exhausted})
		}
	}
	return drops
}
