package cluster

import (
	"cmp"
	"fmt"
	"net"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"github.com/spf13/cobra"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/command"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/exit"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/human"
	"github.com/posthouse/posthouse/waypoint/admin"
)

const (
	addressHelp = `HOST alone means the ports 7100 (Raft) and 7101 (router). For other ports, write NAME=HOST:RAFT-PORT:ROUTER-PORT.`
	changeHelp  = `The command shows the progress until the change has finished. If you interrupt the command, the cluster continues the
change, and you can run the command again to keep watching. The change needs a quorum. If the quorum is lost, see
"posthouse cluster recover --help".`
)

func newMemberCommands(env *command.Env) []*cobra.Command {
	return []*cobra.Command{
		newClusterAdd(env), newClusterRemove(env), newClusterReplace(env), newClusterDrain(env), newClusterResume(env), newClusterRebalance(env),
	}
}

func newClusterAdd(env *command.Env) *cobra.Command {
	return changeCommand(env, &cobra.Command{
		Use:   "add NAME=HOST...",
		Short: "Add members to the cluster",
		Long: `Add nodes to the cluster. First start each new node with an empty data directory, and with a cluster.nodes setting that
lists the current members and the new node. The new node receives a copy of its shards, and then becomes a voter.

By default, every member stores every shard. Three members then tolerate one failure and five tolerate two, but additional
members add no capacity. After "posthouse cluster rebalance --replicas 3", new members take over replicas from the other
members instead. New members then add capacity, and the cluster tolerates one failure.

` + addressHelp,
		Example: `  posthouse cluster add d=10.0.0.4 e=10.0.0.5
  posthouse cluster add d=localhost:7130:7131 --dry-run`,
		Args: cobra.MinimumNArgs(1),
	}, func(args []string) (change memberChange, err error) {
		for _, arg := range args {
			p, err := parsePeer(arg)
			if err != nil {
				return change, err
			}
			change.Add = append(change.Add, p)
		}
		return change, nil
	})
}

func newClusterRemove(env *command.Env) *cobra.Command {
	return changeCommand(env, &cobra.Command{
		Use:     "remove NAME...",
		Aliases: []string{"rm"},
		Short:   "Remove members from the cluster",
		Long: `Remove members, whether they are running or not. A running member first hands over the leadership of its Raft groups, and
disconnects its clients. If the remaining members lack some of its shards, those replicas move to the remaining members, one
at a time. The removed node then exits with code 78, and keeps the files of the replicas that have not moved. It can rejoin
the cluster only with an empty data directory.

The command shows how many failures the cluster tolerates before and after the removal, and asks for confirmation. It
refuses a removal that would cost the cluster its quorum.`,
		Example: `  posthouse cluster remove d e --dry-run
  posthouse cluster remove d e`,
		Args: cobra.MinimumNArgs(1),
	}, func(args []string) (change memberChange, err error) {
		change.Remove = args
		return change, nil
	})
}

func newClusterReplace(env *command.Env) *cobra.Command {
	return changeCommand(env, &cobra.Command{
		Use:   "replace {OLD NEW=HOST | NAME=HOST | NAME}",
		Short: "Replace a member, its address or its disk",
		Long: `Replace a member, in one of three ways:

  OLD NEW=HOST  Add NEW and remove OLD in one change. Start NEW first, as for "add". If OLD is running, it remains a voter
                until NEW becomes a voter, so the cluster tolerates as many failures as before.
  NAME=HOST     Move a member to another address. First stop the member, and put the new address in its own cluster.nodes.
                Then start it at the new address, with either its old data directory or an empty one.
  NAME          Give a member an empty data directory at the same address. The command checks that this is safe, and
                lists the steps. If the member is not healthy, the command waits until the data has been copied.

` + addressHelp,
		Example: `  posthouse cluster replace c d=10.0.0.4
  posthouse cluster replace c=10.0.0.4
  posthouse cluster replace c`,
		Args: cobra.RangeArgs(1, 2),
	}, func(args []string) (change memberChange, err error) {
		if len(args) == 1 && !strings.Contains(args[0], "=") {
			return memberChange{newDisk: args[0]}, nil
		}
		p, err := parsePeer(args[len(args)-1])
		if len(args) == 1 || args[0] == p.Name {
			change.Move = []admin.Peer{p}
		} else {
			change.Add = []admin.Peer{p}
			change.Remove = args[:1]
		}
		return change, err
	})
}

