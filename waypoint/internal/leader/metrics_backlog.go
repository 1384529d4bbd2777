package leader

import (
	"cmp"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
	"github.com/posthouse/posthouse/waypoint/model"
)

// topSubscriptions is the number of subscriptions that get their own series in each of three rankings: fraction of a
// limit used, time to a limit, and bytes pinned on disk. This bounds the number of series per shard.
const topSubscriptions = 20

// backlogCollector exports the backlogs and stalls of the whole shard and of its top subscriptions, while this replica
// is the leader. Each scrape visits all cursors once.
type backlogCollector struct {
	machine *shard.Machine
	clock   Clock
	metrics *metrics
	rates   *rates

	messages, bytes, retained, stalled *prometheus.Desc   // totals over all subscriptions
	perSubscription                    []*prometheus.Desc // parallel to subscriptionMetrics
	subscriptionStalled                *prometheus.Desc
}

// subscriptionMetrics have one series per subscription. If value returns false, the series is omitted.
var subscriptionMetrics = [...]struct {
	name, help string
	kind       prometheus.ValueType
	value      func(*backlog) (float64, bool)
}{
	{"backlog_messages", "Messages in the backlog.", prometheus.GaugeValue,
		func(b *backlog) (float64, bool) { return always(b.Backlog.Messages) }},
	{"backlog_bytes", "Size of the backlog.", prometheus.GaugeValue,
		func(b *backlog) (float64, bool) { return always(b.Backlog.Bytes) }},
	{"pinned_bytes", "Bytes on disk from the oldest unacknowledged message on.", prometheus.GaugeValue,
		func(b *backlog) (float64, bool) { return always(b.pinned) }},
	{"enqueued_messages_total", "Messages stored for the subscription since it was created.", prometheus.CounterValue,
		func(b *backlog) (float64, bool) { return always(b.Throughput.In.Messages) }},
	{"acknowledged_messages_total", "Messages acknowledged by the subscriber.", prometheus.CounterValue,
		func(b *backlog) (float64, bool) { return always(b.Acked.Messages) }},
	{"lost_messages_total", "Messages dropped by the subscription's limits.", prometheus.CounterValue,
		func(b *backlog) (float64, bool) { return always(lostToLimits(&b.Cursor).Messages) }},
	{"time_to_limit_seconds", "Time until a limit is reached at the rates of the last minute; absent if none is approached.",
		prometheus.GaugeValue,
		func(b *backlog) (float64, bool) { return b.timeToLimit.Seconds(), b.approaching }},
	{"dropped_messages_total", "Messages dropped for any cause.", prometheus.CounterValue,
		func(b *backlog) (float64, bool) { return always(b.Dropped.Messages) }},
	{"limit_messages", "Limit of the backlog; absent if unlimited.", prometheus.GaugeValue,
		func(b *backlog) (float64, bool) { return ifSet(float64(b.Limits.MaxMessages)) }},
	{"limit_bytes", "Limit of the backlog; absent if unlimited.", prometheus.GaugeValue,
		func(b *backlog) (float64, bool) { return ifSet(float64(b.Limits.MaxBytes)) }},
	{"limit_age_seconds", "The max-age limit; absent if unlimited.", prometheus.GaugeValue,
		func(b *backlog) (float64, bool) { return ifSet(b.Limits.MaxAge().Seconds()) }},
}

func always(v uint64) (float64, bool)     { return float64(v), true }
func ifSet(limit float64) (float64, bool) { return limit, limit > 0 }

// backlog is the data of one subscription in a scrape.
type backlog struct {
	shard.Cursor
	pinned      uint64
	approaching bool          // the backlog is approaching a limit
	timeToLimit time.Duration // valid if approaching is set
	exactAge    bool          // the forecast uses the oldest message's true age, not an upper bound
}

func newBacklogCollector(l *Leader, m *metrics, labels prometheus.Labels) *backlogCollector {
	const onlyTop = " Only for the subscriptions that are closest to a limit or pin the most disk space."
	desc := func(name, help string, variable ...string) *prometheus.Desc {
		return prometheus.NewDesc(metricPrefix+name, help, variable, labels)
	}
	b := &backlogCollector{
		machine: l.cfg.Machine, clock: l.cfg.Raft, metrics: m, rates: &l.rates,
		messages: desc("backlog_messages", "Total backlog of all subscriptions."),
		bytes:    desc("backlog_bytes", "Total backlog of all subscriptions."),
		retained: desc("retained_bytes", "Total size of the messages that policies retain for replay."),
		stalled: desc("stalled_subscriptions",
			"Subscriptions that get no messages, by reason. A subscription may have several reasons.", "reason"),
		subscriptionStalled: desc("subscription_stalled", "1 while this reason applies."+onlyTop, "id", "owner", "subscription", "reason"),
	}
	for _, m := range subscriptionMetrics {
		b.perSubscription = append(b.perSubscription, desc("subscription_"+m.name, m.help+onlyTop, "id", "owner", "subscription"))
	}
	return b
}

// Describe implements prometheus.Collector.
func (b *backlogCollector) Describe(ch chan<- *prometheus.Desc) {
	for _, desc := range append([]*prometheus.Desc{b.messages, b.bytes, b.retained, b.stalled, b.subscriptionStalled}, b.perSubscription...) {
		ch <- desc
	}
}

