package raft

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"slices"
	"time"

	hraft "github.com/hashicorp/raft"

	"github.com/posthouse/posthouse/raft/internal/journal"
	"github.com/posthouse/posthouse/raft/internal/membership"
	"github.com/posthouse/posthouse/raft/internal/raftstore"
	"github.com/posthouse/posthouse/raft/internal/snapshot"
	"github.com/posthouse/posthouse/storage"
)

// Recover rebuilds a cluster that has lost its quorum, by making one data directory the only voter of a new formation (a new
// lifetime of the cluster). Recover runs offline, in these steps:
//
//  1. Mark the journal (the node's membership record) as Recovering, so that Open refuses the directory. Save the inventory (the
//     terms and indexes of the directory's replicas) there. Import each group of which another member had a better copy.
//  2. Apply each group's whole log. The last entries may be uncommitted, but may also hold accepted messages.
//  3. Bump each group to a term and an index that the old formation cannot have reached: empty the log, and write a snapshot
//     record that names this replica as the only voter. Message payloads that the state refers to stay in the log's files.
//  4. Call RecoveryConfig.Repair, whose commands are appended and applied at the new indexes.
//  5. Record a snapshot again, write the new formation, and remove the mark.
//
// Every step can be repeated after a crash at any point, so a second attempt simply starts over, and bumps the groups further. To
// find the best copy of a group, the second attempt uses the inventory from step 1, because step 3 makes every local group look
// newer than any other copy.

// counterBump raises a term or an index above any value that the old formation has used, like etcd's --bump-revision. Adding 1
// would not be enough, because the lost members may have been further ahead than this directory.
//
// The new value comes from the wall clock: it is the number of ticks since bumpOrigin. For example, the term's tick is 10 ms, so
// a recovery 100 days after bumpOrigin starts at term 864,000,000. Raft raises the counter less than once per tick on average, so
// the clock stays ahead, even of an earlier recovery or restore of the same data.
//
// With a correct clock, the tick count exceeds both the old value and minIncrease. If it does not, the clock is taken to be
// behind, and the new value is the old value plus minIncrease.
type counterBump struct {
	tick        time.Duration
	minIncrease uint64
}

var (
	bumpOrigin = time.Date(2026, time.January, 1, 0, 0, 0, 0, time.UTC)
	termBump   = counterBump{10 * time.Millisecond, 1 << 16}
	indexBump  = counterBump{10 * time.Microsecond, 1 << 36}
	// Subscription IDs are derived from the indexes of group 0, so its indexes must stay small. A 1 ms tick keeps them below 2^41
	// for decades, and is short enough because the group writes few entries.
	metaIndexBump = counterBump{time.Millisecond, 1 << 30}
)

func (l counterBump) from(old uint64, now time.Time) uint64 {
	if ticks := uint64(max(now.Sub(bumpOrigin), 0) / l.tick); ticks > max(old, l.minIncrease) {
		return ticks
	}
	return old + l.minIncrease
}

// RecoveryConfig configures Recover. Store, Machines and Fatal are required.
type RecoveryConfig struct {
	// Store is the open data directory, which no Node may be using.
	Store *storage.Store
	// Machines holds the state machine of every group. Recover calls Restore on each state machine before applying any entry.
	Machines map[uint32]StateMachine
	// Peers is the node's Config.Peers. A recovery keeps the old members, and takes only this node's addresses from Peers.
	Peers []Peer

	// Restored means that the states were imported from a backup into an otherwise empty directory. The cluster then forms with
	// the Config.Peers of the next Open, once all of those peers are running with empty directories.
	Restored bool
	// Source is the formation that a restored backup was taken from, and FeatureLevel is that cluster's feature level.
	Source       Formation
	FeatureLevel uint32

	// Imports holds the exports from the directories of other members of this formation. Recover uses the newest undamaged copy
	// of each group, even if that copy is partial or stale. Call Assess first to learn of such copies. Imports must be empty for
	// a restore.
	Imports []Import
	// AllowDataLoss lists the groups that may be recovered without an undamaged copy. An absent group starts empty. A damaged
	// group loses its log, and also its state if the state refers to payloads. If a group that is not listed has no undamaged
	// copy, Recover returns ErrGroupMissing or the error that describes the damage.
	AllowDataLoss []uint32

	// Repair, if not nil, is called once all logs are applied. Its argument, apply, runs a command on a group's state machine at
	// an index that the old formation has never used, takes ownership of the command, and returns the result of
	// StateMachine.Apply. If Recover is interrupted and repeated, Repair runs again on a state that already includes some of the
	// repair commands.
	Repair func(apply func(group uint32, command []byte) (any, error)) error

	// Progress, if not nil, is called with the number of log entries applied so far, and the total number to apply.
	Progress func(done, total uint64)
	Clock    func() time.Time // default: time.Now
	Logger   *slog.Logger     // default: no logging
	Fatal    func(msg string, err error)
}

