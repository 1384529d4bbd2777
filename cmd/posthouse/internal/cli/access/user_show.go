package access

import (
	"cmp"
	"context"
	"fmt"
	"io"

	"github.com/spf13/cobra"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/command"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/output"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/human"
	"github.com/posthouse/posthouse/waypoint/admin"
)

func newUserShow(env *command.Env) *cobra.Command {
	return &cobra.Command{
		Use:   "show NAME",
		Short: "Show a user's resource usage and caps",
		Long: `Show the resources that a user is using, in the cluster and on each node. CAP is the user's cap in the policy, and SHARED is
the maximum for all users together. "reserved bytes" is the sum of the max-bytes limits of the user's subscriptions and
queues, and "stored bytes" is the total size of their backlogs.

Every user may see its own usage. To see another user's usage, you need the role monitor.`,
		Example: "  posthouse user show billing\n  posthouse user show billing --output json | jq '.usage[] | select(.cap)'",
		Args:    cobra.ExactArgs(1),
		RunE: command.RunAndPrint(env, func(ctx context.Context, args []string) (admin.Account, error) {
			return env.Admin.Account(ctx, admin.NameRef{Name: args[0]})
		}, printAccount),
	}
}

func printAccount(w io.Writer, account admin.Account) {
	t := output.NewTable(w, "WHERE", "RESOURCE", "USED", "CAP", "SHARED BOUND")
	for _, u := range account.Usage {
		format := human.Count[int64]
		if u.Bytes {
			format = output.Size
		}
		var userCap, bound string
		if u.Cap != 0 {
			userCap = fmt.Sprintf("%s (%s)", format(u.Cap), u.CapName)
		}
		if u.Bound != 0 {
			bound = format(u.Bound)
		}
		t.Row(cmp.Or(u.Node, "cluster"), u.Resource, format(u.Used), userCap, bound)
	}
	t.Flush()
	for _, login := range account.Logins {
		fmt.Fprintf(w, "logs in with tokens of %s\n", human.Escape(login.String()))
	}
	if account.Removed {
		fmt.Fprintf(w, "note: %q is not a user; its subscriptions and queues remain until you remove them\n", account.Name)
	}
	for _, shard := range account.UnreachableShards {
		fmt.Fprintf(w, "warning: shard %d does not respond, and is not counted\n", shard)
	}
	for _, node := range account.Unreachable {
		fmt.Fprintf(w, "warning: %s\n", human.Escape(node.Error))
	}
}