func newClusterDrain(env *command.Env) *cobra.Command {
	return changeCommand(env, &cobra.Command{
		Use:   "drain NAME",
		Short: "Move leaders and clients away from a member",
		Long: `Prepare a member for maintenance. The member hands over the leadership of its Raft groups, gives its clients up to
amqp.drain to finish their work, disconnects them, and refuses new clients. Its /readyz check fails, so that load
balancers avoid it. A drained member still stores data and votes.

The member stays drained, even after a restart, until you run "posthouse cluster resume".`,
		Example: "  posthouse cluster drain b",
		Args:    cobra.ExactArgs(1),
	}, func(args []string) (change memberChange, err error) {
		change.Drain = args
		return change, nil
	})
}

func newClusterResume(env *command.Env) *cobra.Command {
	return changeCommand(env, &cobra.Command{
		Use:     "resume NAME",
		Short:   "Return a drained member to service",
		Long:    "Let a drained member accept clients and lead Raft groups again.",
		Example: "  posthouse cluster resume b",
		Args:    cobra.ExactArgs(1),
	}, func(args []string) (change memberChange, err error) {
		change.Resume = args
		change.Rebalance = true
		return change, nil
	})
}

func newClusterRebalance(env *command.Env) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "rebalance",
		Short: "Spread the replicas and the leaders over the members",
		Long: `Spread the shards' replicas evenly over the members and their zones, and move the leadership of each Raft group to the
group's preferred member. Replicas move one at a time, and an old replica is deleted only after the new replica has become a
voter. Client connections do not move.

--replicas sets how many members store each shard. With 3 replicas, the cluster tolerates one failure, however many members
it has. With 5 replicas, it tolerates two. With 0, every member stores every shard. The command asks for confirmation before
it lowers the number of replicas or the number of failures that the cluster tolerates.

You need this command only to change --replicas, or after you have changed a member's zone. "add" and "remove" already
spread the replicas, and the cluster spreads the leaders automatically after ten seconds.`,
		Example: `  posthouse cluster rebalance --replicas 3 --dry-run
  posthouse cluster rebalance --replicas 3
  posthouse cluster rebalance`,
		Args: cobra.NoArgs,
	}
	replicas := cmd.Flags().Int("replicas", 0, "store each shard on this many members: 3, 5, or 0 for all (default: no change)")
	return changeCommand(env, cmd, func([]string) (change memberChange, err error) {
		change.Rebalance = true
		if !slices.Contains([]int{0, 3, 5}, *replicas) {
			return change, exit.Usagef("--replicas is %d; use 3 or 5, or 0 to store every shard on every member", *replicas)
		}
		if cmd.Flags().Changed("replicas") {
			change.Replicas = replicas
		}
		return change, nil
	})
}

var peerAddress = regexp.MustCompile(`^(\[[^]]*]|[^:]*):(\d+):(\d+)$`)

// parsePeer parses NAME=HOST or NAME=HOST:RAFT-PORT:ROUTER-PORT.
func parsePeer(text string) (admin.Peer, error) {
	name, host, ok := strings.Cut(text, "=")
	ports := []string{strconv.Itoa(portRaft), strconv.Itoa(portRouter)}
	if m := peerAddress.FindStringSubmatch(host); m != nil && net.ParseIP(host) == nil {
		host, ports = m[1], m[2:]
	}
	if ip := net.ParseIP(strings.Trim(host, "[]")); ip != nil {
		host = ip.String()
	}
	if !ok || checkHost(text, host) != nil {
		return admin.Peer{}, exit.Usagef("%q is neither NAME=HOST nor NAME=HOST:RAFT-PORT:ROUTER-PORT; for example d=10.0.0.4 or "+
			"d=10.0.0.4:7100:7101", text)
	}
	for _, port := range ports {
		if n, err := strconv.ParseUint(port, 10, 16); err != nil || n == 0 || ports[0] == ports[1] {
			return admin.Peer{}, exit.Usagef("%s: the ports must be two different numbers from 1 to 65535", text)
		}
	}
	host = strings.ToLower(host)
	peer := admin.Peer{Name: name, Raft: net.JoinHostPort(host, ports[0]), Router: net.JoinHostPort(host, ports[1])}
	return peer, command.CheckName(text, name)
}