// Recover makes a data directory the only voter of a new formation, which the other members join with empty directories. After a
// failure or an interruption, either the directory is unchanged, or Open returns ErrRecoveryInterrupted until Recover is
// repeated.
func Recover(ctx context.Context, cfg RecoveryConfig) error {
	r, err := openRecovery(cfg)
	if err != nil {
		return err
	}
	defer r.close()
	if err := r.check(); err != nil {
		return err
	}
	if err := r.mark(); err != nil {
		return err
	}
	if err := r.importGroups(ctx); err != nil {
		return err
	}
	if err := r.applyLogs(ctx); err != nil {
		return err
	}
	if err := r.bumpTermsAndIndexes(ctx); err != nil {
		return err
	}
	if cfg.Repair != nil {
		if err := cfg.Repair(r.apply); err != nil {
			return fmt.Errorf("repair the state: %w", err)
		}
	}
	// Repair has appended commands to the logs and applied them. Empty the logs again, and move each snapshot record up to the
	// last applied command (step 5).
	for _, g := range r.groups {
		if err := r.resetLogAt(ctx, g, g.state.Applied()); err != nil {
			return err
		}
	}
	return r.finish()
}

// recovery is the state of one call of Recover. The node and the groups are never started, and serve only to apply entries.
type recovery struct {
	cfg    RecoveryConfig
	node   *Node
	groups []*Group // sorted by ID
	term   uint64   // the first term of the new formation

	survivors membership.Inventories // the inventories of this directory and the imports; nil for a restore
}

func openRecovery(cfg RecoveryConfig) (*recovery, error) {
	if cfg.Store == nil || len(cfg.Machines) == 0 || cfg.Fatal == nil {
		return nil, errors.New("RecoveryConfig needs Store, Machines and Fatal")
	}
	n, err := newNode(Config{Store: cfg.Store, Peers: cfg.Peers, Clock: cfg.Clock, Logger: cfg.Logger, Fatal: cfg.Fatal}.withDefaults())
	if err != nil {
		return nil, err
	}
	r := &recovery{cfg: cfg, node: n}
	if n.metrics, err = newMetrics(n, nil); err != nil {
		r.close()
		return nil, err
	}
	for _, id := range slices.Sorted(maps.Keys(cfg.Machines)) {
		g, err := newIdleGroup(n, id, cfg.Machines[id])
		if err != nil {
			r.close()
			return nil, fmt.Errorf("open group %d: %w", id, err)
		}
		r.groups = append(r.groups, g)
	}
	return r, nil
}

func (r *recovery) close() {
	for _, g := range r.groups {
		g.cancel()
		g.fsm.batch.Close()
	}
	r.node.cancel()
}

// check sets r.survivors, or returns an error if the directory cannot be recovered. It writes nothing.
func (r *recovery) check() (err error) {
	if r.cfg.Restored {
		return r.checkRestored()
	}
	var imports []Inventory
	for _, source := range r.cfg.Imports {
		imports = append(imports, source.Inventory)
	}
	if r.survivors, err = r.node.survivors(imports); err != nil {
		return err
	}
	if err := r.checkMachines(r.survivors); err != nil {
		return err
	}
	return r.checkCopies()
}

func (r *recovery) checkRestored() error {
	if r.node.record().Membership.Member() {
		return errors.New("cannot restore into a data directory that belongs to a cluster")
	}
	if len(r.cfg.Imports) > 0 {
		return errors.New("RecoveryConfig.Imports must be empty for a restore")
	}
	for _, id := range r.cfg.Store.Groups() {
		// A reserved group, such as the node's journal, has no state machine.
		if id < journal.FirstReservedGroup && r.cfg.Machines[id] == nil {
			return fmt.Errorf("the data directory has group %d, for which there is no state machine", id)
		}
	}
	return nil
}

