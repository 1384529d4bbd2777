package node

import (
	"errors"
	"slices"

	"github.com/prometheus/client_golang/prometheus"
	dto "github.com/prometheus/client_model/go"
)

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

// nameLabels are the labels whose values can reveal who uses the cluster, and for what.
var nameLabels = []string{"user", "owner", "subscription", "address", "broker", "rule", "issuer"}

// totals is a prometheus.Gatherer for callers without a login. It leaves out the metrics that have one of nameLabels (G13).
type totals struct{ all prometheus.Gatherer }

// Gather implements prometheus.Gatherer.
func (t totals) Gather() ([]*dto.MetricFamily, error) {
	families, err := t.all.Gather()
	if err != nil {
		// The error can quote the labels of a metric.
		return nil, errors.New("a metric is invalid; /metrics on admin.listen has the details")
	}
	isName := func(label *dto.LabelPair) bool { return slices.Contains(nameLabels, label.GetName()) }
	hasName := func(m *dto.Metric) bool { return slices.ContainsFunc(m.GetLabel(), isName) }
	return slices.DeleteFunc(families, func(f *dto.MetricFamily) bool { return slices.ContainsFunc(f.GetMetric(), hasName) }), nil
}
