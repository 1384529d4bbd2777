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

// Config holds the dependencies of the Limiter for one epoch of leadership. All fields are required.
type Config struct {
	Machine      *shard.Machine
	Raft         clustertime.Clock
	Clock        func() time.Time // measures the time budget of scans
	Now          func() time.Time // the current time, as the leader's event loop sees it
	Started      time.Time        // when this leadership began, by the clock Now
	CommandBytes int              // the usual bound on the size of a command
	Log          *slog.Logger
	MayPostpone  func(isUnbounded bool) bool // whether drops may be postponed at present; see postpone.go

	Cursors      Cursors
	DeadLetters  DeadLetters
	Alarms       *alarm.Alarms
	Backpressure *pressure.Backpressure
	Trimmer      *disk.Trimmer
	LastValues   *lastvalue.Table
}

// Cursors is the limiter's interface to dispatch, which knows the messages in flight and must learn of the limiter's changes.
type Cursors interface {
	// View returns the dispatch state of a backlog. The result is valid until dispatch runs again.
	View(cur *shard.Cursor) View
	// ExpiryChecked tells dispatch that the limiter has checked the TTL of the oldest message that waits for a consumer. After
	// its next delivery, dispatch must request another check, because a different message is then the oldest.
	ExpiryChecked(sub uint64)
	// BacklogChanged reports what an applied batch has removed from a backlog.
	BacklogChanged(sub uint64, change *batch.Change)
	// Suspended reports that a backlog takes no messages after the seq end. Resumed reports that the backlog takes new messages
	// again.
	Suspended(sub, end uint64)
	Resumed(sub uint64)
}

// View is the leader's in-memory state of a backlog, which the state machine does not have. The limiter only reads it.
type View struct {
	Core   *dispatch.Cursor       // The subscription's dispatch state, or nil if this leader has not opened the subscription.
	Recent *message.Recent        // The cached messages of the subscription's feed (the log of its address and selector), or nil.
	Locked map[uint64]shard.Range // by seq, the messages that transactions have locked
	// InDoubt matters after a leader change, while a router has not yet reattached and reported its deliveries. The earlier
	// leader may have delivered the messages up to this seq to that router. InDoubt is 0 if there is no such router.
	InDoubt uint64
}

// DeadLetters moves expired messages to a dead-letter address.
type DeadLetters interface {
	// MovesExpired reports whether a subscription dead-letters the messages that exceed a TTL or max-age.
	MovesExpired(cur *shard.Cursor) bool
	// MoveExpired starts moving the messages in x that wait for a consumer. Each message stays in the backlog until its move is
	// complete.
	MoveExpired(cur *shard.Cursor, x shard.Range, cause model.Cause) error
	// TooManyExpiring reports whether so many moves are pending that a scan must not start more for this subscription.
	TooManyExpiring(cur *shard.Cursor) bool
}

// Limiter enforces the subscriptions' limits and the messages' TTLs (guarantee G6). It does so by adding operations to the batch,
// which is the next Raft command that the leader proposes. doc.go defines the other terms.
//
// The batch that stores the publishes also enforces the size limits, according to the subscription's overflow mode:
//
//   - drop-oldest: the batch drops the oldest messages.
//   - drop-newest and suspend: the batch suspends the cursor, so that the backlog ends at that position. Later messages count as
//     dropped and cost nothing. drop-newest resumes at the low mark (90% of the limit), and suspend at an operator's request.
//   - reject: package ingest, which admits publishes, refuses them; see package pressure.
//
// For example, max-messages is 1,000, there are no consumers, and a batch adds 30 messages to a backlog of 990. drop-oldest drops
// the 20 oldest messages. drop-newest takes the first 10 new messages, and then drops all messages until the backlog has fallen
// to 900.
//
// A message that is larger than max-bytes by itself neither evicts other messages nor suspends the cursor. Under reject, ingest
// refuses the message. In the other modes, ingest makes it a TargetedMessage, so that the subscription drops only that message.
//
// Suspensions are recorded in the state machine, so they survive a leader change.
type Limiter struct {
	cfg Config

	recheck    []uint64            // feeds whose subscriptions may exceed their limits
	suspended  map[uint64]uint64   // maps each suspended subscription to its feed
	resuming   []uint64            // subscriptions for the next batch to resume
	mayResume  map[uint64]struct{} // suspended subscriptions that the next batch resumes if canResume
	nextExpiry time.Time           // the earliest time for the next expiry scan

	// Subscriptions whose backlog may be above max-messages, because messages that are in flight or covered by credit are exempt
	// from that limit (exempt.go).
	exempted    map[uint64]struct{}
	exemptedDue bool // the next batch must check the subscriptions in Limiter.exempted

	// Postponed drops (postpone.go).
	rounds     map[uint64]*rounds // by feed
	catchingUp []uint64           // the subscriptions that the rounds in progress have yet to visit
	held       map[uint64]int     // by subscription, the calls of Hold without a Release

	proposedResumes   []shard.Cursor // copies of the cursors that the current batch resumes, taken while still suspended
	proposedPostponed []uint64       // the subscriptions whose size limit the current batch has postponed
}

