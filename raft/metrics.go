package raft

import (
	"strconv"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/posthouse/posthouse/raft/internal/snapshot"
)

type groupCounters struct {
	elected    atomic.Int64
	overloaded atomic.Int64
	handovers  atomic.Int64
	transfers  snapshot.Counters
}

// metrics reads the groups' state at scrape time.
type metrics struct {
	node *Node
	reg  prometheus.Registerer
}

var (
	descReplicaLag = prometheus.NewDesc("posthouse_raft_replica_lag_entries",
		"Entries by which a replica's log lags the leader's, as seen by the leader.", []string{"group", "node"}, nil)
	descReplicaLive = prometheus.NewDesc("posthouse_raft_replica_live",
		"1 if the leader is in contact with the replica.", []string{"group", "node"}, nil)
)

// groupSample is the state of a group at one scrape.
type groupSample struct {
	Status
	counts           *groupCounters
	stopped, stalled bool
	pendingJump      time.Duration
}

// metrics returns the metrics of the group with the given label.
func (s groupSample) metrics(label string) (all []prometheus.Metric) {
	add := func(kind prometheus.ValueType, name, help string, v float64) {
		desc := prometheus.NewDesc("posthouse_raft_"+name, help, []string{"group"}, nil)
		all = append(all, prometheus.MustNewConstMetric(desc, kind, v, label))
	}
	gauge := func(name, help string, v float64) { add(prometheus.GaugeValue, name, help, v) }
	counter := func(name, help string, n *atomic.Int64) { add(prometheus.CounterValue, name, help, float64(n.Load())) }
	c := s.counts
	gauge("leader", "1 if this replica is the leader and accepts commands.", boolValue(s.Leader))
	gauge("proposals", "Commands queued or in flight.", float64(s.Proposals))
	gauge("stopped", "1 if this replica was removed or has failed.", boolValue(s.stopped))
	gauge("stalled", "1 while a stall keeps this node from serving the group; /readyz gives the reason.", boolValue(s.stalled))
	gauge("clock_jump_pending_seconds",
		"Length of a wall clock jump or of downtime that does not count towards expiry yet.", s.pendingJump.Seconds())
	counter("elected_total", "Elections won by this replica.", &c.elected)
	counter("overloaded_total", "Commands refused because the proposal queue was full.", &c.overloaded)
	counter("watchdog_handovers_total", "Times that this replica handed over leadership because it was stalled.", &c.handovers)
	counter("transfers_failed_total", "Snapshot transfers that were interrupted.", &c.transfers.Failed)
	counter("transfer_bytes_total", "Snapshot bytes sent to other replicas.", &c.transfers.BytesSent)
	counter("installed_total", "Snapshots installed from a leader.", &c.transfers.Installed)
	return all
}

func newMetrics(n *Node, reg prometheus.Registerer) (*metrics, error) {
	m := &metrics{node: n, reg: reg}
	if reg != nil {
		if err := reg.Register(m); err != nil {
			return nil, err
		}
	}
	return m, nil
}

func (m *metrics) close() {
	if m.reg != nil {
		m.reg.Unregister(m)
	}
}

// Describe implements prometheus.Collector.
func (m *metrics) Describe(ch chan<- *prometheus.Desc) {
	ch <- descReplicaLag
	ch <- descReplicaLive
	for _, metric := range (groupSample{counts: new(groupCounters)}).metrics("") {
		ch <- metric.Desc()
	}
}

// Collect implements prometheus.Collector.
func (m *metrics) Collect(ch chan<- prometheus.Metric) {
	for _, g := range m.node.allGroups() {
		if g.Dormant() {
			continue
		}
		label := strconv.FormatUint(uint64(g.id), 10)
		s := groupSample{Status: g.Status(), counts: &g.counts, stopped: g.Err() != nil, stalled: g.Stalled() != "",
			pendingJump: millis(g.Timeline().PendingSize())}
		for _, metric := range s.metrics(label) {
			ch <- metric
		}
		if !s.Leader {
			continue
		}
		for _, r := range g.Reports() {
			lag := float64(s.LastIndex - min(s.LastIndex, r.LastIndex))
			ch <- prometheus.MustNewConstMetric(descReplicaLag, prometheus.GaugeValue, lag, label, r.Node)
			ch <- prometheus.MustNewConstMetric(descReplicaLive, prometheus.GaugeValue, boolValue(r.Live), label, r.Node)
		}
	}
}

func boolValue(b bool) float64 {
	if b {
		return 1
	}
	return 0
}
