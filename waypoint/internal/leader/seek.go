package leader

import (
	"slices"
	"time"

	"github.com/posthouse/posthouse/raft/clustertime"
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/router/common/queue"
	"github.com/posthouse/posthouse/waypoint/internal/leader/batch"
	"github.com/posthouse/posthouse/waypoint/internal/leader/replay"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// seeker moves a subscription's cursor to another position, in order to replay or skip messages (pb.SeekRequest). A seek takes
// effect in a single command without publishes, so that the new backlog is known exactly.
//
// Before that, a request may have to wait for the subscription's pending dead letters and transactions, or for a backfill. A
// backfill is needed if the position lies before the start of the cursor's feed (the log of messages that the cursor reads). It
// extends the feed backward, with the older messages that the address retains for replay. After each wait, seeker.decide checks
// the request again from the beginning, against the applied state.
type seeker struct {
	*env
	dispatcher  *dispatcher
	links       *linkManager
	deadLetters *deadLetters
	backfill    *replay.Backfill
	onSought    func(*shard.Cursor) // called after a batch has moved a cursor

	pending  []*seekJob // to be decided in the next batch
	proposed []*seekJob // in the current batch; answered when the batch is applied

	// mustYield makes the seeker skip the next batch if publishes are waiting. It is set after each seek: a batch with a seek
	// cannot carry publishes, so a series of seeks would otherwise starve the publishers (G15).
	mustYield bool
}

// seekJob is a request in progress.
type seekJob struct {
	*pb.SeekRequest
	start    model.Start // a relative time is made absolute when the request arrives
	deadline time.Time
	reply    replyFunc
	response *pb.SeekResponse // set once the seek is proposed
}

// seekTimeout bounds how long a request waits. It is shorter than the caller's timeout, so that a refusal still reaches the
// caller, and a seek does not take effect long after the caller has given up. If the caller retries, the backfill continues where
// it stopped.
const seekTimeout = rpc.AttemptTimeout - 2*time.Second

// seek handles pb.SeekRequest.
func (s *seeker) seek(req *pb.SeekRequest, reply replyFunc) {
	start, err := model.ParseStart(req.To)
	if err != nil {
		reply(nil, rpc.Errorf("amqp:invalid-field", "%v", err))
		return
	}
	if start.Ago != 0 {
		start = model.Start{Time: time.UnixMilli(clustertime.WallNow(s.cfg.Raft)).Add(-start.Ago)}
	}
	s.pending = append(s.pending, &seekJob{SeekRequest: req, start: start, deadline: s.epoch.Now().Add(seekTimeout), reply: reply})
}

// collect decides the pending requests. leaderState.buildBatch must call it after every component that settles messages.
func (s *seeker) collect(b *batch.Batch, publishesWait bool) {
	s.backfill.Collect(b)
	if b.ChangesSubscriptions() {
		return // a seek would be checked against cursors and limits that are about to change
	}
	yields := s.mustYield && publishesWait
	s.mustYield = false
	if yields || len(s.pending) == 0 {
		return
	}
	budget := batch.NewScanBudget(s.cfg.Clock, s.cfg.CommandBytes)
	jobs := s.pending
	s.pending = nil
	for i, job := range jobs {
		// The first job always runs, so that each batch makes progress.
		if i > 0 && budget.Exhausted() {
			s.pending = append(s.pending, jobs[i:]...)
			return
		}
		if err := s.decide(b, job); err != nil {
			job.reply(nil, err)
		}
	}
}

// decide responds to a request, adds the seek to the batch, or makes the request wait. If decide returns an error, the caller
// must reply.
func (s *seeker) decide(b *batch.Batch, job *seekJob) error {
	if job.Address != "" {
		return s.checkStart(job)
	}
	cur, ok := s.machine.Cursor(job.Sub)
	switch {
	case !ok:
		return errNoCursor(job.Sub)
	case cur.Seeks > 0 && cur.LastSeekID == job.Id && !job.DryRun:
		job.reply(replay.Result(&cur, new(pb.SeekResponse)), nil) // a retry of a seek that has taken effect
		return nil
	case cur.Seeks != job.Seeks:
		// The request carries the number of seeks that the caller saw, and is valid only if that number has not changed.
		return rpc.Errorf(amqp.ErrCondPreconditionFailed,
			"another seek has moved subscription %q meanwhile; check its position and repeat", cur.Name)
	}
	target := replay.NewTarget(s.machine, s.cfg.Raft, s.log, &cur, job.Adjust)
	after, err := target.Resolve(job.start)
	if err != nil {
		return err
	}
	if target.NeedsBackfill(after) {
		// The position is in the retained history, but before the first message of the cursor's own feed.
		return s.awaitBackfill(job, target, after)
	}
	to, response, err := target.Plan(job.start, after)
	stall, isStuck := s.deadLetters.stall(cur.Sub)
	switch {
	case err != nil:
		return err
	case job.DryRun && isStuck:
		return errStuck(&cur, stall)
	case job.DryRun:
		job.reply(response, nil)
		return nil
	}
	c := s.links.openCursor(cur.Sub)
	if reason := s.blockedReason(b, c); reason != "" {
		if !s.epoch.Now().After(job.deadline) {
			s.pending = append(s.pending, job)
			return nil
		}
		if isStuck {
			return errStuck(&cur, stall)
		}
		return rpc.Errorf("amqp:resource-locked", "subscription %q %s; pause it, and repeat when that has ended", cur.Name, reason)
	}
	// Stop dispatch until the seek is applied, so that Seek.Delivered covers every message that was sent before the seek.
	s.dispatcher.marks.stopUntilApplied(b, c, 0)
	seek := shard.Seek{Sub: cur.Sub, ID: job.Id, To: to, Delivered: max(c.maybeSeen, c.maxSent), Adjusted: target.Adjusted}
	seek.GapCause = target.GapCause
	b.Cmd.Seek = append(b.Cmd.Seek, seek)
	s.mustYield = true
	job.response = response
	s.proposed = append(s.proposed, job)
	return nil
}

// errStuck refuses a seek while the dead-letter address refuses the subscription's messages. The usual advice to pause the
// subscription would not help.
func errStuck(cur *shard.Cursor, stall *pb.Stall) error {
	return rpc.Errorf("amqp:resource-locked", "subscription %q cannot seek until its dead letters have been moved: %s", cur.Name, stall.Detail)
}

// checkStart answers whether a subscription that does not exist yet could start at the job's position.
func (s *seeker) checkStart(job *seekJob) error {
	cur := &shard.Cursor{Address: job.Address, Selector: job.Selector, Limits: rpc.Limits(job.Limits).Enforced()}
	cur.Floor.Seq = s.machine.LastSeq()
	target := replay.NewTarget(s.machine, s.cfg.Raft, s.log, cur, false)
	after, err := target.Resolve(job.start)
	if err == nil {
		s.epoch.Go(func() { job.reply(new(pb.SeekResponse), target.CheckStart(after)) })
	}
	return err
}

// awaitBackfill starts extending the cursor's feed backward toward the seek's position. If the backfill succeeds, the request is
// queued to be decided again.
func (s *seeker) awaitBackfill(job *seekJob, target *replay.Target, after uint64) error {
	if err := target.CheckBackfill(); err != nil {
		return err
	}
	if s.epoch.Now().After(job.deadline) {
		return &rpc.UnavailableError{Text: "the retained messages are still being indexed for the subscription; repeat the request"}
	}
	s.backfill.Extend(target, after, func(err error) {
		if err != nil {
			job.reply(nil, err)
		} else {
			s.pending = append(s.pending, job)
		}
	})
	return nil
}

// blockedReason returns why the batch cannot move a cursor, or "".
func (s *seeker) blockedReason(b *batch.Batch, c *cursor) string {
	flagsDeadLetter := func(f shard.FailDelivery) bool {
		return f.Sub == c.sub && f.Failures&(shard.FlagRejected|shard.FlagExhausted) != 0
	}
	// A dead letter blocks a seek at each of three stages: while it is being moved to the dead-letter address, while it is
	// flagged in the state machine and waits for that move, and while this batch is about to flag it.
	moving := s.deadLetters.moving(c.sub) > 0 || len(s.machine.PendingDeadLetters(c.sub, false)) > 0 ||
		slices.ContainsFunc(b.Cmd.FailDelivery, flagsDeadLetter)
	switch {
	case moving:
		return "has messages that are being dead-lettered or requeued"
	case s.dispatcher.locks.any(c.sub):
		return "has messages that a transaction is committing"
	case slices.Contains(b.Cmd.ResumeCursor, c.sub) || slices.ContainsFunc(b.Cmd.Seek, func(x shard.Seek) bool { return x.Sub == c.sub }):
		return "is being changed by another request"
	}
	return ""
}

func (s *seeker) applied() {
	s.backfill.Applied()
	for _, job := range s.proposed {
		cur, ok := s.machine.Cursor(job.Sub)
		// A seek that takes effect increments Cursor.Seeks.
		if !ok || cur.Seeks == job.Seeks {
			job.reply(nil, &rpc.UnavailableError{Text: "the shard has skipped the seek"})
			continue
		}
		s.log.Info("moved a subscription", "subscription", cur.Name, "address", cur.Address, "to", job.To,
			"backlog", cur.Backlog.Messages, "skipped", cur.LossesSinceSeek(model.CauseSeek).Messages)
		s.onSought(&cur)
		job.reply(replay.Result(&cur, job.response), nil)
	}
	s.proposed = queue.Emptied(s.proposed)
}

// failAll fails all requests when this replica stops leading. Waiting requests get a not-leader error. Proposed requests may
// still take effect, so they get the given "outcome unknown" error.
func (s *seeker) failAll(unknown error) {
	for _, job := range s.proposed {
		job.reply(nil, unknown)
	}
	for _, job := range s.pending {
		job.reply(nil, s.epoch.NotLeader())
	}
	s.backfill.FailAll(s.epoch.NotLeader())
}
