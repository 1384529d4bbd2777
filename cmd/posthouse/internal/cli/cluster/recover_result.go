package cluster

import (
	"cmp"
	"fmt"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/offline"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/node"
	"github.com/posthouse/posthouse/raft"
	"github.com/posthouse/posthouse/waypoint"
)

// recoveryResult is the output of cluster recover, the command that rebuilds a cluster after the data of a quorum is lost. It
// describes the best surviving copy of each Raft group (meta and the shards), and the state of the other members. Copies come
// from this node's data directory, or from exports (the files that cluster export-shards writes on other members).
// newRecoveryResult also runs the check methods, which decide whether the recovery is refused.
type recoveryResult struct {
	Cluster     string                   `json:"cluster"`
	Node        string                   `json:"node"`
	Data        string                   `json:"data"`
	Groups      []recoveryGroup          `json:"groups"`
	Members     []recoveryMember         `json:"members,omitempty"`  // the other members
	Contents    *waypoint.RecoveryReport `json:"contents,omitempty"` // nil in a preview if groups must first be imported
	ImportBytes int64                    `json:"importBytes,omitempty"`
	Warnings    []string                 `json:"warnings,omitempty"`
	Refused     string                   `json:"refused,omitempty"` // why the command does not recover this directory
	Recovered   bool                     `json:"recovered"`
	Commands    []recoveryCommand        `json:"commands,omitempty"` // the commands that supply the missing exports

	needExport []string // the members whose export is needed, sorted
}

type recoveryCommand struct {
	Node    string `json:"node"` // the node on which to run Command
	Command string `json:"command"`
}

// recoveryGroup describes the best surviving copy of one Raft group. State is one of:
//   - current: the copy is known to have every committed log entry.
//   - intact: the copy is undamaged, but may lack recent entries.
//   - incomplete: the group was still being copied to the node, or was being removed from it.
//   - stale: the group had moved to other nodes, and this copy may be a leftover.
//   - missing, damaged: there is no usable copy.
type recoveryGroup struct {
	Name      string    `json:"name"`
	State     string    `json:"state"`
	Node      string    `json:"copyOf,omitempty"` // the node whose copy the recovery uses
	Holders   []string  `json:"storedOn"`
	LastIndex uint64    `json:"lastIndex"`
	LastWrite time.Time `json:"lastWrite,omitzero"`
	// Missing is a lower bound on the log entries that this copy lacks. It comes from the commit index of the member MissingOn.
	Missing   uint64 `json:"knownMissing"`
	MissingOn string `json:"knownMissingOn,omitempty"`
}

type recoveryMember struct {
	Name  string `json:"name"`
	State string `json:"state"` // exported, lost, unreachable, empty, has-data, running or other-cluster
	Error string `json:"error,omitempty"`
}

func groupName(id uint32) string {
	if id == waypoint.MetaGroup {
		return "meta"
	}
	return fmt.Sprint("shard ", id)
}

func newRecoveryResult(n offline.Node, p node.RecoveryPreview, flags recoveryFlags) recoveryResult {
	r := recoveryResult{Cluster: n.Config.Cluster.ID, Node: n.Config.Node, Data: n.Config.Data, Contents: p.Report, ImportBytes: p.ImportBytes}
	if p.Interrupted {
		r.warn("an earlier recovery of this directory was interrupted")
	}
	if p.Excluded != "" {
		r.warn("this directory is out of date, so use it only if no current member has survived: %s", p.Excluded)
	}
	for _, a := range p.Replicas {
		r.addGroup(a)
	}
	var unreachable []string
	for _, a := range p.Members {
		if m := r.addMember(a, flags); m.State == "unreachable" {
			unreachable = append(unreachable, m.Name)
		}
	}
	if len(unreachable) > 0 {
		r.warn("NO RESPONSE FROM %s. A member that is only stopped, paused or partitioned still has its data, and may be accepting "+
			"messages. Start or reconnect it instead. Recover only if the data of a quorum is lost for good.", strings.Join(unreachable, ", "))
	}
	// The checks that suggest a flag to accept a loss come last, so that the operator first imports every survivor's data.
	r.Refused = cmp.Or(p.RefusalReason, r.checkFlags(flags))
	// Merged means that the recovery depends on several nodes' data: there are imports, or not every member stores every group.
	if r.Refused == "" && p.Merged {
		r.Refused = r.checkExports(p)
	}
	r.Refused = cmp.Or(r.Refused, r.checkStale(p, flags), r.checkMissing(flags), r.checkIncomplete(flags))
	if p.Merged && r.Refused != "" {
		r.Contents = nil // Omit the contents, which would show the shards that have not been imported as empty.
	}
	return r
}

