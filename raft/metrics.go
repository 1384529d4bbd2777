package raft

import (
	"strconv"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"
)

// groupCounters holds a group's metric counters.
type groupCounters struct {
	snapshots       atomic.Int64
	elected         atomic.Int64
	epochs          atomic.Int64
	overloaded      atomic.Int64
	suspensions     atomic.Int64
	handovers       atomic.Int64
	transfers       atomic.Int64
	transfersFailed atomic.Int64
	transferBytes   atomic.Int64
	installed       atomic.Int64
	void            atomic.Int64
}

// metrics reads the groups' state at scrape time. Only the Apply latency is recorded as it happens.
type metrics struct {
	node  *Node
	reg   prometheus.Registerer
	apply *prometheus.HistogramVec
	descs map[string]*prometheus.Desc
}

type groupMetric struct {
	name, help string
	kind       prometheus.ValueType
	value      func(g *Group, s Status) float64
}

var groupMetrics = []groupMetric{
	{"leader", "1 if this replica is the leader and accepts commands.", prometheus.GaugeValue,
		func(_ *Group, s Status) float64 { return boolValue(s.Leader) }},
	{"term", "Current Raft term.", prometheus.GaugeValue,
		func(_ *Group, s Status) float64 { return float64(s.Term) }},
	{"applied_index", "Last index applied by this replica.", prometheus.GaugeValue,
		func(_ *Group, s Status) float64 { return float64(s.Applied) }},
	{"commit_index", "Last index known to be committed.", prometheus.GaugeValue,
		func(_ *Group, s Status) float64 { return float64(s.CommitIndex) }},
	{"last_index", "Last index in the log.", prometheus.GaugeValue,
		func(_ *Group, s Status) float64 { return float64(s.LastIndex) }},
	{"snapshot_index", "Index of the latest snapshot, up to which the log can be truncated.", prometheus.GaugeValue,
		func(_ *Group, s Status) float64 { return float64(s.SnapshotIndex) }},
	{"log_bytes", "Bytes in the log.", prometheus.GaugeValue,
		func(_ *Group, s Status) float64 { return float64(s.LogBytes) }},
	{"proposals", "Commands queued or in flight.", prometheus.GaugeValue,
		func(_ *Group, s Status) float64 { return float64(s.Proposals) }},
	{"proposal_bytes", "Bytes of commands queued or in flight.", prometheus.GaugeValue,
		func(_ *Group, s Status) float64 { return float64(s.ProposalBytes) }},
	{"suspended", "1 while the watchdog has disconnected this replica.", prometheus.GaugeValue,
		func(_ *Group, s Status) float64 { return boolValue(s.Suspended) }},
	{"stopped", "1 if this replica was removed or has failed.", prometheus.GaugeValue,
		func(g *Group, _ Status) float64 { return boolValue(g.Err() != nil) }},
	{"clock_jump_pending_seconds", "Size of the wall clock jump or downtime that expiry does not count yet.",
		prometheus.GaugeValue, func(g *Group, _ Status) float64 { return millis(g.Timeline().PendingSize()).Seconds() }},
	{"elected_total", "Elections won by this replica.", prometheus.CounterValue,
		func(g *Group, _ Status) float64 { return float64(g.counts.elected.Load()) }},
	{"leader_epochs_total", "Leadership epochs started.", prometheus.CounterValue,
		func(g *Group, _ Status) float64 { return float64(g.counts.epochs.Load()) }},
	{"void_total", "Commands skipped because they were out of sequence.", prometheus.CounterValue,
		func(g *Group, _ Status) float64 { return float64(g.counts.void.Load()) }},
	{"overloaded_total", "Commands refused because the proposal queue was full.", prometheus.CounterValue,
		func(g *Group, _ Status) float64 { return float64(g.counts.overloaded.Load()) }},
	{"watchdog_suspensions_total", "Times that the watchdog disconnected this replica.", prometheus.CounterValue,
		func(g *Group, _ Status) float64 { return float64(g.counts.suspensions.Load()) }},
	{"watchdog_handovers_total", "Times that this replica handed over because it was stalled as leader.", prometheus.CounterValue,
		func(g *Group, _ Status) float64 { return float64(g.counts.handovers.Load()) }},
	{"stalled", "1 while a stall keeps this node from serving the group; /readyz gives the reason.", prometheus.GaugeValue,
		func(g *Group, _ Status) float64 { return boolValue(g.Stalled() != "") }},
	{"snapshots_total", "Snapshot records written.", prometheus.CounterValue,
		func(g *Group, _ Status) float64 { return float64(g.counts.snapshots.Load()) }},
	{"transfers_total", "Snapshot transfers started or resumed.", prometheus.CounterValue,
		func(g *Group, _ Status) float64 { return float64(g.counts.transfers.Load()) }},
	{"transfers_failed_total", "Snapshot transfers that were interrupted.", prometheus.CounterValue,
		func(g *Group, _ Status) float64 { return float64(g.counts.transfersFailed.Load()) }},
	{"transfer_bytes_total", "Snapshot bytes sent to other replicas.", prometheus.CounterValue,
		func(g *Group, _ Status) float64 { return float64(g.counts.transferBytes.Load()) }},
	{"installed_total", "Snapshots installed from a leader.", prometheus.CounterValue,
		func(g *Group, _ Status) float64 { return float64(g.counts.installed.Load()) }},
}

