package clients

import (
	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"
)

// Values of the label "what" of the metric refused_total.
const (
	refusedConnections = "connections"
	refusedLinks       = "links"
	refusedStopping    = "stopping" // a connection refused while the node is drained or stopping
)

// clientMetrics are the metrics of client connections and durable links. Package forward registers the other metrics.
type clientMetrics struct {
	connections  prometheus.Gauge
	durableLinks prometheus.Gauge
	published    prometheus.Counter
	durable      prometheus.Counter
	overdue      prometheus.Counter
	refused      *prometheus.CounterVec
}

func newClientMetrics(r prometheus.Registerer) *clientMetrics {
	type opts = prometheus.CounterOpts
	auto := promauto.With(r)
	m := &clientMetrics{
		connections:  auto.NewGauge(prometheus.GaugeOpts{Name: "connections", Help: "Open client connections."}),
		durableLinks: auto.NewGauge(prometheus.GaugeOpts{Name: "durable_links", Help: "Client links attached to durable subscriptions."}),
		published:    auto.NewCounter(opts{Name: "published_total", Help: "Messages published by this router's clients and edges."}),
		durable:      auto.NewCounter(opts{Name: "delivered_durable_total", Help: "Messages delivered to durable subscribers."}),
		overdue: auto.NewCounter(opts{Name: "ack_timeouts_total",
			Help: "Deliveries revoked from durable subscribers after the ack-timeout."}),
		refused: auto.NewCounterVec(opts{Name: "refused_total",
			Help: "Client connections and links refused because of a limit, a drain or a shutdown."}, []string{"what"}),
	}
	for _, what := range []string{refusedConnections, refusedLinks, refusedStopping} {
		m.refused.WithLabelValues(what)
	}
	return m
}