// checkFlags refuses flags that contradict the data. Like the other check methods, it returns the refusal reason, or "".
func (r *recoveryResult) checkFlags(flags recoveryFlags) string {
	for _, name := range flags.lost {
		switch r.memberState(name) {
		case "":
			return fmt.Sprintf("--lost names %q, which is not one of the other members; correct the name", name)
		case "has-data":
			return fmt.Sprintf("--lost names %s, which is running with data; stop it, and export its shards", name)
		}
	}
	for _, id := range flags.giveUp {
		if id < 1 || id >= len(r.Groups) {
			return fmt.Sprintf("--give-up-shard is %d, but the shards are numbered from 1 to %d", id, len(r.Groups)-1)
		}
		if g := r.Groups[id]; g.hasCopy() {
			return fmt.Sprintf("--give-up-shard names shard %d, but the copy of node %s has survived; leave the flag out", id, g.Node)
		}
	}
	return ""
}

// checkExports refuses the recovery if another member may have a better copy of a group, and lists such members in r.needExport.
// The operator must import their exports, or name them in --lost.
func (r *recoveryResult) checkExports(p node.RecoveryPreview) string {
	var groupProblems []string
	for i, a := range p.Replicas {
		// A member that is running with an empty directory must still export, unless --lost names it. Its data may be on a volume
		// that is merely unmounted.
		needExport := slices.DeleteFunc(slices.Clone(a.Unchecked), func(name string) bool { return r.memberState(name) == "lost" })
		if len(needExport) == 0 {
			continue
		}
		r.needExport = append(r.needExport, needExport...)
		g := r.Groups[i]
		state := "is " + g.State
		if g.State == "intact" {
			state = "may be behind"
		}
		groupProblems = append(groupProblems, fmt.Sprintf("%s %s (stored on %s)", g.Name, state, strings.Join(g.Holders, ", ")))
	}
	if len(groupProblems) == 0 {
		return ""
	}
	slices.Sort(r.needExport)
	r.needExport = slices.Compact(r.needExport)
	return fmt.Sprintf("%s; run `posthouse cluster export-shards` on %s and pass the files with --import, "+
		"or name the nodes whose data is gone with --lost", strings.Join(groupProblems, ", "), strings.Join(r.needExport, ", "))
}

func (r *recoveryResult) checkStale(p node.RecoveryPreview, flags recoveryFlags) string {
	const accept = ", or pass --allow-stale to accept the loss"
	var newer, stale []string
	for _, m := range p.Members {
		if len(m.Newer) > 0 {
			newer = append(newer, m.Name)
		}
	}
	for _, g := range r.Groups {
		if g.State == "stale" {
			stale = append(stale, fmt.Sprintf("%s had moved from %s to %s", g.Name, g.Node, strings.Join(g.Holders, ", ")))
		}
	}
	switch {
	case flags.allowStale:
	case len(newer) > 0:
		return "there is a newer copy on " + strings.Join(newer, ", ") + "; recover there if you can" + accept
	case len(p.Outdated) > 0:
		return "these nodes have run again since their export: " + strings.Join(p.Outdated, ", ") +
			"; stop all members, and export their shards again" + accept
	case len(stale) > 0:
		return "only an old copy is left: " + strings.Join(stale, "; ") + "; use a newer backup if you can" + accept
	}
	return ""
}

func (r *recoveryResult) checkMissing(flags recoveryFlags) string {
	var problems, numbers []string
	for id, g := range r.Groups {
		if g.Name != "meta" && !g.hasCopy() && !slices.Contains(flags.giveUp, id) {
			problems = append(problems, fmt.Sprintf("%s is %s (stored on %s)", g.Name, g.State, strings.Join(g.Holders, ", ")))
			numbers = append(numbers, strconv.Itoa(id))
		}
	}
	if len(problems) == 0 {
		return ""
	}
	return fmt.Sprintf("%s; %s, or pass --give-up-shard %s to lose all messages there",
		strings.Join(problems, ", "), betterCopy, strings.Join(numbers, ","))
}

