package cluster

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/command"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/exit"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/output"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/config"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/human"
	"github.com/posthouse/posthouse/storage/tick"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// Commands returns the cluster and support-bundle commands.
func Commands(env *command.Env) []*cobra.Command {
	return env.UseAdminAPI(newCluster(env), newSupportBundle(env))
}

func newCluster(env *command.Env) *cobra.Command {
	cluster := &cobra.Command{Use: "cluster", Short: "Set up, inspect and change the cluster",
		Example: `  posthouse cluster init --nodes a=10.0.0.1,b=10.0.0.2,c=10.0.0.3
  posthouse cluster status
  posthouse cluster replace c d=10.0.0.4`}
	cluster.AddCommand(newMemberCommands(env)...)
	return command.Group(cluster, newClusterInit(env), newClusterStatus(env), newClusterCompare(env),
		newClusterFinishUpgrade(env), newClusterRecover(env), newClusterExportShards(env))
}

func newClusterStatus(env *command.Env) *cobra.Command {
	var wait time.Duration
	var showsRaft bool
	cmd := &cobra.Command{
		Use:   "status",
		Short: "Show the members, the groups and how many failures the cluster tolerates",
		Long: `Show the members and the Raft groups (meta and the shards), as seen by the node at --api. A member's state is one of:

  voter    it has the data of its groups, and counts towards their quorums
  drained  it is a voter, but accepts no clients and avoids being a leader
  joining  it is receiving the data, and does not vote in all of its groups yet
  behind   it votes, but lags by several seconds, or keeps crashing
  damaged  one of its replicas is damaged, has stopped, or differs from the others
  down     it is not running, or is unreachable
  refused  it is running, but cannot take part, usually because its settings, certificate or data do not match the cluster
  leaving  it is being removed

The output starts with the cluster's health and its conditions, each with its severity and remedy. The exit code is:

  0  the cluster is healthy; there may be warnings
  1  do not stop a node now: a member is down, behind or not ready, or cannot reach another member, a group has no leader,
     or another condition is critical
  5  messages cannot be stored, usually because the disks are full; you may stop a node, for example to enlarge its volume

With --wait, the command waits until it is safe to stop a node, and then exits with 0, even if messages cannot be stored.
If one member's disk is full while the others still store messages, it is not safe to stop another member, so the command
keeps waiting. When the time is up, the command lists the remaining problems, and exits with 1.

If each shard is stored on only some of the members, VOTERS shows which members store the shard, and another table lists the
replicas that have yet to move. A move does not make the cluster degraded. If the members have zones, the command also shows
whether the cluster can tolerate the loss of a whole zone.`,
		Example: `  posthouse cluster status
  posthouse cluster status --wait 10m   # wait until it is safe to stop the next node
  posthouse cluster status --api https://10.0.0.2:8672 --output json`,
		Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			env.Target.EnableFailover(env.Admin)
			s, err := awaitHealth(cmd.Context(), env.Admin, wait)
			if err != nil {
				return err
			}
			if err := output.Print(env.Out, s, func(w io.Writer, s admin.Cluster) { printCluster(w, s, showsRaft) }); err != nil {
				return err
			}
			problems := strings.Join(admin.Sentences(s.Problems()), "\n  ")
			switch {
			case s.Degraded && wait > 0 && cmd.Context().Err() == nil:
				return fmt.Errorf("--wait has timed out, because the cluster is %s:\n  %s", healthText(s), problems)
			case s.Degraded:
				return fmt.Errorf("the cluster is %s:\n  %s", healthText(s), problems)
			case s.Health != admin.Healthy && wait == 0:
				return exit.With(exit.Full, errors.New("the cluster cannot store messages:\n  "+problems))
			}
			return nil
		},
	}
	cmd.Flags().Var((*command.Duration)(&wait), "wait", "wait up to this long for the node to respond and the cluster not to be degraded")
	cmd.Flags().BoolVar(&showsRaft, "raft", false, "also show the Raft term and the applied index of each group")
	return cmd
}

// awaitHealth polls the cluster's status until the cluster is not degraded, the time limit has passed, or the node refuses the
// user. It returns the result of the last poll.
func awaitHealth(ctx context.Context, api *admin.Client, limit time.Duration) (admin.Cluster, error) {
	for deadline := time.Now().Add(limit); ; {
		s, err := api.ClusterDetails(ctx)
		refused := errors.Is(err, admin.ErrUnauthenticated) || errors.Is(err, admin.ErrForbidden)
		if (err == nil && !s.Degraded) || refused || !time.Now().Before(deadline) {
			return s, err
		}
		if !tick.Sleep(ctx, watchInterval) {
			return s, err
		}
	}
}

func printCluster(w io.Writer, s admin.Cluster, showsRaft bool) {
	hasJoined := s.Version > 0 // A node that has not joined yet has no member list, and reports version 0.
	fmt.Fprintf(w, "cluster %s is %s, as seen from node %s\n", s.ID, healthText(s), s.Node)
	if hasJoined {
		fmt.Fprintln(w, toleranceText(s))
	}
	for _, c := range s.Conditions {
		fmt.Fprintln(w, human.Escape(c.Line()))
	}
	if !hasJoined {
		return
	}
	fmt.Fprintln(w)
	printMembers(w, s)
	fmt.Fprintln(w)
	printGroups(w, s, showsRaft)
	printMoves(w, s, s.Moves)
	printSummary(w, s)
}

