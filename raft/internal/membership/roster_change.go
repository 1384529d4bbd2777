package membership

import (
	"errors"
	"fmt"
	"net"
	"reflect"
	"slices"
	"strings"

	"github.com/posthouse/posthouse/storage"
)

// RosterChange is an atomic change to the Roster. Repeating a change that has taken effect is not an error.
type RosterChange struct {
	Add    []Peer   // new members, which must be running with empty data directories
	Move   []Peer   // new addresses of existing members
	Remove []string // members that leave; a live member leaves only after the nodes in Add have become voters
	Drain  []string // members that stop leading
	Resume []string // drained members that may lead again

	Replicas *int // if not nil, the new Roster.Replicas
	// Rebalance spreads the replicas evenly, and then the leaders, without waiting for Config.BalanceStable.
	Rebalance    bool
	Compare      bool   // compares the replicas of every group without waiting for Config.CompareInterval
	FeatureLevel uint32 // if not 0, raises the cluster's feature level to this value
	DryRun       bool   // only checks the change, and returns the Roster that would result
}

// ErrRefused is wrapped by the errors for a RosterChange that is invalid or unsafe. The error text is meant for the operator.
var ErrRefused = errors.New("refused")

// maxMembers is the size of the largest cluster, not counting nodes that are leaving. The size is limited because every member
// votes in RosterGroup, and polls every other member.
const maxMembers = 7

// Apply returns the Roster after a change, which is r itself if the change has no effect. If the change is invalid, or
// unsafe in the cluster's present state, the error wraps ErrRefused. nodes holds the statuses of the members that have
// just responded, the caller's first. probe requests the status of a node at a new address, and may block.
func Apply(r Roster, c RosterChange, nodes []*NodeStatus, probe func(Peer) (*NodeStatus, error)) (Roster, error) {
	k := changeCheck{nodes: nodes, probe: probe}
	return k.apply(r, c)
}

func refuse(format string, args ...any) error {
	return fmt.Errorf("%w: %s", ErrRefused, fmt.Sprintf(format, args...))
}

// changeCheck applies a RosterChange to a Roster, unless the change is invalid or unsafe in the cluster's present state.
type changeCheck struct {
	nodes []*NodeStatus // the members that have just responded, this node first
	probe func(Peer) (*NodeStatus, error)

	next    Roster
	removed []string      // the members that the change makes Leaving
	added   []*NodeStatus // the nodes that the change adds
}

func (k *changeCheck) apply(r Roster, c RosterChange) (Roster, error) {
	k.next = r.next()
	if err := checkNames(c); err != nil {
		return r, err
	}
	// Removals come first, so that an added node can reuse the address of the node that it replaces, and so that the replaced
	// node does not count towards maxMembers.
	steps := []func(RosterChange) error{k.remove, k.move, k.add, k.drain, k.raiseLevel}
	for _, step := range steps {
		if err := step(c); err != nil {
			return r, err
		}
	}
	if err := k.plan(r, c); err != nil {
		return r, err
	}
	if err := k.checkRemovals(); err != nil {
		return r, err
	}
	if err := k.checkService(c); err != nil {
		return r, err
	}
	if c.Rebalance {
		k.next.Rebalanced = k.next.Version
	}
	if c.Compare {
		k.next.Compare = k.next.Version
	}
	if reflect.DeepEqual(k.next, r.next()) {
		return r, nil
	}
	k.next.Groups = k.groups()
	return k.next, nil
}

// checkNames refuses a change with an invalid or repeated node name. A name may occur once in Add, Move and Remove together, and
// once more in Drain and Resume together, so that one change can, for example, drain and remove a node.
func checkNames(c RosterChange) error {
	names := slices.Concat(Names(Roster{Nodes: c.Add}), Names(Roster{Nodes: c.Move}), c.Remove)
	for _, names := range [][]string{names, slices.Concat(c.Drain, c.Resume)} {
		for i, name := range names {
			if !ValidName(name) {
				return refuse("invalid node name %q; use letters, digits, '-', '_' and '.'", name)
			}
			if slices.Contains(names[:i], name) {
				return refuse("duplicate name %s; name each node once", name)
			}
		}
	}
	return nil
}

// groups returns the IDs of the cluster's groups. It merges the Roster's list with the groups that each live member reports,
// because a starting node may not have opened every group.
func (k *changeCheck) groups() []uint32 {
	ids := slices.Clone(k.next.Groups)
	for _, s := range k.nodes {
		ids = append(ids, s.groupIDs()...)
	}
	slices.Sort(ids)
	return slices.Compact(ids)
}

