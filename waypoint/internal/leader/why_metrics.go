package leader

import (
	"sync/atomic"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/posthouse/posthouse/waypoint/rpc"
	"github.com/posthouse/posthouse/waypoint/shard"
)

// stallMetrics tells why nothing flows: how many subscriptions there are for each reason, and those of the subscriptions that have series
// of their own.
type stallMetrics struct {
	m     *shard.Machine
	clock Clock
	known *atomic.Pointer[map[uint64][]rpc.Stall] // of the last look at subscriptions with a link, or whose topic refuses
	all   *prometheus.Desc
	own   *prometheus.Desc

	counts map[rpc.StallReason]int // of one scrape
}

func newStallMetrics(m *shard.Machine, clock Clock, known *atomic.Pointer[map[uint64][]rpc.Stall], labels prometheus.Labels) *stallMetrics {
	return &stallMetrics{m: m, clock: clock, known: known,
		all: prometheus.NewDesc("posthouse_leader_stalled_subscriptions", "Subscriptions by why nothing flows; one may have several reasons.", []string{"reason"}, labels),
		own: prometheus.NewDesc("posthouse_leader_subscription_stalled", "1 while nothing flows for this reason. Only of those nearest to a limit, and those that pin most.",
			[]string{"id", "owner", "subscription", "reason"}, labels)}
}

func (s *stallMetrics) describe(ch chan<- *prometheus.Desc) {
	ch <- s.all
	ch <- s.own
}

// begin begins a scrape, of which count is told every subscription.
func (s *stallMetrics) begin() *stallMetrics {
	return &stallMetrics{m: s.m, clock: s.clock, known: s.known, all: s.all, own: s.own, counts: map[rpc.StallReason]int{}}
}

func (s *stallMetrics) count(cur *shard.Cursor) {
	for _, x := range s.of(cur) {
		s.counts[x.Reason]++
	}
}

// of is why nothing flows to a subscription. Of one that nobody had to look at the state says it.
func (s *stallMetrics) of(cur *shard.Cursor) []rpc.Stall {
	if cur.Status.Removed {
		return nil
	}
	if all := s.known.Load(); all != nil {
		if list, is := (*all)[cur.Sub]; is {
			return list
		}
	}
	return idleStalls(s.m, cur, s.clock, 0)
}

func (s *stallMetrics) collect(ch chan<- prometheus.Metric) {
	for _, reason := range rpc.StallReasons {
		ch <- prometheus.MustNewConstMetric(s.all, prometheus.GaugeValue, float64(s.counts[reason]), string(reason))
	}
}

func (s *stallMetrics) collectOwn(ch chan<- prometheus.Metric, cur *shard.Cursor, labels []string) {
	for _, x := range s.of(cur) {
		ch <- prometheus.MustNewConstMetric(s.own, prometheus.GaugeValue, 1, append(labels[:len(labels):len(labels)], string(x.Reason))...)
	}
}
