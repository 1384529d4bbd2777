package raft

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"

	"github.com/posthouse/posthouse/raft/internal/journal"
	"github.com/posthouse/posthouse/raft/internal/membership"
	"github.com/posthouse/posthouse/raft/internal/placement"
	"github.com/posthouse/posthouse/storage"
)

// Peer is a member of the cluster.
type Peer = membership.Peer

// Roster is the cluster's member list. Config.Peers provides the initial members, and afterwards only Node.ChangeRoster changes
// the list. A Roster value is shared and must not be modified.
type Roster = membership.Roster

// RosterMove is the move of a replica between two members, as listed in Roster.Moving or Roster.Planned.
type RosterMove = placement.Move

// RosterChange is an atomic change to the Roster. Repeating a change that has taken effect is not an error.
type RosterChange = membership.RosterChange

// ErrRefused is wrapped by the error for a RosterChange that is invalid or unsafe. The error's text is meant for the operator.
var ErrRefused = membership.ErrRefused

// ChangeRoster commits a change, and returns the new Roster. The groups then add and remove replicas in the background, even if
// ctx ends or this node fails. ChangeRoster returns ErrNotLeader unless this node leads group 0. After an error other than
// ErrRefused and ErrNotLeader, the change may still be committed.
func (n *Node) ChangeRoster(ctx context.Context, c RosterChange) (Roster, error) {
	var next Roster
	inUse, err := n.roster.update(ctx, func(r Roster) (_ Roster, err error) {
		nodes := n.withOwnStatus(n.peers.Refresh(ctx))
		probe := func(p Peer) (*membership.NodeStatus, error) { return n.probe(ctx, p) }
		if ctx.Err() != nil { // Refresh was cut short, so live peers would appear to be down
			return r, fmt.Errorf("check the members: %w: %w", ErrTimeout, ctx.Err())
		}
		// A cluster that formed from a single node may have no address for that node in its Roster. WithAddresses fills in this
		// node's configured address, so that the change commits it.
		self := slices.DeleteFunc(slices.Clone(n.cfg.Peers), func(p Peer) bool { return p.Name != n.Name() })
		if next, err = membership.Apply(membership.WithAddresses(r, self), c, nodes, probe); err != nil || c.DryRun {
			return r, err
		}
		return next, nil
	})
	if err == nil && c.DryRun {
		return next, nil
	}
	return inUse, err
}

// probe returns the status of the node at an address.
func (n *Node) probe(ctx context.Context, p Peer) (*membership.NodeStatus, error) {
	c, err := n.dialControl(ctx, p)
	if err != nil {
		return nil, err
	}
	defer c.Close()
	defer context.AfterFunc(ctx, func() { _ = c.Close() })()
	return n.exchange(c, n.status())
}

// Roster returns the newest Roster that this node knows, and a channel that is closed when that Roster is replaced. The call
// needs no quorum and does not block. At version 0 the members come from Config.Peers. Addresses in Config.Peers override the
// committed addresses, except for a member that has moved or reuses a removed member's name (Peer.Moved).
func (n *Node) Roster() (Roster, <-chan struct{}) {
	k := n.roster
	k.mu.Lock()
	defer k.mu.Unlock()
	return k.view, k.replaced
}

// CommittedRoster is like Node.Roster, but does not override addresses from Config.Peers. The result is the zero value until the
// node has formed or joined a cluster.
func (n *Node) CommittedRoster() Roster { return n.record().Roster }

// Excluded returns a context that is canceled once this data directory may never serve again, because the node was removed or the
// cluster was recovered without the directory. The context's cause wraps ErrRemoved, and names the remedy.
func (n *Node) Excluded() context.Context { return n.excluded }

// Irreplaceable reports whether this node must keep serving clients even if it is leaving, because no other node can. That is the
// case if this node votes in a group that every member stores, and all other voters of that group are leaving or drained.
// Irreplaceable does not block.
func (n *Node) Irreplaceable() bool {
	r := n.roster.current()
	return slices.ContainsFunc(n.allGroups(), func(g *Group) bool {
		members := g.Members()
		votes := slices.ContainsFunc(members, func(m Member) bool { return m.Voter && m.Self })
		canReplace := func(m Member) bool { return m.Voter && !m.Self && membership.ShouldLead(r, g.id, m.Node) }
		return !membership.Placed(r, g.id) && votes && !slices.ContainsFunc(members, canReplace)
	})
}