// healthText completes the sentence "the cluster is".
func healthText(s admin.Cluster) string {
	if s.Health == admin.Healthy || s.Health == admin.Degraded {
		return s.Health
	}
	return "unhealthy (" + s.Health + ")" // Any other value of Health is the kind of a critical condition.
}

func printSummary(w io.Writer, s admin.Cluster) {
	fmt.Fprintf(w, "\nfeature level %d", s.FeatureLevel)
	if len(s.FeatureLevelBlockers) > 0 {
		fmt.Fprint(w, ", held back because ", human.Escape(strings.Join(s.FeatureLevelBlockers, "; ")))
	}
	fmt.Fprintln(w)
	if s.Replicas > 0 && s.HasPlacement() {
		fmt.Fprintf(w, "each shard is placed on %d of the %d members\n", copies(s.Replicas, len(s.Nodes)), len(s.Nodes))
	}
}

func printMembers(w io.Writer, s admin.Cluster) {
	header := []any{"NODE"}
	if len(s.Zones) > 0 {
		header = append(header, "ZONE")
	}
	header = append(header, "STATE", "ROUTER")
	if s.HasPlacement() {
		header = append(header, "SHARDS")
	}
	t := output.NewTable(w, append(header, "LEADS", "CLIENTS", "DISK", "FREE", "VERSION", "FEATURE LEVEL")...)
	for _, n := range s.Nodes {
		var level, clients, version string
		if n.FeatureLevel > 0 {
			level = fmt.Sprint(n.FeatureLevel)
		}
		if n.Status != nil {
			clients = human.Count(n.Status.Clients)
			version = n.Status.Version
		}
		row := []any{n.Name}
		if len(s.Zones) > 0 {
			row = append(row, n.Zone)
		}
		row = append(row, n.State, output.UpDown(n.Connected))
		if s.HasPlacement() {
			row = append(row, n.ShardCount)
		}
		t.Row(append(row, n.LeaderCount, clients, n.Disk, output.DiskFree(n), version, level)...)
	}
	t.Flush()
}

func printGroups(w io.Writer, s admin.Cluster, showsRaft bool) {
	sizeHeader := "LOG"
	if s.HasPlacement() {
		// The queried node has no log for the shards that it does not store, so show the size of each group's largest live
		// replica.
		sizeHeader = "SIZE"
	}
	header := []any{"GROUP", "LEADER", "VOTERS"}
	if showsRaft {
		header = append(header, "TERM", "APPLIED")
	}
	t := output.NewTable(w, append(header, sizeHeader, "REPLICAS (LAG)")...)
	for _, g := range s.Groups {
		size := g.LogBytes
		if s.HasPlacement() {
			size = g.Size()
		}
		row := []any{g.Name, g.Leader, strings.Join(g.Voters, ",")}
		if showsRaft {
			row = append(row, g.Term, g.Applied)
		}
		t.Row(append(row, config.FormatSize(size), replicasText(s, g))...)
	}
	t.Flush()
}

// toleranceText returns a sentence that says how many more failures the cluster tolerates.
func toleranceText(s admin.Cluster) string {
	if leaderless(s) {
		if slices.ContainsFunc(s.Groups, func(g admin.Group) bool { return g.Leader != "" }) {
			return "some groups have no leader, so the cluster works only in part"
		}
		return "no group has a leader, so the cluster cannot store messages"
	}
	text := "the cluster can tolerate " + human.Plural(s.FailuresTolerated, "more failure")
	switch needed := s.NeededZones(); {
	case len(needed) > 0:
		return text + "; it cannot tolerate the loss of zone " + human.Escape(strings.Join(needed, " or "))
	case len(s.Zones) > 0:
		return text + ", or the loss of any one zone"
	}
	return text
}

// replicaState returns the reason why the replica is not a healthy voter, or "" if the replica is a healthy voter.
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
	case r.Differs:
		return "differs"
	case r.CatchingUp || !r.Voter:
		return "catching up"
	}
	return ""
}

func replicasText(s admin.Cluster, g admin.Group) string {
	var texts []string
	for _, r := range g.Replicas {
		state := replicaState(r)
		switch m, member := s.Member(r.Node); {
		case !r.Voter && (!member || m.State == admin.MemberLeaving):
			continue
		case m.State == admin.MemberRefused:
			state = string(m.State)
		case state == "":
			state = fmt.Sprint(r.Lag)
		case r.TotalBytes > 0:
			state = copyText(r)
		case state == "catching up":
			state = fmt.Sprintf("%d, catching up", r.Lag)
		case state == "down" && !r.Voter:
			state = "down, catching up"
		}
		texts = append(texts, fmt.Sprintf("%s (%s)", r.Node, state))
	}
	return strings.Join(texts, " ")
}