// mark sets Record.Recovering, so that Open refuses the directory, and saves the directory's inventory in the journal.
func (r *recovery) mark() error {
	n := r.node
	self, _ := n.record().Roster.Node(n.Name())
	_, index := rosterConfiguration(n.cfg.Store)
	return n.updateRecord(func(rec *journal.Record) {
		// Survivor describes the directory as it was before the recovery, including the index of its latest Raft configuration.
		// If Recovering is already set, an earlier attempt was interrupted, and may have replaced that configuration in step 3.
		// Keep the Survivor that the earlier attempt saved.
		if !rec.Recovering {
			rec.Survivor = membership.Survivor{Directory: n.self, Since: self.Since, Config: index}
		}
		rec.Recovering = true
		if r.cfg.Restored {
			return
		}
		own := r.survivors[0]
		own.Roster = r.survivors.Roster()
		rec.Inventory = &own
		if own.Roster.Version > rec.Roster.Version {
			// An imported directory has a newer Roster (member list) than this directory, so adopt that Roster. It may have a
			// higher feature level (the version of the stored format), which the imported groups may need.
			rec.Roster = own.Roster
		}
	})
}

// replicaDamage returns an error if a replica has lost data, or if entries are missing between its state and its log.
func replicaDamage(id uint32, log *storage.Log, state *storage.State) error {
	if first, applied := log.First(), state.Applied(); first > applied+1 {
		return fmt.Errorf("%w: group %d: the log starts at index %d, but the state ends at %d", ErrInconsistent, id, first, applied)
	}
	return log.Damage()
}

func (r *recovery) applyLogs(ctx context.Context) error {
	var done, total uint64
	for _, g := range r.groups {
		if err := r.load(g); err != nil {
			return fmt.Errorf("open group %d: %w", g.id, err)
		}
		total += max(g.log.Last(), g.state.Applied()) - g.state.Applied()
	}
	for _, g := range r.groups {
		for index := g.state.Applied() + 1; index <= g.log.Last(); index++ {
			if ctx.Err() != nil {
				return context.Cause(ctx)
			}
			if _, err := applyStored(g, index); err != nil {
				return err
			}
			done++
			if r.cfg.Progress != nil {
				r.cfg.Progress(done, total)
			}
		}
	}
	return nil
}

// load discards a log that is damaged or that a snapshot has superseded, and restores the state machine.
func (r *recovery) load(g *Group) error {
	if err := replicaDamage(g.id, g.log, g.state); err != nil {
		g.logger.Warn("discarding the damaged log", "error", err)
		if err := g.log.Reseed(); err != nil {
			return err
		}
	}
	switch record, err := g.state.SnapshotRecord(); {
	case errors.Is(err, storage.ErrNotFound):
	case err != nil:
		return err
	default:
		if _, err := raftstore.ReconcileLog(g.log, record.Index, record.Term); err != nil {
			return err
		}
	}
	return g.fsm.load()
}

// applyStored applies the entry at index of the group's log.
func applyStored(g *Group, index uint64) (any, error) {
	var l hraft.Log
	if err := raftstore.ReadEntry(g.log, index, &l); err != nil {
		return nil, fmt.Errorf("group %d, entry %d: %w", g.id, index, err)
	}
	result := g.fsm.applyOne(&l)
	return result.value, result.err
}

// bumpTermsAndIndexes chooses the new formation's first term and index, and moves every group there.
func (r *recovery) bumpTermsAndIndexes(ctx context.Context) error {
	now := r.node.cfg.Clock()
	term := max(r.node.record().Membership.Generation, r.cfg.Source.Generation)
	for _, g := range r.groups {
		_, pos, _ := g.fsm.current()
		term = max(term, g.log.Term(), pos.term)
	}
	r.term = termBump.from(term, now)
	for _, g := range r.groups {
		l := indexBump
		if g.id == 0 {
			l = metaIndexBump
		}
		if err := r.resetLogAt(ctx, g, l.from(g.state.Applied(), now)); err != nil {
			return err
		}
	}
	return nil
}

// resetLogAt empties a group's log, and then records a snapshot at index with this replica as the only voter. In the opposite
// order, a crash could leave a log that ends before the snapshot record. raftstore.ReconcileLog would delete such a log,
// including the payloads that the state refers to.
func (r *recovery) resetLogAt(ctx context.Context, g *Group, index uint64) error {
	id := membership.ServerID(r.node.self, g.log.Generation())
	voter := hraft.Server{Suffrage: hraft.Voter, ID: hraft.ServerID(id), Address: hraft.ServerAddress(id)}
	record := snapshot.MakeRecord(&hraft.SnapshotMeta{Index: index, Term: r.term, ConfigurationIndex: index,
		Configuration: hraft.Configuration{Servers: []hraft.Server{voter}}})
	err := g.state.Flush(ctx)
	if err == nil {
		err = g.log.TruncateBefore(g.log.Last() + 1)
	}
	if err == nil {
		err = g.log.SetTerm(r.term)
	}
	if err == nil {
		err = g.state.PutSnapshotRecord(ctx, record)
	}
	if err != nil {
		return fmt.Errorf("move group %d to index %d: %w", g.id, index, err)
	}
	return nil
}

