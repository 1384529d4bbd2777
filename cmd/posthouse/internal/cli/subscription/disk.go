package subscription

import (
	"context"
	"fmt"
	"io"

	"github.com/spf13/cobra"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/command"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/output"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/config"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/human"
	"github.com/posthouse/posthouse/waypoint/admin"
)

func newDisk(env *command.Env) *cobra.Command {
	var req admin.DiskUseRequest
	cmd := &cobra.Command{
		Use:   "disk",
		Short: "Show which subscriptions, histories and users use the disk",
		Long: `Show the members' volumes, and the subscriptions, queues, histories and users that keep the most bytes on them.

A member stores each message once, and frees it only when nothing keeps it any more. But the message counts in full for every
subscription and history that keeps it, so the sizes can add up to more than STORED. A user's subscriptions count a backlog
once if they have the same address and selector. $operator stands for the queues that no user has created, and $retention
for the histories.

STORED is the disk space of the member's replicas. It includes indexes, and deleted messages whose space is not reclaimed yet.`,
		Example: "  posthouse disk\n  posthouse disk --limit 100 --output json",
		Args:    cobra.NoArgs,
		RunE: command.RunAndPrint(env, func(ctx context.Context, _ []string) (admin.DiskUse, error) {
			return env.Admin.DiskUse(ctx, req)
		}, printDiskUse),
	}
	cmd.Flags().Uint64Var(&req.Limit, "limit", 20, "the most backlogs and users to list, up to 500")
	return cmd
}

func printDiskUse(w io.Writer, use admin.DiskUse) {
	size := func(bytes uint64) string { return config.FormatSize(int64(bytes)) }
	t := output.NewTable(w, "NODE", "VOLUME", "FREE", "STORED")
	for _, v := range use.Volumes {
		if v.Size == 0 {
			t.Row(v.Node, "?", "?", "?")
		} else {
			t.Row(v.Node, config.FormatSize(v.Size), config.FormatSize(v.Free), config.FormatSize(v.Stored))
		}
	}
	t.Flush()
	fmt.Fprintln(w)
	defer printIncomplete(w, use.Incomplete)
	if use.BacklogCount == 0 {
		fmt.Fprintln(w, "found no subscription, queue or history that keeps a message")
		return
	}
	t = output.NewTable(w, "NAME", "TYPE", "OWNER", "SIZE", "OF IT RECOVERABLE")
	for _, b := range use.Backlogs {
		t.Row(nameText(b.BacklogName), b.Type, b.Owner, size(b.Bytes), size(b.RecoverableBytes))
	}
	t.Flush()
	fmt.Fprintf(w, "total: %s in %s; a shared message is stored once, but counts for each backlog that keeps it\n\n",
		size(use.BacklogBytes), human.Plural(use.BacklogCount, "backlog"))
	t = output.NewTable(w, "USER", "SIZE")
	for _, u := range use.Users {
		t.Row(u.Name, size(u.Bytes))
	}
	t.Flush()
}

func nameText(n admin.BacklogName) string {
	if n.Deleted {
		return n.Name + " (deleted)"
	}
	return n.Name
}

func printIncomplete(w io.Writer, reasons []string) {
	for _, reason := range reasons {
		fmt.Fprintln(w, "warning:", human.Escape(reason))
	}
}