// FeedAppend describes the messages that a batch appends to one feed.
type FeedAppend struct {
	ID       uint64
	Head     shard.Position // the feed's newest position before the batch
	Added    shard.Totals
	Messages []message.Message // with the positions that the batch will assign; no payloads
	Targeted []TargetedMessage
}

// TargetedMessage is a message that only some of a feed's subscriptions get: a requeued message, a dead letter or forwarded
// message that must not return to its source, or a message that is too large for some backlogs. The feed stores the message as
// usual, and the same batch drops the message from the other subscriptions.
//
// The subscriptions that the message is meant for are its addressees. A drop is reported to the subscriber as a gap only if the
// subscription is an addressee and has no room for the message (NoRoom).
type TargetedMessage struct {
	Sub    uint64 // The only addressee. If Sub is 0, every subscription that is not listed in Except is an addressee.
	Except []uint64
	NoRoom map[uint64]model.Cause // The addressees that drop the message because of a limit, each with the cause of the drop.
	At     shard.Range
}

// IsFor reports whether a subscription gets the message.
func (m *TargetedMessage) IsFor(sub uint64) bool {
	return m.isAddressedTo(sub) && m.NoRoom[sub] == 0
}

// isAddressedTo reports whether a subscription is an addressee, which gets the message unless it is in NoRoom.
func (m *TargetedMessage) isAddressedTo(sub uint64) bool {
	if m.Sub != 0 {
		return m.Sub == sub
	}
	return !slices.Contains(m.Except, sub)
}

// ForOthers returns the totals of the messages in a.Targeted, up to and including seq, that the subscription sub does not get,
// either because sub is not an addressee or because it has no room.
func (a *FeedAppend) ForOthers(sub, seq uint64) (sum shard.Totals) {
	for _, m := range a.Targeted {
		if !m.IsFor(sub) && m.At.From <= seq {
			sum = sum.Add(m.At.Totals())
		}
	}
	return sum
}

// Near lists, by overflow mode, the subscriptions of a feed that may reach a limit in a batch.
type Near struct{ DropOldest, Suspend, Reject []shard.Cursor }

// New returns a Limiter, and schedules a check of all feeds, because the previous leader may have left backlogs above their
// limits.
func New(cfg Config) *Limiter {
	r := &Limiter{
		cfg: cfg, suspended: map[uint64]uint64{}, mayResume: map[uint64]struct{}{}, exempted: map[uint64]struct{}{},
		rounds: map[uint64]*rounds{}, held: map[uint64]int{},
	}
	r.recheck = cfg.Machine.FeedIDs()
	for _, sub := range cfg.Machine.Suspended() {
		if feed, ok := cfg.Machine.FeedOf(sub); ok {
			r.suspended[sub] = feed
			r.MaybeResume(sub)
		}
	}
	return r
}

// LimitsChanged makes the next batch enforce a subscription's new limits, or resume the subscription if the new limits allow
// that.
func (r *Limiter) LimitsChanged(cur *shard.Cursor) {
	if _, ok := r.suspended[cur.Sub]; ok {
		r.suspended[cur.Sub] = cur.Feed // An edit of the subscription's address or selector may have changed its feed.
	}
	r.recheck = append(r.recheck, cur.Feed)
	r.MaybeResume(cur.Sub)
}

// CursorDeleted forgets that a subscription is suspended.
func (r *Limiter) CursorDeleted(sub uint64) { delete(r.suspended, sub) }

// Tick schedules a check of the subscriptions in r.exempted. It also asks the Trimmer, which deletes the messages that no
// subscription needs, to check the feeds of suspended subscriptions. Normally a batch triggers that check when it acknowledges or
// drops a message. A suspended subscription skips new messages without any such operation, so nothing else would trigger the
// check.
func (r *Limiter) Tick() {
	r.exemptedDue = true
	r.startRounds()
	for _, feed := range r.suspended {
		r.cfg.Trimmer.Watch(feed)
	}
}