// memberChange is the change that a command line asks for.
type memberChange struct {
	admin.ChangeMembersRequest
	newDisk  string // For `replace NAME`, newDisk is the member that gets an empty data directory. ChangeMembersRequest is then empty.
	hasMoves bool   // the dry run has found replicas to move
}

func (m memberChange) resizes() bool { return len(m.Add)+len(m.Remove) > 0 }

// placesShards reports whether the change can move replicas between members. If so, the command waits for all moves, including
// moves that an earlier change started. If not, the command waits for no moves.
func (m memberChange) placesShards() bool { return m.resizes() || (m.Rebalance && len(m.Resume) == 0) }

// arriving returns the members that must be healthy voters when the change has finished.
func (m memberChange) arriving() []string {
	if m.newDisk != "" {
		return []string{m.newDisk}
	}
	return peerNames(slices.Concat(m.Add, m.Move))
}

func peerNames(peers []admin.Peer) (names []string) {
	for _, p := range peers {
		names = append(names, p.Name)
	}
	return names
}

// describe returns the change as a phrase, such as "add d and remove c". If done is set, the verbs are in the past tense.
func (m memberChange) describe(done bool) string {
	var parts []string
	part := func(verb, past string, objects ...string) {
		if done {
			verb = past
		}
		if len(objects) > 0 {
			parts = append(parts, verb+" "+strings.Join(objects, ", "))
		}
	}
	part("add", "added", peerNames(m.Add)...)
	for _, p := range m.Move {
		part("move", "moved", p.Name+" to "+p.Raft)
	}
	part("remove", "removed", m.Remove...)
	part("drain", "drained", m.Drain...)
	part("resume", "resumed", m.Resume...)
	switch {
	case len(parts) > 0:
	case m.Replicas != nil:
		part("place", "placed", "each shard on "+replicasName(*m.Replicas)+" members")
	case m.hasMoves:
		part("rebalance", "rebalanced", "the replicas and the leaders")
	default:
		part("rebalance", "rebalanced", "the leaders")
	}
	return strings.Join(parts, " and ")
}

// nextSteps returns what the operator still has to do after the cluster has accepted or finished the change.
func (m memberChange) nextSteps(members []admin.Peer, finished bool) (steps []string) {
	for _, name := range m.Drain {
		steps = append(steps, "When the maintenance is done, run `posthouse cluster resume "+name+"`.")
	}
	if len(m.Add)+len(m.Move)+len(m.Remove) == 0 {
		return steps
	}
	if len(m.Remove) > 0 && !finished {
		steps = append(steps, keepRunning(m.Remove))
	} else if len(m.Remove) > 0 {
		steps = append(steps, fmt.Sprintf("Disable the service of %s. A removed node exits with 78, and you can delete its data directory.",
			strings.Join(m.Remove, ", ")))
	}
	list := "Required: set cluster.nodes in each member's configuration to this list, because a member that starts with an\n" +
		"  old list and an empty data directory may form a separate cluster. `posthouse cluster status` shows a warning for\n" +
		"  each member until it restarts with the new list. That restart can wait." + nodeList(members)
	return append(steps, list,
		"Update the clients' URLs, load balancers and your contexts (`posthouse context ls`).",
		"On routers and edges that connect to the cluster, update connectors.")
}

