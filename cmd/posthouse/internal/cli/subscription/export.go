package subscription

import (
	"bufio"
	"cmp"
	"context"
	"encoding/base64"
	"fmt"
	"io"

	"github.com/spf13/cobra"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/command"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/output"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/human"
	"github.com/posthouse/posthouse/waypoint/admin"
)

func newExport(env *command.Env, sel *selection) *cobra.Command {
	var req admin.ExportRequest
	cmd := &cobra.Command{
		Use:   "export NAME",
		Short: "Print a whole backlog as JSON lines without consuming it",
		Long: `Print every message in the backlog of a subscription or queue, including those that are delayed or in flight.
Deliveries are not affected. Messages that are published after the export has begun are left out.

Each line has the fields of "posthouse sub --output json", where "encoded" is the complete AMQP message in base64. To continue
an interrupted export, pass the last line's "sequence" plus one to --at. "posthouse pub --import" publishes the
exported messages again.`,
		Example: "  posthouse subscription export billing > billing.jsonl",
		Args:    cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			req.SubscriptionRef = sel.ref(args[0])
			out := bufio.NewWriterSize(cmd.OutOrStdout(), 64<<10)
			exported, err := export(cmd.Context(), env, req, out, cmd.ErrOrStderr())
			if err = cmp.Or(out.Flush(), err); err != nil {
				return fmt.Errorf("after %s: %w", human.Plural(exported, "message"), err)
			}
			fmt.Fprintln(cmd.ErrOrStderr(), human.Plural(exported, "message"))
			return nil
		},
	}
	cmd.Flags().Uint64Var(&req.At, "at", 0, "sequence number to start at (default: the oldest message)")
	cmd.Flags().BoolVar(&req.Dropped, "dropped", false, droppedUsage)
	addDropFilter(cmd, &req.DropFilter)
	return cmd
}

// export prints a backlog, and returns the number of messages.
func export(ctx context.Context, env *command.Env, req admin.ExportRequest, out, stderr io.Writer) (exported int, err error) {
	// Stop at the current last sequence number. Otherwise the export would never end while messages are being published, for
	// example by an import of this export's own output.
	s, err := env.Admin.Subscription(ctx, req.SubscriptionRef)
	if err != nil {
		return 0, err
	}
	if s.Error != "" {
		return 0, admin.Errorf(admin.ErrUnavailable, "%s", s.Error)
	}
	var encoded []byte
	for {
		page, err := env.Admin.Export(ctx, req)
		if err != nil {
			return exported, err
		}
		for _, part := range page.Parts {
			if part.Seq > s.LastSeq {
				return exported, nil
			}
			if part.Offset == 0 {
				// This part starts a new message. The buffer may hold the start of a large message that left the backlog before
				// its remaining parts were read, so discard the buffer.
				encoded = nil
			}
			if encoded, err = base64.StdEncoding.AppendDecode(encoded, []byte(part.Data)); err != nil {
				return exported, fmt.Errorf("message %d: %w", part.Seq, err)
			}
			if uint64(len(encoded)) < part.Size {
				continue
			}
			if err := printExported(part, encoded, out, stderr); err != nil {
				return exported, err
			}
			exported++
		}
		if page.Next == 0 {
			return exported, nil
		}
		req.At = page.Next
		req.Offset = page.NextOffset
	}
}

func printExported(last admin.MessagePart, encoded []byte, out, stderr io.Writer) error {
	decoded, err := output.DecodeMessage(encoded)
	if err != nil {
		fmt.Fprintf(stderr, "warning: only \"encoded\" has all of message %d: %.200s\n", last.Seq, human.Escape(err.Error()))
	}
	view := output.NewMessageView(decoded)
	view.Address = last.Address
	view.Sequence = last.Seq
	view.Time = last.Stored
	view.Expires = output.ExpiryOf(decoded, last.Stored)
	if hasTTL := !view.Expires.IsZero(); hasTTL && last.Expires != nil {
		// Prefer the node's value, which release 0.1.0 does not send. Without a TTL, that value is the absolute-expiry-time, which
		// an import must not turn into a TTL.
		view.Expires = *last.Expires
	}
	view.Encoded = encoded
	view.DropInfo = last.DropInfo
	// NewMessageView read Redelivered from the stored header, which the publisher set, and which says nothing about deliveries.
	view.Redelivered = false
	return output.JSONLine(out, view.ForJSON())
}