// live returns the status of a member or an added node, or nil if that node has not responded.
func (k *changeCheck) live(name string) *NodeStatus {
	return statusOf(name, slices.Concat(k.nodes, k.added))
}

// member returns the entry of a member in k.next.
func (k *changeCheck) member(name string) (*Peer, error) {
	if i := slices.IndexFunc(k.next.Nodes, func(p Peer) bool { return p.Name == name }); i >= 0 {
		return &k.next.Nodes[i], nil
	}
	return nil, refuse("%s is not a member; the members are %s", name, strings.Join(Names(k.next), ", "))
}

func (k *changeCheck) remove(c RosterChange) error {
	for _, name := range c.Remove {
		if Departing(k.next, name) {
			continue
		}
		p, err := k.member(name)
		if err != nil {
			return err
		}
		p.Leaving = true
		k.removed = append(k.removed, name)
	}
	return nil
}

func (k *changeCheck) move(c RosterChange) error {
	for _, to := range c.Move {
		p, err := k.member(to.Name)
		if err != nil {
			return err
		}
		if p.Address == to.Address && p.Router == to.Router {
			continue
		}
		s, err := k.contact(to)
		if err != nil {
			return err
		}
		// The node at the new address may have this cluster's data, or an empty directory that replaces the old directory.
		if s.Membership.Member() && s.Membership.Formation != k.nodes[0].Membership.Formation {
			return refuseData(to)
		}
		if old := k.live(to.Name); old != nil && old.Self != s.Self {
			return refuse("%s is still running at %s with another data directory; stop it first, or give the new node "+
				"another name", to.Name, p.Address)
		}
		p.Address = to.Address
		p.Router = to.Router
		p.Moved = true
	}
	return nil
}

func (k *changeCheck) add(c RosterChange) error {
	for _, p := range c.Add {
		switch old, exists := k.next.Node(p.Name); {
		case old.Leaving:
			return refuse("%s is still leaving the cluster; wait until it is removed, and add it with an empty data directory", p.Name)
		case exists && len(k.removed) > 0:
			return refuse("%s is already a member, so it cannot replace %s; name a new node, or shrink the cluster with "+
				"`posthouse cluster remove`", p.Name, strings.Join(k.removed, ", "))
		case exists && old.Address == p.Address && old.Router == p.Router:
			// The change repeats an addition that has taken effect.
			continue
		case exists && old.Address == p.Address:
			return refuse("%s is already a member, with the router address %s instead of %s; to change that, run "+
				"`posthouse cluster replace %[1]s=HOST:RAFT-PORT:ROUTER-PORT`", p.Name, old.Router, p.Router)
		case exists:
			return refuse("duplicate name %s: a member at %s has it; choose another name, or replace that member", p.Name, old.Address)
		case len(k.next.staying()) >= maxMembers:
			return refuse("a cluster can have at most %d members; remove one before adding %s", maxMembers, p.Name)
		}
		// New members must be able to reach the existing members, but a single node that does not listen has no address.
		if i := slices.IndexFunc(k.next.Nodes, func(p Peer) bool { return p.Address == "" }); i >= 0 {
			return refuse("%s has no address that other nodes could reach; restart it with a cluster.nodes that lists "+
				"only itself, and try again", k.next.Nodes[i].Name)
		}
		s, err := k.contact(p)
		if err != nil {
			return err
		}
		if s.Membership.Member() {
			return refuseData(p)
		}
		// A node that reuses the name of a removed member is marked Moved, so that its addresses in Config.Peers are ignored.
		// Those may still be the former member's addresses.
		removed := slices.Contains(k.next.Removed, p.Name)
		k.next.Removed = slices.DeleteFunc(k.next.Removed, func(name string) bool { return name == p.Name })
		member := Peer{Name: p.Name, Address: p.Address, Router: p.Router, Zone: s.Zone, Since: k.next.Version, Moved: removed}
		k.next.Nodes = append(k.next.Nodes, member)
		slices.SortFunc(k.next.Nodes, ComparePeers)
		k.added = append(k.added, s)
	}
	return nil
}

func refuseData(p Peer) error {
	return refuse("%s at %s already has the data of a cluster; move its data directory away, and start it with an empty "+
		"one and a cluster.nodes that lists this cluster's members and itself", p.Name, p.Address)
}

