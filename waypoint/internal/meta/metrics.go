package meta

import (
	"errors"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/posthouse/posthouse/router/common/model"
)

// metrics holds one node's meta metrics. The gauges are read from the replica's state on each scrape. The counter
// advances only while the node leads.
type metrics struct {
	registerer prometheus.Registerer
	list       []prometheus.Collector

	lost prometheus.Counter
}

func newMetrics(r prometheus.Registerer, m *Machine) *metrics {
	const namespace, subsystem = "posthouse", "meta"
	counter := func(name, help string) prometheus.Counter {
		return prometheus.NewCounter(prometheus.CounterOpts{Namespace: namespace, Subsystem: subsystem, Name: name, Help: help})
	}
	gauge := func(name, help string, labels prometheus.Labels, f func() float64) prometheus.Collector {
		opts := prometheus.GaugeOpts{Namespace: namespace, Subsystem: subsystem, Name: name, Help: help, ConstLabels: labels}
		return prometheus.NewGaugeFunc(opts, f)
	}
	met := &metrics{
		registerer: r,
		lost:       counter("routers_lost_total", "Router leases that have expired. The node that commits the expiry counts it."),
	}
	met.list = []prometheus.Collector{
		met.lost, newUserMetrics(m),
		gauge("orphaned_queues", "Queues that the policy no longer declares, but that still have messages or consumers.", nil,
			func() float64 { return float64(m.orphanCount()) }),
		gauge("partition_loss_messages", "Messages that routers reported as accepted but not stored during a partition.", nil,
			func() float64 { n, _ := m.lossTotals(); return float64(n) }),
		gauge("gap_messages", "Upper bound on the messages that existing subscriptions have missed, summed over subscriptions, by cause.",
			prometheus.Labels{"cause": model.CausePartitioned.String()},
			func() float64 { n, _ := m.totalLoss(); return float64(n) }),
		gauge("gap_unknown", "Subscriptions that may have missed messages at a partitioned router that has not reported yet.", nil,
			func() float64 { _, n := m.totalLoss(); return float64(n) }),
	}
	for _, s := range []State{Creating, Active, Removing, Deleted} {
		met.list = append(met.list, gauge("subscriptions", "Durable subscriptions by state.", prometheus.Labels{"state": s.String()},
			func() float64 { return float64(m.countByState()[s]) }))
	}
	return met
}

// register exports the metrics and the additional collectors until metrics.close is called.
func (met *metrics) register(more []prometheus.Collector) error {
	if met.registerer == nil {
		return nil
	}
	met.list = append(met.list, more...)
	var errs []error
	for _, c := range met.list {
		errs = append(errs, met.registerer.Register(c))
	}
	return errors.Join(errs...)
}

func (met *metrics) close() {
	if met.registerer == nil {
		return
	}
	for _, c := range met.list {
		met.registerer.Unregister(c)
	}
}