// FindNearLimit returns the subscriptions that would reach a limit if the feed's totals grew to head, without visiting the feed's
// other subscriptions. It omits those whose drops are postponed.
//
// A last-value subscription keeps only the newest message for each key. While such a subscription is loading its keys, it is not
// known which of its messages are replaced, so the subscription is omitted unless its overflow mode is reject. Its limits are
// checked after the load.
func (r *Limiter) FindNearLimit(feed uint64, head shard.Totals) (near Near) {
	// Overflowing finds only the backlogs that would exceed a limit. Add one empty message, so that it also finds the backlogs
	// that would be exactly at the limit.
	head = head.Add(shard.Size(0))
	subs := r.cfg.Machine.Overflowing(feed, head)
	// Also include the cursors that this batch resumes. Overflowing misses them, because they are still suspended in the state
	// machine, but they will get the new messages.
	for i := range r.proposedResumes {
		if r.proposedResumes[i].Feed == feed {
			subs = append(subs, r.proposedResumes[i].Sub)
		}
	}
	for _, sub := range subs {
		switch cur, ok := r.cfg.Machine.Cursor(sub); {
		case !ok:
		case cur.Limits.Overflow == model.OverflowReject:
			near.Reject = append(near.Reject, cur)
		case r.cfg.LastValues.IsLoading(sub):
		case shard.SuspendsAtLimit(cur.Limits):
			near.Suspend = append(near.Suspend, cur)
		case !r.postponeOverflow(&cur, head):
			near.DropOldest = append(near.DropOldest, cur)
		}
	}
	return near
}

// shrink returns the drops that bring the backlog of cur down to its size limits. The parameter backlog is the current size, and
// end is the position of the backlog's end. Both include the messages that the batch has appended, if any, which are listed in
// appended.
func (r *Limiter) shrink(
	b *batch.Batch, cur *shard.Cursor, backlog shard.Totals, end shard.Position, appended []message.Message,
) (drops []shard.Drop) {
	need := shard.Excess(cur.SizeLimits(), withoutExempt(backlog, r.grantExemption(b, cur)))
	drop := (*eviction).dropOldest
	if shard.SuspendsAtLimit(cur.Limits) {
		// The overflow modes drop-newest and suspend keep the oldest messages. In these modes a publish never causes an excess,
		// because the cursor is suspended first. The excess arises when a limit is lowered, or when messages stop being exempt
		// from max-messages.
		drop = (*eviction).dropNewest
	}
	// Each limit gets its own eviction, so that each drop records the limit that caused it. The drops for max-messages also free
	// bytes, which leaves less to drop for the limit on bytes.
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

// CollectDrops adds to the batch the drops that are not caused by a publish. Such drops are needed when messages stop being
// exempt from max-messages, when a limit has changed, or when messages exceed max-age or their TTL.
func (r *Limiter) CollectDrops(b *batch.Batch) {
	r.recheckExempted(b)
	r.recheckFeeds(b)
	r.collectExpired(b)
	if r.IsCatchingUp() {
		r.catchingUp = r.CatchUp(b, new(batch.NewScanBudget(r.cfg.Clock, r.cfg.CommandBytes)), r.catchingUp)
	}
}

// recheckExempted checks the subscriptions in r.exempted once per tick. Their backlogs were allowed to exceed max-messages
// because some messages were in flight or covered by credit. If fewer messages are exempt now, recheckExempted drops the excess.
func (r *Limiter) recheckExempted(b *batch.Batch) {
	if !r.exemptedDue {
		return
	}
	r.exemptedDue = false
	for _, sub := range slices.Sorted(maps.Keys(r.exempted)) {
		delete(r.exempted, sub) // shrink adds sub again if sub still has an exemption
		cur, head, ok := r.cursorAndHead(sub)
		if !ok || cur.Limits.Overflow == model.OverflowReject {
			continue
		}
		if shard.Excess(cur.Limits, cur.Backlog).Messages > 0 {
			r.restoreLimits(b, &cur, head)
		}
	}
}

// restoreLimits drops the excess of a backlog that exceeds its size limits for a reason other than a publish.
func (r *Limiter) restoreLimits(b *batch.Batch, cur *shard.Cursor, head shard.Position) {
	if r.cfg.LastValues.IsLoading(cur.Sub) {
		return // the backlog is checked again when the keys are loaded
	}
	drops := r.shrink(b, cur, b.Remaining(cur.Sub, cur.Backlog), head, nil)
	b.Cmd.Drop = append(b.Cmd.Drop, drops...)
	if len(drops) > 0 && cur.Limits.Overflow == model.OverflowSuspend && cur.SuspendCause == 0 {
		// With the overflow mode suspend, a subscription that has lost messages must take no later message until an operator
		// resumes it. So suspend the cursor together with the drops.
		b.Cmd.SuspendCursor = append(b.Cmd.SuspendCursor, shard.SuspendCursor{Sub: cur.Sub, Cause: model.CauseSuspended, At: head})
	}
}

// recheckFeeds checks the feeds in r.recheck. It visits each subscription at most once, even if a feed was scheduled many times.
func (r *Limiter) recheckFeeds(b *batch.Batch) {
	if len(r.recheck) == 0 {
		return
	}
	suspended := map[uint64][]uint64{} // subscriptions, by feed
	for sub, feed := range r.suspended {
		suspended[feed] = append(suspended[feed], sub)
	}
	slices.Sort(r.recheck)
	for _, feed := range slices.Compact(r.recheck) {
		r.recheckFeed(b, feed, suspended[feed])
	}
	r.recheck = r.recheck[:0]
}

// recheckFeed brings the backlogs of a feed down to their limits, including those of the given suspended subscriptions.
//
// A full subscription with overflow reject drops nothing. Instead, recheckFeed makes the feed refuse publishes. After a leader
// change, that refusal is normally restored from the subscription's persisted alarm, but the previous leader may have failed
// before persisting the alarm.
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
			r.cfg.Backpressure.LimitReached(sub) // Overflow reject refuses new publishes instead of dropping stored messages.
			continue
		}
		if !r.postponeOverflow(&cur, feed.Head.Totals) {
			r.restoreLimits(b, &cur, feed.Head)
		}
	}
}

