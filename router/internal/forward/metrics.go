package forward

import (
	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"
)

// Causes of dropped copies, as values of the metric label.
const (
	dropWindow = "window"  // the receiver's window is full
	dropTime   = "time"    // the copy waited longer than Window.Timeout
	dropSize   = "size"    // the message exceeds the receiver's max-message-size
	dropMemory = "memory"  // the router has no memory for buffering
	dropNoPath = "no-path" // there is no path to the receiver's router
	dropGrant  = "grant"   // the next router is not granted the address
	dropLate   = "late"    // later copies have overtaken it on a new path
	dropShare  = "share"   // the address has used up its share of an anonymous link's window
	dropWork   = "work"    // the subscribers and selectors of one user need more time than its worker has

	dropSlowPublisher = "slow-publisher" // a streamed message arrived so slowly that it held up other users
	dropFailures      = "failures"       // a subscriber has failed it too often, or a temporary queue's consumer has refused it
)

type metrics struct {
	direct        prometheus.Counter
	blocked       prometheus.Counter
	creditReduced *prometheus.CounterVec
	memory        prometheus.Gauge
	unrouted      prometheus.Counter
	unknown       prometheus.Counter
	dropped       *prometheus.CounterVec
	outcomes      [accepted + 1]prometheus.Counter
}

func newMetrics(r prometheus.Registerer, budget func() float64) *metrics {
	type opts = prometheus.CounterOpts
	auto := promauto.With(r)
	m := &metrics{
		direct: auto.NewCounter(opts{Name: "delivered_direct_total",
			Help: "Copies sent to non-durable subscribers and to other routers."}),
		blocked: auto.NewCounter(opts{Name: "credit_stalls_total", Help: "Times that a publisher had to wait for admission by the store."}),
		creditReduced: auto.NewCounterVec(opts{Name: "credit_reduced_total",
			Help: "Times that a publisher's credit was reduced because of disk or memory pressure or a lack of consumers, by reason.",
		}, []string{"reason"}),
		memory: auto.NewGauge(prometheus.GaugeOpts{Name: "memory_pressure",
			Help: "Memory pressure: 0 none, 1 publishers are warned, 2 their credit is reduced, 3 they get one message at a time."}),
		unrouted: auto.NewCounter(opts{Name: "unrouted_total", Help: "Published messages that had no receiver."}),
		unknown: auto.NewCounter(opts{Name: "outcome_unknown_total",
			Help: "Published messages for which it is unknown whether they were stored."}),
		dropped: auto.NewCounterVec(opts{Name: "dropped_total",
			Help: "Copies dropped for a single receiver, by cause."}, []string{"cause"}),
	}
	auto.NewGaugeFunc(prometheus.GaugeOpts{Name: "payload_bytes", Help: "Memory used by message payloads in this router."}, budget)
	outcomes := auto.NewCounterVec(opts{Name: "outcomes_total", Help: "Outcomes sent to publishers."}, []string{"outcome"})
	names := [...]string{noReceiver: "none", released: "released", modified: "modified", rejected: "rejected", accepted: "accepted"}
	for v, name := range names {
		m.outcomes[v] = outcomes.WithLabelValues(name)
	}
	for _, reason := range []string{"disk", "memory", noConsumers} {
		m.creditReduced.WithLabelValues(reason)
	}
	for _, cause := range []string{
		dropWindow, dropTime, dropSize, dropMemory, dropNoPath, dropLate, dropShare, dropWork, dropSlowPublisher, dropFailures,
	} {
		m.dropped.WithLabelValues(cause)
	}
	return m
}