// Move describes a replica that is moving, or is planned to move, from one member to another.
type Move = membership.MoveStatus

// Moves describes the moves in r, started moves first, based on the members' latest statuses. It does not block.
func (n *Node) Moves(r Roster) []Move {
	if len(r.Moving)+len(r.Planned) == 0 {
		return nil
	}
	return membership.DescribeMoves(r, n.withOwnStatus(n.peers.Statuses()))
}

// ConfiguredReplicas returns the Config.Replicas of this node and of each live member, by name. It does not block.
func (n *Node) ConfiguredReplicas() map[string]int {
	replicas := map[string]int{n.Name(): n.cfg.Replicas}
	for _, s := range n.peers.Statuses() {
		replicas[membership.NodeOf(s.Self)] = s.Replicas
	}
	return replicas
}

// withOwnStatus returns this node's status, followed by the statuses of the peers in the same formation. A formation is one
// lifetime of the cluster: the first start and each recovery or restore begin a new one.
func (n *Node) withOwnStatus(peers []*membership.NodeStatus) []*membership.NodeStatus {
	return membership.SameFormation(append([]*membership.NodeStatus{n.status()}, peers...))
}

// zoneReports returns the statuses of the live peers, plus a minimal status for this node that has only Self and Zone. The result
// is for membership.NeedsReconcile and membership.PlaceAtOnce, which read only these two fields.
func (n *Node) zoneReports() []*membership.NodeStatus {
	return append(n.peers.Statuses(), &membership.NodeStatus{Self: n.self, Zone: n.cfg.Zone})
}

// rosterKey is the key under which group 0's state stores the latest rosterEntry.
var rosterKey = []byte{0, 2}

// rosterEntry is a committed Roster, as stored in the log and the state. The state of a recovered or restored cluster still holds
// an entry of the old formation, which is ignored because its Formation differs.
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

// rosterStore holds this node's Roster. Newer versions come from the local replica of membership.RosterGroup (group 0) and from
// the responses of polled peers. Each version is synced to the journal (the node's own membership record) before the node uses or
// reports it. Only committed versions circulate, so the highest version wins.
type rosterStore struct {
	node     *Node
	writeMu  sync.Mutex    // serializes changes of the Roster in the journal
	changing chan struct{} // capacity 1; full while this node prepares or commits a version

	mu       sync.Mutex
	view     Roster // the Roster in use, which Node.Roster returns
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
	if !rec.Membership.Member() {
		r = membership.SeedRoster(n.Name(), n.cfg.Peers)
	}
	r = membership.WithAddresses(r, n.cfg.Peers)
	members := slices.DeleteFunc(slices.Clone(r.Nodes), func(p Peer) bool { return p.Name == n.Name() })
	rs.mu.Lock()
	defer rs.mu.Unlock()
	n.peers.Update(members, membership.Contacts(r, n.cfg.Peers))
	rs.view = r
	close(rs.replaced)
	rs.replaced = make(chan struct{})
}

// adopt switches to r if r is a newer Roster of this node's formation. If r shows that this node was removed, adopt excludes the
// node instead.
func (rs *rosterStore) adopt(formation string, r Roster) error {
	n := rs.node
	rs.writeMu.Lock()
	defer rs.writeMu.Unlock()
	rec := n.record()
	if !rec.Membership.Member() || formation != rec.Membership.Formation || r.Version <= rec.Roster.Version {
		return nil
	}
	// Finding this node's name in r is not enough: a name that was removed and added again belongs to another data directory.
	if !membership.IsStillMember(r, rec.Roster, n.Name()) {
		n.exclude(fmt.Sprintf("node %s is no longer a member of the cluster; to use the machine again, move the data "+
			"directory away, start with an empty one, and run \"posthouse cluster add\"", n.Name()))
		return nil
	}
	if err := n.requireFeatureLevel(r); err != nil {
		return err
	}
	// The journal's Seen and Observed maps record what this node last knew of each peer's data directory, in order to detect a
	// peer that returns with an old copy of its data. Delete the entries of the nodes that r has removed.
	gone := func(directory string) bool {
		return !membership.IsStillMember(r, rec.Roster, membership.NodeOf(directory))
	}
	err := n.updateRecord(func(rec *journal.Record) {
		rec.Roster = r
		maps.DeleteFunc(rec.Seen, func(directory string, _ membership.Incarnation) bool { return gone(directory) })
		maps.DeleteFunc(rec.Observed, func(directory string, _ membership.Observations) bool { return gone(directory) })
	})
	if err != nil {
		return fmt.Errorf("persist the member list: %w", err)
	}
	n.forgetObservations(gone)
	rs.publish()
	rs.logChange(rec.Roster, r)
	// Spread the new Roster. Each poll request carries this node's Roster version, so a peer with an older version polls this
	// node at once, and gets the Roster in the response.
	n.peers.PollAll()
	return nil
}

