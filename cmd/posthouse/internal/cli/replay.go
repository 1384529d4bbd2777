package cli

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/config"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/human"
	"github.com/posthouse/posthouse/router/model"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// positionUsage lists the forms of a position.
const positionUsage = "earliest, latest, a sequence number, a time (2030-01-31 08:00, or RFC 3339), or a duration ago (-2h)"

// parsePosition converts the value of a flag to a model.Start. It also accepts a local time, and a duration without a sign.
func parsePosition(flag, text string) (string, error) {
	for _, layout := range []string{time.DateTime, "2006-01-02 15:04", time.DateOnly} {
		if at, err := time.ParseInLocation(layout, text, time.Local); err == nil {
			return model.Start{Time: at}.String(), nil
		}
	}
	if strings.HasPrefix(strings.TrimPrefix(text, "-"), "+") {
		return "", usage("--%s: %q is not in the past; use %s", flag, text, positionUsage)
	}
	for _, form := range []string{text, "-" + text} {
		if start, err := model.ParseStart(form); err == nil {
			return start.String(), nil
		}
	}
	return "", usage("--%s: %q is not a position; use %s", flag, text, positionUsage)
}

func newSubscriptionSeek(c *common, sel *selection) *cobra.Command {
	var to string
	cmd := &cobra.Command{
		Use:   "seek NAME --to POSITION",
		Short: "Move a subscription back to replay messages, or forward to skip them",
		Long: `Move a subscription or queue to another position. Its consumers may stay attached. They get every message from there on,
acknowledged or not, after those that they have already prefetched. Unacknowledged messages before the position are dropped,
and reported as a gap with the cause "seek".

Going back needs a policy with retain-age or retain-bytes; "posthouse policy retention" shows what is retained. A position
that is older than that is refused, and so is one that would put the backlog over its limits.`,
		Example: `  posthouse subscription seek billing --to -2h --dry-run
  posthouse subscription seek billing --to '2030-01-31 08:00' --yes
  posthouse subscription seek billing --to latest`,
		Args: cobra.ExactArgs(1),
	}
	cmd.Flags().StringVar(&to, "to", "", positionUsage)
	cmd.MarkFlagRequired("to")
	confirm := newConfirmation(cmd)
	cmd.RunE = func(cmd *cobra.Command, args []string) (err error) {
		request := admin.SeekRequest{SubscriptionRef: sel.ref(args[0]), DryRun: true}
		if request.To, err = parsePosition("to", to); err != nil {
			return err
		}
		if ok, err := confirm.proceed(func() (preview, error) {
			r, err := c.admin.Seek(cmd.Context(), request)
			effect := fmt.Sprintf("replays %s and drops %s of %s",
				human.Plural(r.Replayed.Messages, "message"), human.Count(r.Skipped.Messages), r.Name)
			return preview{losses: []string{effect}, print: func() error { return printResult(c, r, printSeek) }}, err
		}); !ok {
			return err
		}
		request.DryRun = false
		r, err := c.admin.Seek(cmd.Context(), request)
		if err != nil {
			return err
		}
		return printResult(c, r, printSeek)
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
}

func newPolicyRetention(c *common) *cobra.Command {
	return &cobra.Command{
		Use:   "retention",
		Short: "List the messages that are retained for replay",
		Long: `List each rule with retain-age or retain-bytes, and what it retains now. A rule that sets only retain-age retains at most
` + model.Bytes.Format(model.DefaultRetainBytes) + `.`,
		Example: "  posthouse policy retention",
		Args:    cobra.NoArgs,
		RunE: runAndPrint(c, func(ctx context.Context, _ []string) ([]admin.Retention, error) {
			return c.admin.Retentions(ctx)
		}, printRetentions),
	}
}

func printRetentions(w io.Writer, all []admin.Retention) {
	if len(all) == 0 {
		fmt.Fprintln(w, "nothing is retained; set retain-age or retain-bytes in a rule of the policy")
		return
	}
	t := newTable(w, "PATTERN", "RETAIN-AGE", "RETAIN-BYTES", "MESSAGES", "BYTES", "OLDEST", "SEQUENCES")
	for _, r := range all {
		oldest, seqs := "-", cmp.Or(r.Error, "-")
		if age, err := time.ParseDuration(r.OldestAge); err == nil {
			oldest, seqs = model.FormatDuration(age.Round(time.Second)), fmt.Sprintf("%d-%d", r.FirstSeq, r.LastSeq)
		}
		t.row(r.Pattern, cmp.Or(r.RetainAge, "none"), model.Bytes.Format(r.RetainBytes), human.Count(r.Messages),
			config.FormatSize(int64(r.Bytes)), oldest, seqs)
	}
	t.flush()
}
