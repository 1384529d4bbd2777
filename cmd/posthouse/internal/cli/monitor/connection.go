package monitor

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"time"

	"github.com/spf13/cobra"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/command"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/exit"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/output"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/config"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/human"
	"github.com/posthouse/posthouse/waypoint/admin"
)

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

func newConnection(env *command.Env) *cobra.Command {
	return command.Group(&cobra.Command{
		Use:     "connection",
		Aliases: []string{"connections", "conn"},
		Short:   "List, show, trace and close client connections",
		Example: "  posthouse connection ls",
	}, newConnectionList(env), newConnectionShow(env), newConnectionTrace(env), newConnectionClose(env))
}

func newConnectionList(env *command.Env) *cobra.Command {
	l := listing{Env: env}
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
			all, err := listWithRates(cmd.Context(), &l, l.connections, ratedConnection.key, ratedConnection.withRates)
			if err != nil {
				return err
			}
			return cmp.Or(output.Print(env.Out, all.rows, printConnections), missingNodes(all.missing))
		},
	}
	l.addFlags(cmd.Flags())
	return cmd
}

// connections lists the connections, without rates.
func (l *listing) connections(ctx context.Context) (page[ratedConnection], error) {
	return listAll(l, func(request admin.ListConnectionsRequest) (page[ratedConnection], error) {
		response, err := l.Admin.Connections(ctx, request)
		p := page[ratedConnection]{next: response.Next, missing: response.Unreachable}
		for _, c := range response.Connections {
			p.rows = append(p.rows, ratedConnection{Connection: c})
		}
		return p, err
	})
}

// key identifies a connection across listings. The key includes the start time, because a restarted node reuses IDs.
func (c ratedConnection) key() string { return fmt.Sprint(c.ID, "@", c.Since.UnixNano()) }

func (c ratedConnection) withRates(before ratedConnection, seconds float64) ratedConnection {
	c.Rates = &connectionRates{
		rate(before.In.Frames, c.In.Frames, seconds), rate(before.Out.Frames, c.Out.Frames, seconds),
		rate(before.In.Bytes, c.In.Bytes, seconds), rate(before.Out.Bytes, c.Out.Bytes, seconds)}
	return c
}

func printConnections(w io.Writer, all []ratedConnection) {
	t := output.NewTable(w, "ID", "USER", "CONTAINER", "REMOTE", "TLS", "SASL", "SINCE", "SESSIONS", "LINKS", "FRAMES IN", "OUT",
		"BYTES IN", "OUT", "IN/S", "OUT/S", "CREDENTIAL")
	for _, c := range all {
		in, out := "", ""
		if c.Rates != nil {
			in, out = byteRate(c.Rates.BytesIn), byteRate(c.Rates.BytesOut)
		}
		t.Row(c.ID, c.User, c.ContainerID, c.Remote, output.OrNone(c.TLS), output.OrNone(c.SASL), output.Ago(c.Since), c.Sessions, c.Links,
			human.Count(c.In.Frames), human.Count(c.Out.Frames),
			config.FormatSize(int64(c.In.Bytes)), config.FormatSize(int64(c.Out.Bytes)), in, out, c.Credential)
	}
	t.Flush()
}

func byteRate(r float64) string { return config.FormatSize(int64(r)) }

func newConnectionShow(env *command.Env) *cobra.Command {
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
			connection, err := env.Admin.Connection(cmd.Context(), ref)
			if err != nil {
				return err
			}
			links, err := (&listing{Env: env, connection: args[0]}).links(cmd.Context())
			if err != nil {
				return err
			}
			shown := connectionDetails{connection, append([]ratedLink(nil), links.rows...)}
			return cmp.Or(output.Print(env.Out, shown, printConnection), missingNodes(links.missing))
		},
	}
}

type connectionDetails struct {
	admin.Connection
	LinkList []ratedLink `json:"linkList"`
}

func printConnection(w io.Writer, c connectionDetails) {
	fmt.Fprintf(w, "connection %s, user %s\n", c.ID, human.Escape(c.User))
	t := output.NewTable(w, "  container-id", human.Escape(c.ContainerID))
	t.Row("  product", c.Product)
	t.Row("  remote address", c.Remote)
	t.Row("  TLS", output.OrNone(c.TLS))
	t.Row("  SASL", output.OrNone(c.SASL))
	t.Row("  credential", output.OrNone(c.Credential))
	t.Row("  since", fmt.Sprintf("%s (%s)", c.Since.Local().Format(time.DateTime), output.Ago(c.Since)))
	t.Row("  idle timeout", fmt.Sprintf("%s for the client, %s for the node",
		output.OrNone(c.IdleTimeout), output.OrNone(c.ClientIdleTimeout)))
	t.Row("  in", trafficText(&c.In))
	t.Row("  out", trafficText(&c.Out))
	t.Row("  queued", fmt.Sprintf("%s deliveries, %s", human.Count(c.Queued), config.FormatSize(c.QueuedBytes)))
	t.Row("  sessions, links", fmt.Sprintf("%d, %d", c.Sessions, c.Links))
	t.Flush()
	if len(c.LinkList) > 0 {
		fmt.Fprintln(w)
		printLinks(w, c.LinkList)
	}
}

func trafficText(t *admin.Traffic) string {
	return fmt.Sprintf("%s frames, %s, %s deliveries, %s unsettled", human.Count(t.Frames), config.FormatSize(int64(t.Bytes)),
		human.Count(t.Deliveries), human.Count(t.Unsettled))
}

func newConnectionClose(env *command.Env) *cobra.Command {
	reason := ""
	cmd := &cobra.Command{
		Use:   "close ID",
		Short: "Close a connection",
		Long: `Close a connection with the error amqp:connection:forced and the given reason. Durable subscriptions remain, and unsettled
messages are redelivered. Most clients reconnect automatically. To keep a client out, change its password or use a firewall.`,
		Example: "  posthouse connection close a/17 --reason 'node a is being replaced'",
		Args:    cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			ref, err := connectionRef(args[0])
			if err != nil {
				return err
			}
			closed, err := env.Admin.CloseConnection(cmd.Context(), admin.CloseConnectionRequest{ConnectionRef: ref, Reason: reason})
			if err != nil {
				return err
			}
			return env.Out.Printf(closed, "closed connection %s (user %s, container %s, from %s)\n", closed.ID,
				human.Escape(closed.User), human.Escape(closed.ContainerID), closed.Remote)
		},
	}
	cmd.Flags().StringVar(&reason, "reason", "", "reason sent to the client (default: closed by an operator)")
	return cmd
}

func connectionRef(id string) (admin.ConnectionRef, error) {
	ref, err := admin.ParseConnectionID(id)
	if err != nil {
		err = exit.Usagef("invalid connection ID %q: write NODE/NUMBER, as `posthouse connection ls` shows it", id)
	}
	return ref, err
}
