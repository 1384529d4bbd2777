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
	"github.com/posthouse/posthouse/raft"
	"github.com/posthouse/posthouse/waypoint"
)

func newClusterRecover(env *command.Env) *cobra.Command {
	var allowIncomplete, allowStale bool
	cmd := &cobra.Command{
		Use:   "recover",
		Short: "Make one surviving data directory a working cluster again",
		Long: `Make this node's data directory the only copy of the cluster, after the data of a quorum has been lost for good.
Stop the node, and run the command on its machine with the configuration that serve uses.

This is a last resort. Messages that only the lost nodes had are gone, and the other members' old data directories can
never be used again. If those nodes are only down, start them instead.

The command first verifies the directory, contacts the other members, and shows what may be lost. If several directories
have survived, compare them with --dry-run, and recover exactly one. Then start the node, and start the other members
with empty data directories. An interrupted recovery must be repeated before the node can start.`,
		Example: `  posthouse cluster recover --config /etc/posthouse/posthouse.yaml --dry-run
  posthouse cluster recover --config /etc/posthouse/posthouse.yaml`,
		Args: cobra.NoArgs,
	}
	confirm := command.NewConfirmation(cmd)
	cmd.Flags().Lookup("dry-run").Usage = "only show what the directory holds and what may be lost; fails if a recovery would be refused"
	cmd.Flags().BoolVar(&allowIncomplete, "allow-incomplete", false,
		"go on although a group is damaged, empty or partly copied here; a damaged shard loses all its messages")
	cmd.Flags().BoolVar(&allowStale, "allow-stale", false, "go on although a running member has a newer copy, whose additional messages are lost")
	offline.UseNodeConfig(cmd, func(cmd *cobra.Command, _ []string, n offline.Node) error {
		progress := &recoveryProgress{w: cmd.ErrOrStderr()}
		recovery := node.Recovery{Config: n.Config, Log: n.Log, Fatal: n.Fatal, Verifying: progress.verifying, Applying: progress.applying}
		found, err := recovery.Preview(cmd.Context())
		if progress.finish(); err != nil {
			return err
		}
		result := newRecoveryResult(n, found, allowIncomplete, allowStale)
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
		result.Contents, err = recovery.Run(cmd.Context(), found)
		if progress.finish(); err != nil {
			return err
		}
		result.Recovered = true
		return output.Print(env.Out, result, printRecovered)
	})
	return cmd
}

// recoveryResult is the output of cluster recover.
type recoveryResult struct {
	Cluster   string                  `json:"cluster"`
	Node      string                  `json:"node"`
	Data      string                  `json:"data"`
	Groups    []recoveryGroup         `json:"groups"`
	Members   []recoveryMember        `json:"members,omitempty"` // the other members
	Contents  waypoint.RecoveryReport `json:"contents"`
	Warnings  []string                `json:"warnings,omitempty"`
	Refused   string                  `json:"refused,omitempty"` // why the command does not recover this directory
	Recovered bool                    `json:"recovered"`
}

type recoveryGroup struct {
	Name      string    `json:"name"`
	State     string    `json:"state"` // intact, incomplete, empty or damaged
	LastIndex uint64    `json:"lastIndex"`
	LastWrite time.Time `json:"lastWrite,omitzero"`
	// Missing is the number of later entries that MissingOn is known to have committed. There may be more.
	Missing   uint64 `json:"knownMissing"`
	MissingOn string `json:"knownMissingOn,omitempty"`
}

type recoveryMember struct {
	Name  string `json:"name"`
	State string `json:"state"` // unreachable, empty, has-data, running or other-cluster
	Error string `json:"error,omitempty"`
}

func groupName(id uint32) string {
	if id == waypoint.MetaGroup {
		return "meta"
	}
	return fmt.Sprint("shard ", id)
}

func newRecoveryResult(n offline.Node, p node.RecoveryPreview, allowIncomplete, allowStale bool) recoveryResult {
	r := recoveryResult{Cluster: n.Config.Cluster.ID, Node: n.Config.Node, Data: n.Config.Data, Contents: p.Report, Refused: p.Objection}
	if p.Interrupted {
		r.warn("an earlier recovery of this directory was interrupted, and may have changed the indexes and times above")
	}
	if p.Excluded != "" {
		r.warn("this directory is out of date, so use it only if no current member has survived: %s", p.Excluded)
	}
	var incomplete []string
	for _, a := range p.Replicas {
		if g := r.addGroup(a); g.State != "intact" {
			incomplete = append(incomplete, g.Name+" is "+g.State)
		}
	}
	var newer, unreachable []string
	for _, m := range p.Members {
		if r.addMember(m); len(m.Newer) > 0 {
			newer = append(newer, m.Name)
		} else if m.Err != nil {
			unreachable = append(unreachable, m.Name)
		}
	}
	if len(unreachable) > 0 {
		r.warn("NO RESPONSE FROM %s. A member that is only stopped, paused or partitioned still has its data, and may be accepting "+
			"messages. Start or reconnect it instead. Recover only if the data of a quorum is lost for good.", strings.Join(unreachable, ", "))
	}
	if len(newer) > 0 && !allowStale {
		r.Refused = cmp.Or(r.Refused, "there is a newer copy on "+strings.Join(newer, ", ")+"; recover there if you can, "+
			"or pass --allow-stale to accept the loss")
	}
	if len(incomplete) > 0 && !allowIncomplete {
		r.Refused = cmp.Or(r.Refused, strings.Join(incomplete, ", ")+" on this node; use another node or a backup if you can, "+
			"or pass --allow-incomplete to accept the loss")
	}
	return r
}

