package metrics

import (
	"cmp"
	"slices"
	"sync"
	"time"

	"github.com/posthouse/posthouse/raft/clustertime"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/leader/inspect"
	"github.com/posthouse/posthouse/waypoint/internal/leader/message"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

const (
	// IdleSeries is how many of a shard's subscriptions have their own Prometheus series even when their backlogs are empty. The
	// oldest subscriptions are chosen.
	IdleSeries = 100
	// defaultMaxSeries is the default of Config.MaxSeries.
	defaultMaxSeries = 1000
	// recentLimitDrop is how long a subscription can keep its series after a retention limit has dropped messages, even if its
	// backlog is empty. The Prometheus alert on such drops reads the series, so this duration is longer than the alert's time
	// window.
	recentLimitDrop = time.Hour
)

// seriesSelector bounds the number of Prometheus series. It gives separate series only to these subscriptions:
//   - the first IdleSeries subscriptions;
//   - up to maxSeries other non-empty backlogs, fullest first;
//   - up to maxSeries subscriptions with recent limit drops.
//
// By default, that is at most 100 + 1,000 + 1,000 subscriptions per shard.
//
// The storage time of a subscription's oldest message is only on disk. So seriesSelector caches that time until the cursor's
// floor (the seq up to which all messages are acknowledged or dropped) moves. seriesSelector is safe for concurrent use.
type seriesSelector struct {
	machine   *shard.Machine
	clock     clustertime.Clock
	rates     *inspect.Rates
	maxSeries int

	mu       sync.Mutex
	previous map[uint64]observation // by subscription, as of the last scrape
}

// observation is what a scrape has learned about a subscription.
type observation struct {
	seeks, floor uint64 // the cursor's seek count and floor, to detect that it has moved
	oldest       int64  // When the oldest message was stored, by the Raft group's clock; 0 if there is none or it was not read.
	limitDrops   uint64 // messages dropped by limits
	// lastLimitDrop estimates when the latest limit drop happened, in Unix milliseconds: it is the time of the last scrape that
	// saw limitDrops grow. If no scrape has seen that, it is the time of the first limit drop, or 0 if there was none.
	lastLimitDrop int64
}

// backlog is the data of one subscription in a scrape.
type backlog struct {
	shard.Cursor
	observation
	pinnedBytes uint64
	isWorkQueue bool          // a queue that is not a dead-letter queue
	oldestAge   time.Duration // valid if hasAge is set
	hasAge      bool
	approaching bool          // the backlog is approaching a limit
	timeToLimit time.Duration // valid if approaching is set
}

// choose returns the subscriptions that get series, and the number of non-empty backlogs that did not fit into maxSeries. The
// slice all must be sorted by subscription ID, and each element must have its fields Cursor and pinnedBytes set.
func (s *seriesSelector) choose(all []backlog) (chosen []*backlog, omitted int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	var waiting, dropping []*backlog
	dropCutoff := clustertime.WallNow(s.clock) - recentLimitDrop.Milliseconds()
	for i := range all {
		b := &all[i]
		s.observe(b)
		if b.Backlog.Messages > 0 && i >= IdleSeries {
			waiting = append(waiting, b)
		}
		if b.lastLimitDrop > dropCutoff {
			dropping = append(dropping, b)
		}
	}
	slices.SortStableFunc(waiting, func(a, b *backlog) int {
		return cmp.Or(cmp.Compare(fullness(b), fullness(a)), cmp.Compare(b.Backlog.Messages, a.Backlog.Messages))
	})
	slices.SortStableFunc(dropping, func(a, b *backlog) int { return cmp.Compare(b.lastLimitDrop, a.lastLimitDrop) })

	isChosen := map[uint64]bool{}
	for _, b := range slices.Concat(waiting[:min(s.maxSeries, len(waiting))], dropping[:min(s.maxSeries, len(dropping))]) {
		isChosen[b.Sub] = true
	}
	s.previous = make(map[uint64]observation, len(all))
	for i := range all {
		b := &all[i]
		if i < IdleSeries || isChosen[b.Sub] {
			s.readAge(b)
			chosen = append(chosen, b)
		}
		s.previous[b.Sub] = b.observation
	}
	return chosen, max(len(waiting)-s.maxSeries, 0)
}

// observe sets b.observation from b.Cursor and the previous scrape, without reading storage.
func (s *seriesSelector) observe(b *backlog) {
	b.observation = observation{seeks: b.Seeks, floor: b.Floor.Seq, limitDrops: inspect.LimitDrops(&b.Cursor).Messages}
	if b.LimitDropsSince != 0 {
		b.lastLimitDrop = s.clock.Timeline().Wall(b.LimitDropsSince)
	}
	before, ok := s.previous[b.Sub]
	if !ok {
		return
	}
	// A seek may change the oldest message, even if the floor is the same.
	if before.seeks == b.seeks && before.floor == b.floor && b.Backlog.Messages > 0 {
		b.oldest = before.oldest
	}
	b.lastLimitDrop = max(b.lastLimitDrop, before.lastLimitDrop)
	if b.limitDrops > before.limitDrops {
		b.lastLimitDrop = clustertime.WallNow(s.clock)
	}
}

// readAge sets b.oldestAge and b.timeToLimit. If the read fails, neither metric is exported.
func (s *seriesSelector) readAge(b *backlog) {
	if b.oldest == 0 && b.Backlog.Messages > 0 {
		old, err := message.ReadOldest(s.machine, b.Sub)
		if err != nil {
			return
		}
		if old.OK { // otherwise the subscriber has caught up during the scrape
			b.oldest = old.Time
		}
	}
	b.hasAge = true
	if b.oldest != 0 {
		b.oldestAge = time.Duration(clustertime.Age(s.clock, b.oldest)) * time.Millisecond
	}
	if s.machine.Postponed(b.Sub) == model.CauseMaxAge {
		b.oldestAge = min(b.oldestAge, b.Limits.MaxAge()) // an older message is a pending drop
	}
	if f := s.rates.Forecast(&b.Cursor, time.Now(), b.oldestAge); f != nil && f.Limit != "" {
		b.approaching = true
		b.timeToLimit = time.Duration(f.TimeToLimitMs) * time.Millisecond
	}
}

// fullness returns the fraction of max-messages or max-bytes that a backlog uses, whichever is higher.
func fullness(b *backlog) float64 {
	share := func(n, limit uint64) float64 {
		if limit == 0 {
			return 0
		}
		return float64(n) / float64(limit)
	}
	return max(share(b.Backlog.Messages, b.Limits.MaxMessages), share(b.Backlog.Bytes, b.SizeLimits().MaxBytes))
}
