package meta

import (
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/posthouse/posthouse/router/common/account/boundgauge"
	"github.com/posthouse/posthouse/waypoint/internal/loop"
)

// boundGauges returns a gauge for each bound in admission.checkBounds that all users share.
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

// liveMemory returns the memory of all subscriptions except Deleted and Removing ones, which can be evicted to admit new
// subscriptions.
func (m *Machine) liveMemory() uint64 {
	total := m.totalUsage()
	return total.memory - total.endedMemory
}

// peakLoad returns the worst case, over all addresses, for the number and weight of the views that one message must be matched
// against. Only the leader tracks this, so a follower returns zero.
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
