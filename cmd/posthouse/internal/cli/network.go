package cli

import (
	"fmt"
	"io"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/posthouse/posthouse/waypoint/admin"
)

func newNetwork(c *common) *cobra.Command {
	network := &cobra.Command{Use: "network", Short: "Look at the network: its nodes, the ways between them, and what goes there",
		Example: "  posthouse network status\n  posthouse network paths orders\n  posthouse network top", RunE: OnlyHelp}
	network.AddCommand(newNetworkStatus(c), newNetworkPaths(c), newNetworkTop(c))
	return network
}

func newNetworkStatus(c *common) *cobra.Command {
	return &cobra.Command{
		Use:   "status",
		Short: "Show all nodes, their neighbours, and how they are reached",
		Long:  "Show all nodes of the network, the neighbours of each with the cost of the way there, and by whom each is reached from the node that is asked.\nExits with 1 if one can't be reached.",
		Example: `  posthouse network status
  posthouse network status --api http://10.7.0.1:8672 --output json`,
		Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			n, err := c.admin.Network(cmd.Context())
			if err != nil {
				return err
			}
			if c.output == "json" {
				if err := printJSON(cmd.OutOrStdout(), n); err != nil {
					return err
				}
			} else if err := printNetwork(cmd.OutOrStdout(), &n); err != nil {
				return err
			}
			return awayNodes(&n)
		},
	}
}

// awayNodes names those that can't be reached, if there are any.
func awayNodes(n *admin.Network) error {
	var away []string
	for _, x := range n.Nodes {
		if !x.Connected {
			away = append(away, x.Name)
		}
	}
	switch len(away) {
	case 0:
		return nil
	case 1:
		return fmt.Errorf("node %s can't be reached from node %s", away[0], n.Node)
	}
	return fmt.Errorf("%d nodes can't be reached from node %s: %s", len(away), n.Node, strings.Join(away, ", "))
}

func printNetwork(w io.Writer, n *admin.Network) error {
	fmt.Fprintf(w, "network %s, seen from node %s\n", n.ID, n.Node)
	if n.StaleSince != nil {
		fmt.Fprintf(w, "node %s has been cut off from the cluster for %s; the policies that it had then stay in force there\n", n.Node, ago(*n.StaleSince))
	}
	fmt.Fprintln(w)
	t := newTable(w, "NODE", "STATE", "COST", "PATH", "EDGES", "NEIGHBOURS (COST)")
	for _, x := range n.Nodes {
		var neighbours []string
		for _, name := range slices.Sorted(maps.Keys(x.Neighbors)) {
			neighbours = append(neighbours, fmt.Sprintf("%s (%d)", name, x.Neighbors[name]))
		}
		t.row(x.Name, upDown(x.Connected), x.Cost, pathText(x.Path), len(x.Edges), strings.Join(neighbours, " "))
	}
	if err := t.flush(); err != nil {
		return err
	}
	for _, edge := range slices.Sorted(maps.Keys(n.DuplicateEdges)) {
		fmt.Fprintf(w, "\nedge %s is below %s at once: if that lasts for more than a few seconds two edges have this name, and one of them must get another (node)\n", edge, strings.Join(n.DuplicateEdges[edge], " and "))
	}
	return nil
}

func pathText(path []string) string {
	if len(path) == 0 {
		return "no way"
	}
	return strings.Join(path, " > ")
}

func newNetworkPaths(c *common) *cobra.Command {
	var from string
	cmd := &cobra.Command{
		Use:   "paths ADDRESS",
		Short: "Show where a message to an address goes, and by which nodes",
		Long: `Show the nodes whose clients receive from an address now, where its messages are kept for durable subscriptions, and the way to each.
Clients of an edge count as those of the node above it.`,
		Example: `  posthouse network paths orders
  posthouse network paths orders --from plant-7`,
		Args: cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			p, err := c.admin.Paths(cmd.Context(), admin.PathsRequest{Address: args[0], From: from})
			if err != nil {
				return err
			}
			if c.output == "json" {
				return printJSON(cmd.OutOrStdout(), p)
			}
			return printPaths(cmd.OutOrStdout(), &p)
		},
	}
	cmd.Flags().StringVar(&from, "from", "", "node where the message is published (default: the one that is asked)")
	return cmd
}

func newTrace(c *common) *cobra.Command {
	var from string
	cmd := &cobra.Command{
		Use:   "trace ADDRESS",
		Short: "Show the way of a message to an address, and how long each step takes",
		Long: `Show where a message to an address goes, as "posthouse network paths" does, and ask each node on the way. The times are those of a question and its answer,
from the node where the message is published: what a node has more than the one before it is lost between them.`,
		Example: `  posthouse trace orders
  posthouse trace orders --from plant-7`,
		Args: cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			tr, err := c.admin.TracePaths(cmd.Context(), admin.PathsRequest{Address: args[0], From: from})
			if err != nil {
				return err
			}
			if c.output == "json" {
				return printJSON(cmd.OutOrStdout(), tr)
			}
			return printTrace(cmd.OutOrStdout(), &tr)
		},
	}
	cmd.Flags().StringVar(&from, "from", "", "node where the message is published (default: the one that is asked)")
	return cmd
}

func printTrace(w io.Writer, tr *admin.NetworkTrace) error {
	if tr.Store == nil && len(tr.To) == 0 {
		fmt.Fprintf(w, "%s: nobody receives from it, and nothing is kept\n", tr.Address)
		return nil
	}
	took := map[string]string{tr.From: "0s"}
	for _, h := range tr.Hops {
		if took[h.Node] = (time.Duration(h.RTTMicros) * time.Microsecond).String(); h.Error != "" {
			took[h.Node] = "no answer: " + h.Error
		}
	}
	show := func(what string, way admin.NetworkPath) error {
		fmt.Fprintf(w, "%s %s\n", way.Node, what)
		if len(way.Path) == 0 {
			fmt.Fprintln(w, "  no way")
			return nil
		}
		t := newTable(w, "  HOP", "NODE", "THERE AND BACK")
		for i, node := range way.Path {
			t.row(fmt.Sprint("  ", i), node, took[node])
		}
		return t.flush()
	}
	if k := tr.Store; k != nil {
		way := k.NetworkPath
		if way.Node == "" {
			way.Node = nobody
		}
		if err := show(fmt.Sprintf("leads shard %d, which keeps it", k.Shard), way); err != nil {
			return err
		}
	}
	for _, x := range tr.To {
		if err := show("has clients that receive", x); err != nil {
			return err
		}
	}
	return nil
}

// nobody leads a shard of which no leader is known.
const nobody = "nobody now"

// goes says to whom of those that receive a message goes.
var goes = map[string]string{"multicast": "to everybody", "closest": "to one consumer, the nearest that takes it", "balanced": "to one consumer, the one with the least to do",
	"shared": "to one consumer, now or later"}

func printPaths(w io.Writer, p *admin.NetworkPaths) error {
	fmt.Fprintf(w, "%s goes %s\n\n", p.Address, goes[p.Distribution])
	t := newTable(w, "TO", "COST", "PATH", "WHY")
	if k := p.Store; k != nil {
		leader := k.Node
		if leader == "" {
			leader = nobody
		}
		t.row(leader, k.Cost, pathText(k.Path), fmt.Sprintf("leads shard %d, which keeps it", k.Shard))
	}
	for _, x := range p.To {
		t.row(x.Node, x.Cost, pathText(x.Path), "clients receive")
	}
	if p.Store == nil && len(p.To) == 0 {
		fmt.Fprintln(w, "nobody receives from it, and nothing is kept")
		return nil
	}
	return t.flush()
}
