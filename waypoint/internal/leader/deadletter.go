package leader

import (
	"slices"
	"time"

	"github.com/tidwall/btree"

	"github.com/posthouse/posthouse/raft/clustertime"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/router/common/queue"
	"github.com/posthouse/posthouse/waypoint/internal/dispatch"
	"github.com/posthouse/posthouse/waypoint/internal/leader/batch"
	"github.com/posthouse/posthouse/waypoint/internal/leader/message"
	"github.com/posthouse/posthouse/waypoint/internal/leader/move"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

const (
	// maxMoveJobs bounds the jobs that run at a time.
	maxMoveJobs = 4
	// maxExpiring is how many expired messages of a subscription are moved at a time. Further expired messages wait in the
	// backlog.
	maxExpiring = 1024
	// A failed move is retried with exponential backoff between these bounds.
	minMoveBackoff, maxMoveBackoff = 500 * time.Millisecond, 10 * time.Second
)

// deadLetters disposes of messages that were rejected, have reached max-deliveries or have expired. If the address has a
// dead-letter address, deadLetters moves the messages there, and moves them back when an operator requeues them.
//
// The destination may be in another shard, so a move cannot be atomic, and takes three steps:
//
//  1. beginMove withholds the message from dispatch. The message stays in the backlog.
//  2. A move.Job publishes the message to the destination, with a deduplication key.
//  3. Once the destination has stored the message, a batch (the leader's next Raft command) drops the message from the backlog.
//
// If the leader fails before step 3, the next leader finds the message again: the state machine has flagged it as rejected or as
// out of deliveries, or it is still expired. That leader repeats the move with the same key, so the destination stores only one
// copy. An operator's requeue or skip is not resumed in this way; the request fails instead.
//
// A seek, which repositions a subscription, can bring a moved message back into the backlog. If that message is dead-lettered
// again, the destination must not discard it as a duplicate. So the deduplication key includes the number of seeks that the
// subscription has had. That number never changes during a move, because a seek waits for the moves in progress, and abandons any
// moves that begin while the seek commits.
//
// Each user has one move.Job at a time, so that large or numerous dead letters do not delay other users (G15). A job has about
// 1 MiB of messages (move.Step). While the destination refuses the messages, the move is retried after 0.5, 1, 2, 4 and 8 s, and
// then every 10 s.
type deadLetters struct {
	*env
	dispatcher *dispatcher
	links      *linkManager

	pending []uint64               // subscriptions to scan for messages to dead-letter; see scanLater
	moves   map[uint64]*moveState  // by subscription
	queue   queue.Ring[*moveState] // subscriptions with messages to move
	running map[string]bool        // the users that have a running move.Job
	moved   []*moveState           // subscriptions with moved messages for the next batch to drop

	requeues map[*requeue]struct{} // operators' requeues and skips that are not yet answered
	finished []*requeue            // requests to answer once the next batch has dropped the moved messages
	proposed []*requeue            // requests to answer once the batch in flight has been applied
}

// moveState is the progress of one subscription's moves.
type moveState struct {
	cursor   *cursor
	queued   bool // in deadLetters.queue
	hasMoved bool // in deadLetters.moved

	// The withheld messages, by seq. The destination has yet to store the messages in toMove (step 2 in the comment on
	// deadLetters). The messages in toDrop only have to be dropped from the backlog (step 3).
	toMove btree.Map[uint64, pendingMove]
	toDrop btree.Map[uint64, pendingMove]

	// These fields are set while moves fail.
	lastError    string
	failingSince int64 // Unix milliseconds
	backoff      time.Duration
	retryAt      time.Time
}

// pendingMove says why a message is moved.
type pendingMove struct {
	cause   model.Cause
	request *requeue // the operator's request that waits for the move, or nil
	stored  bool     // in toDrop: the destination has stored the message; false if the job discarded it (move.Item.Discarded)
}

func newDeadLetters(e *env, d *dispatcher, links *linkManager) *deadLetters {
	return &deadLetters{
		env: e, dispatcher: d, links: links,
		pending: e.machine.WithPendingDeadLetters(), moves: map[uint64]*moveState{}, requeues: map[*requeue]struct{}{},
		running: map[string]bool{},
	}
}

// hasPending reports whether some subscriptions still have to be scanned.
func (d *deadLetters) hasPending() bool { return len(d.pending) > 0 }

// scanLater schedules a scan of a subscription for messages to dead-letter. It is called when max-deliveries may have been
// lowered, and when a transaction has rejected messages.
func (d *deadLetters) scanLater(sub uint64) { d.pending = append(d.pending, sub) }

func (d *deadLetters) cursorDeleted(sub uint64) {
	if s := d.moves[sub]; s != nil {
		for _, m := range s.toMove.Values() {
			if m.request != nil {
				d.finishRequeue(m.request, errNoCursor(sub))
			}
		}
		delete(d.moves, sub)
	}
}

func (d *deadLetters) stateOf(c *cursor) *moveState {
	s := d.moves[c.sub]
	if s == nil {
		s = &moveState{cursor: c}
		d.moves[c.sub] = s
	}
	return s
}

// moving returns how many messages of a subscription are being moved.
func (d *deadLetters) moving(sub uint64) int {
	if s := d.moves[sub]; s != nil {
		return s.toMove.Len() + s.toDrop.Len()
	}
	return 0
}

// isMoving reports whether a message is being moved.
func (d *deadLetters) isMoving(sub, seq uint64) bool {
	s := d.moves[sub]
	if s == nil {
		return false
	}
	_, toMove := s.toMove.Get(seq)
	_, toDrop := s.toDrop.Get(seq)
	return toMove || toDrop
}

// begin starts moving a message to its dead-letter address.
func (d *deadLetters) begin(c *cursor, e *dispatch.Entry, cause model.Cause) {
	d.beginMove(c, e, pendingMove{cause: cause})
}

// beginMove withholds a message from dispatch, and queues its move.
func (d *deadLetters) beginMove(c *cursor, e *dispatch.Entry, m pendingMove) {
	if d.isMoving(c.sub, e.Seq) {
		return
	}
	c.gaps.Returned(&e.GapTicket)
	d.dispatcher.coreOf(c).Withhold(e)
	d.dispatcher.wake(c) // later messages of the same message group may be sendable now
	s := d.stateOf(c)
	s.toMove.Set(e.Seq, m)
	if !s.queued {
		s.queued = true
		d.queue.Push(s)
	}
}

// collect adds the drops of moved messages to the batch, and continues the scan of pending subscriptions.
func (d *deadLetters) collect(b *batch.Batch) {
	for _, s := range d.moved {
		s.hasMoved = false
		if d.dispatcher.isLive(s.cursor) {
			d.dropMoved(b, s)
		}
	}
	d.moved = queue.Emptied(d.moved)
	d.proposed = append(d.proposed, d.finished...)
	d.finished = queue.Emptied(d.finished)

	budget := batch.NewScanBudget(d.cfg.Clock, d.cfg.CommandBytes)
	for d.hasPending() && d.scan(b, d.pending[0], &budget) {
		d.pending = d.pending[1:]
	}
}

func (d *deadLetters) dropMoved(b *batch.Batch, s *moveState) {
	var byCause [model.NumCauses][]shard.Range
	var moved []shard.Range
	s.toDrop.Scan(func(seq uint64, m pendingMove) bool {
		x := s.cursor.find(seq).Range()
		byCause[m.cause] = shard.AppendRange(byCause[m.cause], x)
		if m.stored {
			moved = shard.AppendRange(moved, x)
		}
		return true
	})
	if len(moved) > 0 {
		b.EditDrops(shard.EditDrops{Sub: s.cursor.sub, Ranges: moved, Moved: true})
	}
	for cause, ranges := range byCause {
		if len(ranges) > 0 {
			d.drop(b, s.cursor.sub, model.Cause(cause), ranges...)
		}
	}
}

// drop adds the drop of the given messages to the batch. Nothing here keeps dispatch from sending the messages before the command
// is applied, so pass only messages that dispatch would not send, such as withheld ones.
func (d *deadLetters) drop(b *batch.Batch, sub uint64, cause model.Cause, messages ...shard.Range) {
	change := b.Change(sub)
	for _, x := range messages {
		change.Drop(x)
	}
	b.Discard(sub, cause, messages)
	b.Size += batch.RangesBytes(len(messages))
}

// maxDisposalsPerBatch bounds the messages that collectDisposals handles.
const maxDisposalsPerBatch = 4096

// collectDisposals moves or drops the disposals, which are the messages that dispatch has withheld because they have expired or
// failed too often.
func (d *deadLetters) collectDisposals(b *batch.Batch) {
	type dropKey struct {
		sub   uint64
		cause model.Cause
	}
	var order []dropKey
	drops := map[dropKey][]shard.Range{}
	for range min(d.dispatcher.disposals.Len(), maxDisposalsPerBatch) {
		disposal := d.dispatcher.takeDisposal()
		c := disposal.cursor
		e := c.find(disposal.seq)
		isWithheld := d.dispatcher.isLive(c) && e != nil && e.State == dispatch.Withheld
		// Since dispatch queued the message, it may have left the backlog, or its move or drop may have begun.
		if !isWithheld || d.isMoving(c.sub, e.Seq) || b.Changes[c.sub].Drops(e.Seq) {
			continue
		}
		// Determine the cause again, because the limits may have changed since the message was queued.
		cause := d.machine.DeadLetterCause(c.sub, e.Seq)
		if cause == 0 {
			cause = c.backlog.expiryCause(&e.Message)
		}
		switch key := (dropKey{c.sub, cause}); {
		case cause == 0:
			d.dispatcher.release(c, e) // the limit was raised in the meantime
		case c.movesDrops(d.cfg, cause):
			d.begin(c, e, cause)
		default:
			// Drop the message, because it has no dead-letter address or the subscription never dead-letters. Go iterates over
			// maps in random order, so the slice order remembers the keys of drops, to keep the command deterministic.
			if drops[key] == nil {
				order = append(order, key)
			}
			drops[key] = append(drops[key], e.Range())
		}
	}
	for _, key := range order {
		batch.SortRanges(drops[key])
		var merged []shard.Range
		for _, x := range slices.Compact(drops[key]) {
			merged = shard.AppendRange(merged, x)
		}
		d.drop(b, key.sub, key.cause, merged...)
	}
}

// scan moves or drops a subscription's messages that the state machine has flagged as dead letters. After max-deliveries is
// lowered, other messages may have reached the new limit without being flagged. Dispatch finds these if the subscription has a
// link, and otherwise scan handles them too. A result of false means that scan has used up budget, and must continue in the next
// batch.
func (d *deadLetters) scan(b *batch.Batch, sub uint64, budget *batch.ScanBudget) bool {
	cur, ok := d.machine.Cursor(sub)
	if !ok {
		return true
	}
	detached := len(cur.Holders) == 0 && d.dispatcher.find(sub).exclusiveLink() == nil
	for _, seq := range d.machine.PendingDeadLetters(sub, detached) {
		if e := d.dispatcher.find(sub).find(seq); e != nil && e.State == dispatch.Withheld {
			// The message is being moved already, or waits for collectDisposals.
			continue
		}
		if budget.Exhausted() {
			return false
		}
		m, err := d.machine.Message(cur.Feed, seq)
		if err != nil {
			d.log.Error("cannot read a message that is to be dropped", "subscription", cur.Name, "seq", seq, "error", err)
			break
		}
		d.dispose(b, &cur, d.machine.DeadLetterCause(sub, seq), message.WithoutPayload(&m))
	}
	return true
}

// dispose moves or drops a message that was rejected or has reached max-deliveries.
func (d *deadLetters) dispose(b *batch.Batch, cur *shard.Cursor, cause model.Cause, m message.Message) {
	switch {
	case d.machine.IsSettled(cur.Sub, m.Seq), d.dispatcher.locks.has(cur.Sub, m.Seq), b.Changes[cur.Sub].Drops(m.Seq):
		// The message has left the backlog, is locked by a transaction, or is dropped by this batch already.
	case movesDrops(d.cfg, cur, cause):
		c := d.links.openCursor(cur.Sub)
		d.begin(c, d.dispatcher.track(c, &m), cause)
	default:
		d.drop(b, cur.Sub, cause, m.Range())
	}
}

// MovesExpired reports whether a subscription dead-letters the messages that exceed their TTL or max-age.
func (d *deadLetters) MovesExpired(cur *shard.Cursor) bool {
	return !cur.IsHistory() && movesDrops(d.cfg, cur, model.CauseExpired)
}

// TooManyExpiring reports whether a subscription that dead-letters its expired messages already has at least maxExpiring moves in
// progress. The expiry scan must then start no further moves.
func (d *deadLetters) TooManyExpiring(cur *shard.Cursor) bool {
	return d.moving(cur.Sub) >= maxExpiring && d.MovesExpired(cur)
}

// movesDrops reports whether a subscription dead-letters messages for the given cause, instead of just dropping them. A reader (a
// non-durable subscriber that replays retained messages) never dead-letters, because it only looks at messages that other
// subscriptions process.
func movesDrops(cfg *Config, cur *shard.Cursor, cause model.Cause) bool {
	_, source := cur.RuleKey(cur.CoveredAddresses())
	return cause.IsLoss() && !model.IsReaderName(cur.Name) && cfg.Mover.DeadLetterAddress(source, cause) != ""
}

// movesDrops is like the package-level movesDrops, for an in-memory cursor.
func (c *cursor) movesDrops(cfg *Config, cause model.Cause) bool {
	return movesDrops(cfg, &shard.Cursor{Name: c.name, BoundQueue: c.boundQueue, View: c.feed.view}, cause)
}

// MoveExpired starts moving the messages in x, until maxExpiring moves are pending. The caller, package limiter, passes only
// messages that no consumer or transaction holds.
func (d *deadLetters) MoveExpired(cur *shard.Cursor, x shard.Range, cause model.Cause) error {
	c := d.links.openCursor(cur.Sub)
	it, err := d.machine.Messages(cur.Feed, x.From)
	if err != nil {
		return err
	}
	for d.moving(c.sub) < maxExpiring && it.Next() && it.Message().Seq <= x.Through {
		m := message.WithoutPayload(new(it.Message()))
		d.begin(c, d.dispatcher.track(c, &m), cause)
	}
	return it.Close()
}

// startMove starts move.Jobs for the queued subscriptions, at most one for each user and maxMoveJobs in total.
func (d *deadLetters) startMove() {
	var served []*moveState
	for n := d.queue.Len(); n > 0 && len(d.running) < maxMoveJobs; n-- {
		s := d.queue.Pop()
		if d.running[s.cursor.payer] || d.epoch.Now().Before(s.retryAt) {
			// The user already has a job, or the subscription is in backoff after a failure.
			d.queue.Push(s)
			continue
		}
		job := d.newJob(s)
		if job == nil {
			s.queued = false
			continue
		}
		served = append(served, s)
		d.running[s.cursor.payer] = true
		d.epoch.Go(func() {
			job.Run(d.epoch.Context(), d.cfg.Mover)
			d.epoch.Post(func() { d.jobDone(s, job) })
		})
	}
	// Queue the served subscriptions behind the skipped subscriptions, so that a user's subscriptions are served round-robin.
	for _, s := range served {
		d.queue.Push(s)
	}
}

// newJob returns a job for a subscription's oldest unmoved messages, or nil if there are none.
func (d *deadLetters) newJob(s *moveState) *move.Job {
	c := s.cursor
	if !d.dispatcher.isLive(c) || s.toMove.Len() == 0 {
		return nil
	}
	cur, ok := d.machine.Cursor(c.sub)
	if !ok {
		return nil
	}
	job := &move.Job{Machine: d.machine, Shard: d.cfg.Shard, Cursor: cur, Seeks: c.seeks, Now: clustertime.WallNow(d.cfg.Raft)}
	var step move.Step
	s.toMove.Scan(func(seq uint64, pending pendingMove) bool {
		m := move.Item{Seq: seq, Cause: pending.cause}
		if pending.request != nil {
			m.To = pending.request.to
		}
		job.Moves = append(job.Moves, m)
		if s.lastError != "" {
			return len(job.Moves) < move.MinStepMessages // a retry will probably fail again, so keep it cheap
		}
		step.Add(c.find(seq).Range().Totals().Bytes)
		return !step.IsFull()
	})
	return job
}

// jobDone records the results of a job, and backs off if a dead letter could not be moved.
func (d *deadLetters) jobDone(s *moveState, job *move.Job) {
	delete(d.running, s.cursor.payer)
	c := s.cursor
	if !d.dispatcher.isLive(c) || c.seeks != job.Seeks {
		return // A deletion or a seek has abandoned these moves, and has answered the requests that waited for them.
	}
	if job.Denied > 0 {
		d.log.Warn("dropping dead letters, because the user may not receive from their address; "+
			"grant the permission, or remove the subscription", "subscription", c.name, "user", c.payer, "messages", job.Denied)
	}
	var failure error
	for _, m := range job.Moves {
		pending, ok := s.toMove.Get(m.Seq)
		switch {
		case !ok:
			continue // dropped in the meantime
		case m.Err != nil && pending.request == nil:
			// The dead letter stays in toMove, and is retried after the backoff.
			failure = m.Err
			continue
		}
		s.toMove.Delete(m.Seq)
		d.requeueResult(pending.request, m.Seq, m.Err)
		if m.Err != nil {
			// This failed move was an operator's request. The operator gets the error, so do not retry, and make the message
			// available again.
			d.dispatcher.release(c, c.find(m.Seq))
			continue
		}
		// The destination had room for this message, so the next failure starts with the shortest backoff again.
		s.backoff = 0
		if !m.Discarded {
			d.metrics.DeadLetters.WithLabelValues(m.Cause.String()).Inc()
		}
		// The message stays withheld until the next batch drops it from this backlog.
		s.toDrop.Set(m.Seq, pendingMove{cause: m.Cause, stored: !m.Discarded})
		if !s.hasMoved {
			s.hasMoved = true
			d.moved = append(d.moved, s)
		}
	}
	if failure == nil {
		s.lastError = ""
		s.failingSince = 0
		s.backoff = 0
		s.retryAt = time.Time{}
		return
	}
	s.lastError = failure.Error()
	if s.failingSince == 0 {
		// Only the first of a series of failures is logged.
		s.failingSince = d.epoch.Now().UnixMilli()
		d.log.Warn("cannot move dead letters; they stay in the backlog",
			"subscription", c.name, "messages", s.toMove.Len(), "error", s.lastError)
	}
	s.backoff = min(max(2*s.backoff, minMoveBackoff), maxMoveBackoff)
	s.retryAt = d.epoch.Now().Add(s.backoff)
}

// isStuck reports whether a subscription has dead letters whose move has failed.
func (d *deadLetters) isStuck(sub uint64) bool {
	s := d.moves[sub]
	return s != nil && s.lastError != "" && s.toMove.Len() > 0
}

// stall describes a subscription's failing moves, if there are any.
func (d *deadLetters) stall(sub uint64) (*pb.Stall, bool) {
	if !d.isStuck(sub) {
		return nil, false
	}
	s := d.moves[sub]
	return &pb.Stall{Reason: rpc.StallDeadLetters, Count: uint64(s.toMove.Len()), Since: s.failingSince, Detail: s.lastError}, true
}

// failing yields the subscriptions whose last move has failed.
func (d *deadLetters) failing(yield func(sub uint64) bool) {
	for sub, s := range d.moves {
		if s.lastError != "" && !yield(sub) {
			return
		}
	}
}
