package inspect

import (
	"sync"
	"sync/atomic"
	"time"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// Rates estimates how fast each backlog grows, by comparing the backlog's running totals with a sample that is 30 to 60 seconds
// old. There is no cost per message, and no cost for an idle subscription. Rates is safe for concurrent use.
type Rates struct {
	Disk atomic.Pointer[DiskForecast] // nil until the node has surveyed the disks

	mu      sync.Mutex
	samples map[uint64]*[2]sample // by subscription, the older sample first
	rounds  [2]time.Time          // the times of the last two calls of Sample, the older first
}

type sample struct {
	at time.Time
	shard.Throughput
}

// SampleInterval is the time between two calls of Rates.Sample.
const SampleInterval = 30 * time.Second

// minRateWindow is the shortest time over which a rate is computed.
const minRateWindow = time.Second

// Reset discards all samples. It is called when this replica becomes the leader.
func (x *Rates) Reset() {
	x.mu.Lock()
	defer x.mu.Unlock()
	x.samples = map[uint64]*[2]sample{}
}

// Add starts sampling a new subscription.
func (x *Rates) Add(sub uint64, now time.Time) {
	x.mu.Lock()
	defer x.mu.Unlock()
	if x.samples[sub] == nil {
		x.samples[sub] = &[2]sample{{at: now}, {at: now}}
	}
}

// Restart replaces a subscription's samples with its current counters. It is called after a seek, which restarts the counters and
// so makes the earlier samples useless.
func (x *Rates) Restart(cur *shard.Cursor, now time.Time) {
	x.mu.Lock()
	defer x.mu.Unlock()
	x.samples[cur.Sub] = &[2]sample{{now, cur.Throughput}, {now, cur.Throughput}}
}

// Remove discards the samples of a deleted subscription.
func (x *Rates) Remove(sub uint64) {
	x.mu.Lock()
	defer x.mu.Unlock()
	delete(x.samples, sub)
}

// Sample takes a sample of each subscription in changed, which must list the IDs of the subscriptions that have changed since the
// last call.
func (x *Rates) Sample(m *shard.Machine, changed []uint64, now time.Time) {
	m.EachThroughput(changed, func(sub uint64, throughput shard.Throughput) {
		x.mu.Lock()
		defer x.mu.Unlock()
		s := x.samplesLocked(sub)
		if s == nil {
			s = &[2]sample{1: {now, throughput}}
			x.samples[sub] = s
		}
		s[0], s[1] = s[1], sample{now, throughput}
	})
	x.mu.Lock()
	defer x.mu.Unlock()
	x.rounds = [2]time.Time{x.rounds[1], now}
}

// samplesLocked returns the samples of a subscription, or nil. Sample skips a subscription whose totals have not changed, so
// samplesLocked first fills in the skipped samples, by repeating the last totals.
func (x *Rates) samplesLocked(sub uint64) *[2]sample {
	s := x.samples[sub]
	for _, at := range x.rounds {
		if s != nil && s[1].at.Before(at) {
			s[0], s[1] = s[1], sample{at, s[1].Throughput}
		}
	}
	return s
}

// Forecast returns a subscription's recent rates, and the time until the backlog reaches a limit at these rates. The result is
// nil if there is no usable sample yet. oldest is the age of the oldest message in the backlog, or 0 if unknown.
func (x *Rates) Forecast(cur *shard.Cursor, now time.Time, oldest time.Duration) *pb.Forecast {
	x.mu.Lock()
	s := x.samplesLocked(cur.Sub)
	// There is no rate without a sample that is old enough. There is none either if the counters are below the sample, which
	// happens when a seek has restarted the counters.
	if s == nil || now.Sub(s[0].at) < minRateWindow || !cur.Throughput.In.Covers(s[0].In) || !cur.Throughput.Out.Covers(s[0].Out) {
		x.mu.Unlock()
		return nil
	}
	since := s[0]
	x.mu.Unlock()
	window := now.Sub(since.at)
	rate := func(t shard.Totals) *pb.Rate {
		return &pb.Rate{Messages: float64(t.Messages) / window.Seconds(), Bytes: float64(t.Bytes) / window.Seconds()}
	}
	f := &pb.Forecast{WindowMs: uint64(window.Milliseconds()),
		In: rate(cur.Throughput.In.Sub(since.In)), Out: rate(cur.Throughput.Out.Sub(since.Out))}
	stuck := oldest >= window && cur.Throughput.Through == since.Through
	if limit, remaining := nextLimit(cur, f, x.Disk.Load(), oldest, stuck); limit != 0 {
		f.Limit = limit.String()
		f.TimeToLimitMs = uint64(remaining.Milliseconds())
	}
	return f
}

// nextLimit returns the limit that a backlog reaches first and the time until then, or 0 if the backlog is not approaching a
// limit. stuck means that the oldest message has stayed for the whole rate window, even if other messages were acknowledged.
// disk may be nil.
func nextLimit(cur *shard.Cursor, f *pb.Forecast, disk *DiskForecast, oldest time.Duration,
	stuck bool) (limit model.Cause, remaining time.Duration) {
	fallsBehind := oldest >= minLag && f.Out.Messages < .9*f.In.Messages
	if l := cur.Limits.MaxAge(); f.Out.Messages > 0 && cur.Backlog.Messages <= cur.Limits.MaxInFlight && !fallsBehind {
		// The consumer keeps up: messages are being consumed, the backlog is small enough to be entirely in flight, and its size
		// only fluctuates. So do not forecast reaching max-messages or max-bytes. The backlog can still reach max-age if its
		// oldest message is stuck.
		if stuck && l > 0 {
			return model.CauseMaxAge, max(l-oldest, 0)
		}
		return 0, 0
	}
	best := forecastHorizon.Seconds()
	considerLimit := func(cause model.Cause, remaining, speed float64) {
		if remaining = max(remaining, 0); speed > 0 && remaining/speed < best {
			limit = cause
			best = remaining / speed
		}
	}
	if l := cur.Limits.MaxMessages; l > 0 {
		considerLimit(model.CauseMaxMessages, float64(l)-float64(cur.Backlog.Messages), f.In.Messages-f.Out.Messages)
	}
	if l := cur.SizeLimits().MaxBytes; l > 0 {
		considerLimit(cur.BytesCause(), float64(l)-float64(cur.Backlog.Bytes), f.In.Bytes-f.Out.Bytes)
	}
	if disk != nil {
		considerLimit(model.CauseDisk, disk.Room(cur), f.In.Bytes-f.Out.Bytes)
		// The node's forecast also knows of the other backlogs, and of growth before the last minute.
		if left, ok := disk.TimeLeft[cur.Sub]; ok {
			considerLimit(model.CauseDisk, left.Seconds(), 1)
		}
	}
	if l := cur.Limits.MaxAge(); l > 0 && oldest > 0 && cur.Backlog.Messages > 0 {
		// The variable speed is how fast the age of the backlog's oldest message grows, in seconds per second. Time adds 1, and
		// each consumed message subtracts the interval to the next message. For example, 1,000 messages that span 100 s are 0.1 s
		// apart, so at 4 consumed messages per second the speed is 1 - 0.4 = 0.6.
		speed := 1 - f.Out.Messages*oldest.Seconds()/float64(cur.Backlog.Messages)
		if stuck {
			speed = 1
		}
		considerLimit(model.CauseMaxAge, (l - oldest).Seconds(), speed)
	}
	if limit == 0 {
		return 0, 0
	}
	return limit, time.Duration(best * float64(time.Second))
}

// minLag is the age that the oldest message of a small backlog must reach before the backlog's growth counts as a trend.
const minLag = 10 * time.Second

// forecastHorizon is the longest time to a limit that is reported.
const forecastHorizon = 10 * 365 * 24 * time.Hour
