package meta

import (
	"context"
	"slices"
	"time"

	"github.com/posthouse/posthouse/waypoint/rpc"
)

// shardCaller sends cursor operations to the shard leaders. It batches them per shard and retries until they succeed.
type shardCaller struct {
	*env
	queues map[uint32]*shardQueue
}

func newShardCaller(e *env) *shardCaller {
	return &shardCaller{env: e, queues: map[uint32]*shardQueue{}}
}

// shardQueue gathers what one shard is to do. One call is under way at a time, with everything that had come up before it: so
// the shard commits many cursors in one entry. But for limits: a change of policy may change all of them, and each may have a backlog cut down,
// so there are few in one call, and nothing else waits for them.
type shardQueue struct {
	shard    uint32
	ops      []shardOp
	limits   []shardOp
	inFlight bool
	failures int
	retryAt  time.Time
}

// shardOp is one of start, end, idle (end it if nobody is there), empty (end it if nothing is kept) and limits. done is called when the shard has it, or refuses it for good.
type shardOp struct {
	start      *rpc.StartCursor
	end        uint64
	endIfIdle  uint64
	endIfEmpty uint64
	limits     *rpc.CursorLimits
	done       func(refusal *rpc.Error)
}

// Bounds of one call.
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
		queue = &shardQueue{shard: shard}
		sc.queues[shard] = queue
	}
	queue.add(op)
}

func (e *shardQueue) add(list ...shardOp) {
	for _, x := range list {
		if x.limits != nil {
			e.limits = append(e.limits, x)
		} else {
			e.ops = append(e.ops, x)
		}
	}
}

// nextBatch takes out what goes into one call.
func (e *shardQueue) nextBatch() []shardOp {
	n, size := 0, 0
	for n < len(e.ops) && n < maxOpsPerCall && size < maxCallBytes {
		size += e.ops[n].size()
		n++
	}
	m := min(len(e.limits), maxLimitsPerCall)
	batch := slices.Concat(e.ops[:n], e.limits[:m])
	e.ops, e.limits = e.ops[n:], e.limits[m:]
	return batch
}

func (x *shardOp) sub() uint64 {
	switch {
	case x.start != nil:
		return x.start.Sub
	case x.limits != nil:
		return x.limits.Sub
	}
	return x.end + x.endIfIdle + x.endIfEmpty
}

// size is about what it takes in a request.
func (x *shardOp) size() int {
	if x.limits != nil {
		return 256 + len(x.limits.Name)
	}
	if x.start == nil {
		return 128
	}
	return 256 + len(x.start.Address) + len(x.start.Selector) + len(x.start.Owner) + len(x.start.Name)
}

// flush starts a call to every shard that has operations queued and no call in flight. It returns the time of the next
// retry, or zero.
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

func (sc *shardCaller) call(e *shardQueue) {
	var c rpc.UpdateCursorsRequest
	batch := e.nextBatch()
	for i := range batch {
		switch x := &batch[i]; {
		case x.start != nil:
			c.Start = append(c.Start, *x.start)
		case x.limits != nil:
			c.Limits = append(c.Limits, *x.limits)
		case x.endIfIdle != 0:
			c.EndIdle = append(c.EndIdle, x.endIfIdle)
		case x.endIfEmpty != 0:
			c.EndEmpty = append(c.EndEmpty, x.endIfEmpty)
		default:
			c.End = append(c.End, x.end)
		}
	}
	e.inFlight = true
	sc.loop.Go(func() {
		ctx, cancel := context.WithTimeout(sc.loop.Context(), callTimeout)
		defer cancel()
		refused, err := sc.cfg.Shards.Change(ctx, e.shard, c)
		sc.loop.Post(func() { sc.callDone(e, batch, refused, err) })
	})
}

func (sc *shardCaller) callDone(e *shardQueue, batch []shardOp, refused []rpc.CursorRefusal, err error) {
	e.inFlight = false
	if err != nil {
		if e.failures == 0 {
			sc.log.Warn("a shard can't be reached for changes of subscriptions; trying on", "shard", e.shard, "error", err)
		}
		wait := min(time.Second, 50*time.Millisecond<<min(e.failures, 5))
		e.failures++
		e.add(batch...) // a subscription has one at a time, so their order means nothing
		e.retryAt = time.Now().Add(wait)
		return
	}
	e.failures = 0
	refusals := make(map[uint64]*rpc.Error, len(refused))
	for i := range refused {
		refusals[refused[i].Sub] = &refused[i].Error
	}
	for _, x := range batch {
		x.done(refusals[x.sub()])
	}
}
