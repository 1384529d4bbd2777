package leader

import (
	"cmp"
	"context"
	"errors"
	"iter"
	"maps"
	"slices"
	"time"

	"github.com/posthouse/posthouse/router/model"
	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/waypoint/internal/dispatch"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// inspector answers the read-only requests of operators: statistics, peeks, diagnoses and dry runs. It proposes nothing.
type inspector struct {
	*env
	dispatcher   *dispatcher
	holders      *holderTracker
	deadLetters  *deadLetters
	backpressure *backpressure
	limiter      *limiter
	transactions *transactions
	ingest       *ingest

	history backlogHistory

	nextDiagnosis, nextSample, nextHistory time.Time
}

// stallInterval is how often the stalls for the metrics are diagnosed.
const stallInterval = 2 * time.Second

func (in *inspector) tick() {
	now := in.epoch.Now()
	if in.cfg.Registerer != nil && due(&in.nextDiagnosis, now, stallInterval) {
		in.publishStalls()
	}
	if due(&in.nextSample, now, sampleInterval) {
		in.epoch.Go(func() { in.rates.sampleAll(in.machine, now) })
	}
	if due(&in.nextHistory, now, historyInterval) {
		in.epoch.Go(func() { in.history.sample(in.machine.EachBacklog, now) })
	}
}

// verifyTimeout bounds how long a read waits for a quorum.
const verifyTimeout = 3 * time.Second

// readVerified runs read off the loop, after a quorum has confirmed the leadership, so that a deposed leader returns no
// stale data. read must reply unless it returns an error.
func (in *inspector) readVerified(reply replyFunc, read func() error) {
	in.epoch.Go(func() {
		ctx, cancel := context.WithTimeout(in.epoch.Context(), verifyTimeout)
		defer cancel()
		if err := in.cfg.Raft.VerifyLeader(ctx); err != nil {
			reply(nil, &rpc.UnavailableError{Text: "no quorum confirms this leader: " + err.Error()})
		} else if err := read(); err != nil {
			reply(nil, &rpc.UnavailableError{Text: err.Error()})
		}
	})
}

// stats handles pb.StatsRequest.
func (in *inspector) stats(req *pb.StatsRequest, reply replyFunc) {
	subs := req.Subs
	if len(subs) == 0 {
		subs = in.machine.Subs()
	}
	// The dispatch state belongs to the loop, so it is read here. The remainder may need the disk, and is read off the
	// loop.
	stats := make([]*pb.CursorStats, len(subs))
	volume := in.cfg.Volume()
	for i, sub := range subs {
		stats[i] = &pb.CursorStats{Sub: sub, Volume: volume}
		if cur, ok := in.machine.Cursor(sub); ok {
			stats[i].Stalls = in.stalls(&cur)
		}
		in.dispatcher.find(sub).addStats(stats[i])
	}
	in.readVerified(reply, func() error {
		response := new(pb.StatsResponse)
		for i := range stats {
			if cur, ok := in.machine.Cursor(stats[i].Sub); ok {
				if err := in.addStoredStats(stats[i], &cur); err != nil {
					return err
				}
				response.Stats = append(response.Stats, stats[i])
			}
		}
		reply(response, nil)
		return nil
	})
}

// addStoredStats fills in the statistics that come from the state machine. It runs off the loop.
func (in *inspector) addStoredStats(s *pb.CursorStats, cur *shard.Cursor) error {
	clock := in.cfg.Raft
	s.Messages = cur.Backlog.Messages
	s.Bytes = cur.Backlog.Bytes
	s.Acked = cur.Acked.Messages
	s.Dropped = cur.Dropped.Messages
	s.Stored = s.Acked + s.Dropped + s.Messages
	s.Unreported = cur.Gap.Messages + cur.Missed.Messages
	if cause := cur.Gap.UnknownCause; cause != 0 {
		s.UnknownGap = cause.String()
	}
	if cur.SuspendCause != 0 {
		s.SuspendCause = cur.SuspendCause.String()
		s.SuspendedAt = clock.Timeline().Wall(cur.SuspendedAt)
		s.Skipped = cur.Missed.Messages
	}
	if cur.BytesCause() == model.CauseDisk {
		s.DiskLimit = cur.Status.DiskLimit
	}
	s.Floor = cur.Floor.Seq
	s.Seeks = cur.Seeks
	for cause, dropped := range cur.ByCause {
		if dropped.Messages > 0 {
			if s.Causes == nil {
				s.Causes = map[string]uint64{}
			}
			s.Causes[model.Cause(cause).String()] = dropped.Messages
		}
	}
	if t, ok := in.machine.Topic(cur.Topic); ok {
		s.Head = t.Head.Seq
		s.Pinned = pinnedBytes(t, *cur)
	}
	old, err := readOldest(in.machine, cur.Sub)
	if old.ok {
		s.OldestMs = uint64(age(clock, old.time))
	}
	s.LostSince = clock.Timeline().Wall(cur.LostSince)
	lost := lostToLimits(cur)
	s.Lost = &pb.Amount{Messages: lost.Messages, Bytes: lost.Bytes}
	s.Forecast = in.rates.forecast(cur, time.Now(), time.Duration(s.OldestMs)*time.Millisecond)
	return err
}

// backlogHistory handles pb.BacklogHistoryRequest.
func (in *inspector) backlogHistory(req *pb.BacklogHistoryRequest, reply replyFunc) {
	if _, ok := in.machine.Cursor(req.Sub); !ok {
		reply(nil, errNoCursor(req.Sub))
		return
	}
	reply(&pb.BacklogHistoryResponse{Samples: in.history.read(req.Sub, in.epoch.Now())}, nil)
}

// peek handles pb.PeekRequest.
func (in *inspector) peek(req *pb.PeekRequest, reply replyFunc) {
	cur, ok := in.machine.Cursor(req.Sub)
	if !ok {
		reply(nil, errNoCursor(req.Sub))
		return
	}
	in.readVerified(reply, func() error {
		response, err := in.readPeek(cur.Topic, req)
		if err != nil {
			return err
		}
		// Only the loop may look at the dispatch state.
		in.epoch.PostOr(func() {
			in.addMessageStates(req.Sub, response)
			reply(response, nil)
		}, func() { reply(nil, in.epoch.NotLeader()) })
		return nil
	})
}

// readPeek reads the messages for a peek. It runs off the loop.
func (in *inspector) readPeek(topic uint64, req *pb.PeekRequest) (*pb.PeekResponse, error) {
	response := new(pb.PeekResponse)
	timeline := in.cfg.Raft.Timeline()
	var readErr error
	room := uint64(rpc.WholePeekBytes)
	atEnd, err := scanBacklog(in.machine, req.Sub, req.From, func(m *shard.Message) bool {
		if len(response.Messages) == int(min(max(req.Count, 1), rpc.MaxPeekMessages)) || room == 0 {
			return false
		}
		var err error
		m.Payload, err = readPayload(in.machine, m)
		payload := m.Payload[:min(len(m.Payload), rpc.MaxPeekBytes)]
		if err == nil && req.Whole {
			var offset uint64
			if m.Seq == req.From {
				// The request may continue within its first message, where the previous response ran out of room.
				offset = req.Offset
			}
			payload, err = readRange(in.machine, topic, m, offset, room)
			room -= uint64(len(payload))
		}
		if errors.Is(err, storage.ErrNotFound) {
			// The message was deleted during the scan.
			return true
		}
		readErr = err
		if err != nil {
			return false
		}
		stored := timeline.Wall(m.Time)
		response.Messages = append(response.Messages, &pb.PeekedMessage{
			Seq: m.Seq, Time: stored, Size: uint64(len(m.Payload)) + m.TailSize, Failed: in.machine.Failures(req.Sub, m.Seq),
			Expires: m.Expiry.Deadline(stored, nil), // without a timeline, the result is a wall-clock time like the argument
			Payload: slices.Clone(payload), Address: m.Address,
		})
		if m.Delay.Due(m.Time, timeline) > in.cfg.Raft.Now() {
			response.Messages[len(response.Messages)-1].State = rpc.MessageDelayed
		}
		return true
	})
	response.More = !atEnd
	return response, errors.Join(err, readErr)
}

// readRange reads up to limit bytes of a message from an offset on, across its payload and its tail.
func readRange(machine *shard.Machine, topic uint64, m *shard.Message, offset, limit uint64) ([]byte, error) {
	head := uint64(len(m.Payload))
	size := head + m.TailSize
	offset = min(offset, size)
	end := min(offset+limit, size)
	data := slices.Clip(m.Payload[min(offset, head):min(end, head)])
	for at := max(offset, head); at < end; at = offset + uint64(len(data)) {
		chunk, _, err := readTail(machine, topic, m.Seq, at-head)
		if len(chunk) == 0 {
			return nil, cmp.Or(err, storage.ErrNotFound)
		}
		data = append(data, chunk[:min(uint64(len(chunk)), end-at)]...)
	}
	return data, nil
}

// addMessageStates fills in where each peeked message is.
func (in *inspector) addMessageStates(sub uint64, response *pb.PeekResponse) {
	c := in.dispatcher.find(sub)
	cur, _ := in.machine.Cursor(sub)
	inDoubt := in.dispatcher.inDoubtThrough(&cur)
	for _, m := range response.Messages {
		switch e := c.find(m.Seq); {
		case m.State == rpc.MessageDelayed:
			// readPeek has found that its delivery time is still to come.
		case in.dispatcher.locks.has(sub, m.Seq):
			m.State = rpc.MessageLocked
		case e != nil && e.Consumer() != nil:
			m.State = rpc.MessageInFlight
			m.Since = e.SentAt
		case e != nil && c.core.IsRefusedByAll(e):
			m.State = rpc.MessageParked
		case e != nil && e.State == dispatch.Withheld:
			m.State = rpc.MessageMoving
		case e != nil && e.RetryAt > in.cfg.Raft.Now():
			m.State = rpc.MessageDelayed
		case m.Seq <= inDoubt:
			m.State = rpc.MessageInDoubt
		default:
			m.State = rpc.MessageWaiting
		}
	}
}

// dryRunLimits handles pb.DryRunLimitsRequest: it reports what the proposed limits would drop. It stops after maxScanTime, and
// the caller asks again for the remaining subscriptions.
func (in *inspector) dryRunLimits(req *pb.DryRunLimitsRequest, reply replyFunc) {
	response := new(pb.DryRunLimitsResponse)
	budget := newScanBudget(in.cfg)
	for _, proposed := range req.Limits {
		result := &pb.DryRunResult{Causes: map[string]*pb.Amount{}}
		for _, drop := range in.limiter.dryRun(proposed.Sub, rpc.Limits(proposed.Limits).Enforced()) {
			totals := drop.Totals()
			cause := drop.Cause.String()
			result.Messages += totals.Messages
			sum := result.Causes[cause]
			result.Causes[cause] = &pb.Amount{Messages: sum.GetMessages() + totals.Messages, Bytes: sum.GetBytes() + totals.Bytes}
		}
		response.Results = append(response.Results, result)
		if budget.exhausted() {
			break
		}
	}
	reply(response, nil)
}

// dryRunDrop handles pb.DryRunDropRequest: it reports what an operator's request would drop.
func (in *inspector) dryRunDrop(req *pb.DropMessagesRequest, reply replyFunc) {
	cur, ok := in.machine.Cursor(req.Sub)
	if !ok {
		reply(nil, errNoCursor(req.Sub))
		return
	}
	// The batch only collects the drops, and is never proposed.
	b := new(batch)
	_, missing := in.limiter.dropRequested(b, &cur, req)
	change := b.change(req.Sub)
	response := &pb.DryRunDropResponse{Gone: missing}
	response.Messages, response.Bytes = change.settled.Messages, change.settled.Bytes
	for e := range in.dispatcher.find(req.Sub).out {
		if e.Consumer() != nil && change.drops(e.Seq) {
			response.InFlight++
		}
	}
	if req.Seq != 0 && movesDrops(in.cfg, cur.Name, cur.Address, model.CauseOperator) {
		response.DeadLetterAddress = in.cfg.Mover.DeadLetterAddress(cur.Address, model.CauseOperator)
	}
	reply(response, nil)
}

// stalls returns the reasons why a subscription gets no messages or refuses publishers, the most specific first. It
// returns none if messages flow or are about to.
func (in *inspector) stalls(cur *shard.Cursor) (stalls []*pb.Stall) {
	c := in.dispatcher.find(cur.Sub)
	unmatched := in.ingest.unmatched(cur.Topic)
	if !c.hasSubscriber() {
		stalls = detachedStalls(in.machine, cur, in.cfg.Raft, unmatched)
	} else {
		stalls = append(operatorStalls(cur, in.cfg.Raft), poisonStalls(in.machine, cur)...)
		if cur.Backlog.Messages == 0 {
			stalls = append(stalls, emptyStall(cur, unmatched))
		}
	}
	stalls = append(stalls, in.dispatcher.stalls(c, cur.Backlog.Messages, in.holders.isAwaiting(c))...)
	if i := slices.IndexFunc(stalls, func(s *pb.Stall) bool { return s.Reason == rpc.StallTooLarge }); i > 0 {
		// It also explains why the last link has gone away without these messages.
		tooLarge := stalls[i]
		stalls = slices.Insert(slices.Delete(stalls, i, i+1), 0, tooLarge)
	}
	if s, ok := in.transactions.stall(cur.Sub); ok {
		stalls = slices.DeleteFunc(stalls, func(other *pb.Stall) bool {
			return other.Reason == rpc.StallUnacked && other.Count <= s.Count // the consumer has acknowledged them
		})
		stalls = slices.Insert(stalls, 0, s)
	}
	if s, ok := in.deadLetters.stall(cur.Sub); ok {
		stalls = slices.Insert(stalls, 0, s)
	}
	if s, ok := in.backpressure.stall(cur); ok {
		stalls = append(stalls, s)
	}
	return stalls
}

// publishStalls gives the metrics the stalls that a scrape cannot derive from the state machine.
func (in *inspector) publishStalls() {
	all := map[uint64][]*pb.Stall{}
	for _, subs := range [...]iter.Seq[uint64]{
		in.dispatcher.diagnosable, in.deadLetters.failing, in.backpressure.refusingSubs, maps.Keys(in.dispatcher.locks),
	} {
		for sub := range subs {
			if cur, ok := in.machine.Cursor(sub); ok {
				all[sub] = in.stalls(&cur)
			}
		}
	}
	in.metrics.stalls.Store(&all)
}

// detachedStalls returns the stalls of a subscription without a link. It is safe to call off the loop.
func detachedStalls(m *shard.Machine, cur *shard.Cursor, clock Clock, unmatched uint64) []*pb.Stall {
	stalls := operatorStalls(cur, clock)
	if cur.Backlog.Messages == 0 {
		return append(stalls, emptyStall(cur, unmatched))
	}
	return append(append(stalls, poisonStalls(m, cur)...), &pb.Stall{Reason: rpc.StallNoLink})
}

// operatorStalls returns the stalls that hold with or without a link: a pause and a suspension.
func operatorStalls(cur *shard.Cursor, clock Clock) (stalls []*pb.Stall) {
	if until := pauseEnd(clock, cur.Status); until != 0 {
		stalls = append(stalls, &pb.Stall{Reason: rpc.StallPaused, Until: until})
	}
	if awaitsResume(cur) {
		since := clock.Timeline().Wall(cur.SuspendedAt)
		stalls = append(stalls, &pb.Stall{Reason: rpc.StallSuspended, Since: since, Count: cur.Missed.Messages})
	}
	return stalls
}

// poisonThreshold is the number of failed deliveries from which a message is reported as poison.
const poisonThreshold = 3

// poisonStalls returns a stall for the first poison message, if there is one.
func poisonStalls(m *shard.Machine, cur *shard.Cursor) []*pb.Stall {
	if seq, failures := m.FirstFailing(cur.Sub, poisonThreshold); failures > 0 {
		return []*pb.Stall{{Reason: rpc.StallPoison, Seq: seq, Count: uint64(failures)}}
	}
	return nil
}

// emptyStall distinguishes a subscription that has consumed everything from one that has never had a message, whose
// address or selector may be wrong. unmatched is how many messages its selector has rejected lately.
func emptyStall(cur *shard.Cursor, unmatched uint64) *pb.Stall {
	if cur.Acked.Messages == 0 && cur.Dropped.Messages == 0 {
		return &pb.Stall{Reason: rpc.StallNoMatch, Count: unmatched}
	}
	return &pb.Stall{Reason: rpc.StallEmpty}
}