const betterCopy = "import another node's copy (see `posthouse cluster export-shards`) or restore a backup if you can"

func (r *recoveryResult) checkIncomplete(flags recoveryFlags) string {
	var problems []string
	for _, g := range r.Groups {
		// A lost meta group needs --allow-incomplete instead of --give-up-shard, because the loss is only partial: the recovery
		// rebuilds the subscriptions from the shards.
		lacksMeta := g.Name == "meta" && !g.hasCopy()
		if lacksMeta || g.State == "incomplete" {
			problems = append(problems, g.Name+" is "+g.State)
		}
	}
	if len(problems) == 0 || flags.allowIncomplete {
		return ""
	}
	return fmt.Sprintf("%s; %s, or pass --allow-incomplete to accept the loss", strings.Join(problems, ", "), betterCopy)
}

// addCommands suggests an export command for each member in r.needExport, and a recover command that imports the exported files.
func (r *recoveryResult) addCommands(cmd *cobra.Command, flags recoveryFlags) {
	if len(r.needExport) == 0 {
		return
	}
	option := func(name string) string {
		if !cmd.Flags().Changed(name) {
			return ""
		}
		return " --" + name + " " + shellWord(cmd.Flag(name).Value.String())
	}
	// Guess the other node's --config path from this node's path. If the path contains this node's name, as in node-a.yaml or
	// a/posthouse.yaml, substitute the other node's name.
	namedAfterNode := regexp.MustCompile(`([ /-])` + regexp.QuoteMeta(r.Node) + `([./])`)
	files := slices.Clone(flags.imports)
	for _, name := range r.needExport {
		file := name + ".shards"
		files = append(files, file)
		config := namedAfterNode.ReplaceAllString(option("config"), "${1}"+name+"${2}")
		r.Commands = append(r.Commands, recoveryCommand{Node: name, Command: "posthouse cluster export-shards " + file + config})
	}
	repeat := "posthouse cluster recover" + option("config") + option("data") + option("node")
	for _, file := range files {
		repeat += " --import " + shellWord(file)
	}
	if len(flags.lost) > 0 {
		repeat += " --lost " + strings.Join(flags.lost, ",")
	}
	r.Commands = append(r.Commands, recoveryCommand{Node: r.Node, Command: repeat})
}

var plainWord = regexp.MustCompile(`^[\w./-]+$`)

// shellWord quotes s for a POSIX shell, if that is necessary.
func shellWord(s string) string {
	if plainWord.MatchString(s) {
		return s
	}
	return "'" + strings.ReplaceAll(s, "'", `'\''`) + "'"
}

func (g recoveryGroup) hasCopy() bool { return g.State != "missing" && g.State != "damaged" }

// memberState returns the state of the named member, or "" if the name is unknown or is this node's own name.
func (r *recoveryResult) memberState(name string) string {
	for _, m := range r.Members {
		if m.Name == name {
			return m.State
		}
	}
	return ""
}

func (r *recoveryResult) warn(format string, args ...any) {
	r.Warnings = append(r.Warnings, fmt.Sprintf(format, args...))
}

func (r *recoveryResult) addGroup(a raft.ReplicaAssessment) {
	g := recoveryGroup{Name: groupName(a.Group), State: "intact", Node: a.Node, Holders: a.Holders,
		LastIndex: a.LastIndex, LastWrite: a.LastWrite.UTC()}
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
		g.State = "missing"
	case !a.Voter:
		g.State = "incomplete"
		r.warn("%s was still being copied to node %s, or was being removed from it", g.Name, g.Node)
	case a.Stale:
		g.State = "stale"
	case a.Confirmed:
		g.State = "current"
	}
	r.Groups = append(r.Groups, g)
}

func (r *recoveryResult) addMember(a raft.MemberAssessment, flags recoveryFlags) recoveryMember {
	m := recoveryMember{Name: a.Name, State: "empty"}
	switch {
	case a.Exported && !a.HasData:
		m.State = "exported"
	case slices.Contains(flags.lost, a.Name) && !a.HasData:
		m.State = "lost"
	case a.Err != nil:
		m.State, m.Error = "unreachable", a.Err.Error()
	case a.OtherFormation:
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
	return m
}