// Collect implements prometheus.Collector. It reads the applied state.
func (b *backlogCollector) Collect(ch chan<- prometheus.Metric) {
	var all []backlog
	var sum, retained shard.Totals
	stalled := map[string]int{} // subscriptions by reason
	if b.metrics.leading.Load() {
		now := time.Now()
		heads := map[uint64]shard.Topic{}
		for _, t := range b.machine.Topics() {
			heads[t.ID] = t
		}
		for _, cur := range b.machine.Cursors() {
			if cur.Retains() {
				retained = retained.Add(cur.Backlog)
				continue
			}
			sum = sum.Add(cur.Backlog)
			for _, stall := range b.stallsOf(&cur) {
				stalled[stall.Reason]++
			}
			x := backlog{Cursor: cur, pinned: pinnedBytes(heads[cur.Topic], cur)}
			b.forecast(&x, now, b.machine.Ages.OldestTimeBound(cur.Sub))
			all = append(all, x)
		}
	}
	ch <- prometheus.MustNewConstMetric(b.messages, prometheus.GaugeValue, float64(sum.Messages))
	ch <- prometheus.MustNewConstMetric(b.bytes, prometheus.GaugeValue, float64(sum.Bytes))
	ch <- prometheus.MustNewConstMetric(b.retained, prometheus.GaugeValue, float64(retained.Bytes))
	for _, reason := range rpc.StallReasons {
		ch <- prometheus.MustNewConstMetric(b.stalled, prometheus.GaugeValue, float64(stalled[reason]), reason)
	}
	for i := range b.choose(all) {
		x := &all[i]
		labels := []string{strconv.FormatUint(x.Sub, 10), strings.ToValidUTF8(x.Owner, "?"), strings.ToValidUTF8(x.Name, "?")}
		for j, m := range subscriptionMetrics {
			if v, ok := m.value(x); ok {
				ch <- prometheus.MustNewConstMetric(b.perSubscription[j], m.kind, v, labels...)
			}
		}
		for _, stall := range b.stallsOf(&x.Cursor) {
			ch <- prometheus.MustNewConstMetric(b.subscriptionStalled, prometheus.GaugeValue, 1, append(labels, stall.Reason)...)
		}
	}
}

// forecast sets the time to x's next limit, given the time at which its oldest message was stored.
func (b *backlogCollector) forecast(x *backlog, now time.Time, oldest int64) {
	x.approaching, x.timeToLimit = false, 0
	oldestAge := time.Duration(age(b.clock, oldest)) * time.Millisecond
	if o := b.rates.forecast(&x.Cursor, now, oldestAge); o != nil && o.Limit != "" {
		x.approaching, x.timeToLimit = true, time.Duration(o.RemainingMs)*time.Millisecond
	}
}

// maxRankRounds bounds how often a scrape ranks again after reading shows that messages are younger than assumed. The
// state machine remembers what was read, so the next scrape starts from better bounds.
const maxRankRounds = 4

// choose returns the indices of the subscriptions that get their own series. It reads the oldest message only of
// subscriptions that rank at the top.
func (b *backlogCollector) choose(all []backlog) (chosen map[int]bool) {
	now := time.Now()
	for range maxRankRounds {
		chosen = rankTop(all)
		again := false
		for i := range chosen {
			x := &all[i]
			if x.exactAge || x.Limits.MaxAge() <= 0 {
				continue
			}
			x.exactAge = true
			if old, err := readOldest(b.machine, x.Sub); err == nil && old.ok {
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

// rankTop returns the indices of the top subscriptions of each ranking.
func rankTop(all []backlog) map[int]bool {
	out := map[int]bool{}
	ranked := make([]int, len(all))
	for _, order := range []func(*backlog) float64{fullness, imminence, func(b *backlog) float64 { return float64(b.pinned) }} {
		for i := range ranked {
			ranked[i] = i
		}
		slices.SortFunc(ranked, func(i, j int) int { return cmp.Or(cmp.Compare(order(&all[j]), order(&all[i])), cmp.Compare(i, j)) })
		for _, i := range ranked[:min(topSubscriptions, len(ranked))] {
			out[i] = true
		}
	}
	return out
}

// fullness returns the fraction of max-messages or max-bytes that a backlog uses, whichever is higher.
func fullness(b *backlog) float64 {
	share := func(n, limit uint64) float64 {
		if limit == 0 {
			return 0
		}
		return float64(n) / float64(limit)
	}
	return max(share(b.Backlog.Messages, b.Limits.MaxMessages), share(b.Backlog.Bytes, b.Limits.MaxBytes))
}

// imminence returns a score that is higher the sooner a backlog reaches a limit.
func imminence(b *backlog) float64 {
	if !b.approaching {
		return 0
	}
	return 1 / (1 + b.timeToLimit.Seconds())
}

// lostToLimits returns the totals of the messages that a subscription's limits have dropped.
func lostToLimits(cur *shard.Cursor) (t shard.Totals) {
	for cause, x := range cur.ByCause {
		if model.Cause(cause).IsLimit() {
			t = t.Add(x)
		}
	}
	return t
}

// pinnedBytes returns how many of the topic's stored bytes lie above the cursor's floor.
func pinnedBytes(t shard.Topic, cur shard.Cursor) uint64 {
	if !t.Head.Totals.Covers(cur.Floor.Totals) {
		return 0
	}
	return min(t.Head.Totals.Sub(cur.Floor.Totals).Bytes, t.Stored.Bytes)
}

// stallsOf returns a subscription's stalls. If the inspector has not diagnosed it, they follow from the state machine
// alone.
func (b *backlogCollector) stallsOf(cur *shard.Cursor) []*pb.Stall {
	if cur.Status.Removed {
		return nil
	}
	if all := b.metrics.stalls.Load(); all != nil {
		if list, ok := (*all)[cur.Sub]; ok {
			return list
		}
	}
	return detachedStalls(b.machine, cur, b.clock, 0)
}
