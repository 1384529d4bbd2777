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
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/output"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/config"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// compareStall is how long cluster compare waits without progress before it fails. A comparison stalls, for example, when a
// replica cannot catch up because its disk is full.
const compareStall = time.Minute

func newClusterCompare(env *command.Env) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "compare",
		Short: "Check that all replicas have the same state",
		Long: `Compare the replicas of each Raft group, and show the result. Each replica computes a hash of its state at the same log
entry, and reads no faster than disk.scrub-rate. The cluster also runs this consistency check automatically, after a member
has started and then at the interval disk.scrub.

The command exits with 1 if a replica differs or could not be compared. A replica that differs avoids becoming the leader.
It still votes and keeps its data, because it may be the correct replica: two nodes with a new bug could outvote it. Report
any difference as a bug, with a support bundle. Then:

  - Normally, give the node a new copy with "posthouse cluster replace NAME". Keep its old data directory.
  - If you suspect that the majority is wrong, for example because those nodes were just upgraded, see
    "posthouse cluster recover --help".`,
		Example: "  posthouse cluster compare\n  posthouse cluster compare --last",
		Args:    cobra.NoArgs,
	}
	last := cmd.Flags().Bool("last", false, "show the last result instead of starting a new comparison")
	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		env.Target.EnableFailover(env.Admin)
		view, err := env.Admin.ClusterDetails(cmd.Context())
		if err == nil && !*last {
			view, err = compareReplicas(cmd.Context(), newClusterWatcher(env, view, cmd.ErrOrStderr()))
		}
		if err != nil {
			return err
		}
		if err := output.Print(env.Out, view.Groups, printComparisons); err != nil {
			return err
		}
		return comparisonError(view, !*last)
	}
	return cmd
}

// compareReplicas starts a comparison, waits for it to finish, and returns the cluster's status, which contains the result.
func compareReplicas(ctx context.Context, watcher *clusterWatcher) (admin.Cluster, error) {
	change, err := watcher.client().ChangeMembers(ctx, admin.ChangeMembersRequest{Compare: true})
	if err != nil {
		return admin.Cluster{}, err
	}
	var lastLines []string
	var lastRead int64
	progressAt := time.Now()
	return watcher.watch(ctx, 0, 0, func(view admin.Cluster) (lines []string, _ error) {
		if view.Version < change.Version {
			lines = append(lines, "starting the comparison")
		}
		// The lines show rounded sizes and can stay the same for minutes, so the exact byte count is used to detect progress.
		var read int64
		for _, g := range view.Groups {
			for _, r := range g.Replicas {
				if r.Comparing && r.Problem == "" {
					read += r.HashedBytes
					lines = append(lines, fmt.Sprintf("%s: comparing %s, which has read %s", g.Name, r.Node, config.FormatSize(r.HashedBytes)))
				}
			}
		}
		if view.Health == string(admin.NoQuorum) {
			return nil, errors.New(view.Conditions[0].String())
		}
		if hasProgressed := read != lastRead || !slices.Equal(lines, lastLines); hasProgressed {
			lastLines = lines
			lastRead = read
			progressAt = time.Now()
		} else if time.Since(progressAt) > compareStall && len(lines) > 0 {
			return nil, fmt.Errorf("the comparison has made no progress for %v; see `posthouse cluster status`:\n  %s",
				compareStall, strings.Join(lines, "\n  "))
		}
		return lines, nil
	})
}

// comparisonError returns an error if a replica differs. If needsAll is set, a replica that is down or stopped is also an error.
func comparisonError(view admin.Cluster, needsAll bool) error {
	differences := slices.DeleteFunc(view.Problems(), func(c admin.Condition) bool { return c.Kind != admin.ReplicasDiffer })
	if len(differences) > 0 {
		return errors.New(strings.Join(admin.Sentences(differences), "\n"))
	}
	for _, g := range view.Groups {
		for _, r := range g.Replicas {
			isAbsent := !r.Live || r.Problem != ""
			if needsAll && isAbsent {
				return fmt.Errorf("the replica of %s on %s is %s, so it was not compared", g.Name, r.Node, replicaState(r))
			}
		}
	}
	return nil
}

func printComparisons(w io.Writer, groups []admin.Group) {
	t := output.NewTable(w, "GROUP", "COMPARED", "REPLICAS")
	for _, g := range groups {
		var newest time.Time
		var results []string
		for _, r := range g.Replicas {
			if r.Compared.After(newest) {
				newest = r.Compared
			}
			results = append(results, fmt.Sprintf("%s (%s)", r.Node, comparisonText(g, r)))
		}
		compared := "never"
		if !newest.IsZero() {
			compared = output.Ago(newest) + " ago"
		}
		t.Row(g.Name, compared, strings.Join(results, " "))
	}
	t.Flush()
}

func comparisonText(g admin.Group, r admin.Replica) string {
	switch {
	case replicaState(r) != "":
		return replicaState(r)
	case len(g.Replicas) == 1:
		return "the only one"
	case r.Comparing:
		return "comparing, " + config.FormatSize(r.HashedBytes) + " read"
	case r.Compared.IsZero():
		return "not compared"
	}
	return "equal"
}