func keepRunning(leaving []string) string {
	return fmt.Sprintf("Do not stop %s or delete any data yet: the cluster may still need that copy. A removed node exits with 78 "+
		"by itself\n  when the change has finished, and `posthouse cluster status` then no longer lists it.", strings.Join(leaving, ", "))
}

// nodeList formats members as the value of cluster.nodes, with a newline before each member.
func nodeList(members []admin.Peer) (list string) {
	for _, p := range members {
		list += fmt.Sprintf("\n    - {name: %q, raft: %q, router: %q}", p.Name, p.Raft, p.Router)
	}
	return list
}

// warnings returns the side effects that the change would have. view is the cluster's current status.
func (m memberChange) warnings(view admin.Cluster) (warnings []string) {
	for _, member := range view.Nodes {
		removesOnlyOthers := len(m.Remove) > 0 && !slices.Contains(m.Remove, member.Name)
		if removesOnlyOthers && member.State == admin.MemberLeaving {
			warnings = append(warnings, fmt.Sprintf("%s is already leaving, and goes too; this change does not bring it back", member.Name))
		}
		// An arriving member is already in the view if the operator repeats the command. The progress report covers that member.
		isArriving := slices.Contains(m.arriving(), member.Name)
		if removesOnlyOthers && member.State.Failed() && !isArriving {
			warnings = append(warnings, fmt.Sprintf("%s is %s, and remains a member; consider repairing it first", member.Name, member.State))
		}
	}
	for _, g := range view.Groups {
		isAffected := slices.ContainsFunc(m.Drain, g.PlacedOn)
		if isAffected && !m.canHandOver(view, g) {
			warnings = append(warnings, fmt.Sprintf("the other members that store %s are drained or down, so a drained one leads it", g.Name))
		}
	}
	return warnings
}

// checkNewDisk returns an error if any group would lose its quorum when the named member loses its data.
func checkNewDisk(view admin.Cluster, name string) error {
	member, ok := view.Member(name)
	if !ok {
		return fmt.Errorf("%s is not a member; `posthouse cluster status` lists the members", name)
	}
	problems := strings.Join(admin.Sentences(view.Problems()), "\n")
	isHealthy := func(r admin.Replica) bool {
		// After a member has stopped, its replicas seem live for another second, so also require a response from the member.
		// replicaState returns "" for a healthy voter.
		m, _ := view.Member(r.Node)
		return m.Status != nil && replicaState(r) == ""
	}
	for _, g := range view.Groups {
		if !g.PlacedOn(name) && !slices.Contains(g.Voters, name) {
			continue
		}
		others := 0
		for _, r := range g.Replicas {
			if r.Node != name && isHealthy(r) {
				others++
			}
		}
		if others <= len(g.Voters)/2 {
			advice := fmt.Sprintf("add a node in its place with `posthouse cluster replace %s NEW=HOST`", name)
			return fmt.Errorf("do not empty the data directory of %s: without it, %s has %d of its %s, which is not a quorum\n%s",
				name, g.Name, others, human.Plural(len(g.Voters), "voter"), cmp.Or(problems, advice))
		}
		// Counting the other voters is not enough, because they may have full disks, or may be unable to reach each other. So
		// also refuse to empty a healthy voter if the group reports that it tolerates no failure.
		own, isLive := g.LiveReplica(name)
		isHealthyVoter := isLive && isHealthy(own) && member.Disk != "full"
		if isHealthyVoter && g.FailuresTolerated == 0 {
			return fmt.Errorf("do not empty the data directory of %s: %s tolerates no failure at present\n%s", name, g.Name, problems)
		}
	}
	return nil
}

func newDiskSteps(name string, members []admin.Peer) string {
	return fmt.Sprintf(`The other members have a quorum without %s. To replace its data, unless you already have:
  1. Required: make sure that cluster.nodes in the configuration of %[1]s is this list. With an older one, %[1]s may form a
     separate cluster.%[2]s
  2. Stop %[1]s. Move its data directory away, or attach the new disk.
  3. Start %[1]s. The cluster copies the data to it.
`, name, strings.ReplaceAll(nodeList(members), "\n", "\n   "))
}
