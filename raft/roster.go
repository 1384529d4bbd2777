package raft

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"

	"github.com/posthouse/posthouse/raft/internal/identity"
	"github.com/posthouse/posthouse/storage"
)

// Peer is a member of the cluster.
type Peer struct {
	Name    string // must match the name in the node's data directory
	Address string `json:",omitempty"` // passed to Config.Dial; empty for a single node that does not listen
	Router  string `json:",omitempty"` // address of the node's router, which this package only stores

	Drained bool `json:",omitempty"` // the node votes, but leads only if no other voter can
	Leaving bool `json:",omitempty"` // the groups are removing the node's replicas

	// ChangeRoster sets these fields.
	Since uint64 `json:",omitempty"` // the version that added the node; 0 for a founder
	Moved bool   `json:",omitempty"` // the name had other addresses before, so those in Config.Peers are ignored
}

// Roster is the cluster's member list. Config.Peers seeds it, and only Node.ChangeRoster changes it afterwards. A Roster
// is shared and must not be modified.
type Roster struct {
	Version      uint64   // increases with each change; 0 until the node has formed or joined a cluster
	Nodes        []Peer   // sorted by name
	Removed      []string `json:",omitempty"` // names of former members, sorted
	FeatureLevel uint32   `json:",omitempty"` // the level that all members support; it never decreases

	Groups     []uint32 `json:",omitempty"` // the groups that must have removed a Leaving node before it is dropped
	Rebalanced uint64   `json:",omitempty"` // the version of the latest RosterChange.Rebalance
}

// Node returns the member with the given name.
func (r Roster) Node(name string) (Peer, bool) {
	if i := slices.IndexFunc(r.Nodes, func(p Peer) bool { return p.Name == name }); i >= 0 {
		return r.Nodes[i], true
	}
	return Peer{}, false
}

// staying reports whether the node is a member that is not leaving.
func (r Roster) staying(name string) bool {
	p, ok := r.Node(name)
	return ok && !p.Leaving
}

// departing reports whether the node is leaving or was removed. A name that is neither staying nor departing may have
// been added in a newer version.
func (r Roster) departing(name string) bool {
	p, _ := r.Node(name)
	return p.Leaving || slices.Contains(r.Removed, name)
}

// shouldLead reports whether the node may lead although other voters could.
func (r Roster) shouldLead(name string) bool {
	p, _ := r.Node(name)
	return !p.Drained && !r.departing(name)
}

// retains reports whether the node is a member in r, and has not been removed since version old.
func (r Roster) retains(old Roster, name string) bool {
	before, _ := old.Node(name)
	now, ok := r.Node(name)
	return ok && now.Since == before.Since
}

func (r Roster) names() (names []string) {
	for _, p := range r.Nodes {
		names = append(names, p.Name)
	}
	return names
}

// next returns a copy with the next version, which the caller may modify.
func (r Roster) next() Roster {
	r.Version++
	r.Nodes, r.Removed, r.Groups = slices.Clone(r.Nodes), slices.Clone(r.Removed), slices.Clone(r.Groups)
	return r
}

func comparePeers(a, b Peer) int { return strings.Compare(a.Name, b.Name) }

// seedRoster returns the Roster at version 0 of a node with the given configuration.
func seedRoster(self string, peers []Peer) Roster {
	r := Roster{Nodes: slices.Clone(peers)}
	if _, ok := r.Node(self); !ok {
		r.Nodes = append(r.Nodes, Peer{Name: self})
	}
	slices.SortFunc(r.Nodes, comparePeers)
	return r
}

// withAddresses returns r with the addresses of the configured nodes. They take precedence so that a whole cluster can
// move to new addresses, where it would have no quorum to commit them.
func (r Roster) withAddresses(configured []Peer) Roster {
	r.Nodes = slices.Clone(r.Nodes)
	for i, p := range r.Nodes {
		if c, ok := (Roster{Nodes: configured}).Node(p.Name); ok && !p.Moved {
			r.Nodes[i].Address, r.Nodes[i].Router = c.Address, cmp.Or(c.Router, p.Router)
		}
	}
	return r
}

