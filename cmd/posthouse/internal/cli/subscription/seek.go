package subscription

import (
	"fmt"
	"io"
	"time"

	"github.com/spf13/cobra"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/command"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/output"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/config"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/human"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/loss"
	"github.com/posthouse/posthouse/waypoint/admin"
)

func newSeek(env *command.Env, sel *selection) *cobra.Command {
	var to string
	cmd := &cobra.Command{
		Use:   "seek NAME --to POSITION",
		Short: "Move a subscription back to replay messages, or forward to skip them",
		Long: `Move a subscription or queue to another position. Its consumers may stay attached. After the messages that they have already
prefetched, they receive every message from the new position on, even if it was acknowledged before.

Unacknowledged messages before the new position are dropped, and reported as a gap with the cause "seek". They stay
recoverable with "redeliver" within the limit keep-dropped.

To move backward, the address needs a policy rule with retain-age or retain-bytes. "posthouse policy retention" shows which
messages are retained. The command refuses a position that is older than the retained messages, or that would put the
backlog over its retention limits.

A subscription's owner needs no role to seek, unless an operator has paused the subscription.`,
		Example: `  posthouse subscription seek billing --to -2h --dry-run
  posthouse subscription seek billing --to '2030-01-31 08:00' --yes
  posthouse subscription seek billing --to latest`,
		Args: cobra.ExactArgs(1),
	}
	cmd.Flags().StringVar(&to, "to", "", command.PositionUsage)
	_ = cmd.MarkFlagRequired("to") // fails only for an unknown flag
	confirm := command.NewConfirmation(cmd)
	cmd.RunE = func(cmd *cobra.Command, args []string) (err error) {
		request := admin.SeekRequest{SubscriptionRef: sel.ref(args[0]), DryRun: true}
		if request.To, err = command.ParsePosition("to", to); err != nil {
			return err
		}
		if ok, err := confirm.Proceed(func() (command.Preview, error) {
			r, err := env.Admin.Seek(cmd.Context(), request)
			effect := fmt.Sprintf("replays %s and drops %s of %s",
				human.Plural(r.Replayed.Messages, "message"), human.Plural(r.Skipped.Messages, "message"), r.Name)
			return command.Preview{
				Losses: append([]string{effect}, loss.OfUnrecoverable(r.Unrecoverable)...),
				Print:  func() error { return output.Print(env.Out, r, printSeek) },
				Drops:  r.Skipped.Messages,
				// Count again, because "latest" and relative times advance during the prompt, so the seek may drop more messages.
				Recount: func() (uint64, error) {
					now, err := env.Admin.Seek(cmd.Context(), request)
					return now.Skipped.Messages, err
				},
			}, err
		}); !ok {
			return err
		}
		request.DryRun = false
		r, err := env.Admin.Seek(cmd.Context(), request)
		if err != nil {
			return err
		}
		return output.Print(env.Out, r, printSeek)
	}
	return cmd
}

func printSeek(w io.Writer, r admin.SeekResult) {
	format := "%s: replaying %s, dropped %s; the backlog is %s (%s)\n"
	if r.DryRun {
		format = "%s: would replay %s and drop %s; the backlog would be %s (%s)\n"
	}
	fmt.Fprintf(w, format, human.Escape(r.Name), human.Plural(r.Replayed.Messages, "message"), human.Count(r.Skipped.Messages),
		human.Plural(r.Backlog.Messages, "message"), config.FormatSize(int64(r.Backlog.Bytes)))
	if r.FirstStored != nil {
		fmt.Fprintf(w, "it starts at sequence %d, stored %s\n", r.FirstSeq, r.FirstStored.Local().Format(time.DateTime))
	}
	fmt.Fprint(w, unrecoverableWarning(r.Unrecoverable))
}
