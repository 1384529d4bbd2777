package waypoint

import (
	"fmt"
	"log/slog"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/posthouse/posthouse/waypoint/admin"
)

const (
	// A lost quorum is logged after quorumLogDelay, which outlasts an election or a restart, and then every
	// quorumLogInterval.
	quorumLogDelay    = 30 * time.Second
	quorumLogInterval = 5 * time.Minute
)

// quorumWatch logs a lasting loss of the quorum. The monitor calls sample.
type quorumWatch struct {
	log   *slog.Logger
	delay time.Duration // quorumLogDelay, except in tests

	lostFor time.Duration
	nextLog time.Duration // the value of lostFor at which to log again; 0 if the loss has not been logged
}

// sample takes the result of Waypoint.QuorumProblem, once per sampleInterval.
func (q *quorumWatch) sample(problem string) {
	if problem == "" {
		if q.nextLog > 0 {
			q.log.Info("every group has a quorum now", "after", q.lostFor)
		}
		q.lostFor = 0
		q.nextLog = 0
		return
	}
	if q.lostFor += sampleInterval; q.lostFor >= max(q.delay, q.nextLog) {
		q.log.Error(problem, "for", q.lostFor)
		q.nextLog = q.lostFor + quorumLogInterval
	}
}

var (
	descTolerated = prometheus.NewDesc("posthouse_cluster_failures_tolerated",
		"How many more members can fail before some group loses its quorum, as seen by this member.", nil, nil)
	descDegraded = prometheus.NewDesc("posthouse_cluster_degraded",
		"1 if a member is not a live, intact voter of its groups, or a group has no leader.", nil, nil)
	descMembers = prometheus.NewDesc("posthouse_cluster_members", "Nodes in the member list.", nil, nil)
	descVoters  = prometheus.NewDesc("posthouse_cluster_voters",
		"Voters in a group's Raft configuration, whether live or not.", []string{"group"}, nil)
)

// clusterMetrics exports a member's view of the cluster, which it computes at scrape time.
type clusterMetrics struct{ w *Waypoint }

// Describe implements prometheus.Collector.
func (clusterMetrics) Describe(ch chan<- *prometheus.Desc) {
	for _, d := range []*prometheus.Desc{descTolerated, descDegraded, descMembers, descVoters} {
		ch <- d
	}
}

// Collect implements prometheus.Collector.
func (m clusterMetrics) Collect(ch chan<- prometheus.Metric) {
	var c admin.Cluster
	m.w.DescribeCluster(&c)
	gauge := func(d *prometheus.Desc, v int, labels ...string) {
		ch <- prometheus.MustNewConstMetric(d, prometheus.GaugeValue, float64(v), labels...)
	}
	gauge(descTolerated, c.FailuresTolerated)
	gauge(descDegraded, min(len(c.Problems), 1))
	gauge(descMembers, len(c.Nodes))
	for _, g := range c.Groups {
		gauge(descVoters, len(g.Voters), fmt.Sprint(g.ID))
	}
}
