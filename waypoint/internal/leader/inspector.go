package leader

import (
	"iter"
	"maps"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/dispatch"
	"github.com/posthouse/posthouse/waypoint/internal/leader/batch"
	"github.com/posthouse/posthouse/waypoint/internal/leader/droplog"
	"github.com/posthouse/posthouse/waypoint/internal/leader/ingest"
	"github.com/posthouse/posthouse/waypoint/internal/leader/inspect"
	"github.com/posthouse/posthouse/waypoint/internal/leader/limiter"
	"github.com/posthouse/posthouse/waypoint/internal/leader/pressure"
	"github.com/posthouse/posthouse/waypoint/internal/loop"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// inspector answers the read-only requests of operators: statistics, peeks, diagnoses and dry runs. It proposes nothing.
//
// An answer often has two sources. The in-memory dispatch state may be read only on the loop (the leader's main goroutine). The
// stored state may need the disk, so env.readVerified reads it on another goroutine.
type inspector struct {
	*env
	dispatcher   *dispatcher
	holders      *holderTracker
	deadLetters  *deadLetters
	backpressure *pressure.Backpressure
	limiter      *limiter.Limiter
	transactions *ingest.Transactions
	ingest       *ingest.Ingest
	pruner       *droplog.Pruner

	stored  *inspect.Reader
	history inspect.History

	nextDiagnosis, nextSample, nextHistory          time.Time
	diagnosisChanges, sampleChanges, historyChanges shard.ChangeReader
}

// stallInterval is how often the inspector looks for stalls (reasons why a subscription's messages do not flow), for the metrics
// and for Leader.Rejecting.
const stallInterval = 2 * time.Second

func (in *inspector) tick() {
	now := in.epoch.Now()
	if loop.Due(&in.nextDiagnosis, now, stallInterval) {
		in.backpressure.ForgetResolvedRejections()
		in.refusing.Store(in.backpressure.RefusingSubs())
		if in.cfg.Registerer != nil {
			in.publishStalls()
		}
	}
	if loop.Due(&in.nextSample, now, inspect.SampleInterval) {
		changed := in.machine.Changed(&in.sampleChanges)
		in.epoch.Go(func() { in.rates.Sample(in.machine, changed, now) })
	}
	if loop.Due(&in.nextHistory, now, inspect.HistoryInterval) {
		changed := in.machine.Changed(&in.historyChanges)
		each := func(visit func(uint64, shard.Totals)) { in.machine.EachBacklog(in.history.Candidates(changed), visit) }
		in.epoch.Go(func() { in.history.Sample(each, now) })
	}
}

// stats handles pb.StatsRequest.
func (in *inspector) stats(req *pb.StatsRequest, reply replyFunc) {
	subs := req.Subs
	if len(subs) == 0 {
		subs = in.machine.Subs()
	}
	// The dispatch state belongs to the loop, so read that state here. The other statistics may need the disk, and are read off
	// the loop.
	stats := make([]*pb.CursorStats, len(subs))
	volume := in.cfg.Volume()
	for i, sub := range subs {
		stats[i] = &pb.CursorStats{Sub: sub, Volume: volume}
		if cur, ok := in.machine.Cursor(sub); ok {
			stats[i].Stalls = in.stalls(&cur)
			stats[i].Forwarded = cur.Forwarded
			stats[i].RecoverableLimit = in.pruner.Limit(&cur)
		}
		in.dispatcher.find(sub).addStats(stats[i])
	}
	in.readVerified(reply, func() error {
		response := new(pb.StatsResponse)
		for i := range stats {
			if cur, ok := in.machine.Cursor(stats[i].Sub); ok {
				if err := in.stored.AddStats(stats[i], &cur); err != nil {
					return err
				}
				response.Stats = append(response.Stats, stats[i])
			}
		}
		reply(response, nil)
		return nil
	})
}

// backlogHistory handles pb.BacklogHistoryRequest.
func (in *inspector) backlogHistory(req *pb.BacklogHistoryRequest, reply replyFunc) {
	if _, ok := in.machine.Cursor(req.Sub); !ok {
		reply(nil, errNoCursor(req.Sub))
		return
	}
	reply(&pb.BacklogHistoryResponse{Samples: in.history.Read(req.Sub, in.epoch.Now())}, nil)
}

// listDrops handles pb.ListDropsRequest.
func (in *inspector) listDrops(req *pb.ListDropsRequest, reply replyFunc) {
	cur, ok := in.machine.Cursor(req.Sub)
	if !ok {
		reply(nil, errNoCursor(req.Sub))
		return
	}
	shortage := in.pruner.Shortage(&cur)
	in.readVerified(reply, func() error {
		response := in.stored.ListDrops(&cur, req.Filter)
		response.Shortage = shortage
		reply(response, nil)
		return nil
	})
}

// answer replies with the result of read, which runs off the loop.
func (in *inspector) answer(reply replyFunc, read func() proto.Message) {
	in.readVerified(reply, func() error {
		reply(read(), nil)
		return nil
	})
}

// peek handles pb.PeekRequest.
func (in *inspector) peek(req *pb.PeekRequest, reply replyFunc) {
	cur, ok := in.machine.Cursor(req.Sub)
	if !ok {
		reply(nil, errNoCursor(req.Sub))
		return
	}
	in.readVerified(reply, func() error {
		response, err := in.stored.Peek(&cur, req)
		if err != nil {
			return err
		}
		// addMessageStates reads the dispatch state, so go back to the loop.
		in.epoch.PostOr(func() {
			in.addMessageStates(req.Sub, response.Messages...)
			reply(response, nil)
		}, func() { reply(nil, in.epoch.NotLeader()) })
		return nil
	})
}

// find handles pb.FindRequest.
func (in *inspector) find(req *pb.FindRequest, reply replyFunc) {
	in.readVerified(reply, func() error {
		response, err := in.stored.Find(req)
		if err != nil {
			return err
		}
		if response.Next == 0 && req.DeadLettersOf == "" {
			response.DeadLetterQueues = in.stored.DeadLetterQueues(req, in.cfg.Mover.DeadLetterAddress)
		}
		in.epoch.PostOr(func() {
			for _, f := range response.Findings {
				in.addMessageStates(f.Sub, f.Message)
			}
			reply(response, nil)
		}, func() { reply(nil, in.epoch.NotLeader()) })
		return nil
	})
}

// addMessageStates fills in the dispatch state of each peeked message. It also works if the dispatcher has no in-memory cursor
// for the subscription in this epoch.
func (in *inspector) addMessageStates(sub uint64, messages ...*pb.PeekedMessage) {
	c := in.dispatcher.find(sub)
	cur, _ := in.machine.Cursor(sub)
	inDoubt := in.dispatcher.inDoubtThrough(&cur)
	for _, m := range messages {
		switch e := c.find(m.Seq); {
		case m.State != "":
			// inspect.Reader has already set the state: the message is not in the backlog, or is not yet due.
		case in.dispatcher.locks.has(sub, m.Seq):
			m.State = rpc.MessageLocked
		case e != nil && e.Consumer() != nil:
			m.State = rpc.MessageInFlight
			m.Since = e.SentAt
		case e != nil && c.core.IsRefusedByAll(e):
			m.State = rpc.MessageParked
		case e != nil && e.State == dispatch.Withheld:
			// The message is about to be dropped, dead-lettered or requeued.
			m.State = rpc.MessageMoving
		case e != nil && e.RetryAt > in.cfg.Raft.Now():
			m.State = rpc.MessageDelayed
		case m.Seq <= inDoubt:
			// An earlier leader may have delivered the message to a router that has not reattached.
			m.State = rpc.MessageInDoubt
		default:
			m.State = rpc.MessageWaiting
		}
	}
}

// dryRunLimits handles pb.DryRunLimitsRequest, which asks what the proposed limits would drop. So as not to block the loop,
// dryRunLimits stops once it has run for loop.MaxScan, and the caller asks again for the remaining subscriptions.
func (in *inspector) dryRunLimits(req *pb.DryRunLimitsRequest, reply replyFunc) {
	response := new(pb.DryRunLimitsResponse)
	budget := batch.NewScanBudget(in.cfg.Clock, in.cfg.CommandBytes)
	for _, proposed := range req.Limits {
		result := &pb.DryRunResult{Causes: map[string]*pb.Amount{}}
		for _, drop := range in.limiter.DryRun(proposed.Sub, rpc.Limits(proposed.Limits).Enforced()) {
			totals := drop.Totals()
			cause := drop.Cause.String()
			result.Messages += totals.Messages
			sum := result.Causes[cause]
			result.Causes[cause] = &pb.Amount{Messages: sum.GetMessages() + totals.Messages, Bytes: sum.GetBytes() + totals.Bytes}
		}
		response.Results = append(response.Results, result)
		if budget.Exhausted() {
			break
		}
	}
	reply(response, nil)
}

// dryRunDrop handles pb.DryRunDropRequest, which asks what an operator's request would drop.
func (in *inspector) dryRunDrop(req *pb.DropMessagesRequest, reply replyFunc) {
	cur, ok := in.machine.Cursor(req.Sub)
	if !ok {
		reply(nil, errNoCursor(req.Sub))
		return
	}
	// The batch only collects the drops, and is never proposed.
	b := new(batch.Batch)
	_, missing := in.limiter.DropRequested(b, &cur, req)
	change := b.Change(req.Sub)
	erased, err := droplog.Erase(in.machine, b, &cur, req)
	if err != nil {
		reply(nil, &rpc.UnavailableError{Text: err.Error()})
		return
	}
	response := &pb.DryRunDropResponse{NotFound: missing, Erased: erased}
	response.Messages = change.Settled.Messages
	response.Bytes = change.Settled.Bytes
	for e := range in.dispatcher.find(req.Sub).out {
		if e.Consumer() != nil && change.Drops(e.Seq) {
			response.InFlight++
		}
	}
	if req.Seq != 0 && !req.Erase && movesDrops(in.cfg, &cur, model.CauseOperator) {
		if m, found := in.limiter.FindMessage(new(batch.Batch), &cur, req.Seq); found {
			response.DeadLetterAddress, err = in.skipDestination(&cur, m.Address)
		}
	}
	if err != nil {
		reply(nil, err)
		return
	}
	reply(response, nil)
}

// stalls returns a subscription's stalls in this order: first the limits that the backlog has reached, and then the reasons why
// consumers get no messages, the most specific first. The result is empty if the backlog has room, and messages flow or are about
// to flow.
func (in *inspector) stalls(cur *shard.Cursor) (stalls []*pb.Stall) {
	c := in.dispatcher.find(cur.Sub)
	unmatched := in.ingest.Unmatched(cur.Feed)
	if !c.hasSubscriber() {
		stalls = inspect.DetachedStalls(in.machine, cur, in.cfg.Raft, unmatched)
	} else {
		stalls = inspect.AttachedStalls(in.machine, cur, in.cfg.Raft, unmatched)
	}
	stalls = append(stalls, in.dispatcher.stalls(c, cur.Backlog.Messages, in.holders.isAwaiting(c))...)
	if i := slices.IndexFunc(stalls, func(s *pb.Stall) bool { return s.Reason == rpc.StallTooLarge }); i > 0 {
		// Move StallTooLarge (messages exceed a consumer's max-message-size) to the front. It is the most specific reason, and
		// also explains why a consumer that has detached left these messages behind.
		tooLarge := stalls[i]
		stalls = slices.Insert(slices.Delete(stalls, i, i+1), 0, tooLarge)
	}
	if s, ok := in.transactions.Stall(cur.Sub); ok {
		stalls = slices.DeleteFunc(stalls, func(other *pb.Stall) bool {
			// Messages that a consumer has acknowledged in an unfinished transaction still count as unacknowledged. Omit
			// StallUnacked if the transaction has enough messages to explain it.
			return other.Reason == rpc.StallUnacked && other.Count <= s.Count
		})
		stalls = slices.Insert(stalls, 0, s)
	}
	if s, ok := in.deadLetters.stall(cur.Sub); ok {
		stalls = slices.Insert(stalls, 0, s)
	}
	counted, _ := in.limiter.Counted(cur)
	isRefusing := in.backpressure.IsRefusing(cur.Sub, cur.Feed)
	admission := inspect.Admission{IsRefusing: isRefusing, RoomNeeded: in.backpressure.RoomNeeded(cur.Sub)}
	limitStalls := inspect.LimitStalls(in.machine, cur, in.cfg.Raft, counted, admission)
	if len(limitStalls) > 0 {
		// StallNoMessagesYet advises the operator to check the address. That would mislead here, because a limit is the reason
		// why nothing has been stored. Keep the stall if its Count shows that the selector has also rejected messages.
		stalls = slices.DeleteFunc(stalls, func(s *pb.Stall) bool { return s.Reason == rpc.StallNoMessagesYet && s.Count == 0 })
	}
	return append(limitStalls, stalls...)
}

// publishStalls gives the metrics the stalls that depend on the leader's in-memory state. A metrics scrape derives the remaining
// stalls from the state machine.
func (in *inspector) publishStalls() {
	// dispatcher.diagnosable, which is used below, yields only active cursors: those that the dispatcher's periodic work visits.
	// A new message does not activate a cursor that is paused or has no credit, although that cursor is now stalled. So first
	// activate the changed cursors that may have a stall to report.
	for _, sub := range in.machine.Changed(&in.diagnosisChanges) {
		if c := in.dispatcher.find(sub); c.hasDiagnosis() && !in.dispatcher.isIdle(c) {
			in.dispatcher.markActive(c)
		}
	}
	all := map[uint64][]*pb.Stall{}
	for _, subs := range [...]iter.Seq[uint64]{
		in.dispatcher.diagnosable, in.deadLetters.failing, maps.Keys(in.backpressure.RefusingSubs()), maps.Keys(in.dispatcher.locks),
	} {
		for sub := range subs {
			if cur, ok := in.machine.Cursor(sub); ok {
				all[sub] = in.stalls(&cur)
			}
		}
	}
	in.metrics.SetStalls(all)
}

// browse handles pb.BrowseRequest.
func (in *inspector) browse(req *pb.BrowseRequest, reply replyFunc) {
	cur, ok := in.machine.Cursor(req.Sub)
	// The client was authorized for req.Address only, so req.Sub must be the queue at that address.
	if !ok || cur.Owner != model.QueueOwner || cur.Address != req.Address {
		reply(nil, errNoCursor(req.Sub))
		return
	}
	in.readVerified(reply, func() error {
		read := in.stored.BrowsePage
		if req.Tail {
			read = in.stored.BrowseTail
		}
		response, err := read(&cur, req)
		if err == nil {
			reply(response, nil)
		}
		return err
	})
}
