package cluster

import (
	"cmp"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/command"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/offline"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/output"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/human"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/node"
	"github.com/posthouse/posthouse/waypoint"
)

func newClusterRecover(env *command.Env) *cobra.Command {
	var flags recoveryFlags
	cmd := &cobra.Command{
		Use:   "recover",
		Short: "Rebuild a cluster from surviving data directories after losing the quorum",
		Long: `Rebuild the cluster from this node's data directory, when so many members have lost their data that the quorum is gone. Stop
the node, and run the command on the node's machine, with the same configuration as "posthouse serve".

This is a last resort for disaster recovery. Messages that only the lost nodes stored are gone, and the old data directories
of the other members can never be used again. If the other members are only down, start them instead.

The command first verifies the data directory, contacts the other members, and shows what may be lost.

If several data directories have survived, stop all members, run "posthouse cluster export-shards" on the other survivors,
and pass the resulting files with --import. The command then uses the newest copy of each shard. If the cluster uses
cluster.replicas, you must import these files, because no member stores every shard. This node's volume must have room for
all shards.

Recover exactly one node. Then start that node, and start the other members with empty data directories. If a recovery is
interrupted, you must repeat it before the node can start.`,
		Example: `  posthouse cluster recover --config /etc/posthouse/posthouse.yaml --dry-run
  posthouse cluster recover --config /etc/posthouse/posthouse.yaml
  posthouse cluster recover --config /etc/posthouse/posthouse.yaml --import b.shards --import c.shards --lost d,e`,
		Args: cobra.NoArgs,
	}
	confirm := command.NewConfirmation(cmd)
	cmd.Flags().Lookup("dry-run").Usage = "only show what the directory holds and what may be lost; fails if a recovery would be refused"
	flags.add(cmd)
	offline.UseNodeConfig(cmd, func(cmd *cobra.Command, _ []string, n offline.Node) error {
		progress := &recoveryProgress{w: cmd.ErrOrStderr()}
		recovery := newRecovery(n, progress)
		for _, path := range flags.imports {
			f, err := node.OpenShardFile(path)
			if err != nil {
				return fmt.Errorf("--import: %w", err)
			}
			defer f.Close()
			recovery.Imports = append(recovery.Imports, f)
		}
		found, err := recovery.Preview(cmd.Context())
		if progress.finish(); err != nil {
			return err
		}
		result := newRecoveryResult(n, found, flags)
		result.addCommands(cmd, flags)
		if confirm.DryRun || result.Refused != "" {
			if err := output.Print(env.Out, result, printRecoveryPreview); err != nil || result.Refused == "" {
				return err
			}
			return errors.New("nothing was changed: " + result.Refused)
		}
		if env.Out.Format == "text" {
			printRecoveryPreview(env.Out.Stdout, result)
		} else if !confirm.Yes {
			printRecoveryPreview(cmd.ErrOrStderr(), result)
		}
		loss := fmt.Sprintf("recovers cluster %s from node %s, and discards what only the other members have", result.Cluster, result.Node)
		if ok, err := confirm.Proceed(func() (command.Preview, error) { return env.PreviewLosses(loss), nil }); !ok {
			return err
		}
		report, err := recovery.Run(cmd.Context(), found)
		if progress.finish(); err != nil {
			return err
		}
		result.Recovered = true
		result.Contents = &report
		return output.Print(env.Out, result, func(w io.Writer, r recoveryResult) {
			if found.Report == nil {
				// The preview could not show the contents, because the groups had not been imported yet.
				printRecoveredContents(w, "has", report)
				printNotes(w, report.Lines())
			}
			printRecovered(w, r)
		})
	})
	return cmd
}

// recoveryFlags holds the files that other surviving members have exported, and the losses that the operator accepts.
type recoveryFlags struct {
	imports, lost               []string
	giveUp                      []int
	allowIncomplete, allowStale bool
}

func (f *recoveryFlags) add(cmd *cobra.Command) {
	set := cmd.Flags()
	set.StringArrayVar(&f.imports, "import", nil, "a `FILE` that \"cluster export-shards\" wrote on another surviving member (repeatable)")
	set.StringSliceVar(&f.lost, "lost", nil, "the `NODES` whose data is permanently lost, so that there is no file to import from them")
	set.IntSliceVar(&f.giveUp, "give-up-shard", nil, "the `NUMBERS` of shards that have no undamaged copy; all their messages are lost")
	set.BoolVar(&f.allowIncomplete, "allow-incomplete", false, "continue even if a group has only a partial copy, or meta is damaged or missing")
	set.BoolVar(&f.allowStale, "allow-stale", false, "continue even if a newer copy existed; messages that only that copy had are lost")
}

func newRecovery(n offline.Node, progress *recoveryProgress) node.Recovery {
	return node.Recovery{Config: n.Config, Log: n.Log, Fatal: n.Fatal, Progress: progress.set, Applying: progress.applying}
}

// maxBacklogRows is the number of subscriptions and queues that the text output of cluster recover lists.
const maxBacklogRows = 10

