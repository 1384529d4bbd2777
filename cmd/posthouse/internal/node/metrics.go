package node

import "github.com/prometheus/client_golang/prometheus"

var (
	infoDesc = prometheus.NewDesc("posthouse_node_info",
		"Always 1. The role is `member`, `router` or `edge`.", []string{"name", "role", "version"}, nil)
	memoryLimitDesc = prometheus.NewDesc("posthouse_node_memory_limit_bytes",
		"The effective value of the setting `memory`.", nil, nil)
	edgeConnectedDesc = prometheus.NewDesc("posthouse_edge_connected",
		"1 while this edge is connected to an interior router. Only edges report it.", nil, nil)
)

// nodeMetrics is a prometheus.Collector for the node's identity and settings, and for an edge's uplink.
type nodeMetrics struct{ n *Node }

// Describe implements prometheus.Collector.
func (nodeMetrics) Describe(ch chan<- *prometheus.Desc) {
	ch <- infoDesc
	ch <- memoryLimitDesc
	ch <- edgeConnectedDesc
}

// Collect implements prometheus.Collector.
func (m nodeMetrics) Collect(ch chan<- prometheus.Metric) {
	cfg, role := m.n.cfg, "router"
	switch {
	case cfg.Waypoint:
		role = "member"
	case cfg.Edge():
		role = "edge"
		connected := 0.0
		if m.n.router.Parent() != "" {
			connected = 1
		}
		ch <- prometheus.MustNewConstMetric(edgeConnectedDesc, prometheus.GaugeValue, connected)
	}
	ch <- prometheus.MustNewConstMetric(infoDesc, prometheus.GaugeValue, 1, cfg.Node, role, m.n.version)
	ch <- prometheus.MustNewConstMetric(memoryLimitDesc, prometheus.GaugeValue, float64(cfg.Memory))
}
