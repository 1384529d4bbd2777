package forward

import "github.com/prometheus/client_golang/prometheus"

// Causes of dropped copies, as values of the metric label.
const (
	dropWindow = "window"  // the receiver's window is full
	dropTime   = "time"    // the copy waited longer than Window.Timeout
	dropSize   = "size"    // the message exceeds the receiver's max-message-size
	dropMemory = "memory"  // the router has no memory for buffering
	dropNoPath = "no-path" // there is no path to the receiver's router
	dropLate   = "late"    // later copies have overtaken it on a new path
	dropShare  = "share"   // the address has used up its share of an anonymous link's window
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
	counter := func(name, help string) prometheus.Counter {
		return prometheus.NewCounter(prometheus.CounterOpts{Namespace: "posthouse", Subsystem: "router", Name: name, Help: help})
	}
	gauge := func(name, help string) prometheus.Gauge {
		return prometheus.NewGauge(prometheus.GaugeOpts{Namespace: "posthouse", Subsystem: "router", Name: name, Help: help})
	}
	vec := func(name, help, label string) *prometheus.CounterVec {
		return prometheus.NewCounterVec(prometheus.CounterOpts{Namespace: "posthouse", Subsystem: "router", Name: name, Help: help},
			[]string{label})
	}
	m := &metrics{
		direct:  counter("delivered_direct_total", "Copies sent to non-durable subscribers and to other routers."),
		blocked: counter("credit_stalls_total", "Times that a publisher had to wait for admission by the store."),
		creditReduced: vec("credit_reduced_total",
			"Times that a publisher's credit was reduced because of disk or memory pressure or a lack of consumers, by reason.", "reason"),
		memory: gauge("memory_pressure",
			"Memory pressure: 0 none, 1 publishers are warned, 2 their credit is reduced, 3 durable publishes are rejected."),
		unrouted: counter("unrouted_total", "Published messages that had no receiver."),
		unknown:  counter("outcome_unknown_total", "Published messages for which it is unknown whether they were stored."),
		dropped:  vec("dropped_total", "Copies dropped for a single receiver, by cause.", "cause"),
	}
	outcomes := vec("outcomes_total", "Outcomes sent to publishers.", "outcome")
	for v, name := range map[outcomeKind]string{noReceiver: "none", released: "released",
		modified: "modified", rejected: "rejected", accepted: "accepted"} {
		m.outcomes[v] = outcomes.WithLabelValues(name)
	}
	for _, reason := range []string{"disk", "memory", noConsumers} {
		m.creditReduced.WithLabelValues(reason)
	}
	for _, cause := range []string{dropWindow, dropTime, dropSize, dropMemory, dropNoPath, dropLate, dropShare} {
		m.dropped.WithLabelValues(cause)
	}

	if r != nil {
		memory := prometheus.NewGaugeFunc(prometheus.GaugeOpts{Namespace: "posthouse",
			Subsystem: "router", Name: "payload_bytes", Help: "Memory used by message payloads in this router."}, budget)
		r.MustRegister(m.direct, m.blocked, m.creditReduced, m.memory, m.unrouted, m.unknown, m.dropped, outcomes, memory)
	}
	return m
}
