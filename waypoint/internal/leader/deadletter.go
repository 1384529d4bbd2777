package leader

import (
	"context"
	"time"

	"github.com/posthouse/posthouse/router/store"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
	"github.com/posthouse/posthouse/waypoint/model"
)

// Mover publishes messages to other addresses on a Leader's behalf.
type Mover interface {
	// DeadLetterAddress returns where a subscription on address sends the messages that it drops for cause, or "" if it
	// discards them. It must not block.
	DeadLetterAddress(address string, cause model.Cause) string
	// Move publishes messages in order and returns one error for each, which is nil if the message was stored. It may
	// block until ctx is done.
	Move(ctx context.Context, messages []MovedMessage) []error
}

// MovedMessage is a message for Mover.Move to publish.
type MovedMessage struct {
	Address   string
	User      string // see rpc.MovedFor
	Payload   []byte
	Tail      store.Tail     // the remainder of a large message, or nil
	Key       model.DedupKey // deduplicates repeated moves of the same message
	TargetSub uint64         // if not 0, only this subscription stores the message
}

// noMover is the default Mover. No address has a dead-letter address.
type noMover struct{}

func (noMover) DeadLetterAddress(string, model.Cause) string { return "" }
func (noMover) Move(_ context.Context, messages []MovedMessage) []error {
	return make([]error, len(messages))
}

const (
	// maxMoveMessages bounds the messages of one moveJob. maxMoveBytes bounds those in memory, plus one message.
	maxMoveMessages = 64
	maxMoveBytes    = 1 << 20
	// maxMoveJobs bounds the jobs that run at a time.
	maxMoveJobs = 4
	// maxExpiring is how many expired messages of a subscription are moved at a time. The others wait in its backlog.
	maxExpiring = 1024
	// A failed move is retried with exponential backoff between these bounds.
	minMoveBackoff, maxMoveBackoff = 500 * time.Millisecond, 10 * time.Second
)

// deadLetters disposes of messages that were rejected, have reached max-deliveries or have expired. If the address has a
// dead-letter address, it moves them there, and moves them back when an operator requeues them.
//
// A message that is being moved stays in its backlog, in stageMoving, until it is stored at its destination; only then
// does a batch drop it. If the leader fails in between, the next one finds the message by its flags in the state machine
// and moves it again with the same key, so the destination stores it once.
// Each user has one moveJob at a time, so that its large or numerous dead letters do not delay those of others (G15).
//
// The key includes the cursor's generation, because a message that a seek has brought back may be moved again. A seek
// waits for the moves in progress, and abandons any that begin while it commits, so no move changes its key.
type deadLetters struct {
	*env
	dispatcher *dispatcher
	links      *linkManager

	pending []uint64              // subscriptions to scan for messages that must not be delivered again
	moves   map[uint64]*moveState // by subscription
	queue   ring[*moveState]      // have messages in stageMoving
	running map[string]bool       // the users that have a moveJob
	moved   []*moveState          // have moved messages for the next batch to drop

	requeues map[*requeue]struct{} // not yet answered
	finished []*requeue            // answered once the next batch has dropped their messages
	proposed []*requeue
}

