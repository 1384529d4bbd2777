package access

import (
	"context"
	"fmt"
	"io"
	"strings"

	"github.com/spf13/cobra"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/command"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/exit"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/output"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/human"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/loss"
	"github.com/posthouse/posthouse/waypoint/admin"
)

func newRouter(env *command.Env) *cobra.Command {
	return command.Group(&cobra.Command{
		Use:     "router",
		Aliases: []string{"routers"},
		Short:   "Admit routers and edges, and limit what they may do",
		Long: `With cluster.tls, an interior router or edge that is not a cluster member needs a grant to join the network. The grant
lists the users that may connect to it, and the addresses that it may use. A final * in the name of a router or user
matches any suffix; of several matching grants, the one with the longest name applies.

"posthouse network" shows the routers that are connected.`,
		Example: "  posthouse router add 'shop-*' --users 'till-*' --address 'orders/#'\n  posthouse router ls",
	}, newRouterAdd(env), newRouterList(env), newRouterSet(env),
		command.NewRemove(env, &cobra.Command{
			Use:     "rm NAME",
			Short:   "Remove a router grant",
			Long:    "Remove a router grant, and disconnect the routers that no other grant admits.",
			Example: "  posthouse router rm 'shop-*'",
		}, "removes the grant %s, and disconnects the routers that depend on it", "removed router grant %s\n",
			func(ctx context.Context, req admin.DeleteRequest) (any, error) {
				return env.Admin.DeleteRouterGrant(ctx, req)
			}))
}

func grantFlags(cmd *cobra.Command, g *admin.RouterGrant) {
	cmd.Flags().StringSliceVar(&g.Users, "users", nil, "the users that may connect to the router, as `USER,...`")
	cmd.Flags().StringArrayVar(&g.Addresses, "address", nil, "`PATTERN` of addresses that the router may use (repeatable)")
}

func newRouterAdd(env *command.Env) *cobra.Command {
	var g admin.RouterGrant
	cmd := &cobra.Command{
		Use:     "add NAME",
		Aliases: []string{"create"},
		Short:   "Add a router grant",
		Long: `Admit the edges that NAME matches, or with --interior the interior routers. They receive the password verifiers of
--users, so list only the users they need.`,
		Example: `  posthouse router add factory --users sensor,dashboard --address 'telemetry/#'
  posthouse router add 'shop-*' --users 'till-*' --address 'orders/#' --address 'prices/#'
  posthouse router add relay --interior --users '*' --address '#'`,
		Args: cobra.ExactArgs(1),
		RunE: command.RunAndPrint(env, func(ctx context.Context, args []string) (admin.RouterGrant, error) {
			g.Name = args[0]
			return env.Admin.CreateRouterGrant(ctx, g)
		}, printGrant("added")),
	}
	grantFlags(cmd, &g)
	cmd.Flags().BoolVar(&g.Interior, "interior", false, "admit an interior router, which can affect routing, instead of an edge")
	return cmd
}

func newRouterSet(env *command.Env) *cobra.Command {
	var g admin.RouterGrant
	cmd := &cobra.Command{
		Use:   "set NAME",
		Short: "Change a router grant",
		Long:  "Change a router grant. --users replaces all its users, and --address all its addresses. Asks before it takes any away.",
		Example: `  posthouse router set factory --users sensor
  posthouse router set factory --users ''   # no users`,
		Args: cobra.ExactArgs(1),
	}
	confirm := command.NewConfirmationWithoutDryRun(cmd)
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		request := admin.UpdateRouterGrantRequest{NameRef: admin.NameRef{Name: args[0]},
			Users: command.Replacement(cmd, "users", g.Users), Addresses: command.Replacement(cmd, "address", g.Addresses)}
		if request.Users == nil && request.Addresses == nil {
			return exit.Usagef("nothing to change; pass --users or --address")
		}
		preview := func() (command.Preview, error) {
			losses, err := loss.OfGrantUpdate(cmd.Context(), env.Admin, request)
			return env.PreviewLosses(losses...), err
		}
		if ok, err := confirm.Proceed(preview); !ok {
			return err
		}
		changed, err := env.Admin.UpdateRouterGrant(cmd.Context(), request)
		if err != nil {
			return err
		}
		return output.Print(env.Out, changed, printGrant("changed"))
	}
	grantFlags(cmd, &g)
	return cmd
}

// printGrant returns a function that prints a router grant under a heading that starts with verb.
func printGrant(verb string) func(io.Writer, admin.RouterGrant) {
	return func(w io.Writer, g admin.RouterGrant) {
		fmt.Fprintf(w, "%s router grant %s\n", verb, human.Escape(g.Name))
		t := output.NewTable(w, "  type", grantType(g))
		t.Row("  users", strings.Join(g.Users, " "))
		t.Row("  addresses", strings.Join(g.Addresses, " "))
		t.Flush()
	}
}

func grantType(g admin.RouterGrant) string {
	if g.Interior {
		return "interior"
	}
	return "edge"
}

func newRouterList(env *command.Env) *cobra.Command {
	return &cobra.Command{
		Use:     "ls",
		Aliases: []string{"list"},
		Short:   "List the router grants",
		Example: "  posthouse router ls",
		Args:    cobra.NoArgs,
		RunE: command.RunAndPrint(env, func(ctx context.Context, _ []string) ([]admin.RouterGrant, error) { return env.Admin.RouterGrants(ctx) },
			func(w io.Writer, all []admin.RouterGrant) {
				t := output.NewTable(w, "NAME", "TYPE", "USERS", "ADDRESSES")
				for _, g := range all {
					t.Row(g.Name, grantType(g), strings.Join(g.Users, ","), strings.Join(g.Addresses, ","))
				}
				t.Flush()
			}),
	}
}
