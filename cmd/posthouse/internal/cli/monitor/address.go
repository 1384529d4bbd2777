package monitor

import (
	"cmp"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/command"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/output"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/human"
	"github.com/posthouse/posthouse/waypoint/admin"
)

func newAddress(env *command.Env) *cobra.Command {
	return command.Group(&cobra.Command{
		Use:     "address",
		Aliases: []string{"addresses"},
		Short:   "Show the publishers, subscribers and unrouted messages of addresses",
		Example: "  posthouse address ls --unrouted\n  posthouse address show orders",
	}, newAddressList(env), newAddressShow(env))
}

func newAddressList(env *command.Env) *cobra.Command {
	request := admin.ListAddressesRequest{Limit: admin.MaxPageSize}
	cmd := &cobra.Command{
		Use:     "ls [WORD...]",
		Aliases: []string{"list"},
		Short:   "List the addresses in use at all nodes",
		Long: `List the addresses and patterns that contain every WORD, 500 at a time. Addresses whose messages reach no receiver come first.

PUBLISHERS and SUBSCRIBERS count links. SUBSCRIPTIONS counts the queue and the durable subscriptions. The counts include
receivers whose pattern matches the address. UNROUTED counts the messages that had no receiver, and is cleared a day after
the last such message.

If a node is unreachable or the cluster has no quorum, the command lists what it can, and exits with 1.`,
		Example: `  posthouse address ls orders
  posthouse address ls --unrouted
  posthouse address ls --output json | jq '.rows[] | select(.publishers == 0)'`,
		Args: cobra.ArbitraryArgs,
		RunE: func(cmd *cobra.Command, words []string) error {
			request.Text = strings.Join(words, " ")
			list, err := env.Admin.Addresses(cmd.Context(), request)
			if err != nil {
				return err
			}
			err = output.Print(env.Out, list, func(w io.Writer, list admin.AddressList) { printAddresses(w, list, request.Offset) })
			return cmp.Or(err, missingParts(list.Omissions))
		},
	}
	cmd.Flags().BoolVar(&request.Unrouted, "unrouted", false, "only addresses with messages that had no receiver")
	cmd.Flags().Uint64Var(&request.Offset, "offset", 0, "number of addresses to skip")
	return cmd
}

func printAddresses(w io.Writer, list admin.AddressList, offset uint64) {
	t := output.NewTable(w, "ADDRESS", "PUBLISHERS", "SUBSCRIBERS", "SUBSCRIPTIONS", "UNROUTED", "LAST UNROUTED")
	for _, a := range list.Rows {
		last := ""
		if a.Unrouted > 0 {
			last = output.Ago(a.LastUnrouted) + " ago"
		}
		t.Row(human.Name(a.Address), human.Count(a.Publishers), human.Count(a.Subscribers), human.Count(a.Subscriptions), human.Count(a.Unrouted), last)
	}
	t.Flush()
	if next := offset + uint64(len(list.Rows)); next < uint64(list.Matches) {
		fmt.Fprintf(w, "note: %s addresses match; continue with --offset %d\n", human.Count(list.Matches), next)
	}
	if list.Truncated {
		fmt.Fprintln(w, "warning: there are too many addresses, so rows are missing and counts may be too low; search for a word")
	}
}

func newAddressShow(env *command.Env) *cobra.Command {
	return &cobra.Command{
		Use:   "show ADDRESS",
		Short: "Show the publishers, receivers, and unrouted or refused messages of an address",
		Long: `Show the links, the queue and the durable subscriptions of an address, and who published messages that had no receiver or
were refused. The nodes remember these publishers until a day after the last such message.

A publisher whose address is shown as "(any)" has an anonymous link, and has recently sent to this address. For an anonymous
link or a pattern, the count of deliveries includes the link's other addresses.

If a node is unreachable or the cluster has no quorum, the command shows what it can, and exits with 1.`,
		Example: "  posthouse address show orders\n  posthouse address show ordres --output json | jq .unroutedFrom",
		Args:    cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			address, err := env.Admin.Address(cmd.Context(), admin.AddressRef{Address: args[0]})
			if err != nil {
				return err
			}
			return cmp.Or(output.Print(env.Out, address, printAddress), missingParts(address.Omissions))
		},
	}
}

func printAddress(w io.Writer, a admin.Address) {
	fmt.Fprintf(w, "%s: %s, %s, %s, %s\n", human.Name(a.Address), human.Plural(a.Publishers, "publisher"),
		human.Plural(a.Subscribers, "subscriber"), human.Plural(a.Subscriptions, "backlog"), human.Plural(a.Unrouted, "unrouted message"))
	if len(a.UnroutedFrom) > 0 {
		fmt.Fprintln(w)
		t := output.NewTable(w, "UNROUTED", "USER", "NODE", "LAST CONTAINER", "FIRST", "LAST")
		for _, u := range a.UnroutedFrom {
			t.Row(human.Count(u.Messages), u.User, u.Node, u.ContainerID, output.Ago(u.First)+" ago", output.Ago(u.Last)+" ago")
		}
		t.Flush()
	}
	if len(a.Refusals) > 0 {
		fmt.Fprintln(w)
		t := output.NewTable(w, "REFUSED", "ADDRESS", "USER", "NODE", "LAST CONTAINER", "LAST", "LAST ERROR")
		for _, r := range a.Refusals {
			t.Row(human.Count(r.Messages), r.Address, r.User, r.Node, r.ContainerID, output.Ago(r.Last)+" ago", r.Error)
		}
		t.Flush()
	}
	if links := slices.Concat(a.PublisherLinks, a.SubscriberLinks); len(links) > 0 {
		fmt.Fprintln(w)
		t := output.NewTable(w, "ROLE", "CONNECTION", "USER", "CONTAINER", "ADDRESS", "SUBSCRIPTION", "DELIVERIES")
		for _, l := range links {
			t.Row(l.Role, l.Connection, l.User, l.ContainerID, cmp.Or(l.Address, "(any)"), l.Subscription, human.Count(l.Deliveries))
		}
		t.Flush()
	}
	if len(a.Backlogs) > 0 {
		fmt.Fprintln(w)
		t := output.NewTable(w, "SUBSCRIPTION", "OWNER", "ADDRESS", "BACKLOG", "CONSUMERS", "STATUS")
		for _, b := range a.Backlogs {
			if output.IsIdle(b.Blocked, b.Unmatched) {
				b.Blocked = ""
			}
			if b.Error != "" {
				t.Row(b.Name, b.Owner, b.Address, "", "", b.Error)
			} else {
				status := cmp.Or(b.Blocked, output.ConsumersText(b.Consumers))
				t.Row(b.Name, b.Owner, b.Address, human.Count(b.Messages), human.Count(b.Consumers), status)
			}
		}
		t.Flush()
	}
	if a.Truncated {
		fmt.Fprintln(w, "note: only the first rows are shown; see `posthouse link ls` and `posthouse subscription ls`")
	}
}

// missingParts returns an error if a node or the cluster has not responded.
func missingParts(o admin.Omissions) error {
	err := missingNodes(o.Unreachable)
	if o.ClusterError != "" {
		return errors.Join(err, fmt.Errorf("durable subscriptions and queues are missing: %s", o.ClusterError))
	}
	return err
}
