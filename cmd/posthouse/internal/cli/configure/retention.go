package configure

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"time"

	"github.com/spf13/cobra"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/command"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/output"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/config"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/human"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/admin"
)

func newPolicyRetention(env *command.Env) *cobra.Command {
	return &cobra.Command{
		Use:     "retention",
		Short:   "List the messages that are retained for replay",
		Long:    `List each rule with retain-age or retain-bytes, and what it retains now.`,
		Example: "  posthouse policy retention",
		Args:    cobra.NoArgs,
		RunE: command.RunAndPrint(env, func(ctx context.Context, _ []string) ([]admin.Retention, error) {
			return env.Admin.Retentions(ctx)
		}, printRetentions),
	}
}

func printRetentions(w io.Writer, all []admin.Retention) {
	if len(all) == 0 {
		fmt.Fprintln(w, "nothing is retained; set retain-age or retain-bytes in a rule of the policy")
		return
	}
	t := output.NewTable(w, "PATTERN", "RETAIN-AGE", "RETAIN-BYTES", "MESSAGES", "BYTES", "OLDEST", "SEQ RANGE")
	for _, r := range all {
		oldest, seqs := "-", cmp.Or(r.Error, "-")
		if age, err := time.ParseDuration(r.OldestAge); err == nil {
			oldest, seqs = model.FormatDuration(age.Round(time.Second)), fmt.Sprintf("%d-%d", r.FirstSeq, r.LastSeq)
		}
		t.Row(r.Pattern, cmp.Or(r.RetainAge, "none"), cmp.Or(model.Bytes.FormatLimit(r.RetainBytes), "none"), human.Count(r.Messages),
			config.FormatSize(int64(r.Bytes)), oldest, seqs)
	}
	t.Flush()
}
