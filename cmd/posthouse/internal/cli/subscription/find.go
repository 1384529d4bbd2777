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
		Short: "Show what happened to a message in each subscription",
		Long: `For each subscription and queue of an address, show whether a message is waiting, is in flight, was acknowledged or was
dropped. The command also searches the address's dead-letter queues. Two other states are possible:

  not for it  The message is older than the subscription, or the subscription did not select it.
  unknown     The drop log has only totals left for that message, or a recovery or restore may have lost the message.

--message-id searches only the messages that are still stored for the address. If the ID is not found, the message may still
have been published, and deleted since.

--seq also works for a deleted message, such as the original of a redelivered copy. However, several addresses share one
series of numbers, so the answer for a deleted message is valid only if the message was meant for that subscription.`,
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
	for _, queue := range found.DeadLetterQueues {
		fmt.Fprintf(w, "warning: the dead-letter queue %s was not searched, because you may not receive from it\n", human.Escape(queue))
	}
	if len(found.Findings) == 0 {
		fmt.Fprintf(w, "unknown: not found for any subscription that you may see (searched %s)\n", human.Plural(found.Searched, "message"))
		fmt.Fprintln(w, "this proves nothing: a message is deleted once every subscription has acknowledged or erased it")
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
		if f.DeadLetterSource != "" {
			state += fmt.Sprintf(", as a dead letter from %s (%s)", f.DeadLetterSource, f.DeadLetterReason)
		}
		t.Row(seq, f.Name, f.Owner, state)
	}
	t.Flush()
	for _, f := range found.Findings {
		printReplayHint(w, admin.SubscriptionRef{Name: f.Name, Owner: f.Owner}, f.ReplayFrom)
	}
}
