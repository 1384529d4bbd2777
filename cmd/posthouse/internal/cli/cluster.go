package cli

import (
	"cmp"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/config"
	"github.com/posthouse/posthouse/waypoint/admin"
)

func newCluster(c *common) *cobra.Command {
	cluster := &cobra.Command{Use: "cluster", Short: "Set up and inspect the cluster",
		Example: "  posthouse cluster init --nodes a=10.0.0.1,b=10.0.0.2,c=10.0.0.3\n  posthouse cluster status"}
	return Group(cluster, newClusterInit(c), &cobra.Command{
		Use:   "status",
		Short: "Show nodes, shards, leaders and lag",
		Long: `Show the nodes and the Raft groups (meta and the shards), as seen by the node at --api.
Exits with 1, and says why, if a group has no leader or a replica is damaged or has stopped.
Do not stop or replace a node while another one is down or catching up.`,
		Example: `  posthouse cluster status
  posthouse cluster status --api https://10.0.0.2:8672 --output json`,
		Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			s, err := c.admin.Cluster(cmd.Context())
			if err != nil {
				return err
			}
			if err := printResult(c, s, printCluster); err != nil {
				return err
			}
			return clusterProblems(s)
		},
	})
}

// clusterProblems returns an error with a line for each leaderless group and each damaged or stopped replica, or nil.
func clusterProblems(s admin.Cluster) error {
	var problems []error
	for _, g := range s.Groups {
		if g.Leader == "" {
			problems = append(problems, fmt.Errorf("%s; a quorum of its nodes must be running, intact and connected",
				cmp.Or(g.Problem, g.Name+" has no leader")))
		}
		for _, r := range g.Replicas {
			if r.Problem != "" {
				problems = append(problems, fmt.Errorf("the replica of %s on %s %s", g.Name, r.Node, r.Problem))
			}
		}
	}
	return errors.Join(problems...)
}

func printCluster(w io.Writer, s admin.Cluster) {
	fmt.Fprintf(w, "cluster %s, seen from node %s\n\n", s.ID, s.Node)
	t := newTable(w, "NODE", "ROUTER", "REPLICAS", "LEADS", "DISK", "FREE", "FEATURE LEVEL")
	for _, n := range s.Nodes {
		level := ""
		if n.FeatureLevel > 0 {
			level = fmt.Sprint(n.FeatureLevel)
		}
		t.row(n.Name, upDown(n.Connected), nodeReplicasText(n, s.Groups), n.LeaderCount, n.Disk, freeDiskText(n), level)
	}
	t.flush()
	fmt.Fprintln(w)
	t = newTable(w, "GROUP", "LEADER", "TERM", "APPLIED", "LOG", "REPLICAS (LAG)")
	for _, g := range s.Groups {
		t.row(g.Name, g.Leader, g.Term, g.Applied, config.FormatSize(g.LogBytes), replicasText(g.Replicas))
	}
	t.flush()
}

// freeDiskText formats a member's free disk space, or returns "" if it is unknown.
func freeDiskText(n admin.Member) string {
	if n.FreeDisk <= 0 {
		return ""
	}
	return config.FormatSize(n.FreeDisk)
}

func upDown(up bool) string {
	if up {
		return "up"
	}
	return "down"
}

// nodeReplicasText summarizes the state of a member's replicas by the worst one.
func nodeReplicasText(n admin.Member, groups []admin.Group) string {
	var states []string
	for _, g := range groups {
		for _, r := range g.Replicas {
			if r.Node == n.Name && r.Live {
				states = append(states, replicaState(r))
			}
		}
	}
	for _, state := range []string{"damaged", "stopped", "catching up"} {
		if slices.Contains(states, state) {
			return state
		}
	}
	return upDown(n.Live)
}

// replicaState returns what keeps a replica from being a full member, or "".
func replicaState(r admin.Replica) string {
	switch {
	case r.Replaced:
		return "replaced"
	case !r.Live:
		return "down"
	case r.Damaged:
		return "damaged"
	case r.Problem != "":
		return "stopped"
	case r.CatchingUp || !r.Voter:
		return "catching up"
	}
	return ""
}

func replicasText(all []admin.Replica) string {
	texts := make([]string, len(all))
	for i, r := range all {
		state := replicaState(r)
		switch {
		case state == "":
			state = fmt.Sprint(r.Lag)
		case state == "catching up":
			state = fmt.Sprintf("%d, catching up", r.Lag)
		case state == "down" && !r.Voter:
			state = "down, catching up"
		}
		texts[i] = fmt.Sprintf("%s (%s)", r.Node, state)
	}
	return strings.Join(texts, " ")
}
