package cli

import (
	"fmt"
	"strings"

	"github.com/spf13/cobra"

	"github.com/posthouse/posthouse/waypoint/admin"
)

func newSubscriptionWhy(c *common, owner *string) *cobra.Command {
	return &cobra.Command{
		Use:   "why NAME",
		Short: "Say in one line why nothing flows to a subscriber",
		Long: `Say in one line why nothing flows to a subscriber, and at which client: nobody attached, no credit, all in flight and unconfirmed,
a message that fails again and again, publishers refused at a limit, a shard without majority, an address that nobody publishes to,
or simply nothing to deliver.`,
		Example: "  posthouse subscription why billing\n  posthouse subscription why billing --output json | jq -r '.reasons[].reason'",
		Args:    cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			d, err := c.admin.Diagnose(cmd.Context(), subscriptionRef(args[0], *owner))
			if err != nil {
				return err
			}
			if c.output == "json" {
				return printJSON(cmd.OutOrStdout(), d)
			}
			_, err = fmt.Fprintf(cmd.OutOrStdout(), "%s: %s\n", printable(d.Name), printable(d.Text))
			return err
		},
	}
}

// reasons are the names of reasons.
func reasons(list []admin.BlockedReason) string {
	names := make([]string, len(list))
	for i := range list {
		names[i] = list[i].Reason
	}
	return strings.Join(names, ",")
}
