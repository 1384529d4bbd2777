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
	queues map[uint32]*errands
}

func newShardCaller(e *env) *shardCaller { return &shardCaller{env: e, queues: map[uint32]*errands{}} }

// errands gathers what one shard is to do. One call is under way at a time, with everything that had come up before it: so
// the shard commits many cursors in one entry. But for limits: a change of policy may change all of them, and each may have a backlog cut down,
// so there are few in one call, and nothing else waits for them.
type errands struct {
	shard   uint32
	queue   []errand
	limits  []errand
	flying  bool
	fails   int
	notTill time.Time
}

// errand is one of start, end, idle (end it if nobody is there), empty (end it if nothing is kept) and limits. done is called when the shard has it, or refuses it for good.
type errand struct {
	start  *rpc.StartCursor
	end    uint64
	idle   uint64
	empty  uint64
	limits *rpc.CursorLimits
	done   func(refusal *rpc.Error)
}

// Bounds of one call.
const (
	errandsAtOnce = 1000
	limitsAtOnce  = 100
	errandBytes   = 512 << 10
	errandFor     = 10 * time.Second
)

// add queues an operation for a shard.
func (sc *shardCaller) add(shard uint32, op errand) {
	queue := sc.queues[shard]
	if queue == nil {
		queue = &errands{shard: shard}
		sc.queues[shard] = queue
	}
	queue.add(op)
}

func (e *errands) add(list ...errand) {
	for _, x := range list {
		if x.limits != nil {
			e.limits = append(e.limits, x)
		} else {
			e.queue = append(e.queue, x)
		}
	}
}

// take takes out what goes into one call.
func (e *errands) take() []errand {
	n, size := 0, 0
	for n < len(e.queue) && n < errandsAtOnce && size < errandBytes {
		size += e.queue[n].bytes()
		n++
	}
	m := min(len(e.limits), limitsAtOnce)
	batch := slices.Concat(e.queue[:n], e.limits[:m])
	e.queue, e.limits = e.queue[n:], e.limits[m:]
	return batch
}

func (x *errand) sub() uint64 {
	switch {
	case x.start != nil:
		return x.start.Sub
	case x.limits != nil:
		return x.limits.Sub
	}
	return x.end + x.idle + x.empty
}

// bytes is about what it takes in a request.
func (x *errand) bytes() int {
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
		case queue.flying || len(queue.queue)+len(queue.limits) == 0:
		case now.Before(queue.notTill):
			next = earlier(next, queue.notTill)
		default:
			sc.call(queue)
		}
	}
	return next
}

func (sc *shardCaller) call(e *errands) {
	var c rpc.UpdateCursorsRequest
	batch := e.take()
	for i := range batch {
		switch x := &batch[i]; {
		case x.start != nil:
			c.Start = append(c.Start, *x.start)
		case x.limits != nil:
			c.Limits = append(c.Limits, *x.limits)
		case x.idle != 0:
			c.EndIdle = append(c.EndIdle, x.idle)
		case x.empty != 0:
			c.EndEmpty = append(c.EndEmpty, x.empty)
		default:
			c.End = append(c.End, x.end)
		}
	}
	e.flying = true
	sc.loop.Go(func() {
		ctx, cancel := context.WithTimeout(sc.loop.Context(), errandFor)
		defer cancel()
		refused, err := sc.cfg.Shards.Change(ctx, e.shard, c)
		sc.loop.Post(func() { sc.callDone(e, batch, refused, err) })
	})
}

func (sc *shardCaller) callDone(e *errands, batch []errand, refused []rpc.CursorRefusal, err error) {
	e.flying = false
	if err != nil {
		if e.fails == 0 {
			sc.log.Warn("a shard can't be reached for changes of subscriptions; trying on", "shard", e.shard, "error", err)
		}
		wait := min(time.Second, 50*time.Millisecond<<min(e.fails, 5))
		e.fails++
		e.add(batch...) // a subscription has one at a time, so their order means nothing
		e.notTill = time.Now().Add(wait)
		return
	}
	e.fails = 0
	refusals := make(map[uint64]*rpc.Error, len(refused))
	for i := range refused {
		refusals[refused[i].Sub] = &refused[i].Error
	}
	for _, x := range batch {
		x.done(refusals[x.sub()])
	}
}