// contact returns the status of the node at a new address, or an error if the node could not serve as a member there.
func (k *changeCheck) contact(p Peer) (*NodeStatus, error) {
	if p.Address == "" {
		return nil, refuse("%s has no address", p.Name)
	}
	for _, other := range k.next.staying() {
		for _, address := range []string{p.Address, p.Router} {
			if other.Name != p.Name && address != "" && (address == other.Address || address == other.Router) {
				return nil, refuse("duplicate address %s: member %s has it", address, other.Name)
			}
		}
	}
	s, err := k.probe(p)
	if err != nil {
		return nil, refuse("cannot reach %s at %s: %v; start it first, with this name and this cluster's ID", p.Name, p.Address, err)
	}
	if !s.Membership.Member() && len(s.Names) == 1 {
		return nil, refuse("the cluster.nodes of %s lists only itself; add the members there, and restart it", p.Name)
	}
	// Catch a mistyped router port by comparing it with the node's own configuration. Hosts are not compared, because a host can
	// have several names. If the Raft ports differ, port forwarding is in use, so the router ports may differ too.
	if port(s.Address) == port(p.Address) && s.Router != "" && port(s.Router) != port(p.Router) {
		return nil, refuse("the router of %s is at %s according to its cluster.nodes, not at %s; correct the router port", p.Name,
			s.Router, p.Router)
	}
	if own, its := k.groups(), s.groupIDs(); !slices.Equal(own, its) {
		// Subtract the meta group to get the number of shards.
		return nil, refuse("%s has %d shards, but the cluster has %d; set its cluster.shards to %[3]d, or try again if it is "+
			"still starting", p.Name, max(len(its)-1, 0), len(own)-1)
	}
	if s.Features < k.next.FeatureLevel {
		return nil, refuse("%s supports feature level %d, but the cluster is at level %d; upgrade it first", p.Name, s.Features,
			k.next.FeatureLevel)
	}
	return s, nil
}

func port(address string) string {
	_, port, _ := net.SplitHostPort(address)
	return port
}

func (k *changeCheck) drain(c RosterChange) error {
	for _, name := range slices.Concat(c.Drain, c.Resume) {
		p, err := k.member(name)
		if err != nil {
			return err
		}
		p.Drained = slices.Contains(c.Drain, name)
		if p.Leaving && !p.Drained {
			return refuse("%s is leaving the cluster, which cannot be canceled; `posthouse cluster status` shows what it waits for", name)
		}
	}
	return nil
}

// checkService refuses to drain or remove the last running member that serves clients.
func (k *changeCheck) checkService(c RosterChange) error {
	names := slices.Concat(c.Drain, k.removed)
	serves := func(p Peer) bool { return !p.Drained && k.live(p.Name) != nil }
	if len(names) == 0 || slices.ContainsFunc(k.next.staying(), serves) {
		return nil
	}
	return refuse("without %s there would be no member to lead and to serve clients, because all others are drained, down or "+
		"leaving; resume, start or add another node first", strings.Join(slices.Compact(names), ", "))
}

func (k *changeCheck) raiseLevel(c RosterChange) error {
	switch level := k.next.FeatureLevel; {
	case c.FeatureLevel == 0, c.FeatureLevel == level:
		return nil
	case c.FeatureLevel < level:
		return refuse("the cluster is at feature level %d, which cannot be lowered to %d", level, c.FeatureLevel)
	}
	for _, p := range k.next.Nodes {
		switch s := k.live(p.Name); {
		case s == nil:
			return refuse("cannot raise the feature level to %d while %s is down; start it or remove it", c.FeatureLevel, p.Name)
		case s.Features < c.FeatureLevel:
			return refuse("cannot raise the feature level to %d: %s supports level %d; upgrade it first", c.FeatureLevel, p.Name,
				s.Features)
		}
	}
	k.next.FeatureLevel = c.FeatureLevel
	return nil
}