func newMetrics(n *Node, reg prometheus.Registerer) (*metrics, error) {
	m := &metrics{node: n, reg: reg, descs: map[string]*prometheus.Desc{}}
	m.apply = prometheus.NewHistogramVec(prometheus.HistogramOpts{
		Name: "posthouse_raft_apply_seconds", Help: "Time to apply one entry.", Buckets: prometheus.ExponentialBuckets(1e-5, 4, 10),
	}, []string{"group"})
	for _, gm := range groupMetrics {
		m.descs[gm.name] = prometheus.NewDesc("posthouse_raft_"+gm.name, gm.help, []string{"group"}, nil)
	}
	m.descs["replica_lag"] = prometheus.NewDesc("posthouse_raft_replica_lag_entries",
		"Entries by which a replica's log lags the leader's, as seen by the leader.", []string{"group", "node"}, nil)
	m.descs["replica_live"] = prometheus.NewDesc("posthouse_raft_replica_live",
		"1 if the leader is in contact with the replica.", []string{"group", "node"}, nil)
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
	m.apply.Describe(ch)
	for _, d := range m.descs {
		ch <- d
	}
}

// Collect implements prometheus.Collector.
func (m *metrics) Collect(ch chan<- prometheus.Metric) {
	m.apply.Collect(ch)
	for _, g := range m.node.allGroups() {
		label := strconv.FormatUint(uint64(g.id), 10)
		s := g.Status()
		for _, gm := range groupMetrics {
			ch <- prometheus.MustNewConstMetric(m.descs[gm.name], gm.kind, gm.value(g, s), label)
		}
		if !s.Leader {
			continue
		}
		for _, r := range g.Reports() {
			lag := float64(s.LastIndex - min(s.LastIndex, r.LastIndex))
			ch <- prometheus.MustNewConstMetric(m.descs["replica_lag"], prometheus.GaugeValue, lag, label, r.Node)
			ch <- prometheus.MustNewConstMetric(m.descs["replica_live"], prometheus.GaugeValue, boolValue(r.Live), label, r.Node)
		}
	}
}

func boolValue(b bool) float64 {
	if b {
		return 1
	}
	return 0
}

// observeApply records the metrics of one applied entry.
func (g *Group) observeApply(took time.Duration, void bool) {
	g.applyTime.Observe(took.Seconds())
	if void {
		g.counts.void.Add(1)
	}
}
