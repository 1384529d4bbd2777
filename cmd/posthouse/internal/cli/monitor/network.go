package monitor

import (
	"cmp"
	"fmt"
	"io"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/command"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/output"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/human"
	"github.com/posthouse/posthouse/waypoint/admin"
)

func newNetwork(env *command.Env) *cobra.Command {
	return command.Group(&cobra.Command{
		Use:     "network",
		Short:   "Inspect the router network: nodes and paths",
		Example: "  posthouse network status\n  posthouse network paths orders",
	}, newNetworkStatus(env), newNetworkPaths(env))
}

func newNetworkStatus(env *command.Env) *cobra.Command {
	return &cobra.Command{
		Use:   "status",
		Short: "Show all nodes, their neighbors and the paths to them",
		Long: `Show all nodes, their neighbors with link costs, and the path to each from the node at --api.
Exits with 1 if a node is unreachable.`,
		Example: `  posthouse network status
  posthouse network status --api http://10.7.0.1:8672 --output json`,
		Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			n, err := env.Admin.Network(cmd.Context())
			if err != nil {
				return err
			}
			return cmp.Or(output.Print(env.Out, n, printNetwork), unreachableError(&n))
		},
	}
}

func unreachableError(n *admin.Network) error {
	var names []string
	for _, x := range n.Nodes {
		if !x.Connected {
			names = append(names, x.Name)
		}
	}
	switch len(names) {
	case 0:
		return nil
	case 1:
		return fmt.Errorf("node %s is unreachable from node %s", names[0], n.Node)
	}
	return fmt.Errorf("%d nodes are unreachable from node %s: %s", len(names), n.Node, strings.Join(names, ", "))
}

func printNetwork(w io.Writer, n admin.Network) {
	fmt.Fprintf(w, "network %s, seen from node %s\n", n.ID, n.Node)
	if n.StaleSince != nil {
		fmt.Fprintf(w, "node %s has been partitioned from the cluster for %s and still uses the last policy it received\n",
			n.Node, output.Ago(*n.StaleSince))
	}
	fmt.Fprintln(w)
	t := output.NewTable(w, "NODE", "STATE", "COST", "PATH", "EDGES", "NEIGHBORS (COST)")
	for _, x := range n.Nodes {
		var neighbors []string
		for _, name := range slices.Sorted(maps.Keys(x.Neighbors)) {
			neighbors = append(neighbors, fmt.Sprintf("%s (%d)", name, x.Neighbors[name]))
		}
		t.Row(x.Name, output.UpDown(x.Connected), x.Cost, pathText(x.Path), len(x.Edges), strings.Join(neighbors, " "))
	}
	t.Flush()
	for _, edge := range slices.Sorted(maps.Keys(n.DuplicateEdges)) {
		fmt.Fprintf(w, "\nedge %s is connected to both %s; if this lasts, two edges share the name: change the node setting of one\n",
			edge, strings.Join(n.DuplicateEdges[edge], " and "))
	}
}

func pathText(path []string) string {
	if len(path) == 0 {
		return "no route"
	}
	return strings.Join(path, " > ")
}

func newNetworkPaths(env *command.Env) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "paths ADDRESS",
		Short: "Show the paths that a message to an address takes",
		Long: `Show the nodes that have subscribers of an address, the shard leader that stores its messages, and the path to each.
The clients of an edge are listed under its interior router.

--ping also measures the round-trip time from the publishing node to each node on the paths. The difference between two
neighbors is the delay of that hop.`,
		Example: `  posthouse network paths orders
  posthouse network paths orders --from plant-7 --ping`,
		Args: cobra.ExactArgs(1),
	}
	from := cmd.Flags().String("from", "", "node at which the message is published (default: the node at --api)")
	ping := cmd.Flags().Bool("ping", false, "measure the round-trip time to each node on the paths")
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		request := admin.PathsRequest{Address: args[0], From: *from}
		if *ping {
			measured, err := env.Admin.TracePaths(cmd.Context(), request)
			if err != nil {
				return err
			}
			return output.Print(env.Out, measured, printRoundTrips)
		}
		paths, err := env.Admin.Paths(cmd.Context(), request)
		if err != nil {
			return err
		}
		return output.Print(env.Out, paths, printPaths)
	}
	return cmd
}

func printRoundTrips(w io.Writer, measured admin.NetworkTrace) {
	printPaths(w, measured.NetworkPaths)
	if len(measured.Hops) == 0 {
		return
	}
	fmt.Fprintln(w)
	t := output.NewTable(w, "NODE", "ROUND TRIP")
	for _, hop := range measured.Hops {
		if hop.Error != "" {
			t.Row(hop.Node, "no response: "+hop.Error)
		} else {
			t.Row(hop.Node, time.Duration(hop.RTTMicros)*time.Microsecond)
		}
	}
	t.Flush()
}

// distributionText describes the recipients of a message for each distribution.
var distributionText = map[string]string{"multicast": "to every subscriber", "closest": "to the nearest available consumer",
	"balanced": "to the least loaded consumer",
	"shared":   "to one consumer of the queue"}

func printPaths(w io.Writer, p admin.NetworkPaths) {
	fmt.Fprintf(w, "%s goes %s\n\n", human.Escape(p.Address), distributionText[p.Distribution])
	if p.Store == nil && len(p.To) == 0 {
		fmt.Fprintln(w, "no subscribers, and nothing is stored")
		return
	}
	t := output.NewTable(w, "TO", "COST", "PATH", "REASON")
	if store := p.Store; store != nil {
		reason := fmt.Sprintf("leads shard %d, which stores the namespace %s", store.Shard, human.Namespace(store.Namespace))
		t.Row(cmp.Or(store.Node, "(no leader)"), store.Cost, pathText(store.Path), reason)
	}
	for _, to := range p.To {
		t.Row(to.Node, to.Cost, pathText(to.Path), "has subscribers")
	}
	t.Flush()
}
