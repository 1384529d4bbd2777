package subscription

import (
	"fmt"
	"io"
	"slices"

	"github.com/spf13/cobra"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/command"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/output"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/human"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// addDropFilter declares the flags that select dropped messages. The node validates the values.
func addDropFilter(cmd *cobra.Command, filter *admin.DropFilter) {
	flags := cmd.Flags()
	flags.Var((*timeFlag)(&filter.Since), "since", "only drops from this time on: 2030-01-31 08:00, RFC 3339, or a duration ago (2h)")
	flags.Var((*timeFlag)(&filter.Until), "until", "only drops up to this time")
	flags.StringVar(&filter.Cause, "cause", "", "only drops with these `CAUSES`, such as max-messages,rejected")
	command.GroupFlags(flags, "Filters for drops", "since", "until", "cause")
}

// timeFlag is a pflag.Value for the Since and Until fields of admin.DropFilter. It also accepts a local time.
type timeFlag string

func (f *timeFlag) Type() string   { return "TIME" }
func (f *timeFlag) String() string { return string(*f) }

func (f *timeFlag) Set(text string) error {
	*f = timeFlag(command.FromLocalTime(text))
	return nil
}

const droppedUsage = "read the dropped messages that are recoverable, instead of the backlog"

func newDrops(env *command.Env, sel *selection) *cobra.Command {
	var req admin.DropsRequest
	cmd := &cobra.Command{
		Use:   "drops NAME",
		Short: "List dropped messages: when, why, and whether they are recoverable",
		Long: `List the messages that a subscription or queue has dropped. Messages that overflowed, failed or were skipped stay
recoverable within the limits keep-dropped and keep-dropped-bytes, and "redeliver" puts them back into the backlog. Messages
that expired or were purged are only counted.

Drops are recorded in runs of messages. If part of a run lies between --since and --until, the whole run is selected.`,
		Example: "  posthouse subscription drops billing\n  posthouse subscription drops billing --since 2h --cause rejected",
		Args:    cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			req.SubscriptionRef = sel.ref(args[0])
			drops, err := env.Admin.Drops(cmd.Context(), req)
			if err != nil {
				return err
			}
			return output.Print(env.Out, drops, func(w io.Writer, d admin.Drops) { printDrops(w, d, req) })
		},
	}
	addDropFilter(cmd, &req.DropFilter)
	return cmd
}

func printDrops(w io.Writer, d admin.Drops, req admin.DropsRequest) {
	if d.Total.Messages == 0 {
		fmt.Fprintf(w, "no drops found in %s\n", human.Escape(req.Name))
		return
	}
	t := output.NewTable(w, "FIRST", "LAST", "CAUSE", "SEQ RANGE", "MESSAGES", "RECOVERABLE", "REDELIVERED")
	for _, g := range d.Groups {
		t.Row(timeText(g.First), timeText(g.Last), g.Cause, fmt.Sprintf("%d-%d", g.From, g.Through),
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
	if erased := d.Total.Messages - d.Total.Recoverable.Messages - d.Total.Redelivered - d.Total.Moved; erased > 0 {
		fmt.Fprintf(w, "%s erased: too old, purged, beyond keep-dropped-bytes, or for lack of space\n", human.Count(erased))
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
