package metrics

import (
	"cmp"
	"slices"
	"sync"
	"time"

	"github.com/posthouse/posthouse/waypoint/internal/leader/inspect"
	"github.com/posthouse/posthouse/waypoint/internal/leader/message"
	"github.com/posthouse/posthouse/waypoint/internal/leader/timing"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

const (
	// TopSubscriptions is the number of subscriptions that each ranking contributes.
	TopSubscriptions = 20
	// MaxSubscriptionSeries is the most subscriptions of a shard that have their own series.
	MaxSubscriptionSeries = len(rankings) * TopSubscriptions
	// maxOldestReads is the most oldest messages that a scrape reads from storage before it ranks.
	maxOldestReads = 1000
)

// rankings score how urgently a subscription needs series. A subscription with a score of 0 is not ranked.
var rankings = [...]func(*backlog) float64{
	fullness,
	imminence,
	func(b *backlog) float64 { return float64(b.pinned) },
	func(b *backlog) float64 { return b.oldestAge.Seconds() },
	func(b *backlog) float64 { return float64(b.lastLoss) },
}

// seriesSelector chooses the subscriptions that have their own series: the top of each ranking, and then the others in
// the order of their creation, up to MaxSubscriptionSeries. It is safe for concurrent use.
//
// The time of a subscription's oldest message is only on disk, but it never decreases except by a seek. So the selector
// keeps a lower bound between scrapes, and spends its reads on the lowest bounds. It does not read again while the
// cursor's floor stays the same.
type seriesSelector struct {
	machine *shard.Machine
	clock   timing.Clock
	rates   *inspect.Rates

	mu        sync.Mutex
	previous  map[uint64]observation // by subscription, as of the last scrape
	caughtUp  []uint64               // the other subscriptions at that time, sorted
	scrapedAt int64                  // elapsed time
}

// observation is what a scrape has learned about a subscription.
type observation struct {
	seeks, floor uint64 // of the cursor
	oldest       int64  // elapsed time at which the oldest message was stored; a lower bound unless exact is set
	exact        bool
	empty        bool   // the backlog is empty, so oldest is the time of the scrape
	lost         uint64 // messages dropped by limits
	lastLoss     int64  // Unix milliseconds of the scrape that saw lost grow, or else of the first loss; 0 if none
}

// backlog is the data of one subscription in a scrape.
type backlog struct {
	shard.Cursor
	observation
	pinned      uint64
	oldestAge   time.Duration // an upper bound unless exact is set
	approaching bool          // the backlog is approaching a limit
	timeToLimit time.Duration // valid if approaching is set
}

// choose returns the subscriptions that get series, with all their fields set. all is sorted by subscription ID, and
// needs only Cursor and pinned. caughtUp has the sorted IDs of the others.
func (s *seriesSelector) choose(all []backlog, caughtUp []uint64) []*backlog {
	s.mu.Lock()
	defer s.mu.Unlock()
	var unread []*backlog
	for i := range all {
		s.observe(&all[i])
		if !all[i].exact {
			unread = append(unread, &all[i])
		}
	}
	slices.SortFunc(unread, func(a, b *backlog) int { return cmp.Compare(a.oldest, b.oldest) })
	for _, b := range unread[:min(maxOldestReads, len(unread))] {
		s.readOldest(b)
	}
	chosen := rankTop(all)
	// A bound is enough for ranking, but only an exact age is exported.
	for _, b := range chosen {
		if !b.exact {
			s.readOldest(b)
		}
	}
	s.caughtUp = caughtUp
	s.scrapedAt = s.clock.Now()
	s.previous = make(map[uint64]observation, len(all))
	for i := range all {
		s.previous[all[i].Sub] = all[i].observation
	}
	return chosen
}

// observe sets b's fields from its cursor and the previous scrape, without reading storage.
func (s *seriesSelector) observe(b *backlog) {
	b.observation = observation{
		seeks: b.Seeks, floor: b.Floor.Seq, oldest: s.machine.Expiries.OldestTimeBound(b.Sub),
		lost: inspect.LostToLimits(&b.Cursor).Messages,
	}
	if b.LostSince != 0 {
		b.lastLoss = s.clock.Timeline().Wall(b.LostSince)
	}
	before, ok := s.previous[b.Sub]
	if _, wasCaughtUp := slices.BinarySearch(s.caughtUp, b.Sub); wasCaughtUp {
		before, ok = observation{oldest: s.scrapedAt, empty: true}, true
	}
	// A seek may have moved the cursor to older messages, which voids the previous observation.
	if ok && before.seeks == b.seeks {
		// While the floor stays, so does the oldest message. Otherwise the previous time is still a lower bound.
		b.exact = before.exact && !before.empty && before.floor == b.floor
		if b.exact || before.oldest > b.oldest {
			b.oldest = before.oldest
		}
		b.lastLoss = max(b.lastLoss, before.lastLoss)
		if b.lost > before.lost {
			b.lastLoss = timing.WallNow(s.clock)
		}
	}
	if b.Backlog.Messages == 0 {
		b.oldest = s.clock.Now()
		b.exact = true
		b.empty = true
	}
	s.forecast(b)
}

// readOldest makes b's age exact. After a failed read, the age remains a bound and is not exported.
func (s *seriesSelector) readOldest(b *backlog) {
	old, err := message.ReadOldest(s.machine, b.Sub)
	if err != nil {
		return
	}
	b.oldest = old.Time
	b.exact = true
	if !old.OK { // the subscriber has caught up during the scrape
		b.oldest = s.clock.Now()
		b.empty = true
	}
	s.forecast(b)
}

// forecast sets the age of b's oldest message, and the time to its next limit.
func (s *seriesSelector) forecast(b *backlog) {
	b.oldestAge = 0
	b.approaching = false
	b.timeToLimit = 0
	if !b.empty {
		b.oldestAge = time.Duration(timing.Age(s.clock, b.oldest)) * time.Millisecond
	}
	if f := s.rates.Forecast(&b.Cursor, time.Now(), b.oldestAge); f != nil && f.Limit != "" {
		b.approaching = true
		b.timeToLimit = time.Duration(f.RemainingMs) * time.Millisecond
	}
}

// rankTop returns the top subscriptions of each ranking, and fills the remaining slots from the start of all.
func rankTop(all []backlog) (chosen []*backlog) {
	isChosen := make([]bool, len(all))
	add := func(i int) {
		if !isChosen[i] {
			isChosen[i] = true
			chosen = append(chosen, &all[i])
		}
	}
	var ranked []int
	scores := make([]float64, len(all))
	for _, score := range rankings {
		ranked = ranked[:0]
		for i := range all {
			if scores[i] = score(&all[i]); scores[i] > 0 {
				ranked = append(ranked, i)
			}
		}
		slices.SortFunc(ranked, func(i, j int) int { return cmp.Or(cmp.Compare(scores[j], scores[i]), cmp.Compare(i, j)) })
		for _, i := range ranked[:min(TopSubscriptions, len(ranked))] {
			add(i)
		}
	}
	for i := 0; i < len(all) && len(chosen) < MaxSubscriptionSeries; i++ {
		add(i)
	}
	return chosen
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

// imminence returns a score that is higher the sooner a backlog reaches a limit.
func imminence(b *backlog) float64 {
	if !b.approaching {
		return 0
	}
	return 1 / (1 + b.timeToLimit.Seconds())
}