// contacts returns the configured nodes that are neither members nor former members.
func (r Roster) contacts(configured []Peer) []Peer {
	return slices.DeleteFunc(slices.Clone(configured), func(p Peer) bool { return r.staying(p.Name) || r.departing(p.Name) })
}

// RosterChange is an atomic change to the Roster. Repeating a change that has taken effect is not an error.
type RosterChange struct {
	Add    []Peer   // new members, which must be running with empty data directories
	Move   []Peer   // new addresses of existing members
	Remove []string // members that leave; a live one leaves only after those in Add have become voters
	Drain  []string // members that stop leading
	Resume []string // drained members that may lead again

	Rebalance    bool   // spreads the leaders without waiting for Config.BalanceStable
	FeatureLevel uint32 // if not 0, raises the cluster's level
	DryRun       bool   // only checks the change, and returns the Roster that would result
}

// ErrRefused is wrapped by the errors for a RosterChange that is invalid or unsafe. Their text is for the operator.
var ErrRefused = errors.New("refused")

// Roster returns the newest Roster that this node knows, and a channel that is closed when it is replaced. It needs no
// quorum and does not block. At version 0 the members are those of Config.Peers. A member's addresses are those in
// Config.Peers, if it is listed there and has not Moved.
func (n *Node) Roster() (Roster, <-chan struct{}) {
	k := n.roster
	k.mu.Lock()
	defer k.mu.Unlock()
	return k.view, k.replaced
}

// CommittedRoster is like Roster, but with the addresses that the cluster has committed. It is zero until the node has
// formed or joined a cluster.
func (n *Node) CommittedRoster() Roster { return n.record().Roster }

// Excluded returns a context that is canceled once this data directory may never serve again, because its node was
// removed or the cluster was recovered without it. The cause wraps ErrRemoved, and names the remedy.
func (n *Node) Excluded() context.Context { return n.excluded }

// Irreplaceable reports whether this node votes in a group in which no member votes that stays and is not drained. A
// Leaving node must then keep serving clients, because no other node can. It does not block.
func (n *Node) Irreplaceable() bool {
	r := n.roster.current()
	return slices.ContainsFunc(n.allGroups(), func(g *Group) bool {
		voters := slices.DeleteFunc(slices.Clone(g.Members()), func(m Member) bool { return !m.Voter })
		return slices.ContainsFunc(voters, func(m Member) bool { return m.Self }) &&
			!slices.ContainsFunc(voters, func(m Member) bool { return !m.Self && r.shouldLead(m.Node) })
	})
}

// rosterGroup is the group whose log commits the Roster.
const rosterGroup = 0

// rosterKey is the state key of the latest rosterEntry.
var rosterKey = []byte{0, 2}

// rosterEntry is a committed Roster, in the log and the state. The state of a recovered or restored cluster still
// holds an entry of the old formation, which does not count.
type rosterEntry struct {
	Formation string
	Roster    Roster
}

func (f *fsm) setRoster(data []byte) error {
	var e *rosterEntry
	if err := json.Unmarshal(data, &e); err != nil {
		return err
	}
	if e != nil {
		if err := f.group.cfg.Store.RequireFeatureLevel(e.Roster.FeatureLevel); err != nil {
			return err
		}
	}
	f.roster.Store(e)
	return nil
}

// rosterStore holds this node's Roster. It learns newer versions from the replica of rosterGroup and from the
// responses of polled peers, and syncs each to the journal before the node uses or reports it. Only committed versions
// exist, so the highest one wins.
type rosterStore struct {
	node     *Node
	writeMu  sync.Mutex    // serializes changes of the Roster in the journal
	changing chan struct{} // capacity 1; full while this node prepares or commits a version

	mu       sync.Mutex
	view     Roster // see Node.Roster
	replaced chan struct{}
}

func newRosterStore(n *Node) *rosterStore {
	return &rosterStore{node: n, changing: make(chan struct{}, 1), replaced: make(chan struct{})}
}

// current returns the Roster that the node uses.
func (rs *rosterStore) current() Roster {
	rs.mu.Lock()
	defer rs.mu.Unlock()
	return rs.view
}

// singleMember reports whether this node is the only member.
func (rs *rosterStore) singleMember() bool { return len(rs.current().Nodes) <= 1 }

