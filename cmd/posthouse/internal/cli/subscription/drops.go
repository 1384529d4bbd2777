package subscription

import (
	"fmt"
	"io"
	"slices"

	"github.com/spf13/cobra"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/command"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/exit"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/output"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/human"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// addDropFilter declares the flags that select dropped messages. The node validates the values.
func addDropFilter(cmd *cobra.Command, filter *admin.DropFilter) {
	flags := cmd.Flags()
	flags.Var((*timeFlag)(&filter.Since), "since", "only drops from this time on: 2030-01-31 08:00, ISO 8601, or a duration ago (2h)")
	flags.Var((*timeFlag)(&filter.Until), "until", "only drops up to this time")
	flags.StringVar(&filter.Cause, "cause", "", "only drops with these `CAUSES`, such as max-messages,rejected")
	command.GroupFlags(flags, "Filters for drops", "since", "until", "cause")
}

// timeFlag is a pflag.Value for the Since and Until fields of admin.DropFilter. It also accepts a local time.
type timeFlag string

func (f *timeFlag) Type() string   { return "TIME" }
func (f *timeFlag) String() string { return string(*f) }

func (f *timeFlag) Set(text string) error {
	*f = timeFlag(human.NormalizeTime(text))
	return nil
}

const droppedUsage = "read the dropped messages that are recoverable, instead of the backlog"

func newDrops(env *command.Env, sel *selection) *cobra.Command {
	var req admin.DropsRequest
	var limit uint64
	cmd := &cobra.Command{
		Use:   "drops [NAME]",
		Short: "List dropped messages: when, why, and whether they are recoverable",
		Long: `List the messages that a subscription or queue has dropped. Messages that overflowed, failed or were skipped stay
recoverable within the limits keep-dropped and keep-dropped-bytes, and "redeliver" puts them back into the backlog. Messages
that expired or were purged are only counted.

Without NAME, the command sums up the drops of every subscription that you may see, by cause. The rows with the most
recoverable or erased messages come first. The record of drops is erased together with its subscription.

Drops are recorded in runs of messages. If part of a run lies between --since and --until, the whole run is selected.`,
		Example: "  posthouse subscription drops --since 7d\n  posthouse subscription drops billing --since 2h --cause rejected",
		Args:    cobra.MaximumNArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			switch {
			case len(args) == 0 && sel.id != 0:
				return exit.Usagef("--id selects among subscriptions with the same name; pass the name too")
			case len(args) == 0:
				losses, err := env.Admin.Losses(cmd.Context(), admin.LossesRequest{DropFilter: req.DropFilter, Owner: sel.owner, Limit: limit})
				if err != nil {
					return err
				}
				return output.Print(env.Out, losses, printLosses)
			case cmd.Flags().Changed("limit"):
				return exit.Usagef("--limit applies only without a name; narrow the list with --since and --until")
			}
			req.SubscriptionRef = sel.ref(args[0])
			drops, err := env.Admin.Drops(cmd.Context(), req)
			if err != nil {
				return err
			}
			return output.Print(env.Out, drops, func(w io.Writer, d admin.Drops) { printDrops(w, d, req) })
		},
	}
	addDropFilter(cmd, &req.DropFilter)
	cmd.Flags().Uint64Var(&limit, "limit", 20, "without a name, the most rows to list, up to 500")
	return cmd
}

const upperBoundWarning = "warning: the figures are upper bounds, because they include totals that lie partly outside --since and --until"

func printLosses(w io.Writer, l admin.Losses) {
	defer printIncomplete(w, l.Incomplete)
	if len(l.Causes) == 0 {
		fmt.Fprintln(w, "no drops found")
		return
	}
	t := output.NewTable(w, "NAME", "OWNER", "CAUSE", "DROPPED", "RECOVERABLE", "ERASED", "REDELIVERED", "DEAD-LETTERED")
	row := func(name, owner string, g admin.DropGroup) {
		t.Row(name, owner, g.Cause, human.Count(g.Messages), human.Count(g.Recoverable.Messages), human.Count(g.Erased()),
			human.Count(g.Redelivered), human.Count(g.Moved))
	}
	for _, r := range l.Rows {
		row(nameText(r.BacklogName), r.Owner, r.DropGroup)
	}
	for _, sum := range l.Causes {
		row("(total)", "", sum)
	}
	t.Flush()
	if l.Omitted > 0 {
		fmt.Fprintf(w, "the totals include %s; see --limit, --owner and --cause\n", human.Plural(l.Omitted, "further row"))
	}
	if slices.ContainsFunc(l.Causes, func(g admin.DropGroup) bool { return g.UpperBound }) {
		fmt.Fprintln(w, upperBoundWarning)
	}
	for _, r := range l.Rows {
		if !r.Deleted {
			printReplayHint(w, admin.SubscriptionRef{Name: r.Name, Owner: r.Owner}, r.ReplayFrom)
		}
	}
}