// moveState is the progress of one subscription's moves.
type moveState struct {
	cursor   *cursor
	queued   bool                // in deadLetters.queue
	hasMoved bool                // in deadLetters.moved
	requeues map[uint64]*requeue // by seq, the request that a message is moved for

	// Set while moves fail.
	lastError    string
	failingSince int64 // Unix milliseconds
	backoff      time.Duration
	retryAt      time.Time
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

// scanLater schedules a scan, because max-deliveries may have been lowered or a transaction has flagged messages.
func (d *deadLetters) scanLater(sub uint64) { d.pending = append(d.pending, sub) }

func (d *deadLetters) cursorDeleted(sub uint64) {
	if s := d.moves[sub]; s != nil {
		for _, r := range s.requeues {
			d.finishRequeue(r, errNoCursor(sub))
		}
		delete(d.moves, sub)
	}
}

func (d *deadLetters) stateOf(c *cursor) *moveState {
	s := d.moves[c.sub]
	if s == nil {
		s = &moveState{cursor: c, requeues: map[uint64]*requeue{}}
		d.moves[c.sub] = s
	}
	return s
}

// schedule queues a cursor that has new messages in stageMoving.
func (d *deadLetters) schedule(c *cursor) {
	if s := d.stateOf(c); !s.queued {
		s.queued = true
		d.queue.push(s)
	}
}

// collect adds the drops of moved messages to the batch, and continues the scan of pending subscriptions.
func (d *deadLetters) collect(b *batch) {
	for _, s := range d.moved {
		s.hasMoved = false
		if d.dispatcher.isLive(s.cursor) {
			d.dropMoved(b, s.cursor)
		}
	}
	d.moved = emptied(d.moved)
	d.proposed, d.finished = append(d.proposed, d.finished...), emptied(d.finished)

	budget := newScanBudget(d.cfg)
	for d.hasPending() && d.scan(b, d.pending[0], budget) {
		d.pending = d.pending[1:]
	}
}

func (d *deadLetters) dropMoved(b *batch, c *cursor) {
	var byCause [model.NumCauses][]shard.Range
	c.eachDelivery(func(dl *delivery) {
		if dl.stage == stageMoving && dl.moved && !d.machine.IsSettled(c.sub, dl.seq) {
			cause := dl.outcome.cause()
			byCause[cause] = append(byCause[cause], dl.asRange())
		}
	})
	for cause, ranges := range byCause {
		if len(ranges) > 0 {
			d.drop(b, c.sub, model.Cause(cause), ranges)
			b.size += rangesBytes(len(ranges))
		}
	}
}

// drop adds single messages that no router holds to the batch as dropped.
func (d *deadLetters) drop(b *batch, sub uint64, cause model.Cause, messages []shard.Range) {
	change, c := b.change(sub), d.dispatcher.find(sub)
	for _, x := range messages {
		change.drop(x)
		c.settledAhead(x.From)
	}
	b.discard(sub, cause, messages)
}

// scan disposes of the messages of a subscription that an earlier leader has flagged. If the subscription has no link, it
// also disposes of those that exceed max-deliveries; otherwise dispatch finds them. It returns false if the budget ran out.
func (d *deadLetters) scan(b *batch, sub uint64, budget *scanBudget) bool {
	cur, ok := d.machine.Cursor(sub)
	if !ok {
		return true
	}
	detached := len(cur.Holders) == 0 && !d.dispatcher.find(sub).hasExclusiveLink()
	for _, seq := range d.machine.PendingDeadLetters(sub, detached) {
		if dl := d.dispatcher.find(sub).findDelivery(seq); dl != nil && dl.stage == stageMoving {
			continue
		}
		if budget.exhausted() {
			return false
		}
		m, err := d.machine.Message(cur.Topic, seq)
		if err != nil {
			d.log.Error("cannot read a message that is to be dropped", "subscription", cur.Name, "seq", seq, "error", err)
			break
		}
		d.dispose(b, &cur, d.machine.DeadLetterCause(sub, seq), m.Range())
	}
	return true
}

// dispose moves or drops a message that was rejected or has reached max-deliveries. It reports whether the batch drops it.
func (d *deadLetters) dispose(b *batch, cur *shard.Cursor, cause model.Cause, x shard.Range) bool {
	switch {
	case d.machine.IsSettled(cur.Sub, x.From), d.dispatcher.locks.has(cur.Sub, x.From):
		return false
	case !movesDrops(d.cfg, cur.Name, cur.Address, cause):
		d.drop(b, cur.Sub, cause, []shard.Range{x})
		return true
	}
	reason := outcomeExhausted
	if cause == model.CauseRejected {
		reason = outcomeReject
	}
	c := d.links.openCursor(cur.Sub)
	c.beginMove(x, reason)
	d.schedule(c)
	return false
}

// tooManyExpiring reports whether further expired messages of c have to wait until others have been moved. c may be nil.
func tooManyExpiring(cfg *Config, c *cursor) bool {
	return c.moving() >= maxExpiring && movesDrops(cfg, c.name, c.topic.view.Address, model.CauseExpired)
}

// movesDrops reports whether a subscription dead-letters the messages that it drops for cause. A non-durable reader of
// a history never does: it only looks at messages that other subscriptions process.
func movesDrops(cfg *Config, name, address string, cause model.Cause) bool {
	return !model.IsReaderName(name) && cfg.Mover.DeadLetterAddress(address, cause) != ""
}

// moveExpired starts moving the expired messages in x, up to maxExpiring.
func (d *deadLetters) moveExpired(cur *shard.Cursor, x shard.Range) error {
	c := d.links.openCursor(cur.Sub)
	it, err := d.machine.Messages(cur.Topic, x.From)
	if err != nil {
		return err
	}
	for c.moving() < maxExpiring && it.Next() && it.Message().Seq <= x.Through {
		c.beginMove(it.Message().Range(), outcomeExpired)
		d.schedule(c)
	}
	return it.Close()
}

// startMove starts a moveJob for the next subscription of each user that has none running.
func (d *deadLetters) startMove() {
	var served []*moveState
	for n := d.queue.len(); n > 0 && len(d.running) < maxMoveJobs; n-- {
		s := d.queue.pop()
		if d.running[s.cursor.payer] || d.epoch.Now().Before(s.retryAt) {
			d.queue.push(s)
			continue
		}
		job := d.newJob(s)
		if job == nil {
			s.queued = false
			continue
		}
		served = append(served, s)
		if len(job.moves) == 0 {
			continue // all of its messages only wait to be dropped
		}
		d.running[s.cursor.payer] = true
		d.epoch.Go(func() {
			job.run(d.epoch.Context(), d.cfg.Mover)
			d.epoch.Post(func() { d.jobDone(s, job) })
		})
	}
	// These go behind the subscriptions that were passed over, so that those of one user take turns.
	for _, s := range served {
		d.queue.push(s)
	}
}

// newJob returns a job for a subscription's oldest unmoved messages, or nil if it has no messages in stageMoving.
func (d *deadLetters) newJob(s *moveState) *moveJob {
	c := s.cursor
	if !d.dispatcher.isLive(c) || c.moving() == 0 {
		return nil
	}
	cur, ok := d.machine.Cursor(c.sub)
	if !ok {
		return nil
	}
	job := &moveJob{machine: d.machine, shard: d.cfg.Shard, cur: cur, seeks: c.generation(), now: wallNow(d.cfg.Raft)}
	c.eachDelivery(func(dl *delivery) {
		if dl.stage != stageMoving || dl.moved || len(job.moves) == maxMoveMessages {
			return
		}
		m := move{seq: dl.seq, reason: dl.outcome}
		if dl.outcome == outcomeRequeued {
			m.to = s.requeues[dl.seq].to
		}
		job.moves = append(job.moves, m)
	})
	return job
}

// jobDone records the results of a job, and backs off if a dead letter could not be moved.
func (d *deadLetters) jobDone(s *moveState, job *moveJob) {
	delete(d.running, s.cursor.payer)
	c := s.cursor
	if !d.dispatcher.isLive(c) || c.generation() != job.seeks {
		return // its moves were abandoned, and its requeues answered
	}
	var failure error
	for _, m := range job.moves {
		dl := c.findDelivery(m.seq)
		if dl == nil || dl.stage != stageMoving {
			continue // dropped in the meantime
		}
		if dl.outcome == outcomeRequeued && d.requeueResult(s, m.seq, m.err) && m.err != nil {
			d.dispatcher.cancelRequeue(c, dl)
			continue
		}
		if m.err != nil {
			failure = m.err
			continue
		}
		d.metrics.deadLetters.WithLabelValues(dl.outcome.cause().String()).Inc()
		c.markMoved(dl)
		if !s.hasMoved {
			s.hasMoved = true
			d.moved = append(d.moved, s)
		}
	}
	if failure == nil {
		s.lastError, s.failingSince, s.backoff, s.retryAt = "", 0, 0, time.Time{}
		return
	}
	s.lastError = failure.Error()
	if s.failingSince == 0 {
		s.failingSince = d.epoch.Now().UnixMilli()
		d.log.Warn("cannot move dead letters; they stay in the backlog",
			"subscription", c.name, "messages", c.moving(), "error", s.lastError)
	}
	s.backoff = min(max(2*s.backoff, minMoveBackoff), maxMoveBackoff)
	s.retryAt = d.epoch.Now().Add(s.backoff)
}

// stall describes a subscription's failing moves, if there are any.
func (d *deadLetters) stall(sub uint64) (*pb.Stall, bool) {
	s := d.moves[sub]
	if s == nil || s.lastError == "" || s.cursor.moving() == 0 {
		return nil, false
	}
	return &pb.Stall{Reason: rpc.StallDeadLetters, Count: uint64(s.cursor.moving()), Since: s.failingSince, Detail: s.lastError}, true
}

// failing yields the subscriptions whose last move has failed.
func (d *deadLetters) failing(yield func(sub uint64) bool) {
	for sub, s := range d.moves {
		if s.lastError != "" && !yield(sub) {
			return
		}
	}
}
