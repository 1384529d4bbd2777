package cluster

import (
	"fmt"
	"io"
	"strings"

	"github.com/spf13/cobra"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/command"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/output"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/human"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// upgradeResult is the JSON output of finish-upgrade.
type upgradeResult struct {
	Before uint32 `json:"featureLevelBefore"`
	After  uint32 `json:"featureLevelAfter"`

	Unbounded []admin.LimitsChange `json:"unbounded,omitempty"`
	Warnings  []string             `json:"warnings,omitempty"`
}

// describeUnbounded returns a phrase for each backlog that loses its size limits, followed by the warnings.
func describeUnbounded(change admin.MemberChange) (phrases []string) {
	for _, c := range change.Unbounded {
		backlog := fmt.Sprintf("the subscription %q of %s", c.Name, c.Owner)
		switch c.Owner {
		case model.QueueOwner:
			backlog = fmt.Sprintf("the queue %q", c.Name)
		case model.RetentionOwner:
			backlog = fmt.Sprintf("the history of %q", c.Name)
		}
		phrases = append(phrases, "leaves "+backlog+" without a size limit")
	}
	for _, warning := range change.Warnings {
		phrases = append(phrases, "warns that "+warning)
	}
	return phrases
}

func newClusterFinishUpgrade(env *command.Env) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "finish-upgrade",
		Short: "Enable the new version's features, after which you cannot roll back",
		Long: `Finish a rolling upgrade by raising the cluster's feature level to the highest level that all members support. Until you run
this command, the cluster writes only data that the previous version can read, so you can roll back. Afterwards, older
versions refuse to start.

Feature level 3 removes the built-in limits on the size and age of backlogs. The command lists the backlogs that are then
left without a size limit.

First upgrade all members, and make sure that they are running. If the new version has no new feature level, you do not need
this command.`,
		Example: "  posthouse cluster finish-upgrade --dry-run\n  posthouse cluster finish-upgrade",
		Args:    cobra.NoArgs,
	}
	confirm := command.NewConfirmation(cmd)
	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		env.Target.EnableFailover(env.Admin)
		view, err := env.Admin.ClusterDetails(cmd.Context())
		if err != nil {
			return err
		}
		if err := checkUpgraded(view); err != nil {
			return err
		}
		result := upgradeResult{Before: view.FeatureLevel, After: max(view.FeatureLevel, view.NextFeatureLevel)}
		if result.After == result.Before {
			return env.Out.Printf(result, "there is no upgrade to finish: no member supports more than feature level %d\n", result.Before)
		}
		if ok, err := confirm.Proceed(func() (command.Preview, error) {
			change, err := env.Admin.ChangeMembers(cmd.Context(), admin.ChangeMembersRequest{FeatureLevel: result.After, DryRun: true})
			raises := fmt.Sprintf("raises the feature level from %d to %d, which rules out a rollback", result.Before, result.After)
			return env.PreviewLosses(append([]string{raises}, describeUnbounded(change)...)...), err
		}); !ok {
			return err
		}
		change, err := env.Admin.ChangeMembers(cmd.Context(), admin.ChangeMembersRequest{FeatureLevel: result.After})
		if err != nil {
			return err
		}
		result.Unbounded, result.Warnings = change.Unbounded, change.Warnings
		return output.Print(env.Out, result, func(w io.Writer, _ upgradeResult) {
			fmt.Fprintf(w, "finished the upgrade: the cluster is at feature level %d\n", result.After)
			for _, phrase := range describeUnbounded(change) {
				fmt.Fprintln(w, "  it", human.Escape(phrase))
			}
		})
	}
	return cmd
}

// checkUpgraded returns an error if a member prevents raising the feature level, or if the queried node does not know the level.
func checkUpgraded(view admin.Cluster) error {
	switch {
	case len(view.FeatureLevelBlockers) > 0:
		return fmt.Errorf("cannot finish the upgrade, because %s; upgrade and start every member first",
			strings.Join(view.FeatureLevelBlockers, "; "))
	case view.FeatureLevel == 0:
		return fmt.Errorf("node %s is not a member, and does not know the feature level; use --api with a member", view.Node)
	}
	return nil
}
