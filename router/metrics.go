package router

import "github.com/prometheus/client_golang/prometheus"

// Values of the label that says what a refusal applied to.
const (
	refusedConnections = "connections"
	refusedLinks       = "links"
	refusedStopping    = "stopping" // a connection refused during shutdown
)

// clientMetrics are the metrics of client connections and durable links. Package forward registers the others.
type clientMetrics struct {
	connections  prometheus.Gauge
	durableLinks prometheus.Gauge
	published    prometheus.Counter
	durable      prometheus.Counter
	overdue      prometheus.Counter
	refused      *prometheus.CounterVec
}

func newClientMetrics(r prometheus.Registerer) *clientMetrics {
	opts := func(name, help string) prometheus.CounterOpts {
		return prometheus.CounterOpts{Namespace: "posthouse", Subsystem: "router", Name: name, Help: help}
	}
	m := &clientMetrics{
		connections:  prometheus.NewGauge(prometheus.GaugeOpts(opts("connections", "Open client connections."))),
		durableLinks: prometheus.NewGauge(prometheus.GaugeOpts(opts("durable_links", "Client links attached to durable subscriptions."))),
		published:    prometheus.NewCounter(opts("published_total", "Messages published by clients of this router.")),
		durable:      prometheus.NewCounter(opts("delivered_durable_total", "Messages delivered to durable subscribers.")),
		overdue:      prometheus.NewCounter(opts("overdue_total", "Deliveries revoked from durable subscribers after the ack-timeout.")),
		refused: prometheus.NewCounterVec(
			opts("refused_total", "Client connections and links refused because of a limit or during shutdown."), []string{"what"}),
	}
	for _, what := range []string{refusedConnections, refusedLinks, refusedStopping} {
		m.refused.WithLabelValues(what)
	}
	if r != nil {
		r.MustRegister(m.connections, m.durableLinks, m.published, m.durable, m.overdue, m.refused)
	}
	return m
}