// publish makes the node use the Roster in its journal. rs.writeMu must be held, except in Open.
func (rs *rosterStore) publish() {
	n := rs.node
	rec := n.record()
	r := rec.Roster
	if !rec.Membership.member() {
		r = seedRoster(n.Name(), n.cfg.Peers)
	}
	r = r.withAddresses(n.cfg.Peers)
	members := slices.DeleteFunc(slices.Clone(r.Nodes), func(p Peer) bool { return p.Name == n.Name() })
	rs.mu.Lock()
	defer rs.mu.Unlock()
	if limit := n.cfg.MaxFeatureLevel; limit != 0 && limit < r.FeatureLevel && r.FeatureLevel != rs.view.FeatureLevel {
		n.logger.Warn("cluster.max-feature-level is below the cluster's level, which cannot be lowered; raise or remove the setting",
			"configured", limit, "level", r.FeatureLevel)
	}
	n.peers.update(members, r.contacts(n.cfg.Peers))
	rs.view = r
	close(rs.replaced)
	rs.replaced = make(chan struct{})
}

// adopt switches to a Roster if it is a newer one of this node's formation. If the Roster shows that this node was
// removed, adopt excludes the node instead.
func (rs *rosterStore) adopt(formation string, r Roster) error {
	n := rs.node
	rs.writeMu.Lock()
	defer rs.writeMu.Unlock()
	rec := n.record()
	if !rec.Membership.member() || formation != rec.Membership.Formation || r.Version <= rec.Roster.Version {
		return nil
	}
	// Being listed is not enough. If the name was removed and added again, it belongs to another directory.
	if !r.retains(rec.Roster, n.Name()) {
		n.exclude(fmt.Sprintf("node %s is no longer a member of the cluster; to use the machine again, move the data "+
			"directory away, start with an empty one, and run \"posthouse cluster add\"", n.Name()))
		return nil
	}
	if err := n.requireFeatureLevel(r); err != nil {
		return err
	}
	// Rollback detection forgets the directories of the nodes that this Roster removes.
	gone := func(directory string) bool { return !r.retains(rec.Roster, identity.NodeOf(directory)) }
	err := n.updateRecord(func(rec *nodeRecord) {
		rec.Roster = r
		maps.DeleteFunc(rec.Seen, func(directory string, _ identity.Incarnation) bool { return gone(directory) })
		maps.DeleteFunc(rec.Observed, func(directory string, _ observations) bool { return gone(directory) })
	})
	if err != nil {
		return fmt.Errorf("persist the member list: %w", err)
	}
	n.forgetObservations(gone)
	rs.publish()
	n.logger.Info("the member list has changed", "version", r.Version, "members", r.names())
	n.peers.pollAll() // the request makes the peers poll this node
	return nil
}

// adoptCommitted adopts the Roster that this node's replica of rosterGroup has applied.
func (rs *rosterStore) adoptCommitted() error {
	if g := rs.node.group(rosterGroup); g != nil {
		if e := g.fsm.roster.Load(); e != nil {
			return rs.adopt(e.Formation, e.Roster)
		}
	}
	return nil
}

// update commits the Roster that change derives from the latest one, and returns the Roster then in use. If change
// returns the version that it was given, nothing is committed.
//
// Versions never conflict. Within an epoch the leader has applied every earlier version, it proposes one at a time,
// and a proposal with an unknown outcome ends the epoch.
func (rs *rosterStore) update(ctx context.Context, change func(Roster) (Roster, error)) (Roster, error) {
	select {
	case rs.changing <- struct{}{}:
	case <-ctx.Done():
		return Roster{}, fmt.Errorf("wait for another change of the member list: %w: %w", ErrTimeout, ctx.Err())
	}
	done := make(chan error, 1)
	// The proposal's outcome frees the slot, not the return of this call. After a timeout the version may still commit,
	// and no other may be derived until that is known.
	finish := func(_ any, err error) {
		<-rs.changing
		done <- err
	}
	if proposed, err := rs.propose(change, finish); !proposed {
		finish(nil, err)
	}
	select {
	case err := <-done:
		if err == nil {
			err = rs.adoptCommitted()
		}
		if err != nil {
			return Roster{}, err
		}
		return rs.current(), nil
	case <-ctx.Done():
		return Roster{}, fmt.Errorf("commit the member list: %w: %w", ErrTimeout, ctx.Err())
	}
}

