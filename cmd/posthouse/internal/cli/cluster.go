package cli

import (
	"fmt"
	"io"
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
Exits with 1 if a group has no leader.`,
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
			for _, g := range s.Groups {
				if g.Leader == "" {
					return fmt.Errorf("%s has no leader: a quorum of its nodes must be running and able to reach each other", g.Name)
				}
			}
			return nil
		},
	})
}

func printCluster(w io.Writer, s admin.Cluster) {
	fmt.Fprintf(w, "cluster %s, seen from node %s\n\n", s.ID, s.Node)
	t := newTable(w, "NODE", "ROUTER", "REPLICAS", "LEADS", "DISK", "FREE", "FEATURE LEVEL")
	for _, n := range s.Nodes {
		level := ""
		if n.FeatureLevel > 0 {
			level = fmt.Sprint(n.FeatureLevel)
		}
		t.row(n.Name, upDown(n.Connected), upDown(n.Live), n.LeaderCount, n.Disk, freeDiskText(n), level)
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

func replicasText(all []admin.Replica) string {
	texts := make([]string, len(all))
	for i, r := range all {
		state := fmt.Sprint(r.Lag)
		if !r.Live {
			state = "down"
		}
		if !r.Voter {
			state += ", catching up"
		}
		texts[i] = fmt.Sprintf("%s (%s)", r.Node, state)
	}
	return strings.Join(texts, " ")
}
