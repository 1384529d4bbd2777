package cli

import (
	"fmt"
	"io"
	"time"

	"github.com/spf13/cobra"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/config"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// ratedConnection is a connection with its measured rates.
type ratedConnection struct {
	admin.Connection
	Rates *connectionRates `json:"rates,omitempty"`
}

// connectionRates holds a connection's traffic per second.
type connectionRates struct {
	FramesIn  float64 `json:"framesIn"`
	FramesOut float64 `json:"framesOut"`
	BytesIn   float64 `json:"bytesIn"`
	BytesOut  float64 `json:"bytesOut"`
}

func newConnection(c *common) *cobra.Command {
	cmd := &cobra.Command{
		Use:     "connection",
		Aliases: []string{"connections", "conn"},
		Short:   "List, show, trace and close client connections",
		Example: "  posthouse connection ls",
		RunE:    OnlyHelp,
	}
	cmd.AddCommand(newConnectionList(c), newConnectionShow(c), newConnectionTrace(c), newConnectionClose(c))
	return cmd
}

func newConnectionList(c *common) *cobra.Command {
	l := listing{common: c}
	cmd := &cobra.Command{
		Use:     "ls",
		Aliases: []string{"list"},
		Short:   "List the client connections of all nodes",
		Long: `List the client connections of all nodes, with their traffic per second, measured over --rate.
If a node is unreachable, the command lists the others and exits with 1.`,
		Example: `  posthouse connection ls
  posthouse connection ls --user alice --node a
  posthouse connection ls --address orders --rate 0
  posthouse connection ls --output json | jq '.[] | select(.tls == null) | .remote'`,
		Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			all, missing, err := l.connections(cmd)
			if err != nil {
				return err
			}
			if c.output == "json" {
				err = printJSON(cmd.OutOrStdout(), all)
			} else {
				err = printConnections(cmd.OutOrStdout(), all)
			}
			if err != nil {
				return err
			}
			return missingNodes(missing)
		},
	}
	l.addFlags(cmd.Flags())
	return cmd
}

// connections lists the connections. It lists them a second time to compute rates, unless --rate is 0.
func (l *listing) connections(cmd *cobra.Command) (all []ratedConnection, missing []admin.Unreachable, err error) {
	all = []ratedConnection{}
	first, began, missing, err := getConnections(cmd, l)
	if err != nil {
		return nil, nil, err
	}
	for _, c := range first {
		all = append(all, ratedConnection{Connection: c})
	}
	if len(all) == 0 || !l.waitInterval(cmd.Context()) {
		return all, missing, nil
	}
	second, again, _, err := getConnections(cmd, l)
	if err != nil {
		return nil, nil, err
	}
	now := map[string]*admin.Connection{}
	for i := range second {
		now[second[i].ID] = &second[i]
	}
	seconds := again.Sub(began).Seconds()
	for i := range all {
		before := &all[i].Connection
		if c := now[before.ID]; c != nil && c.Since.Equal(before.Since) {
			all[i] = ratedConnection{*c, &connectionRates{
				rate(before.In.Frames, c.In.Frames, seconds), rate(before.Out.Frames, c.Out.Frames, seconds),
				rate(before.In.Bytes, c.In.Bytes, seconds), rate(before.Out.Bytes, c.Out.Bytes, seconds)}}
		}
	}
	return all, missing, nil
}

func getConnections(cmd *cobra.Command, l *listing) (all []admin.Connection, at time.Time, missing []admin.Unreachable, err error) {
	at = time.Now()
	missing, err = l.pages(func(request admin.ListConnectionsRequest) (int, string, []admin.Unreachable, error) {
		page, err := l.admin.Connections(cmd.Context(), request)
		all = append(all, page.Connections...)
		return len(page.Connections), page.Next, page.Unreachable, err
	})
	return all, at, missing, err
}

func printConnections(w io.Writer, all []ratedConnection) error {
	t := newTable(w, "ID", "USER", "CONTAINER", "REMOTE", "TLS", "SASL", "SINCE", "SESSIONS", "LINKS", "FRAMES IN", "OUT",
		"BYTES IN", "OUT", "IN/S", "OUT/S")
	for _, c := range all {
		in, out := "", ""
		if c.Rates != nil {
			in, out = byteRate(c.Rates.BytesIn), byteRate(c.Rates.BytesOut)
		}
		t.row(c.ID, c.User, c.ContainerID, c.Remote, none(c.TLS), none(c.SASL), ago(c.Since), c.Sessions, c.Links,
			thousands(c.In.Frames), thousands(c.Out.Frames),
			config.FormatSize(int64(c.In.Bytes)), config.FormatSize(int64(c.Out.Bytes)), in, out)
	}
	return t.flush()
}