// printReplayHint says how to get erased messages back from a history, unless from, the target of the seek, is 0.
func printReplayHint(w io.Writer, ref admin.SubscriptionRef, from uint64) {
	if from != 0 {
		fmt.Fprintf(w, "the history still has erased messages: `%s --to %d` replays them, and all later messages\n",
			followUpCommand("seek", ref), from)
	}
}

func printDrops(w io.Writer, d admin.Drops, req admin.DropsRequest) {
	if d.Total.Messages == 0 {
		fmt.Fprintf(w, "no drops found in %s\n", human.Escape(req.Name))
		return
	}
	t := output.NewTable(w, "FIRST", "LAST", "CAUSE", "SEQ RANGE", "MESSAGES", "RECOVERABLE", "REDELIVERED")
	for _, g := range d.Groups {
		seqs := fmt.Sprintf("%d-%d", g.From, g.Through)
		if g.Through == 0 {
			seqs = "replayed"
		}
		t.Row(timeText(g.First), timeText(g.Last), g.Cause, seqs,
			human.Count(g.Messages), human.Count(g.Recoverable.Messages), human.Count(g.Redelivered))
	}
	t.Flush()
	fmt.Fprintf(w, "total: %s dropped, %s recoverable, %s redelivered\n",
		human.Count(d.Total.Messages), human.Count(d.Total.Recoverable.Messages), human.Count(d.Total.Redelivered))
	if d.Omitted > 0 {
		fmt.Fprintf(w, "the total includes %s, which --until shows\n", human.Plural(d.Omitted, "earlier row"))
	}
	if d.Total.Moved > 0 {
		fmt.Fprintf(w, "%s went to or from a dead-letter queue\n", human.Plural(d.Total.Moved, "message"))
	}
	if erased := d.Total.Erased(); erased > 0 {
		fmt.Fprintf(w, "%s erased: too old, purged, beyond keep-dropped-bytes, or for lack of space\n", human.Count(erased))
	}
	printReplayHint(w, req.SubscriptionRef, d.Total.ReplayFrom)
	if d.Total.UpperBound {
		fmt.Fprintln(w, upperBoundWarning)
	}
	if slices.ContainsFunc(d.Groups, func(g admin.DropGroup) bool { return g.TotalsOnly }) {
		fmt.Fprintln(w, "warning: only the number of some drops is left, because the nodes' memory for recording them was full")
	}
	if d.Shortage != "" {
		fmt.Fprintf(w, "warning: less is kept than the limits allow, because the %s is short\n", d.Shortage)
	}
	if d.Total.Recoverable.Messages > 0 {
		fmt.Fprintf(w, "read them with `%s --dropped`\n", followUpCommand("peek", req.SubscriptionRef))
		fmt.Fprintf(w, "get them back with `%s`\n", followUpCommand("redeliver", req.SubscriptionRef))
		if req.DropFilter != (admin.DropFilter{}) {
			fmt.Fprintln(w, "add the same filters, or these commands apply to all drops")
		}
	}
}

// dropInfoText returns a suffix for the line that introduces a message. The suffix says when the message was dropped, or, for a
// redelivered copy, gives the original's sequence number.
func dropInfoText(info admin.DropInfo) (text string) {
	if info.Dropped != nil {
		text = fmt.Sprintf("  dropped %s (%s)", timeText(info.Dropped), info.Cause)
	}
	if info.CopyOf != 0 {
		text += fmt.Sprintf("  copy of %d", info.CopyOf)
	}
	return text
}
