package meta

import (
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/posthouse/posthouse/router/common/account/boundgauge"
	"github.com/posthouse/posthouse/waypoint/internal/loop"
)

// boundGauges returns gauges that show how close the cluster is to refusing new subscriptions. There is a gauge for each
// cluster-wide limit in admission.checkBounds, and it reports the fraction of the limit that is in use.
func (l *Leader) boundGauges() []prometheus.Collector {
	cfg := &l.cfg
	return []prometheus.Collector{
		boundgauge.New(resourceSubscriptions, "", cfg.maxRecords(), func() uint64 { return cfg.Machine.totalUsage().subs }),
		boundgauge.New(resourceQueues, "", cfg.maxQueues(), func() uint64 { return cfg.Machine.totalUsage().queues }),
		boundgauge.New(resourceMemory, "", cfg.MaxMemory, cfg.Machine.liveMemory),
		boundgauge.New(resourceViews, "", maxViews, func() uint64 { return uint64(l.peakLoad().views) }),
		boundgauge.New(resourceWeight, "", maxWeight, func() uint64 { return uint64(l.peakLoad().weight) }),
	}
}

// liveMemory returns the memory that subscriptions use. It leaves out the states Deleted and Removing, because those records can
// be evicted to admit new subscriptions.
func (m *Machine) liveMemory() uint64 {
	total := m.totalUsage()
	return total.memory - total.endedMemory
}

// peakLoad returns the cost of matching one message against the subscriptions, for the most expensive address. The cost is the
// number of views (distinct pairs of address and selector) and the weight of their selectors; see views.go. Only the leader
// tracks this, so a follower returns zero.
func (l *Leader) peakLoad() load {
	result := make(chan load, 1)
	l.loop.Do(
		func(s loop.State) { result <- viewNode{paths: s.(*controller).quotas.views.all.paths}.peak() },
		func(error) { result <- load{} },
	)
	select {
	case peak := <-result:
		return peak
	case <-time.After(time.Second):
		return load{} // a stalled leader must not fail the whole scrape
	}
}
