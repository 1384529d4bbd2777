package meta

import (
	"context"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// shardCaller tells the shards about changes to subscriptions. Meta (Raft group 0) decides which subscriptions exist, but a shard
// holds each subscription's cursor, its position in the stored messages. So meta's leader sends operations that start, change or
// end a cursor to the shard leaders, in batches per shard, and retries until a call succeeds. A failed call may have been
// applied, so all operations are idempotent.
//
// A failed call, or a call from a deposed meta leader, may also arrive arbitrarily late. The late call must not start a cursor
// that a later call has ended, or end a queue that has returned to service. So calls are numbered, and a shard applies only the
// call with the next number. Meta's leader learns that number from its own successful call, or from a refusal, which names the
// number. After a refusal, the leader first verifies its leadership. So once the shard has applied a call of a newer leader, a
// deposed leader can never get a call applied.
//
// For example, call 7 of leader A is delayed, and B becomes the leader. The shard refuses B's call 1 and names 7. B verifies its
// leadership and sends its operations as call 7. When A's call arrives, the shard refuses and names 8, but A cannot adopt that
// number because A's verification fails.
type shardCaller struct {
	*env
	queues map[uint32]*shardQueue
}

// shardQueue holds the operations for one shard. At most one call is in flight, and the operations that are queued meanwhile form
// the next call, so that the shard commits many cursors in one entry.
//
// Changes of limits are queued separately, and each call takes at most maxLimitsPerCall. A policy change may affect every cursor
// and trim every backlog, and other operations must not wait behind that work.
type shardQueue struct {
	shard uint32
	// number is the number of the next call. A new leader guesses 1, which is right only if the shard has never applied a call.
	number   uint64
	ops      []shardOp
	limits   []shardOp
	inFlight bool
	failures int
	retryAt  time.Time
}

// shardOp is one operation on the cursor of the subscription with the ID sub. request holds only that operation, and
// shardCaller.call merges the requests of a batch into one. done is called with nil when the shard has applied the operation, or
// with the refusal when the shard has refused the operation permanently.
type shardOp struct {
	sub     uint64
	request *pb.UpdateCursorsRequest
	done    func(refusal *rpc.Error)
}

// Bounds of one call to a shard.
const (
	maxOpsPerCall    = 1000
	maxLimitsPerCall = 100
	maxCallBytes     = 512 << 10
	callTimeout      = 10 * time.Second
)

// add queues an operation for a shard.
func (sc *shardCaller) add(shard uint32, op shardOp) {
	queue := sc.queues[shard]
	if queue == nil {
		queue = &shardQueue{shard: shard, number: 1}
		sc.queues[shard] = queue
	}
	queue.add(op)
}

func (queue *shardQueue) add(list ...shardOp) {
	for _, o := range list {
		if len(o.request.Limits) > 0 {
			queue.limits = append(queue.limits, o)
		} else {
			queue.ops = append(queue.ops, o)
		}
	}
}

// nextBatch removes and returns the operations for the next call.
func (queue *shardQueue) nextBatch() []shardOp {
	n := 0
	size := 0
	for n < len(queue.ops) && n < maxOpsPerCall && size < maxCallBytes {
		size += proto.Size(queue.ops[n].request)
		n++
	}
	m := min(len(queue.limits), maxLimitsPerCall)
	batch := slices.Concat(queue.ops[:n], queue.limits[:m])
	queue.ops = queue.ops[n:]
	queue.limits = queue.limits[m:]
	return batch
}

// flush starts a call to every shard that has operations queued and no call in flight, and returns the time of the next retry, or
// zero.
func (sc *shardCaller) flush(now time.Time) (next time.Time) {
	for _, queue := range sc.queues {
		switch {
		case queue.inFlight || len(queue.ops)+len(queue.limits) == 0:
		case now.Before(queue.retryAt):
			next = earlier(next, queue.retryAt)
		default:
			sc.call(queue)
		}
	}
	return next
}

func (sc *shardCaller) call(queue *shardQueue) {
	request := &pb.UpdateCursorsRequest{Number: queue.number}
	batch := queue.nextBatch()
	for _, o := range batch {
		proto.Merge(request, o.request)
	}
	queue.inFlight = true
	sc.loop.Go(func() {
		ctx, cancel := context.WithTimeout(sc.loop.Context(), callTimeout)
		defer cancel()
		resp, err := rpc.Call[*pb.UpdateCursorsResponse](ctx, sc.cfg.Shards, queue.shard, request)
		sc.loop.Post(func() { sc.callDone(queue, batch, resp, err) })
	})
}

func (sc *shardCaller) callDone(queue *shardQueue, batch []shardOp, resp *pb.UpdateCursorsResponse, err error) {
	if err == nil && resp.ExpectedNumber != 0 {
		// The shard has refused the call's number. A deposed leader must not adopt the expected number, so verify the leadership
		// first. queue.inFlight stays set until then.
		sc.leadership.whenVerified(func() {
			queue.number = resp.ExpectedNumber
			queue.inFlight = false
			queue.add(batch...)
		})
		return
	}
	queue.inFlight = false
	if err != nil {
		// The number stays the same. If the call was applied after all, the shard refuses the retry and names the next number.
		if queue.failures == 0 {
			sc.log.Warn("cannot reach a shard to update subscriptions; retrying", "shard", queue.shard, "error", err)
		}
		backoff := min(time.Second, 50*time.Millisecond<<min(queue.failures, 5))
		queue.failures++
		queue.add(batch...) // Requeuing at the back is safe, because a subscription has only one operation at a time.
		queue.retryAt = time.Now().Add(backoff)
		return
	}
	queue.failures = 0
	queue.number++
	refusals := make(map[uint64]*rpc.Error, len(resp.Refused))
	for _, r := range resp.Refused {
		refusals[r.Sub] = rpc.ErrorFromProto(r.Error)
	}
	for _, o := range batch {
		o.done(refusals[o.sub])
	}
}

// statsTimeout bounds a call of cursorStats.
const statsTimeout = 3 * time.Second

// cursorStats returns the statistics of each subscription in subs that has a cursor in the shard, by ID. cursorStats blocks, so
// it must not run on the loop's goroutine.
func (e *env) cursorStats(shard uint32, subs []uint64) (map[uint64]*pb.CursorStats, error) {
	ctx, cancel := context.WithTimeout(e.loop.Context(), statsTimeout)
	defer cancel()
	resp, err := rpc.Call[*pb.StatsResponse](ctx, e.cfg.Shards, shard, &pb.StatsRequest{Subs: subs})
	stats := map[uint64]*pb.CursorStats{}
	for _, s := range resp.GetStats() {
		stats[s.Sub] = s
	}
	return stats, err
}

// countBacklogs asks a shard for the statistics of subscriptions that are about to be removed, and returns without waiting. It
// later calls the function each once per subscription, on the loop's goroutine. The argument backlog is nil if the call to the
// shard has failed, or if the shard has no cursor for the subscription.
func (e *env) countBacklogs(shard uint32, subs []*Subscription, each func(s *Subscription, backlog *pb.CursorStats)) {
	for chunk := range slices.Chunk(subs, maxOpsPerCall) {
		var ids []uint64
		for _, s := range chunk {
			ids = append(ids, s.ID)
		}
		e.loop.Go(func() {
			stats, _ := e.cursorStats(shard, ids)
			e.loop.Post(func() {
				for _, s := range chunk {
					each(s, stats[s.ID])
				}
			})
		})
	}
}

// auditedCount returns the number of messages in a result of countBacklogs, as a value for the audit log.
func auditedCount(backlog *pb.CursorStats) any {
	if backlog == nil {
		return "unknown"
	}
	return backlog.Messages
}
