package subscription

import (
	"cmp"
	"errors"
	"fmt"
	"io"

	"github.com/spf13/cobra"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/command"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/exit"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/output"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/config"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/human"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/loss"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/admin"
)

func parseSeq(arg string) (uint64, error) {
	seq, err := model.ParseCount(arg)
	if err != nil || seq == 0 {
		return 0, exit.Usagef("invalid sequence number %q: must be a positive integer", arg)
	}
	return seq, nil
}

// addSeqFlag declares a flag for a message's sequence number. The flag refuses 0, which would select every message.
func addSeqFlag(cmd *cobra.Command, name, usage string, seq *uint64) {
	cmd.Flags().Func(name, usage, func(text string) (err error) {
		*seq, err = parseSeq(text)
		return err
	})
}

const erasureHelp = `"redeliver" cannot bring an erased message back, but a seek can, as long as a history or another subscription keeps the
message. An owner needs no role to seek.

The message's bytes are not overwritten, and no time limit applies to them. They stay in the Raft log of each member until
the shard has stored up to about 160 MiB more, and longer while messages that were stored near them remain. Backups keep
their copies too. Treat a secret in a message as disclosed.`

func newSkip(env *command.Env, sel *selection) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "skip NAME SEQ",
		Short: "Remove one message from a backlog",
		Long: `Remove one message from the backlog, for example a poison message that the subscriber keeps failing on. If the policy sets a
dead-letter address, the message is moved there. Otherwise the message is dropped, and stays recoverable with "redeliver"
within the limit keep-dropped.

The subscriber is notified of a gap with the cause "operator". To find a message's sequence number (SEQ), use "peek" or "why".

` + erasureHelp,
		Example: "  posthouse subscription skip billing 4711 --dry-run\n  posthouse subscription skip billing 4711 --yes",
		Args:    cobra.ExactArgs(2),
	}
	erase := cmd.Flags().Bool("erase", false, "neither dead-letter the message nor keep it for redeliver; also erases a recoverable message")
	confirm := command.NewConfirmation(cmd)
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		seq, err := parseSeq(args[1])
		if err != nil {
			return err
		}
		skip := func(dryRun bool) (admin.DropResult, error) {
			r, err := env.Admin.Skip(cmd.Context(), admin.SkipRequest{SubscriptionRef: sel.ref(args[0]), Seq: seq, Erase: *erase, DryRun: dryRun})
			if r.NotFound && r.Erased == 0 {
				err = fmt.Errorf("message %d is not in the backlog of %s: it was acknowledged or dropped, or never existed; "+
					"a redelivered copy has a new sequence number",
					seq, human.Escape(r.Name))
			}
			return r, err
		}
		describe := func(r admin.DropResult, drop, move string) string {
			if r.DeadLetterAddress != "" {
				return fmt.Sprintf("%s message %d of %s to %s", move, seq, r.Name, r.DeadLetterAddress)
			}
			return fmt.Sprintf("%s message %d of %s", drop, seq, r.Name)
		}
		if ok, err := confirm.Proceed(func() (command.Preview, error) {
			r, err := skip(true)
			return command.Preview{
				Losses: []string{describe(r, "drops", "moves")},
				Print:  func() error { return env.Out.Printf(r, "would %s\n", describe(r, "drop", "move")) },
			}, err
		}); !ok {
			return err
		}
		done, err := skip(false)
		if err != nil {
			return err
		}
		return env.Out.Printf(done, "%s\n", describe(done, "dropped", "moved"))
	}
	return cmd
}

func newPurge(env *command.Env, sel *selection) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "purge NAME",
		Short: "Drop the whole backlog of a subscription",
		Long: `Drop all messages that are in the backlog when the command starts, including those that are in flight or delayed.
The subscriber is notified of a gap with the cause "operator". The subscription and later messages remain.`,
		Example: "  posthouse subscription purge billing --dry-run\n  posthouse subscription purge billing --yes",
		Args:    cobra.ExactArgs(1),
	}
	purge := addPurgeFlags(env, cmd)
	cmd.RunE = func(_ *cobra.Command, args []string) error { return purge(sel.ref(args[0])) }
	return cmd
}

