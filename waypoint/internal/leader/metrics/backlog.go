package metrics

import (
	"cmp"
	"strconv"
	"strings"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/posthouse/posthouse/raft/clustertime"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/leader/inspect"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// backlogCollector exports the size of backlogs, and their stalls: the reasons why messages do not flow. It exports totals for
// the shard, and separate series for the subscriptions that seriesSelector chooses. On a follower, the totals are zero and there
// are no separate series.
type backlogCollector struct {
	machine  *shard.Machine
	clock    clustertime.Clock
	metrics  *Metrics
	selector seriesSelector

	isDeadLetterAddress func(string) bool

	messages, bytes, retained, recoverable, blocked, omitted *prometheus.Desc   // totals over all subscriptions
	perSubscription                                          []*prometheus.Desc // parallel to subscriptionMetrics
	slowConsumer                                             *prometheus.Desc
	subscriptionBlocked, subscriptionDropped                 *prometheus.Desc
}

// subscriptionMetrics lists the metrics that have one series per subscription. A value function returns false to omit its series.
var subscriptionMetrics = [...]struct {
	name, help string
	kind       prometheus.ValueType
	value      func(*backlog) (float64, bool)
}{
	{"backlog_messages", "Messages in the backlog.", prometheus.GaugeValue,
		func(b *backlog) (float64, bool) { return always(b.Backlog.Messages) }},
	{"backlog_bytes", "Size of the backlog.", prometheus.GaugeValue,
		func(b *backlog) (float64, bool) { return always(b.Backlog.Bytes) }},
	{"oldest_message_age_seconds", "Age of the oldest message in the backlog; 0 if the backlog is empty.", prometheus.GaugeValue,
		func(b *backlog) (float64, bool) { return b.oldestAge.Seconds(), b.hasAge }},
	{"pinned_bytes",
		"Disk space used by all messages since the oldest unacknowledged message, plus the recoverable messages.", prometheus.GaugeValue,
		func(b *backlog) (float64, bool) { return always(b.pinnedBytes) }},
	{"recoverable_bytes", "Size of the dropped messages that can be redelivered; absent if there are none.", prometheus.GaugeValue,
		func(b *backlog) (float64, bool) { return ifSet(float64(b.Recoverable.Bytes)) }},
	{"enqueued_messages_total", "Messages stored for the subscription since it was created.", prometheus.CounterValue,
		func(b *backlog) (float64, bool) { return always(b.Throughput.In.Messages) }},
	{"acknowledged_messages_total", "Messages acknowledged by the subscriber.", prometheus.CounterValue,
		func(b *backlog) (float64, bool) { return always(b.Acknowledged.Messages) }},
	{"superseded_messages_total", "Messages that last-value replaced with newer ones; absent if there are none.", prometheus.CounterValue,
		func(b *backlog) (float64, bool) { return ifSet(float64(b.Superseded)) }},
	{"limit_drops_total", "Messages dropped by the subscription's limits.", prometheus.CounterValue,
		func(b *backlog) (float64, bool) { return always(b.limitDrops) }},
	{"last_limit_drop_timestamp_seconds",
		"Unix time at which a limit last dropped messages, accurate to one scrape interval; absent if that has never happened.",
		prometheus.GaugeValue,
		func(b *backlog) (float64, bool) { return ifSet(float64(b.lastLimitDrop) / 1000) }},
	{"time_to_limit_seconds",
		"Estimated time until the backlog reaches a limit, at the rates of the last minute; absent if it is not approaching a limit.",
		prometheus.GaugeValue,
		func(b *backlog) (float64, bool) { return b.timeToLimit.Seconds(), b.approaching }},
	{"limit_messages", "Limit of the backlog; absent if unlimited.", prometheus.GaugeValue,
		func(b *backlog) (float64, bool) { return ifSet(float64(b.Limits.MaxMessages)) }},
	{"limit_bytes", "Limit of the backlog; absent if unlimited.", prometheus.GaugeValue,
		func(b *backlog) (float64, bool) { return ifSet(float64(b.Limits.MaxBytes)) }},
	{"disk_limit_bytes",
		"Size to which the backlog is limited because of low disk space; absent if there is no such limit.", prometheus.GaugeValue,
		func(b *backlog) (float64, bool) { return ifSet(float64(b.Status.DiskLimit)) }},
	{"limit_age_seconds", "The max-age limit; absent if unlimited.", prometheus.GaugeValue,
		func(b *backlog) (float64, bool) { return ifSet(b.Limits.MaxAge().Seconds()) }},
	{"work_queue",
		"1 for a queue, with or without exchange bindings; absent for dead-letter queues and for subscriptions.", prometheus.GaugeValue,
		func(b *backlog) (float64, bool) { return 1, b.isWorkQueue }},
}

func always(v uint64) (float64, bool)     { return float64(v), true }
func ifSet(limit float64) (float64, bool) { return limit, limit > 0 }

func newBacklogCollector(cfg Config, m *Metrics, labels prometheus.Labels) *backlogCollector {
	desc := func(name, help string, variable ...string) *prometheus.Desc {
		return prometheus.NewDesc(metricPrefix+name, help, variable, labels)
	}
	subscriptionDesc := func(name, help string, extra ...string) *prometheus.Desc {
		return desc("subscription_"+name, help, append([]string{"id", "owner", "subscription", "address"}, extra...)...)
	}
	b := &backlogCollector{
		machine: cfg.Machine, clock: cfg.Raft, metrics: m, isDeadLetterAddress: cfg.IsDeadLetterAddress,
		selector:    seriesSelector{machine: cfg.Machine, clock: cfg.Raft, rates: cfg.Rates, maxSeries: cmp.Or(cfg.MaxSeries, defaultMaxSeries)},
		messages:    desc("backlog_messages", "Total backlog of all subscriptions."),
		bytes:       desc("backlog_bytes", "Total backlog of all subscriptions."),
		retained:    desc("retained_bytes", "Total size of the messages that policies retain for replay."),
		recoverable: desc("recoverable_bytes", "Total size of the recoverable messages: dropped messages that can still be redelivered."),
		blocked: desc("blocked_subscriptions",
			"Subscriptions that get no messages, by reason. A subscription may have several reasons.", "reason"),
		omitted:             desc("omitted_subscriptions", "Non-empty backlogs that have no series of their own; see metrics.max-backlogs."),
		subscriptionBlocked: subscriptionDesc("blocked", "1 while the subscription is blocked for this reason.", "reason"),
		subscriptionDropped: subscriptionDesc("dropped_messages_total", "Messages dropped, by cause; absent while 0.", "cause"),
		slowConsumer: subscriptionDesc("slow_consumer_seconds",
			"Time that the slowest consumer has spent on its oldest unacknowledged message; absent below 10 seconds."),
	}
	for _, m := range subscriptionMetrics {
		b.perSubscription = append(b.perSubscription, subscriptionDesc(m.name, m.help))
	}
	return b
}

// Describe implements prometheus.Collector.
func (b *backlogCollector) Describe(ch chan<- *prometheus.Desc) {
	descs := []*prometheus.Desc{
		b.messages, b.bytes, b.retained, b.recoverable, b.blocked, b.omitted, b.subscriptionBlocked, b.subscriptionDropped, b.slowConsumer,
	}
	for _, desc := range append(descs, b.perSubscription...) {
		ch <- desc
	}
}

// Collect implements prometheus.Collector. It reads the state machine, and so does not wait for the leader's event loop.
func (b *backlogCollector) Collect(ch chan<- prometheus.Metric) {
	var all []backlog
	var sum, retained shard.Totals
	var recoverable uint64
	blocked := map[string]int{} // subscriptions by reason
	if b.metrics.leading.Load() {
		for _, u := range b.machine.DropUsages() {
			recoverable += u.DiskBytes
		}
		countWithoutSeries := func(sub uint64, hasAcked bool) bool {
			// CursorsExcept calls this function only for subscriptions that are caught up. Most of them get no time series of
			// their own, so count them in blocked and return true, which avoids the costly copy of the cursor. Return false if
			// the loop below needs the cursor: while all has fewer than IdleSeries entries, or if the subscription has a
			// diagnosis, whose stalls the loop counts.
			if _, isDiagnosed := b.diagnosed(sub); isDiagnosed || len(all) < IdleSeries {
				return false
			}
			if hasAcked {
				blocked[rpc.StallEmpty]++
			} else {
				blocked[rpc.StallNoMessagesYet]++
			}
			return true
		}
		for cur := range b.machine.CursorsExcept(countWithoutSeries) {
			// Save memory: no metric needs the list of dropped ranges.
			cur.Gap.Ranges = nil
			cur.Backlog = cur.ListedBacklog()
			if cur.IsHistory() {
				// A history only retains messages for replay, so it is not a backlog.
				retained = retained.Add(cur.Backlog)
				continue
			}
			sum = sum.Add(cur.Backlog)
			for _, stall := range b.stallsOf(&cur) {
				blocked[stall.Reason]++
			}
			if !cur.Status.Removed { // deleted but still restorable subscriptions must not raise alerts
				feed, _ := b.machine.Feed(cur.Feed)
				all = append(all, backlog{Cursor: cur, pinnedBytes: inspect.PinnedBytes(feed, cur)})
			}
		}
	}
	ch <- prometheus.MustNewConstMetric(b.messages, prometheus.GaugeValue, float64(sum.Messages))
	ch <- prometheus.MustNewConstMetric(b.bytes, prometheus.GaugeValue, float64(sum.Bytes))
	ch <- prometheus.MustNewConstMetric(b.retained, prometheus.GaugeValue, float64(retained.Bytes))
	ch <- prometheus.MustNewConstMetric(b.recoverable, prometheus.GaugeValue, float64(recoverable))
	for _, reason := range rpc.StallReasons {
		ch <- prometheus.MustNewConstMetric(b.blocked, prometheus.GaugeValue, float64(blocked[reason]), reason)
	}
	chosen, omitted := b.selector.choose(all)
	ch <- prometheus.MustNewConstMetric(b.omitted, prometheus.GaugeValue, float64(omitted))
	for _, x := range chosen {
		b.collectSubscription(ch, x)
	}
}

func (b *backlogCollector) collectSubscription(ch chan<- prometheus.Metric, x *backlog) {
	labels := []string{strconv.FormatUint(x.Sub, 10), x.Owner, x.Name, x.Address}
	for i := range labels {
		labels[i] = strings.ToValidUTF8(labels[i], "?") // MustNewConstMetric panics on invalid UTF-8
	}
	stalls := b.stallsOf(&x.Cursor)
	if rpc.ReachedLimit(stalls) != "" {
		x.approaching = true
		x.timeToLimit = 0
	}
	x.isWorkQueue = x.BoundQueue != "" || (x.IsQueue() && !b.isDeadLetterAddress(x.Address))
	for i, m := range subscriptionMetrics {
		if v, ok := m.value(x); ok {
			ch <- prometheus.MustNewConstMetric(b.perSubscription[i], m.kind, v, labels...)
		}
	}
	for cause, dropped := range x.Causes {
		if dropped.Messages > 0 {
			ch <- prometheus.MustNewConstMetric(b.subscriptionDropped, prometheus.CounterValue, float64(dropped.Messages),
				append(labels, model.Cause(cause).String())...)
		}
	}
	for _, stall := range stalls {
		ch <- prometheus.MustNewConstMetric(b.subscriptionBlocked, prometheus.GaugeValue, 1, append(labels, stall.Reason)...)
		if stall.Reason == rpc.StallSlowConsumer {
			seconds := float64(clustertime.WallNow(b.clock)-stall.Since) / 1000
			ch <- prometheus.MustNewConstMetric(b.slowConsumer, prometheus.GaugeValue, seconds, labels...)
		}
	}
}

// stallsOf returns the reasons why a subscription's messages do not flow. Some reasons are known only on the leader's loop, so
// the leader periodically diagnoses its busy subscriptions and passes the results to Metrics.SetStalls. For all other
// subscriptions, stallsOf uses the state machine.
func (b *backlogCollector) stallsOf(cur *shard.Cursor) []*pb.Stall {
	if cur.Status.Removed {
		return nil
	}
	if list, ok := b.diagnosed(cur.Sub); ok {
		return list
	}
	// The leader diagnoses a subscription that has messages in flight or refuses publishes, and this one has no diagnosis. So
	// count the whole backlog toward the limits, and pass an empty inspect.Admission, which says that no publish is refused.
	stalls := inspect.LimitStalls(b.machine, cur, b.clock, cur.Backlog, inspect.Admission{})
	if b.metrics.hasLink(cur.Sub) {
		return append(stalls, inspect.AttachedStalls(b.machine, cur, b.clock, 0)...)
	}
	return append(stalls, inspect.DetachedStalls(b.machine, cur, b.clock, 0)...)
}

// diagnosed returns a subscription's stalls from the last Metrics.SetStalls, or false if it was not included.
func (b *backlogCollector) diagnosed(sub uint64) (stalls []*pb.Stall, ok bool) {
	if all := b.metrics.stalls.Load(); all != nil {
		stalls, ok = (*all)[sub]
	}
	return stalls, ok
}
