package leader

import (
	"cmp"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/posthouse/posthouse/waypoint/model"
	"github.com/posthouse/posthouse/waypoint/shard"
)

// topSubscriptions is how many subscriptions of a shard have series of their own by each of three orders: those that are nearest to a
// limit, those that come to one first, and those that pin most on the disk. So there are three times as many at most, however many
// subscriptions there are.
const topSubscriptions = 20

// backlogs gives the backlogs of the shard's subscriptions to Prometheus, while this replica leads: sums, and the largest ones apart. It
// looks at all cursors once for each scrape.
type backlogs struct {
	m       *shard.Machine
	clock   Clock // the group's clock
	leading func() bool
	rates   *rates

	messages, bytes *prometheus.Desc // sums
	own             []ofSubscription
	why             *stallMetrics
}

// ofSubscription is a metric with one series a subscription.
type ofSubscription struct {
	desc  *prometheus.Desc
	kind  prometheus.ValueType
	value func(b *backlog) (v float64, is bool)
}

// backlog is what is told of one subscription.
type backlog struct {
	shard.Cursor
	pinned uint64
	next   bool          // a limit is in sight
	left   time.Duration // until it is reached
	read   bool          // ... by the age of the oldest message, which is else not below what is true
}

func newBacklogs(m *shard.Machine, clock Clock, leading func() bool, rates *rates, why *stallMetrics, labels prometheus.Labels) *backlogs {
	desc := func(name, help string, variable ...string) *prometheus.Desc {
		return prometheus.NewDesc("posthouse_leader_"+name, help, variable, labels)
	}
	b := &backlogs{m: m, clock: clock, leading: leading, rates: rates, why: why,
		messages: desc("backlog_messages", "Backlogs of all subscriptions."), bytes: desc("backlog_bytes", "Backlogs of all subscriptions.")}
	own := func(name, help string, kind prometheus.ValueType, value func(b *backlog) (float64, bool)) {
		b.own = append(b.own, ofSubscription{desc("subscription_"+name, help+" Only of those nearest to a limit, by size and by time, and those that pin most.", "id", "owner", "subscription"), kind, value})
	}
	always := func(v uint64) (float64, bool) { return float64(v), true }
	limit := func(v float64) (float64, bool) { return v, v > 0 }
	own("backlog_messages", "Backlog.", prometheus.GaugeValue, func(b *backlog) (float64, bool) { return always(b.Backlog.Messages) })
	own("backlog_bytes", "Backlog.", prometheus.GaugeValue, func(b *backlog) (float64, bool) { return always(b.Backlog.Bytes) })
	own("pinned_bytes", "Bytes on disk from the first message that is not settled on.", prometheus.GaugeValue, func(b *backlog) (float64, bool) { return always(b.pinned) })
	own("captured_messages_total", "Messages published to its address since it was made.", prometheus.CounterValue, func(b *backlog) (float64, bool) { return always(b.Throughput.In.Messages) })
	own("confirmed_messages_total", "Messages confirmed by its subscriber.", prometheus.CounterValue, func(b *backlog) (float64, bool) { return always(b.Acked.Messages) })
	own("lost_messages_total", "Messages lost to its limits.", prometheus.CounterValue, func(b *backlog) (float64, bool) { return always(lost(&b.Cursor).Messages) })
	own("time_to_limit_seconds", "Time to its next limit at the rates of the last minute; none in sight, no series.", prometheus.GaugeValue, func(b *backlog) (float64, bool) { return b.left.Seconds(), b.next })
	own("given_up_messages_total", "Messages given up, for whatever cause.", prometheus.CounterValue, func(b *backlog) (float64, bool) { return always(b.Dropped.Messages) })
	own("limit_messages", "Limit of the backlog; none, no series.", prometheus.GaugeValue, func(b *backlog) (float64, bool) { return limit(float64(b.Limits.MaxMessages)) })
	own("limit_bytes", "Limit of the backlog; none, no series.", prometheus.GaugeValue, func(b *backlog) (float64, bool) { return limit(float64(b.Limits.MaxBytes)) })
	own("limit_age_seconds", "Limit of the oldest message's age; none, no series.", prometheus.GaugeValue, func(b *backlog) (float64, bool) { return limit(b.Limits.MaxAge().Seconds()) })
	return b
}

// Describe tells which metrics there are.
func (b *backlogs) Describe(ch chan<- *prometheus.Desc) {
	ch <- b.messages
	ch <- b.bytes
	for _, m := range b.own {
		ch <- m.desc
	}
	b.why.describe(ch)
}

