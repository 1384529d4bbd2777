package subscription

import (
	"fmt"
	"io"
	"strings"

	"github.com/spf13/cobra"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/command"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/output"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/human"
	"github.com/posthouse/posthouse/waypoint/admin"
)

func newFind(env *command.Env) *cobra.Command {
	var req admin.FindRequest
	cmd := &cobra.Command{
		Use:   "find ADDRESS",
		Short: "Show what became of a message in each subscription",
		Long: `Show for each subscription and queue of an address whether a message waits, is in flight, was acknowledged or was dropped.
"not for it" means that the message is older than the subscription, or was not selected. "unknown" means that the drop log
has only sums left there, or that a recovery or restore may have lost the message.

--message-id reads all messages that are still stored for the address, so an ID that is not found proves nothing.
--seq also works for a deleted message, such as the original of a redelivered copy. But addresses share sequence numbers, so the
answer then holds only if the message was for that subscription.`,
		Example: "  posthouse find orders --message-id order-7\n  posthouse find orders --seq 4711 --output json",
		Args:    cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			req.Address = args[0]
			progress := output.Progress(cmd.ErrOrStderr(), -1, "searching")
			found, err := env.Admin.FindAll(cmd.Context(), req, func(soFar admin.Findings) bool {
				_ = progress.Set64(int64(soFar.Searched))
				return true
			})
			_ = progress.Close()
			if err != nil {
				return err
			}
			return output.Print(env.Out, found, printFindings)
		},
	}
	cmd.Flags().StringVar(&req.MessageID, "message-id", "", "the message's `ID`, as peek prints it")
	cmd.Flags().Uint64Var(&req.Seq, "seq", 0, "the message's sequence number; with --message-id, where the search starts")
	return cmd
}

func printFindings(w io.Writer, found admin.Findings) {
	if len(found.Findings) == 0 {
		fmt.Fprintf(w, "unknown: not found for any subscription that you may see (searched %s)\n", human.Plural(found.Searched, "message"))
		fmt.Fprintln(w, "this proves nothing: a message is deleted once every subscription has acknowledged, dead-lettered or erased it")
		return
	}
	t := output.NewTable(w, "SEQ", "SUBSCRIPTION", "OWNER", "STATE")
	for _, f := range found.Findings {
		seq := fmt.Sprint(f.Seq)
		if f.CopyOf != 0 {
			seq += fmt.Sprintf(" (copy of %d)", f.CopyOf)
		}
		state := strings.ReplaceAll(f.State, "-", " ")
		if f.Dropped != nil {
			state += fmt.Sprintf(" %s (%s), %s", timeText(f.Dropped), f.Cause, f.DropState)
		}
		if f.Conditional {
			state += ", if it was for this subscription"
		}
		t.Row(seq, f.Name, f.Owner, state)
	}
	t.Flush()
}