// apply appends a command to a group's log and applies it.
func (r *recovery) apply(group uint32, command []byte) (any, error) {
	i := slices.IndexFunc(r.groups, func(g *Group) bool { return g.id == group })
	if i < 0 {
		return nil, fmt.Errorf("there is no group %d", group)
	}
	g := r.groups[i]
	now := r.node.cfg.Clock()
	_, pos, _ := g.fsm.current()
	// Build the envelope (the command's term, number and time) as a leader of the new term would, because the fsm skips a command
	// whose number is out of sequence. The group's first repair command gets number 1, and a time 1 ms after the previous command
	// (or after now, if there is none). Further repair commands get the next numbers and the same time.
	e := envelope{term: r.term, n: 1, time: cmp.Or(pos.clock, now.UnixMilli()) + 1}
	if pos.term == r.term {
		e.n = pos.n + 1
		e.time = pos.clock
	}
	index := g.state.Applied() + 1
	if err := g.log.Append([]storage.Entry{{Index: index, Term: r.term, Type: uint8(hraft.LogCommand), Data: command,
		Extensions: e.append(nil), AppendedAt: now}}); err != nil {
		return nil, fmt.Errorf("append to the log of group %d: %w", group, err)
	}
	return applyStored(g, index)
}

// finish replaces the journal's record with that of the new formation.
func (r *recovery) finish() error {
	m := membership.Membership{
		State:      membership.StateRestored,
		Initial:    []string{r.node.self},
		Formation:  membership.FormationID(rand.Text(), nil),
		Generation: r.term,
	}
	if old := r.node.record().Membership; !r.cfg.Restored {
		// Unlike a restored directory, a recovered directory forms a cluster immediately, as the successor of the old formation.
		// The node is Pending, and starts no replica, until it has checked that the old formation is not serving; see lineage.go.
		m.State = membership.StateFormed
		m.NoPeerJoined = true
		m.Predecessors = append(slices.Clone(old.Predecessors), old.Formation)
		m.Pending = true
		m.Survivors = append(slices.Clone(old.Survivors), r.node.record().Survivor)
	}
	next := journal.Record{Version: journal.Version, Membership: m, Roster: r.roster(), Inventory: r.node.record().Inventory}
	if err := r.cfg.Store.RequireFeatureLevel(next.Roster.FeatureLevel); err != nil {
		return err
	}
	return r.node.updateRecord(func(rec *journal.Record) { *rec = next })
}

// roster returns the first Roster of the new formation, with a version above any that the old formation has reached.
func (r *recovery) roster() Roster {
	n := r.node
	groups := slices.Sorted(maps.Keys(r.cfg.Machines))
	if r.cfg.Restored {
		roster := Roster{Version: r.term, FeatureLevel: r.cfg.FeatureLevel, Groups: groups} // Node.firstRoster adds the members
		if e := r.groups[0].fsm.roster.Load(); e != nil {
			// The backup's members belong to the original cluster, so list them all as removed.
			roster.Removed = slices.Sorted(slices.Values(append(membership.Names(e.Roster), e.Roster.Removed...)))
		}
		return roster
	}
	rec := n.record()
	// The log that was just applied may have held a newer Roster than the journal.
	old := rec.Roster
	if e := r.groups[0].fsm.roster.Load(); e != nil && e.Formation == rec.Membership.Formation && e.Roster.Version > old.Version {
		old = e.Roster
	}
	// This node is the only voter, so it must be neither leaving nor drained, whatever the old Roster says.
	self, _ := old.Node(n.Name())
	self.Name = n.Name()
	self.Leaving = false
	self.Drained = false
	if c, ok := (Roster{Nodes: r.cfg.Peers}).Node(self.Name); ok && (c.Address != self.Address || c.Router != self.Router) {
		self.Address, self.Router, self.Moved = c.Address, c.Router, true // the volume has moved to another machine
	}
	roster := Roster{Version: r.term, Nodes: []Peer{self}, FeatureLevel: old.FeatureLevel, Groups: groups, Replicas: old.Replicas}
	roster.Removed = slices.DeleteFunc(slices.Clone(old.Removed), func(name string) bool { return name == self.Name })
	for _, p := range old.Nodes {
		switch {
		case p.Name == self.Name:
		case p.Leaving:
			// p was leaving, and has no replica in the new formation, so its removal is complete.
			roster.Removed = append(roster.Removed, p.Name)
		default:
			roster.Nodes = append(roster.Nodes, p)
		}
	}
	slices.SortFunc(roster.Nodes, membership.ComparePeers)
	slices.Sort(roster.Removed)
	return membership.PlaceAtOnce(roster, nil)
}
