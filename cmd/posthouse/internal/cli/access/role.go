package access

import (
	"context"
	"fmt"
	"io"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/command"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/exit"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/output"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/human"
	"github.com/posthouse/posthouse/waypoint/admin"
)

func newRole(env *command.Env) *cobra.Command {
	return command.Group(&cobra.Command{
		Use:     "role",
		Aliases: []string{"roles"},
		Short:   "Manage roles, which grant permissions to users",
		Long: `A role lists the addresses on which its users may send, receive, and create durable subscriptions and queues. Everything
else is denied. In a pattern, * matches one segment, a final # matches any number, and ${user} stands for the user's name.
Put patterns in single quotes, so that the shell leaves them alone.

Four roles are built in:
  monitor        reads the status of the cluster
  operator       also manages subscriptions and connections
  administrator  has every permission, on all addresses
  backup         only creates backups, which hold all messages`,
		Example: `  posthouse role add orders --send 'orders/#' --receive 'orders/#' --create 'orders/#'
  posthouse user add billing --role orders`,
	}, newRoleAdd(env), newRoleList(env), newRoleSet(env),
		command.NewRemove(env, &cobra.Command{Use: "rm NAME", Short: "Remove a role that no user has", Example: "  posthouse role rm orders"},
			"removes the role %s", "removed role %s\n",
			func(ctx context.Context, req admin.DeleteRequest) (any, error) {
				return env.Admin.DeleteRole(ctx, req)
			}))
}

func roleFlags(cmd *cobra.Command, r *admin.CreateRoleRequest) {
	f := cmd.Flags()
	f.StringArrayVar(&r.Send, "send", nil, "`PATTERN` of addresses to publish to (repeatable)")
	f.StringArrayVar(&r.Receive, "receive", nil, "`PATTERN` of addresses to receive from (repeatable)")
	f.StringArrayVar(&r.Create, "create", nil, "`PATTERN` of addresses on which to create durable subscriptions (repeatable)")
	f.StringArrayVar(&r.CreateQueue, "create-queue", nil, "`PATTERN` of addresses at which to auto-create queues (repeatable)")
	f.StringArrayVar(&r.Forward, "forward", nil, "`PATTERN` of addresses to which a site may forward (repeatable)")
	cmd.PostRun = func(cmd *cobra.Command, _ []string) {
		warnOfPatterns(cmd.ErrOrStderr(), slices.Concat(r.Send, r.Receive, r.Create, r.CreateQueue, r.Forward))
	}
}

// warnOfPatterns warns of characters that are valid in an address, but were probably meant as a wildcard or a separator.
func warnOfPatterns(stderr io.Writer, patterns []string) {
	for _, p := range slices.Compact(slices.Sorted(slices.Values(patterns))) {
		if strings.Contains(p, ">") {
			fmt.Fprintf(stderr, "warning: in %q, > is not a wildcard; a final # matches any number of segments\n", p)
		}
		if strings.Contains(p, ",") {
			fmt.Fprintf(stderr, "warning: %q is one pattern that contains a comma; repeat the flag for each pattern\n", p)
		}
	}
}

func newRoleAdd(env *command.Env) *cobra.Command {
	var r admin.CreateRoleRequest
	cmd := &cobra.Command{
		Use:     "add NAME",
		Aliases: []string{"create"},
		Short:   "Add a role",
		Long: `Add a role. A durable subscriber needs both --receive and --create for its address. A client that creates queues by
using them, as JMS clients do, needs --create-queue.`,
		Example: `  posthouse role add shop --send 'orders/#'
  posthouse role add billing --receive 'orders/#' --create 'orders/#'
  posthouse role add inbox --send 'inbox/*' --receive 'inbox/${user}'`,
		Args: cobra.ExactArgs(1),
		RunE: command.RunAndPrint(env, func(ctx context.Context, args []string) (admin.Role, error) {
			r.Name = args[0]
			return env.Admin.CreateRole(ctx, r)
		}, printRole("added")),
	}
	roleFlags(cmd, &r)
	return cmd
}

func newRoleSet(env *command.Env) *cobra.Command {
	var r admin.CreateRoleRequest
	cmd := &cobra.Command{
		Use:   "set NAME",
		Short: "Change a role's permissions",
		Long: `Change a role's permissions. Each flag that you pass replaces all patterns of that permission. The other permissions stay
unchanged. Links that are no longer permitted are detached.`,
		Example: `  posthouse role set shop --send 'orders/#' --send 'returns/#'
  posthouse role set billing --create ''   # no patterns`,
		Args: cobra.ExactArgs(1),
	}
	cmd.RunE = command.RunAndPrint(env, func(ctx context.Context, args []string) (admin.Role, error) {
		request := admin.UpdateRoleRequest{Name: args[0], Send: command.Replacement(cmd, "send", r.Send),
			Receive: command.Replacement(cmd, "receive", r.Receive), Create: command.Replacement(cmd, "create", r.Create),
			CreateQueue: command.Replacement(cmd, "create-queue", r.CreateQueue), Forward: command.Replacement(cmd, "forward", r.Forward)}
		if request.Send == nil && request.Receive == nil && request.Create == nil && request.CreateQueue == nil && request.Forward == nil {
			return admin.Role{}, exit.Usagef("nothing to change; pass --send, --receive, --create, --create-queue or --forward")
		}
		return env.Admin.UpdateRole(ctx, request)
	}, printRole("changed"))
	roleFlags(cmd, &r)
	return cmd
}

// printRole returns a function that prints a role under a heading that starts with verb.
func printRole(verb string) func(io.Writer, admin.Role) {
	return func(w io.Writer, r admin.Role) {
		fmt.Fprintf(w, "%s role %s\n", verb, human.Escape(r.Name))
		t := output.NewTable(w, "  send", strings.Join(r.Send, " "))
		t.Row("  receive", strings.Join(r.Receive, " "))
		t.Row("  create", strings.Join(r.Create, " "))
		t.Row("  create-queue", strings.Join(r.CreateQueue, " "))
		t.Row("  forward", strings.Join(r.Forward, " "))
		t.Flush()
	}
}

func newRoleList(env *command.Env) *cobra.Command {
	return &cobra.Command{
		Use:     "ls",
		Aliases: []string{"list"},
		Short:   "List the roles and their permissions",
		Example: "  posthouse role ls",
		Args:    cobra.NoArgs,
		RunE: command.RunAndPrint(env, func(ctx context.Context, _ []string) ([]admin.Role, error) { return env.Admin.Roles(ctx) },
			func(w io.Writer, all []admin.Role) {
				t := output.NewTable(w, "NAME", "TYPE", "SEND", "RECEIVE", "CREATE", "CREATE-QUEUE", "FORWARD")
				for _, r := range all {
					kind := "custom"
					if r.BuiltIn {
						kind = "built-in"
					}
					t.Row(r.Name, kind, strings.Join(r.Send, ","), strings.Join(r.Receive, ","), strings.Join(r.Create, ","),
						strings.Join(r.CreateQueue, ","), strings.Join(r.Forward, ","))
				}
				t.Flush()
			}),
	}
}
