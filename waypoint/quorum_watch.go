package waypoint

import (
	"fmt"
	"log/slog"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/posthouse/posthouse/waypoint/admin"
)

const (
	// A lost quorum is first logged after quorumLogDelay, which is longer than an election or a restart takes, and then every
	// quorumLogInterval.
	quorumLogDelay    = 30 * time.Second
	quorumLogInterval = 5 * time.Minute
)

// quorumWatch logs a loss of the quorum that persists.
type quorumWatch struct {
	log   *slog.Logger
	delay time.Duration // quorumLogDelay, except in tests

	lostFor time.Duration
	nextLog time.Duration // the value of lostFor at which to log again; 0 if the loss has not been logged
}

// sample records the result of Waypoint.QuorumProblem. The monitor calls sample once per sampleInterval.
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
	descMembers   = prometheus.NewDesc("posthouse_cluster_members", "Nodes in the member list.", nil, nil)
	descMember    = prometheus.NewDesc("posthouse_cluster_member_info", "1 for each node in the member list.", []string{"member"}, nil)
	descHasLeader = prometheus.NewDesc("posthouse_cluster_has_leader",
		"1 if this member knows a leader of the Raft group. Every member reports every group, even without a replica.",
		[]string{"group"}, nil)
	descShards = prometheus.NewDesc("posthouse_cluster_member_shards", "Shards in which this member votes.", nil, nil)
	descMoves  = prometheus.NewDesc("posthouse_cluster_moves",
		"Replicas that have yet to move, by state: planned, moving or blocked.", []string{"state"}, nil)
	descZoneTolerated = prometheus.NewDesc("posthouse_cluster_zone_loss_tolerated",
		"1 if every group would keep its quorum if the zone failed now.", []string{"member_zone"}, nil)
)

// clusterMetrics exports a member's view of the cluster. The view is computed at scrape time.
type clusterMetrics struct{ w *Waypoint }

// Describe implements prometheus.Collector.
func (clusterMetrics) Describe(ch chan<- *prometheus.Desc) {
	for _, d := range []*prometheus.Desc{
		descTolerated, descMembers, descMember,
		descHasLeader, descShards, descMoves, descZoneTolerated,
	} {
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
	gauge(descMembers, len(c.Nodes))
	for _, n := range c.Nodes {
		gauge(descMember, 1, n.Name)
	}
	for _, g := range c.Groups {
		gauge(descHasLeader, oneIf(g.Leader != ""), fmt.Sprint(g.ID))
	}
	self, _ := c.Member(m.w.cfg.Raft.Name())
	gauge(descShards, self.ShardCount)
	for state, n := range countMoves(c.Moves) {
		gauge(descMoves, n, state)
	}
	for _, z := range c.Zones {
		// The label is named member_zone, because service discovery often adds its own label named zone to the scrape target.
		gauge(descZoneTolerated, oneIf(len(z.NeededBy) == 0), z.Name)
	}
}

// countMoves returns the number of moves in each state, including the states without moves.
func countMoves(moves []admin.ReplicaMove) map[string]int {
	counts := map[string]int{"planned": 0, "moving": 0, "blocked": 0}
	for _, m := range moves {
		switch {
		case m.Blocked != "":
			counts["blocked"]++
		case m.Started:
			counts["moving"]++
		default:
			counts["planned"]++
		}
	}
	return counts
}

func oneIf(condition bool) int {
	if condition {
		return 1
	}
	return 0
}