func printRecoveryPreview(w io.Writer, r recoveryResult) {
	fmt.Fprintf(w, "Node %s of cluster %s, data in %s\n\n", r.Node, r.Cluster, r.Data)
	t := output.NewTable(w, "GROUP", "STATE", "COPY OF", "STORED ON", "LAST INDEX", "LAST WRITE", "KNOWN TO BE MISSING")
	for _, g := range r.Groups {
		var written, missing string
		if !g.LastWrite.IsZero() {
			written = fmt.Sprintf("%s (%s ago)", g.LastWrite.Format("2006-01-02T15:04:05.000Z"), human.Age(max(time.Since(g.LastWrite), 0)))
		}
		if g.Missing > 0 {
			missing = fmt.Sprintf("%s more on %s", human.Count(g.Missing), g.MissingOn)
		}
		t.Row(g.Name, g.State, g.Node, strings.Join(g.Holders, ","), human.Count(g.LastIndex), written, missing)
	}
	t.Flush()
	if len(r.Members) > 0 {
		fmt.Fprintln(w)
		t = output.NewTable(w, "MEMBER", "STATE", "ERROR")
		for _, m := range r.Members {
			t.Row(m.Name, m.State, m.Error)
		}
		t.Flush()
	}
	var lines []string
	if r.Contents != nil {
		printRecoveredContents(w, "would have", *r.Contents)
		lines = r.Contents.Lines()
	} else if r.ImportBytes > 0 {
		fmt.Fprintf(w, "\nThe recovery would import %s. It lists the backlogs and the repairs afterwards.\n", output.Size(r.ImportBytes))
	}
	fmt.Fprint(w, `
A recovery from this directory has these consequences:
  - Messages that a shard accepted after its last write above are lost. Every subscriber is notified of a possible gap.
  - Messages that were acknowledged after that time are delivered again.
  - Changes to subscriptions, queues, users, tokens and policies after the last write of meta are undone.
  - The other members' old data directories are fenced, and can never join the cluster again.
`)
	for _, warning := range r.Warnings {
		lines = append(lines, "warning: "+warning)
	}
	printNotes(w, lines)
	if r.Refused != "" {
		fmt.Fprintf(w, "\nThe recovery is refused: %s.\n", human.Escape(r.Refused))
	}
	if len(r.Commands) > 0 {
		fmt.Fprint(w, "\nStop all members. Export on each of these nodes that has its data, with its own configuration, and copy the\n"+
			"files here. For a node whose data is lost for good, replace its --import with --lost NODE.\n")
	}
	for _, c := range r.Commands {
		fmt.Fprintln(w, human.Escape(fmt.Sprintf("  on %s: %s", c.Node, c.Command)))
	}
}

func printNotes(w io.Writer, lines []string) {
	if len(lines) > 0 {
		fmt.Fprintln(w)
	}
	for _, line := range lines {
		fmt.Fprintln(w, human.Escape(line))
	}
}

func printRecoveredContents(w io.Writer, verb string, s waypoint.RecoveryReport) {
	fmt.Fprintf(w, "\nThe recovered cluster %s %s, %s, %s, and %s (%s) to deliver.\n", verb, human.Plural(s.Users, "user"),
		human.Plural(s.Subscriptions, "subscription"), human.Plural(s.Queues, "queue"), human.Plural(s.Messages, "message"),
		output.Size(int64(s.Bytes)))
	backlogs := slices.SortedStableFunc(slices.Values(s.Backlogs), func(a, b waypoint.Backlog) int {
		return cmp.Or(cmp.Compare(b.Messages, a.Messages), cmp.Compare(a.Name, b.Name))
	})
	if len(backlogs) == 0 {
		return
	}
	fmt.Fprintln(w)
	t := output.NewTable(w, "NAME", "ADDRESS", "BACKLOG", "SIZE")
	for _, b := range backlogs[:min(len(backlogs), maxBacklogRows)] {
		t.Row(b.Name, b.Address, human.Count(b.Messages), output.Size(int64(b.Bytes)))
	}
	t.Flush()
	if more := len(backlogs) - maxBacklogRows; more > 0 {
		fmt.Fprintf(w, "and %s more; --output json lists all\n", human.Count(more))
	}
}

func printRecovered(w io.Writer, r recoveryResult) {
	fmt.Fprintf(w, "\nRecovered cluster %s from node %s. Next:\n", r.Cluster, r.Node)
	fmt.Fprintln(w, "  1. Start this node. It serves after four seconds, with a single copy.")
	if len(r.Members) == 0 {
		return
	}
	var names []string
	for _, m := range r.Members {
		names = append(names, m.Name)
	}
	fmt.Fprintf(w, `  2. Start %s with empty data directories. Nodes that are already running empty join by themselves.
     Do not run this command on them. Use "posthouse cluster replace" or "remove" for a machine that will not return.
  3. Wait until "posthouse cluster status" succeeds, and then take a backup.
`, strings.Join(names, ", "))
}

// recoveryProgress shows the step that a recovery is working on.
type recoveryProgress struct {
	w       io.Writer
	step    string            // the current step, if it counts bytes
	bytes   *offline.Progress // the progress display of that step, or nil
	printed time.Time         // when applying the logs began, or was last reported
}

func (p *recoveryProgress) set(step string, done, total int64) {
	if p.step != step {
		p.finish()
		p.step = step
		p.bytes = offline.NewProgress(p.w, step, total)
	}
	p.bytes.Set(done)
}

func (p *recoveryProgress) applying(done, total uint64) {
	if p.printed.IsZero() {
		p.finish()
		p.printed = time.Now()
	} else if time.Since(p.printed) >= offline.ProgressLineInterval {
		p.printed = time.Now()
		fmt.Fprintf(p.w, "applying the logs: %s of %s entries\n", human.Count(done), human.Count(total))
	}
}

func (p *recoveryProgress) finish() {
	if p.bytes != nil {
		p.bytes.Finish()
	}
	*p = recoveryProgress{w: p.w}
}