// checkRemovals refuses a change that would leave no member, or whose removals some group could not complete.
func (k *changeCheck) checkRemovals() error {
	removed := k.removed
	if len(removed) == 0 {
		return nil
	}
	if len(k.next.staying()) == 0 && len(k.next.Nodes) > len(removed) {
		return refuse("cannot remove %s: a cluster needs at least one member, and the others are leaving; use "+
			"`posthouse cluster replace %s OTHER=HOST`", strings.Join(removed, ", "), removed[0])
	}
	if len(k.next.staying()) == 0 {
		return refuse("cannot remove %s: a cluster needs at least one member", strings.Join(removed, ", "))
	}
	for _, id := range k.groups() {
		if problem := k.removalProblem(id); problem != "" {
			return refuse("cannot remove %s: %s", strings.Join(removed, ", "), problem)
		}
	}
	return nil
}

// removalProblem describes why a group cannot safely remove the leaving nodes, or returns "".
func (k *changeCheck) removalProblem(group uint32) string {
	name := fmt.Sprintf("shard %d", group)
	if group == RosterGroup {
		name = "meta"
	}
	leader := leaderOrLongestLog(group, k.nodes)
	if leader == nil {
		return name + " is not running; try again when the cluster is ready"
	}
	running := runningVoters(leader, k.nodes)
	// Check each node that will store the group after all planned moves. An unhealthy node is described in problems if it is a
	// voter now, and in absent if it has yet to become a voter.
	var problems, absent []string
	healthy := 0
	final := k.next.Final()
	for _, p := range final.Nodes {
		if !final.Hosts(group, p.Name) {
			continue
		}
		votes := includesNode(leader.Voters, p.Name)
		switch problem := k.replicaProblem(p.Name, group, leader.Voters); {
		case problem == "":
			healthy++
		case votes:
			problems = append(problems, p.Name+" "+problem)
		default:
			absent = append(absent, p.Name+" "+problem)
		}
	}
	switch {
	case len(running) <= len(leader.Voters)/2:
		return fmt.Sprintf("%s has no quorum, with %d of %d voters running; start the nodes that are down", name, len(running),
			len(leader.Voters))
	case !slices.ContainsFunc(running, func(id string) bool { return Departing(k.next, NodeOf(id)) }):
		return "" // the quorum does not depend on the nodes that leave
	case healthy <= len(problems):
		// The healthy nodes would not be a majority of the voters that remain.
		return fmt.Sprintf("%s would lose its quorum, because %s; repair or remove those nodes first", name,
			strings.Join(slices.Concat(problems, absent), " and "))
	case len(absent) > 0:
		// The group's leader would wait indefinitely for the absent nodes to become voters (GroupView.nextRemoval). Refuse the
		// removal now, because it cannot be canceled later.
		return fmt.Sprintf("a running voter leaves only after all other members vote, but %s; repair or remove those nodes first",
			strings.Join(absent, " and "))
	}
	return ""
}

// replicaProblem describes why a node cannot be relied on as a voter of a group, or returns "". A replica that is still joining
// is acceptable, because leaving voters stay until that replica votes.
func (k *changeCheck) replicaProblem(name string, group uint32, voters []string) string {
	s := k.live(name)
	if s == nil {
		return "is down"
	}
	// A full disk normally counts as a problem, but a cluster with full disks must be able to replace a member with a larger
	// node. So an existing voter may be full if the change puts no more data on it. That is assumed if the Roster assigns the
	// shards to specific nodes (Placement), and at least as many nodes join as leave.
	isExchange := k.next.Placement != nil && len(k.added) >= len(k.removed)
	mayBeFull := isExchange && includesNode(voters, name)
	switch gs := s.Group(group); {
	case s.Level >= storage.SpaceFull && !mayBeFull:
		return "has a full disk (free some space on it, or enlarge it)"
	case gs == nil:
	case gs.Damaged:
		return "is damaged"
	case gs.Problem != "":
		return "has stopped its replica"
	case slices.Contains(voters, gs.Replica) && s.Crashing:
		return "keeps crashing"
	case slices.Contains(voters, gs.Replica) && !gs.KeepsUp():
		return "has not caught up"
	}
	for _, peer := range k.next.staying() {
		// A broken link counts against this node only if the peer is live and both nodes vote. A link to a peer that is down is
		// the peer's fault, and a node that does not vote yet may still be connecting.
		bothVote := includesNode(voters, name) && includesNode(voters, peer.Name)
		switch link := s.Links[peer.Name]; {
		case !bothVote || k.live(peer.Name) == nil:
		case link.RaftLost:
			return "cannot reach the Raft port of " + peer.Name
		case link.RouterLost && peer.Router != "":
			return "cannot reach the router port of " + peer.Name
		}
	}
	return ""
}
