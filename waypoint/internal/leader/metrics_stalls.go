package leader

import (
	"slices"
	"sync/atomic"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// stallMetrics exports why subscriptions get no messages: a count per reason, and the reasons of each subscription that
// backlogCollector has chosen.
type stallMetrics struct {
	machine         *shard.Machine
	clock           Clock
	diagnosed       *atomic.Pointer[map[uint64][]*pb.Stall] // the inspector's latest diagnoses
	total           *prometheus.Desc
	perSubscription *prometheus.Desc

	counts map[string]int // set only in the copy that newScrape returns
}

func newStallMetrics(
	m *shard.Machine, clock Clock, diagnosed *atomic.Pointer[map[uint64][]*pb.Stall], labels prometheus.Labels,
) *stallMetrics {
	return &stallMetrics{machine: m, clock: clock, diagnosed: diagnosed,
		total: prometheus.NewDesc("posthouse_leader_stalled_subscriptions",
			"Subscriptions that get no messages, by reason. A subscription may have several reasons.", []string{"reason"}, labels),
		perSubscription: prometheus.NewDesc("posthouse_leader_subscription_stalled",
			"1 while this reason applies. Only for the subscriptions that are closest to a limit or pin the most disk space.",
			[]string{"id", "owner", "subscription", "reason"}, labels)}
}

func (s *stallMetrics) describe(ch chan<- *prometheus.Desc) {
	ch <- s.total
	ch <- s.perSubscription
}

// newScrape returns a copy for one scrape. The caller passes every subscription to its count method.
func (s *stallMetrics) newScrape() *stallMetrics {
	scrape := *s
	scrape.counts = map[string]int{}
	return &scrape
}

func (s *stallMetrics) count(cur *shard.Cursor) {
	for _, x := range s.stallsOf(cur) {
		s.counts[x.Reason]++
	}
}

// stallsOf returns a subscription's stalls. If the inspector has not diagnosed it, they follow from the state machine
// alone.
func (s *stallMetrics) stallsOf(cur *shard.Cursor) []*pb.Stall {
	if cur.Status.Removed {
		return nil
	}
	if all := s.diagnosed.Load(); all != nil {
		if list, ok := (*all)[cur.Sub]; ok {
			return list
		}
	}
	return detachedStalls(s.machine, cur, s.clock, 0)
}

func (s *stallMetrics) collect(ch chan<- prometheus.Metric) {
	for _, reason := range rpc.StallReasons {
		ch <- prometheus.MustNewConstMetric(s.total, prometheus.GaugeValue, float64(s.counts[reason]), string(reason))
	}
}

func (s *stallMetrics) collectSubscription(ch chan<- prometheus.Metric, cur *shard.Cursor, labels []string) {
	for _, x := range s.stallsOf(cur) {
		ch <- prometheus.MustNewConstMetric(s.perSubscription, prometheus.GaugeValue, 1, append(slices.Clip(labels), string(x.Reason))...)
	}
}