func byteRate(r float64) string { return config.FormatSize(int64(r)) }

// timeNow is the clock that ago reads. Tests replace it.
var timeNow = time.Now

// ago formats the time since t. A time in the future, from a node whose clock is ahead, gives 0s.
func ago(t time.Time) string { return age(max(timeNow().Sub(t), 0).Truncate(time.Second)) }

func newConnectionShow(c *common) *cobra.Command {
	return &cobra.Command{
		Use:     "show ID",
		Short:   "Show one connection with its links",
		Example: "  posthouse connection show a/17",
		Args:    cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			ref, err := connectionRef(args[0])
			if err != nil {
				return err
			}
			var shown struct {
				admin.Connection
				LinkList []admin.Link `json:"linkList"`
			}
			if shown.Connection, err = c.admin.Connection(cmd.Context(), ref); err != nil {
				return err
			}
			l := listing{common: c, connection: args[0]}
			links, missing, err := l.links(cmd)
			if err != nil {
				return err
			}
			for _, link := range links {
				shown.LinkList = append(shown.LinkList, link.Link)
			}
			if c.output == "json" {
				err = printJSON(cmd.OutOrStdout(), shown)
			} else {
				err = printConnection(cmd.OutOrStdout(), &shown.Connection, links)
			}
			if err != nil {
				return err
			}
			return missingNodes(missing)
		},
	}
}

func printConnection(w io.Writer, c *admin.Connection, links []ratedLink) error {
	fmt.Fprintf(w, "connection %s, user %s\n", c.ID, printable(c.User))
	t := newTable(w, "  container-id", printable(c.ContainerID))
	t.row("  product", c.Product)
	t.row("  remote address", c.Remote)
	t.row("  TLS", none(c.TLS))
	t.row("  SASL", none(c.SASL))
	t.row("  since", fmt.Sprintf("%s (%s)", c.Since.Local().Format(time.DateTime), ago(c.Since)))
	t.row("  idle timeout", fmt.Sprintf("%s for the client, %s for the node", none(c.IdleTimeout), none(c.ClientIdleTimeout)))
	t.row("  in", trafficText(&c.In))
	t.row("  out", trafficText(&c.Out))
	t.row("  write queue", fmt.Sprintf("%s deliveries, %s", thousands(c.Queued), config.FormatSize(c.QueuedBytes)))
	t.row("  sessions, links", fmt.Sprintf("%d, %d", c.Sessions, c.Links))
	if err := t.flush(); err != nil || len(links) == 0 {
		return err
	}
	fmt.Fprintln(w)
	return printLinks(w, links)
}

func trafficText(t *admin.Traffic) string {
	return fmt.Sprintf("%s frames, %s, %s deliveries, %s unsettled", thousands(t.Frames), config.FormatSize(int64(t.Bytes)),
		thousands(t.Deliveries), thousands(t.Unsettled))
}

func newConnectionClose(c *common) *cobra.Command {
	reason := ""
	cmd := &cobra.Command{
		Use:   "close ID",
		Short: "Close a connection",
		Long: `Close a connection with amqp:connection:forced and the given reason. Most clients reconnect; to keep one out, change
its password or use a firewall. Durable subscriptions remain, and unsettled messages are redelivered.`,
		Example: "  posthouse connection close a/17 --reason 'node a is being replaced'",
		Args:    cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			ref, err := connectionRef(args[0])
			if err != nil {
				return err
			}
			closed, err := c.admin.CloseConnection(cmd.Context(), admin.CloseConnectionRequest{ConnectionRef: ref, Reason: reason})
			if err != nil {
				return err
			}
			if c.output == "json" {
				return printJSON(cmd.OutOrStdout(), closed)
			}
			_, err = fmt.Fprintf(cmd.OutOrStdout(), "closed connection %s (user %s, container %s, from %s)\n", closed.ID,
				printable(closed.User), printable(closed.ContainerID), closed.Remote)
			return err
		},
	}
	cmd.Flags().StringVar(&reason, "reason", "", "reason sent to the client (default: closed by an operator)")
	return cmd
}

// connectionRef parses a connection ID from the command line.
func connectionRef(id string) (admin.ConnectionRef, error) {
	ref, err := admin.ParseConnectionID(id)
	if err != nil {
		err = usage("invalid connection ID %q: write NODE/NUMBER, as `posthouse connection ls` shows it", id)
	}
	return ref, err
}
