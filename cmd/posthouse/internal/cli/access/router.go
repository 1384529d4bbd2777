package access

import (
	"context"
	"io"
	"strings"

	"github.com/spf13/cobra"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/command"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/output"
	"github.com/posthouse/posthouse/waypoint/admin"
)

func newRouter(env *command.Env) *cobra.Command {
	return command.Group(&cobra.Command{
		Use:     "router",
		Aliases: []string{"routers"},
		Short:   "List the grants that admit routers and edges",
		Long: `With cluster.tls, an interior router or edge that is not a cluster member needs a grant to join the network. The grant lists
the users that may connect to the router, and the addresses that the router may use. A final * in the name of a router or
user matches any suffix. If several grants match a router, the grant with the longest name applies.

"posthouse apply" creates and changes grants, and "posthouse delete router" removes a grant. In a manifest, grants look like
this:

  routers:
    - {name: "shop-*", users: ["till-*"], addresses: ["orders/#", "prices/#"]}
    - {name: relay, interior: true, users: ["*"], addresses: ["#"]}

A router receives the password verifiers of the users in its grant, so list only the users that it needs. Only an interior
router can affect routing. "posthouse network" shows the routers that are connected.`,
		Example: "  posthouse router ls",
	}, newRouterList(env))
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
