package cli

import (
	"fmt"
	"io"
	"time"

	"github.com/spf13/cobra"

	"github.com/posthouse/posthouse/cmd/posthouse/config"
	"github.com/posthouse/posthouse/waypoint/admin"
)

func newSubscriptionRemove(c *common, owner *string) *cobra.Command {
	var now, dry bool
	id := uint64(0)
	cmd := &cobra.Command{
		Use:     "rm NAME",
		Aliases: []string{"remove", "delete"},
		Short:   "Remove a durable subscription, with what is kept for it",
		Long: `Remove a durable subscription. Its name is free at once. Its backlog stays, and grows within its limits, for as long as it can come back with "undelete"
(limits.undelete, 10m); --now deletes it at once, also if it was removed before. What is kept of an address for all receivers can't come back: it takes --now
to remove that with a backlog.`,
		Example: "  posthouse subscription rm billing --dry-run\n  posthouse subscription rm billing\n  posthouse subscription rm billing --now",
		Args:    cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			ref := admin.SubscriptionRef{Name: args[0], Owner: *owner, ID: id}
			s, err := c.admin.DeleteSubscription(cmd.Context(), admin.DeleteSubscriptionRequest{SubscriptionRef: ref, Now: now, DryRun: dry})
			if err != nil {
				return err
			}
			if c.output == "json" {
				return printJSON(cmd.OutOrStdout(), s)
			}
			if dry {
				_, err := fmt.Fprintf(cmd.OutOrStdout(), "would remove %s on %s, with a backlog of %s messages (%s)%s\n", s.Name, s.Address, thousands(s.Messages), config.FormatSize(int64(s.Bytes)), attachedAt(&s))
				return err
			}
			back := ""
			if s.DeletedUntil != nil && !now {
				back = fmt.Sprintf("; until %s `posthouse subscription undelete` takes it back", s.DeletedUntil.Local().Format(time.TimeOnly))
			}
			_, err = fmt.Fprintf(cmd.OutOrStdout(), "removed %s on %s; its backlog was %s messages%s\n", s.Name, s.Address, thousands(s.Messages), back)
			return err
		},
	}
	cmd.Flags().BoolVar(&now, "now", false, "for good: it can't come back")
	cmd.Flags().BoolVar(&dry, "dry-run", false, "say what it would remove, and change nothing")
	idFlag(cmd, &id)
	return cmd
}

func attachedAt(s *admin.Subscription) string {
	if s.AttachedNode == "" {
		return "; nobody is attached"
	}
	return "; its subscriber is attached at node " + s.AttachedNode
}

// idFlag is for subscriptions that their names don't tell apart.
func idFlag(cmd *cobra.Command, id *uint64) {
	cmd.Flags().Uint64Var(id, "id", 0, "the subscription's id, where several were called so")
}

func newSubscriptionUndelete(c *common, owner *string) *cobra.Command {
	as, id := "", uint64(0)
	cmd := &cobra.Command{
		Use:   "undelete NAME",
		Short: "Take a removed subscription back, with its backlog",
		Long: `Take a subscription back that was removed, by an operator or by a client that closed its link where it meant to leave. Nothing is missing that its limits
have not given up. If somebody has subscribed under the same name since, it can come back under another one (--as); "ls --deleted" lists all.`,
		Example: "  posthouse subscription ls --deleted\n  posthouse subscription undelete billing\n  posthouse subscription undelete billing --as billing-before",
		Args:    cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			ref := admin.SubscriptionRef{Name: args[0], Owner: *owner, ID: id}
			s, err := c.admin.Undelete(cmd.Context(), admin.UndeleteRequest{SubscriptionRef: ref, As: as})
			if err != nil {
				return err
			}
			if c.output == "json" {
				return printJSON(cmd.OutOrStdout(), s)
			}
			_, err = fmt.Fprintf(cmd.OutOrStdout(), "%s on %s is back, with %s messages\n", s.Name, s.Address, thousands(s.Messages))
			return err
		},
	}
	cmd.Flags().StringVar(&as, "as", "", "its new name")
	idFlag(cmd, &id)
	return cmd
}

// printDeleted lists what can come back.
func printDeleted(w io.Writer, all []admin.Subscription) error {
	t := newTable(w, "NAME", "ID", "OWNER", "ADDRESS", "BACKLOG", "SIZE", "REMOVED", "COMES BACK UNTIL", "WHY")
	for _, s := range all {
		t.row(s.Name, s.ID, s.Owner, s.Address, thousands(s.Messages), config.FormatSize(int64(s.Bytes)), timeText(s.Deleted), timeText(s.DeletedUntil), s.Reason)
	}
	return t.flush()
}
