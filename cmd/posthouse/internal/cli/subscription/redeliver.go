package subscription

import (
	"cmp"
	"fmt"

	"github.com/spf13/cobra"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/command"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/exit"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/output"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/human"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/loss"
	"github.com/posthouse/posthouse/waypoint/admin"
)

func newRedeliver(env *command.Env, sel *selection) *cobra.Command {
	var req admin.RedeliverRequest
	var seq uint64
	cmd := &cobra.Command{
		Use:   "redeliver NAME",
		Short: "Put dropped messages back into the backlog",
		Long: `Append copies of the recoverable dropped messages to the backlog, in their original order. No other subscription receives the
copies, and no waiting message is evicted. Each dropped message is redelivered only once, so the command is safe to repeat.

If the backlog becomes full, the command stops and fails. With --follow, the command instead waits for the consumer to make
room. It then fills the backlog only to half of its retention limits, to leave room for new messages.`,
		Example: "  posthouse subscription redeliver billing --since 2h --dry-run\n  posthouse subscription redeliver billing --follow",
		Args:    cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			req.SubscriptionRef = sel.ref(args[0])
			if cmd.Flags().Changed("selector") && req.Selector == "" {
				return exit.Usagef("--selector: the value is empty; give one, or omit the flag")
			}
			if seq != 0 {
				req.From, req.Through = seq, seq
			}
			return redeliver(env, cmd, req)
		},
	}
	flags := cmd.Flags()
	addSeqFlag(cmd, "from", "only messages from this `SEQ` on", &req.From)
	addSeqFlag(cmd, "through", "only messages up to this `SEQ`", &req.Through)
	addSeqFlag(cmd, "seq", "only the message at this `SEQ`", &seq)
	cmd.MarkFlagsMutuallyExclusive("seq", "from")
	cmd.MarkFlagsMutuallyExclusive("seq", "through")
	addDropFilter(cmd, &req.DropFilter)
	flags.StringVar(&req.Selector, "selector", "", command.SelectorUsage)
	cmd.PreRun = command.WarnOfSelector
	flags.BoolVar(&req.LeaveRoom, "follow", false, "wait for the consumer to make room, instead of failing when the backlog is full")
	flags.BoolVar(&req.DryRun, "dry-run", false, "show what would be redelivered, and change nothing")
	return cmd
}

func redeliver(env *command.Env, cmd *cobra.Command, req admin.RedeliverRequest) error {
	env.Target.EnableFailover(env.Admin)
	bar := output.Progress(cmd.ErrOrStderr(), -1, "counting")
	done, err := env.Admin.RedeliverAll(cmd.Context(), req, func(p admin.Redelivery) {
		label := "redelivering " + human.Plural(p.Selected.Messages, "message")
		if p.Full != "" {
			label += ", waiting for room (" + p.Full + ")"
		}
		bar.Describe(label)
		_ = bar.Set64(int64(p.Redelivered))
	})
	_ = bar.Close()
	if err != nil && done.Redelivered == 0 {
		return err
	}
	namesMessages := req.From != 0 || req.Through != 0 || req.Selector != ""
	if namesMessages && done.Selected.Messages == 0 && done.TooLarge == 0 {
		return fmt.Errorf("%s has no such recoverable message: it was never dropped, or has been redelivered or erased; see `%s`",
			human.Escape(req.Name), followUpCommand("drops", req.SubscriptionRef))
	}
	verb := "redelivered"
	if req.DryRun {
		verb = "would redeliver"
	}
	selected := human.Plural(done.Selected.Messages, "message")
	printErr := env.Out.Printf(done, "%s %s of %s to %s\n", verb, human.Count(done.Redelivered), selected, req.Name)
	return cmp.Or(err, loss.OfRedelivery(done), printErr)
}