// Resume schedules suspended subscriptions to resume, at an operator's request.
func (r *Limiter) Resume(subs []uint64) { r.resuming = append(r.resuming, subs...) }

// MaybeResume makes the next batch check whether a suspended subscription can resume. The check subtracts the messages in flight,
// which dispatch tracks, from the backlog in the state machine. It cannot run at once, because those two counts are consistent
// only between two commands.
func (r *Limiter) MaybeResume(sub uint64) {
	if _, suspended := r.suspended[sub]; suspended {
		r.mayResume[sub] = struct{}{}
	}
}

// canResume reports whether a suspended subscription has fallen to the low mark, or has changed to an overflow mode that does not
// suspend.
func (r *Limiter) canResume(cur *shard.Cursor) bool {
	if cur.Limits.Overflow == model.OverflowDropNewest {
		// Wait for the low mark. If the subscription resumed just below the limit, the next few messages would suspend it again.
		counted, _ := r.Counted(cur)
		return !shard.AboveLowMark(cur.SizeLimits(), counted)
	}
	// With the overflow mode suspend, only an operator resumes the subscription.
	return cur.Limits.Overflow != model.OverflowSuspend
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
		// The resumed backlog extends to the feed's newest message, but does not contain the messages that arrived during the
		// suspension. Exclude those messages, so that this batch does not choose them for a drop.
		b.Change(sub).Exclude(shard.Range{From: cur.End.Seq + 1, Through: head.Seq, Before: cur.End.Totals, After: head.Totals})
	}
	r.resuming = r.resuming[:0]
}

// cursorAndHead returns a subscription's cursor and the head of its feed.
func (r *Limiter) cursorAndHead(sub uint64) (cur shard.Cursor, head shard.Position, ok bool) {
	if cur, ok = r.cfg.Machine.Cursor(sub); !ok {
		return cur, head, false
	}
	feed, ok := r.cfg.Machine.Feed(cur.Feed)
	return cur, feed.Head, ok
}

// Applied notifies the other components of the suspensions, resumptions and backlog changes of an applied batch.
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
			// The backlog has shrunk, so the feed may have messages to trim, and the backlog may have reached the low mark.
			if feed, ok := r.cfg.Machine.FeedOf(sub); ok {
				r.cfg.Trimmer.Watch(feed)
			}
			r.MaybeResume(sub)
		}
		r.cfg.Cursors.BacklogChanged(sub, change)
		r.stopPostponingIfFragmented(sub)
	}
	for _, drops := range [...][]shard.Drop{b.Cmd.Drop, b.Cmd.Evict} {
		for i := range drops {
			r.cfg.Alarms.CountDropped(drops[i].Sub, drops[i].Cause, drops[i].Totals().Messages)
		}
	}
	for _, x := range b.Cmd.Rejected {
		r.cfg.Alarms.CountDropped(x.Sub, model.CauseRejected, (&shard.Drop{Ranges: x.Ranges}).Totals().Messages)
	}
	r.raisePostponedAlarms()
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
	// A large message that does not fit can suspend a backlog that is still below the low mark. With drop-newest, such a backlog
	// can resume at once.
	r.MaybeResume(sub)
}

// DropRequested returns the drops for an operator's skip or purge. missing is true if the request names a single message
// (req.Seq) that is not in the backlog, is locked, or is about to be settled. The drops may include messages in flight. If a
// consumer later settles such a message, the leader confirms the outcome to the router, but otherwise ignores it.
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

// FindMessage returns a message without its payload, or false if the message is not in the backlog, is locked, or is about to be
// settled.
func (r *Limiter) FindMessage(b *batch.Batch, cur *shard.Cursor, seq uint64) (message.Message, bool) {
	return r.newEviction(b, cur, cur.End, nil).findForOperator(seq)
}

// DryRun returns the drops that the given limits would immediately cause in a subscription, without changing the backlog.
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
			// A message that is in flight or locked by a transaction may still be acknowledged, so the new limit would not drop
			// it at once.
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
