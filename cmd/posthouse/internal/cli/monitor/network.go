package monitor

import (
	"cmp"
	"context"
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
		Short:   "Inspect the router network: nodes, paths and traffic",
		Example: "  posthouse network status\n  posthouse network paths orders\n  posthouse network top",
	}, newNetworkStatus(env), newNetworkPaths(env), newNetworkTop(env))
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

// unreachableError returns an error that names the unreachable nodes, or nil.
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
	var from string
	cmd := &cobra.Command{
		Use:   "paths ADDRESS",
		Short: "Show the paths that a message to an address takes",
		Long: `Show the nodes that have subscribers of an address, the shard leader that stores its messages, and the path to each.
The clients of an edge are listed under its interior router.`,
		Example: `  posthouse network paths orders
  posthouse network paths orders --from plant-7`,
		Args: cobra.ExactArgs(1),
		RunE: command.RunAndPrint(env, func(ctx context.Context, args []string) (admin.NetworkPaths, error) {
			return env.Admin.Paths(ctx, admin.PathsRequest{Address: args[0], From: from})
		}, printPaths),
	}
	cmd.Flags().StringVar(&from, "from", "", "node at which the message is published (default: the node at --api)")
	return cmd
}

func newTrace(env *command.Env) *cobra.Command {
	var from string
	cmd := &cobra.Command{
		Use:   "trace ADDRESS",
		Short: "Show the paths to an address, with the round-trip time of each hop",
		Long: `Show the same paths as "posthouse network paths", and measure the round-trip time from the publishing node to each node
on them. The difference between two consecutive rows is the delay of that hop.`,
		Example: `  posthouse trace orders
  posthouse trace orders --from plant-7`,
		Args: cobra.ExactArgs(1),
		RunE: command.RunAndPrint(env, func(ctx context.Context, args []string) (admin.NetworkTrace, error) {
			return env.Admin.TracePaths(ctx, admin.PathsRequest{Address: args[0], From: from})
		}, printTrace),
	}
	cmd.Flags().StringVar(&from, "from", "", "node at which the message is published (default: the node at --api)")
	return cmd
}

func printTrace(w io.Writer, tr admin.NetworkTrace) {
	if tr.Store == nil && len(tr.To) == 0 {
		fmt.Fprintf(w, "%s: no subscribers, and nothing is stored\n", tr.Address)
		return
	}
	rtt := map[string]string{tr.From: "0s"}
	for _, h := range tr.Hops {
		if rtt[h.Node] = (time.Duration(h.RTTMicros) * time.Microsecond).String(); h.Error != "" {
			rtt[h.Node] = "no response: " + h.Error
		}
	}
	for _, path := range destinations(tr.NetworkPaths) {
		fmt.Fprintf(w, "%s %s\n", path.Node, path.reason)
		if len(path.Path) == 0 {
			fmt.Fprintln(w, "  no route")
			continue
		}
		t := output.NewTable(w, "  HOP", "NODE", "ROUND TRIP")
		for i, node := range path.Path {
			t.Row(fmt.Sprint("  ", i), node, rtt[node])
		}
		t.Flush()
	}
}

// destination is a node that receives a message.
type destination struct {
	admin.NetworkPath
	reason string
}

// destinations lists the leader that stores a message, if any, and then the nodes with subscribers.
func destinations(p admin.NetworkPaths) (all []destination) {
	if p.Store != nil {
		reason := fmt.Sprintf("leads shard %d, which stores the namespace %s",
			p.Store.Shard, human.Namespace(p.Store.Namespace))
		all = append(all, destination{p.Store.NetworkPath, reason})
		all[0].Node = cmp.Or(all[0].Node, "(no leader)")
	}
	for _, path := range p.To {
		all = append(all, destination{path, "has subscribers"})
	}
	return all
}

// distributionText describes the recipients of a message for each distribution.
var distributionText = map[string]string{"multicast": "to every subscriber", "closest": "to the nearest available consumer",
	"balanced": "to the least loaded consumer",
	"shared":   "to one consumer of the queue"}

func printPaths(w io.Writer, p admin.NetworkPaths) {
	fmt.Fprintf(w, "%s goes %s\n\n", p.Address, distributionText[p.Distribution])
	t := output.NewTable(w, "TO", "COST", "PATH", "REASON")
	for _, d := range destinations(p) {
		t.Row(d.Node, d.Cost, pathText(d.Path), d.reason)
	}
	if p.Store == nil && len(p.To) == 0 {
		fmt.Fprintln(w, "no subscribers, and nothing is stored")
		return
	}
	t.Flush()
}