// Collect reads the applied state.
func (b *backlogs) Collect(ch chan<- prometheus.Metric) {
	var all []backlog
	var sum shard.Totals
	why := b.why.begin()
	if b.leading() {
		now := time.Now()
		heads := map[uint64]shard.Topic{}
		for _, t := range b.m.Topics() {
			heads[t.ID] = t
		}
		for _, cur := range b.m.Cursors() {
			sum = sum.Add(cur.Backlog)
			why.count(&cur)
			x := backlog{Cursor: cur, pinned: pinned(heads[cur.Topic], cur)}
			b.forecast(&x, now, b.m.Ages.OldestTimeBound(cur.Sub))
			all = append(all, x)
		}
	}
	ch <- prometheus.MustNewConstMetric(b.messages, prometheus.GaugeValue, float64(sum.Messages))
	ch <- prometheus.MustNewConstMetric(b.bytes, prometheus.GaugeValue, float64(sum.Bytes))
	why.collect(ch)
	for i := range b.choose(all) {
		x := &all[i]
		labels := []string{strconv.FormatUint(x.Sub, 10), strings.ToValidUTF8(x.Owner, "?"), strings.ToValidUTF8(x.Name, "?")}
		for _, m := range b.own {
			if v, is := m.value(x); is {
				ch <- prometheus.MustNewConstMetric(m.desc, m.kind, v, labels...)
			}
		}
		why.collectOwn(ch, &x.Cursor, labels)
	}
}

// forecast says when a subscription comes to a limit, if its oldest message is from then.
func (b *backlogs) forecast(x *backlog, now time.Time, oldest int64) {
	x.next, x.left = false, 0
	oldestAge := time.Duration(age(b.clock, oldest)) * time.Millisecond
	if o := b.rates.outlook(&x.Cursor, now, oldestAge); o != nil && o.Limit != "" {
		x.next, x.left = true, time.Duration(o.RemainingMs)*time.Millisecond
	}
}

// readRounds bounds how often others are chosen for those whose messages are younger than was known. What was read is remembered: the next scrape begins
// with it.
const readRounds = 4

// choose gives the indices of the subscriptions to be told of. The oldest messages of these, and of few others, are read.
func (b *backlogs) choose(all []backlog) (chosen map[int]bool) {
	now := time.Now()
	for range readRounds {
		chosen = worst(all)
		again := false
		for i := range chosen {
			x := &all[i]
			if x.read || x.Limits.MaxAge() <= 0 {
				continue
			}
			x.read = true
			if old, err := readOldest(b.m, x.Sub); err == nil && old.is {
				b.forecast(x, now, old.time)
				again = true
			}
		}
		if !again {
			break
		}
	}
	return chosen
}

// worst are the indices of the subscriptions to be told of.
func worst(all []backlog) map[int]bool {
	out := map[int]bool{}
	by := make([]int, len(all))
	for _, order := range []func(*backlog) float64{fullness, urgency, func(b *backlog) float64 { return float64(b.pinned) }} {
		for i := range by {
			by[i] = i
		}
		slices.SortFunc(by, func(i, j int) int { return cmp.Or(cmp.Compare(order(&all[j]), order(&all[i])), cmp.Compare(i, j)) })
		for _, i := range by[:min(topSubscriptions, len(by))] {
			out[i] = true
		}
	}
	return out
}

// fullness is how much of its limits, of messages or bytes, a backlog uses: 1 is all.
func fullness(b *backlog) float64 {
	share := func(n, limit uint64) float64 {
		if limit == 0 {
			return 0
		}
		return float64(n) / float64(limit)
	}
	return max(share(b.Backlog.Messages, b.Limits.MaxMessages), share(b.Backlog.Bytes, b.Limits.MaxBytes))
}

// urgency is higher the sooner a backlog comes to a limit.
func urgency(b *backlog) float64 {
	if !b.next {
		return 0
	}
	return 1 / (1 + b.left.Seconds())
}

// lost is what a subscription's limits have cost.
func lost(cur *shard.Cursor) (t shard.Totals) {
	for cause, x := range cur.ByCause {
		if model.Cause(cause).IsLimit() {
			t = t.Add(x)
		}
	}
	return t
}

// pinned is how much of the topic's messages on disk lies above a cursor's floor.
func pinned(t shard.Topic, cur shard.Cursor) uint64 {
	if !t.Head.Totals.Covers(cur.Floor.Totals) {
		return 0
	}
	return min(t.Head.Totals.Sub(cur.Floor.Totals).Bytes, t.Stored.Bytes)
}
