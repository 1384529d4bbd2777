package leader

import (
	"sync"
	"time"

	"github.com/posthouse/posthouse/waypoint/model"
	"github.com/posthouse/posthouse/waypoint/rpc"
	"github.com/posthouse/posthouse/waypoint/shard"
)

// rates remembers what had flowed through each subscription half a minute to a minute ago, so that it can be said how fast it does: the
// totals are there anyway, and a message costs nothing more.
type rates struct {
	mu      sync.Mutex
	samples map[uint64]*[2]sample // by subscription, the older one first
}

type sample struct {
	at time.Time
	shard.Throughput
}

// sampleEvery is how often all subscriptions are looked at.
const sampleEvery = 30 * time.Second

// leastOver is for how long something must have been watched to have a rate.
const leastOver = time.Second

// begin forgets what an earlier leadership has seen.
func (x *rates) begin() {
	x.mu.Lock()
	defer x.mu.Unlock()
	x.samples = map[uint64]*[2]sample{}
}

// add begins with a new subscription.
func (x *rates) add(sub uint64, now time.Time) {
	x.mu.Lock()
	defer x.mu.Unlock()
	if x.samples[sub] == nil {
		x.samples[sub] = &[2]sample{{at: now}, {at: now}}
	}
}

// look takes the samples.
func (x *rates) look(m *shard.Machine, now time.Time) {
	m.EachThroughput(func(sub uint64, f shard.Throughput) {
		x.mu.Lock()
		defer x.mu.Unlock()
		s := x.samples[sub]
		if s == nil {
			s = &[2]sample{1: {now, f}}
			x.samples[sub] = s
		}
		s[0], s[1] = s[1], sample{now, f}
	})
	x.mu.Lock()
	defer x.mu.Unlock()
	for sub, s := range x.samples {
		if s[1].at.Before(now) {
			delete(x.samples, sub) // it has ended
		}
	}
}

// lookAtRates does so now and then, beside the leader's work.
func (r *reign) lookAtRates() {
	if r.now.Before(r.nextRates) {
		return
	}
	r.nextRates = r.now.Add(sampleEvery)
	now := r.now
	r.wg.Go(func() { r.l.rates.look(r.m, now) })
}

// outlook says how a subscription's backlog has changed lately, and when it comes to a limit if that goes on. oldest is the age of its oldest message; 0: that
// is not known. Nil: nothing is known yet.
func (x *rates) outlook(cur *shard.Cursor, now time.Time, oldest time.Duration) *rpc.Forecast {
	x.mu.Lock()
	s := x.samples[cur.Sub]
	if s == nil || now.Sub(s[0].at) < leastOver || !cur.Throughput.In.Covers(s[0].In) || !cur.Throughput.Out.Covers(s[0].Out) {
		x.mu.Unlock()
		return nil
	}
	since := s[0]
	x.mu.Unlock()
	over := now.Sub(since.at)
	rate := func(t shard.Totals) rpc.Rate {
		return rpc.Rate{Messages: float64(t.Messages) / over.Seconds(), Bytes: float64(t.Bytes) / over.Seconds()}
	}
	o := &rpc.Forecast{WindowMs: uint64(over.Milliseconds()), In: rate(cur.Throughput.In.Sub(since.In)), Out: rate(cur.Throughput.Out.Sub(since.Out))}
	stuck := oldest >= over && cur.Throughput.Through == since.Through
	if limit, left := nextLimit(cur, o, oldest, stuck); limit != 0 {
		o.Limit, o.RemainingMs = limit.String(), uint64(left.Milliseconds())
	}
	return o
}

// nextLimit is the cause for which a backlog gives something up first, and how soon; 0: there is no limit, or none in sight. The oldest message may be
// stuck while others go.
func nextLimit(cur *shard.Cursor, o *rpc.Forecast, oldest time.Duration, stuck bool) (limit model.Cause, left time.Duration) {
	if cur.SuspendCause != 0 {
		return cur.SuspendCause, 0
	}
	if l := cur.Limits.MaxAge(); o.Out.Messages > 0 && cur.Backlog.Messages <= cur.Limits.MaxInFlight {
		// Its subscriber keeps pace: all there is may be on its way, and that goes up and down.
		if stuck && l > 0 {
			return model.CauseMaxAge, max(l-oldest, 0)
		}
		return 0, 0
	}
	best := farAway.Seconds()
	reaches := func(cause model.Cause, left, speed float64) {
		if left = max(left, 0); speed > 0 && left/speed < best {
			limit, best = cause, left/speed
		}
	}
	if l := cur.Limits.MaxMessages; l > 0 {
		reaches(model.CauseMaxMessages, float64(l)-float64(cur.Backlog.Messages), o.In.Messages-o.Out.Messages)
	}
	if l := cur.Limits.MaxBytes; l > 0 {
		reaches(model.CauseMaxBytes, float64(l)-float64(cur.Backlog.Bytes), o.In.Bytes-o.Out.Bytes)
	}
	if l := cur.Limits.MaxAge(); l > 0 && oldest > 0 && cur.Backlog.Messages > 0 {
		// The oldest message ages by a second each second, less by how much younger the one is that takes its place.
		speed := 1 - o.Out.Messages*oldest.Seconds()/float64(cur.Backlog.Messages)
		if stuck {
			speed = 1
		}
		reaches(model.CauseMaxAge, (l - oldest).Seconds(), speed)
	}
	if limit == 0 {
		return 0, 0
	}
	return limit, time.Duration(best * float64(time.Second))
}

// farAway is what nobody has to know of.
const farAway = 10 * 365 * 24 * time.Hour