func (r *recoveryResult) warn(format string, args ...any) {
	r.Warnings = append(r.Warnings, fmt.Sprintf(format, args...))
}

func (r *recoveryResult) addGroup(a raft.ReplicaAssessment) recoveryGroup {
	g := recoveryGroup{Name: groupName(a.Group), State: "intact", LastIndex: a.LastIndex, LastWrite: a.LastWrite.UTC()}
	if a.Committed > a.LastIndex {
		g.Missing = a.Committed - a.LastIndex
		g.MissingOn = a.CommittedBy
	}
	switch {
	case a.Damage != nil && a.Group == waypoint.MetaGroup:
		g.State = "damaged"
		r.warn("meta would lose the recent changes in its log: %v", a.Damage)
	case a.Damage != nil:
		g.State = "damaged"
		r.warn("%s would lose all its messages: %v", g.Name, a.Damage)
	case a.LastIndex == 0:
		g.State = "empty"
	case !a.Voter:
		g.State = "incomplete"
		r.warn("%s was still being copied to this node, or was being removed from it", g.Name)
	}
	r.Groups = append(r.Groups, g)
	return g
}

func (r *recoveryResult) addMember(a raft.MemberAssessment) {
	m := recoveryMember{Name: a.Name, State: "empty"}
	switch {
	case a.Err != nil:
		m.State, m.Error = "unreachable", a.Err.Error()
	case a.Foreign:
		m.State = "other-cluster"
	case a.Removed:
		m.State = "running"
	case a.HasData:
		m.State = "has-data"
	}
	r.Members = append(r.Members, m)
	var newer []string
	for _, id := range a.Newer {
		newer = append(newer, groupName(id))
	}
	if len(newer) > 0 {
		r.warn("node %s has a newer copy of %s; stop it, and compare with --dry-run there", a.Name, strings.Join(newer, ", "))
	}
}

// maxBacklogRows is the number of subscriptions and queues that the text output of cluster recover lists.
const maxBacklogRows = 10

func printRecoveryPreview(w io.Writer, r recoveryResult) {
	fmt.Fprintf(w, "Node %s of cluster %s, data in %s\n\n", r.Node, r.Cluster, r.Data)
	t := output.NewTable(w, "GROUP", "STATE", "LAST INDEX", "LAST WRITE", "KNOWN TO BE MISSING")
	for _, g := range r.Groups {
		var written, missing string
		if !g.LastWrite.IsZero() {
			written = fmt.Sprintf("%s (%s ago)", g.LastWrite.Format("2006-01-02T15:04:05.000Z"), human.Age(max(time.Since(g.LastWrite), 0)))
		}
		if g.Missing > 0 {
			missing = fmt.Sprintf("%s more on %s", human.Count(g.Missing), g.MissingOn)
		}
		t.Row(g.Name, g.State, human.Count(g.LastIndex), written, missing)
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
	printRecoveredContents(w, r.Contents)
	fmt.Fprint(w, `
A recovery from this directory has these consequences:
  - Messages that a shard accepted after its last write here are lost. Every subscriber is notified of a possible gap.
  - Messages that were acknowledged after that time are delivered again.
  - Changes to subscriptions, queues, users, tokens and policies after the last write of meta are undone.
  - The other members' old data directories are fenced, and can never join the cluster again.
`)
	lines := r.Contents.Lines()
	for _, warning := range r.Warnings {
		lines = append(lines, "warning: "+warning)
	}
	if len(lines) > 0 {
		fmt.Fprintln(w)
	}
	for _, line := range lines {
		fmt.Fprintln(w, human.Escape(line))
	}
	if r.Refused != "" {
		fmt.Fprintf(w, "\nThe recovery is refused: %s.\n", r.Refused)
	}
}

func printRecoveredContents(w io.Writer, s waypoint.RecoveryReport) {
	fmt.Fprintf(w, "\nThe recovered cluster would have %s, %s, %s, and %s (%s) to deliver.\n", human.Plural(s.Users, "user"),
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
	bytes   *offline.Progress // nil unless the directory is being verified
	printed time.Time         // the last line about log entries, or the first entry
}

func (p *recoveryProgress) verifying(done, total int64) {
	if p.bytes == nil {
		p.bytes = offline.NewProgress(p.w, "verifying", total)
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