// addPurgeFlags adds the flags and the help that all purge commands share, and returns the function that purges.
func addPurgeFlags(env *command.Env, cmd *cobra.Command) func(admin.SubscriptionRef) error {
	cmd.Long += "\n\nUnless you pass --keep, the messages are erased, together with all recoverable messages.\n\n" + erasureHelp
	keep := cmd.Flags().Bool("keep", false, "leave purged and previously dropped messages recoverable, up to the keep-dropped limits")
	confirm := command.NewConfirmation(cmd)
	return func(ref admin.SubscriptionRef) error { return purge(env, cmd, ref, *keep, confirm) }
}

// purge drops the messages that are in the backlog when the command starts. Messages that arrive during the prompt are kept.
func purge(env *command.Env, cmd *cobra.Command, ref admin.SubscriptionRef, keep bool, confirm *command.Confirmation) error {
	s, err := env.Admin.Subscription(cmd.Context(), ref)
	if errors.Is(err, admin.ErrForbidden) {
		// err names the role needed to read the subscription, but that role is not enough to purge. Try a dry-run purge, whose
		// error names the right role.
		_, refusal := env.Admin.Purge(cmd.Context(), admin.PurgeRequest{SubscriptionRef: ref, DryRun: true})
		return cmp.Or(refusal, err)
	}
	if err != nil {
		return err
	}
	if s.Error != "" {
		return fmt.Errorf("cannot read the backlog of %s: %s", human.Escape(s.Name), human.Escape(s.Error))
	}
	if ok, err := confirm.Proceed(func() (command.Preview, error) {
		r, err := env.Admin.Purge(cmd.Context(), admin.PurgeRequest{SubscriptionRef: ref, Keep: keep, DryRun: true})
		amount := amountText(r.Name, r.Messages, r.Bytes, r.InFlight)
		return command.Preview{
			Losses: append([]string{"drops " + amount + erasedText("erases", r)}, loss.OfUnrecoverable(r.Unrecoverable)...),
			Print:  func() error { return printDropped(env, r, "would drop "+amount+erasedText("erase", r)) },
		}, err
	}); !ok {
		return err
	}
	done := admin.DropResult{Name: s.Name}
	if s.LastSeq > 0 {
		if done, err = env.Admin.Purge(cmd.Context(), admin.PurgeRequest{SubscriptionRef: ref, Through: s.LastSeq, Keep: keep}); err != nil {
			return err
		}
	}
	return printDropped(env, done, "dropped "+human.Plural(done.Messages, "message")+" of "+done.Name+erasedText("erased", done))
}

func printDropped(env *command.Env, r admin.DropResult, summary string) error {
	return output.Print(env.Out, r, func(w io.Writer, r admin.DropResult) {
		fmt.Fprintf(w, "%s\n%s", human.Escape(summary), unrecoverableWarning(r.Unrecoverable))
	})
}

// unrecoverableWarning returns a line about the dropped messages that cannot be kept, or "".
func unrecoverableWarning(lost admin.Amount) (line string) {
	for _, text := range loss.OfUnrecoverable(lost) {
		line = "warning: this " + text + "\n"
	}
	return line
}

// erasedText describes the recoverable messages from earlier drops that a purge erases, as a suffix, or returns "".
func erasedText(verb string, r admin.DropResult) string {
	if r.Erased == 0 {
		return ""
	}
	return fmt.Sprintf(", and %s %s", verb, human.Plural(r.Erased, "earlier drop"))
}

func amountText(name string, messages, bytes, inFlight uint64) string {
	return fmt.Sprintf("%s of %s (%s, %s in flight)", human.Plural(messages, "message"), name, config.FormatSize(int64(bytes)),
		human.Count(inFlight))
}