func (rs *rosterStore) logChange(old, r Roster) {
	logger := rs.node.logger
	for _, m := range r.Moving {
		if !slices.Contains(old.Moving, m) {
			logger.Info("moving a replica", "group", m.Group, "from", m.From, "to", m.To, "planned", len(r.Planned))
		}
	}
	if len(old.Moving) > 0 && len(r.Moving)+len(r.Planned) == 0 {
		logger.Info("all replicas have moved")
	}
	onlyMovesChanged := slices.Equal(old.Nodes, r.Nodes) && !slices.Equal(old.Moving, r.Moving)
	onlyCompares := slices.Equal(old.Nodes, r.Nodes) && r.Compare == r.Version
	if !onlyMovesChanged && !onlyCompares {
		logger.Info("the member list has changed", "version", r.Version, "members", membership.Names(r))
	}
}

// adoptCommitted adopts the Roster that this node's replica of membership.RosterGroup has applied.
func (rs *rosterStore) adoptCommitted() error {
	if g := rs.node.group(membership.RosterGroup); g != nil {
		if e := g.fsm.roster.Load(); e != nil {
			return rs.adopt(e.Formation, e.Roster)
		}
	}
	return nil
}

// update calls change with the latest Roster, commits the result, and returns the Roster then in use. If change leaves
// Roster.Version unchanged, nothing is committed.
//
// Two different Rosters never get the same version, for three reasons:
//   - A leader begins an epoch (a period of accepting proposals) only after applying every earlier version.
//   - The leader proposes only one version at a time.
//   - A proposal with an unknown outcome ends the epoch.
func (rs *rosterStore) update(ctx context.Context, change func(Roster) (Roster, error)) (Roster, error) {
	select {
	case rs.changing <- struct{}{}:
	case <-ctx.Done():
		return Roster{}, fmt.Errorf("wait for another change of the member list: %w: %w", ErrTimeout, ctx.Err())
	}
	done := make(chan error, 1)
	// Release rs.changing when the proposal completes, not when update returns. After a timeout the version may still commit, and
	// no other version may be derived until the outcome is known.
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
	g := rs.node.group(membership.RosterGroup)
	if g == nil {
		return false, ErrNotLeader
	}
	epoch := g.Leadership().Epoch
	if epoch == 0 {
		return false, ErrNotLeader
	}
	// The local replica may have applied a Roster that has not reached the journal yet. Adopt that Roster first, because the next
	// version is derived from the journal, and must build on the latest committed version.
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

// reconcile commits the Roster changes that need no operator, such as starting the next move (see membership.Reconcile), if this
// node leads membership.RosterGroup. It is called every reportInterval.
func (rs *rosterStore) reconcile() {
	n := rs.node
	g := n.group(membership.RosterGroup)
	leads := g != nil && g.Leadership().Leader
	if !leads || !membership.NeedsReconcile(rs.current(), n.groupIDs(), n.zoneReports()) {
		return
	}
	_, err := rs.update(n.ctx, func(r Roster) (Roster, error) {
		return membership.Reconcile(r, n.withOwnStatus(n.peers.Statuses())), nil
	})
	if err != nil && !errors.Is(err, ErrNotLeader) && n.ctx.Err() == nil {
		n.logger.Warn("cannot update the member list", "error", err)
	}
}

// requireFeatureLevel records the feature level of r in the data directory, so that builds that support only lower levels refuse
// to open the directory. It ends the process if this build is itself too old. Call it before writing r to the journal. Otherwise
// an older build could open the journal and rewrite it without the fields that the build does not know.
func (n *Node) requireFeatureLevel(r Roster) error {
	err := n.cfg.Store.RequireFeatureLevel(r.FeatureLevel)
	if errors.Is(err, storage.ErrNewer) {
		n.fatal("cannot run in this cluster", err)
	}
	return err
}
