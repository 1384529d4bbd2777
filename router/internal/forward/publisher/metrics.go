package publisher

import (
	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"

	"github.com/posthouse/posthouse/router/internal/forward/delivery"
)

type metrics struct {
	blocked       prometheus.Counter
	creditReduced *prometheus.CounterVec
	memory        prometheus.Gauge
	unrouted      prometheus.Counter
	unknown       prometheus.Counter
	outcomes      [delivery.Accepted + 1]prometheus.Counter
}

func newMetrics(r prometheus.Registerer, budget func() float64) *metrics {
	type opts = prometheus.CounterOpts
	auto := promauto.With(r)
	m := &metrics{
		blocked: auto.NewCounter(opts{Name: "credit_stalls_total",
			Help: "Times that a publisher had to wait until the store could take more messages."}),
		creditReduced: auto.NewCounterVec(opts{Name: "credit_reduced_total",
			Help: "Times that a publisher's credit was reduced because of disk or memory pressure or a lack of consumers, by reason.",
		}, []string{"reason"}),
		memory: auto.NewGauge(prometheus.GaugeOpts{Name: "memory_pressure",
			Help: "Memory pressure: 0 none, 1 publishers are warned, 2 their credit is reduced, 3 they get one message at a time."}),
		unrouted: auto.NewCounter(opts{Name: "unrouted_total", Help: "Published messages that had no receiver."}),
		unknown: auto.NewCounter(opts{Name: "outcome_unknown_total",
			Help: "Published messages for which it is unknown whether they were stored."}),
	}
	auto.NewGaugeFunc(prometheus.GaugeOpts{Name: "payload_bytes", Help: "Memory used by message payloads in this router."}, budget)
	outcomes := auto.NewCounterVec(opts{Name: "outcomes_total", Help: "Outcomes sent to publishers."}, []string{"outcome"})
	names := [...]string{
		delivery.NoReceiver: "none", delivery.Released: "released", delivery.Modified: "modified",
		delivery.Rejected: "rejected", delivery.Accepted: "accepted",
	}
	for kind, name := range names {
		m.outcomes[kind] = outcomes.WithLabelValues(name)
	}
	for _, reason := range []string{"disk", "memory", noConsumers} {
		m.creditReduced.WithLabelValues(reason)
	}
	return m
}