// propose does the work of update. If it returns true, done is called with the outcome of the proposal.
func (rs *rosterStore) propose(change func(Roster) (Roster, error), done func(any, error)) (bool, error) {
	g := rs.node.group(rosterGroup)
	if g == nil {
		return false, ErrNotLeader
	}
	epoch := g.Leadership().Epoch
	if epoch == 0 {
		return false, ErrNotLeader
	}
	// The journal may lag behind the replica, and the next version must build on the latest committed one.
	if err := rs.adoptCommitted(); err != nil {
		return false, err
	}
	rec := rs.node.record()
	next, err := change(rec.Roster)
	if err != nil || next.Version == rec.Roster.Version {
		return false, err
	}
	data, err := json.Marshal(rosterEntry{rec.Membership.Formation, next})
	if err == nil {
		err = g.proposer.enqueue(&proposal{epoch: epoch, data: data, kind: entryRoster, done: done})
	}
	return err == nil, err
}

// dropDeparted completes the removal of each Leaving node that no group has as a member any more, if this node leads
// rosterGroup. It is called every reportInterval.
func (rs *rosterStore) dropDeparted() {
	n := rs.node
	if !slices.ContainsFunc(rs.current().Nodes, func(p Peer) bool { return p.Leaving }) {
		return
	}
	_, err := rs.update(n.ctx, func(r Roster) (Roster, error) {
		nodes := sameFormation(append([]*status{n.status()}, n.peers.statuses()...))
		next := r.next()
		for _, p := range r.Nodes {
			if p.Leaving && hasDeparted(p.Name, r, nodes) {
				next.Nodes = slices.DeleteFunc(next.Nodes, func(q Peer) bool { return q.Name == p.Name })
				next.Removed = append(next.Removed, p.Name)
			}
		}
		if len(next.Nodes) == len(r.Nodes) {
			return r, nil
		}
		slices.Sort(next.Removed)
		return next, nil
	})
	if err != nil && !errors.Is(err, ErrNotLeader) && n.ctx.Err() == nil {
		n.logger.Warn("cannot complete the removal of a node", "error", err)
	}
}

// sameFormation removes the nodes that do not belong to the formation of the first one.
func sameFormation(nodes []*status) []*status {
	formation := nodes[0].Membership.Formation
	return slices.DeleteFunc(nodes, func(s *status) bool { return s.Membership.Formation != formation })
}

// groupLeader returns the status of a group's leader and of its replica, or nil if none of nodes leads in the highest
// term that they report.
func groupLeader(group uint32, nodes []*status) (node *status, replica *groupStatus) {
	// A deposed leader may still report that it leads. The highest term among the running voters exposes it.
	var term uint64
	for _, s := range nodes {
		if gs := s.group(group); gs != nil && slices.Contains(gs.Voters, gs.Replica) {
			term = max(term, gs.Term)
		}
	}
	for _, s := range nodes {
		if gs := s.group(group); gs != nil && gs.Leader && gs.Term == term {
			return s, gs
		}
	}
	return nil, nil
}

// hasDeparted reports whether the leader of every group knows r, and has committed a configuration without the node.
func hasDeparted(name string, r Roster, nodes []*status) bool {
	for _, id := range r.Groups {
		s, gs := groupLeader(id, nodes)
		if s == nil || s.RosterVersion != r.Version ||
			slices.ContainsFunc(gs.Members, func(replica string) bool { return identity.NodeOf(replica) == name }) {
			return false
		}
	}
	return true
}

// requireFeatureLevel records the level of a Roster in the data directory. It must precede writing the Roster, so that
// an older build never opens a journal that it would rewrite without the fields that it does not know. If this build is
// too old, the process ends.
func (n *Node) requireFeatureLevel(r Roster) error {
	err := n.cfg.Store.RequireFeatureLevel(r.FeatureLevel)
	if errors.Is(err, storage.ErrNewer) {
		n.fatal("cannot run in this cluster", err)
	}
	return err
}

// allowedLevel returns the highest feature level that a node supports and that its limit, unless 0, allows.
func allowedLevel(supported, limit uint32) uint32 { return min(supported, cmp.Or(limit, supported)) }
