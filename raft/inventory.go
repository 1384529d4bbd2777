package raft

import (
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"time"

	hraft "github.com/hashicorp/raft"

	"github.com/posthouse/posthouse/raft/clustertime"
	"github.com/posthouse/posthouse/raft/internal/journal"
	"github.com/posthouse/posthouse/raft/internal/membership"
	"github.com/posthouse/posthouse/raft/internal/raftstore"
	"github.com/posthouse/posthouse/raft/internal/snapshot"
	"github.com/posthouse/posthouse/storage"
)

// Inventory describes the replicas in a stopped node's data directory, so that a recovery on another node can choose the best
// copy of each group. PrepareExport returns an Inventory, which can be stored as JSON.
type Inventory = membership.Inventory

// survivors returns the inventories that a recovery can choose from: first that of this node's data directory, and then those
// imported from other nodes. The node must not have started.
func (n *Node) survivors(imports []Inventory) (membership.Inventories, error) {
	own, err := n.inventory()
	if err != nil {
		return nil, err
	}
	s := append(membership.Inventories{own}, imports...)
	return s, s.Check()
}

func (n *Node) inventory() (Inventory, error) {
	rec := n.record()
	store := n.cfg.Store
	if rec.Inventory != nil {
		return withDamage(*rec.Inventory, store), nil
	}
	if !rec.Membership.Member() || !hasData(store) {
		return Inventory{}, ErrNoData
	}
	v := Inventory{
		Cluster: store.Identity().Cluster, Formation: rec.Membership.Formation, Directory: n.self, Roster: rec.Roster,
		// The incarnation number counts the directory's starts. This Node only inspects the directory and does not store the
		// number, so the next real start gets the same number.
		NextRun: n.incarnation.Number,
		Seen:    map[string]uint64{}, Copies: map[uint32]membership.Copy{}, Commits: map[uint32]membership.Commit{},
	}
	for directory, incarnation := range rec.Seen {
		v.Seen[directory] = incarnation.Number
	}
	for directory, observations := range rec.Observed {
		for id, o := range observations {
			if o.Commit > v.Commits[id].Index {
				v.Commits[id] = membership.Commit{Index: o.Commit, Node: membership.NodeOf(directory)}
			}
		}
	}
	for _, id := range store.Groups() {
		if id >= journal.FirstReservedGroup {
			continue
		}
		var err error
		if v.Copies[id], err = n.describeCopy(id); err != nil {
			return Inventory{}, fmt.Errorf("group %d: %w", id, err)
		}
	}
	return v, nil
}

// withDamage returns v, updated with any damage that the logs in store have now. v is the inventory that an earlier recovery
// saved before it began to overwrite the replicas.
func withDamage(v Inventory, store *storage.Store) Inventory {
	for _, id := range store.Groups() {
		if damage := store.Log(id).Damage(); damage != nil {
			c := v.CurrentCopy(id)
			c.Damage = damage.Error()
			v.Replaced = withEntry(v.Replaced, id, c)
		}
	}
	return v
}

// withEntry returns a copy of m, which may be nil, in which key has the given value.
func withEntry[K comparable, V any](m map[K]V, key K, value V) map[K]V {
	next := make(map[K]V, len(m)+1)
	maps.Copy(next, m)
	next[key] = value
	return next
}

func (n *Node) describeCopy(id uint32) (membership.Copy, error) {
	log := n.cfg.Store.Log(id)
	state, err := n.cfg.Store.State(id)
	if err != nil {
		return membership.Copy{}, err
	}
	c, err := lastEntry(log, state)
	if err != nil {
		return c, err
	}
	if damage := replicaDamage(id, log, state); damage != nil {
		c.Damage = damage.Error()
	} else if c.Index == 0 {
		return membership.Copy{}, nil
	}
	c.Replica = membership.ServerID(n.self, log.Generation())
	if c.LastWrite, err = lastWrite(log, state); err != nil {
		return c, err
	}
	config, _, err := latestConfiguration(log, state)
	for _, s := range config.Servers {
		if s.Suffrage == hraft.Voter {
			c.Voters = append(c.Voters, string(s.ID))
		}
	}
	return c, err
}

// lastEntry returns a Copy with the term and index of a replica's last entry. The log alone is not enough, because a snapshot
// transfer replaces the state database without adding log entries. The state can then be ahead of the snapshot record (the stored
// index and term of the last snapshot), and the record ahead of the log.
func lastEntry(log *storage.Log, state *storage.State) (membership.Copy, error) {
	pos, err := storedPosition(state)
	if err != nil {
		return membership.Copy{}, err
	}
	last := membership.Copy{Term: pos.term, Index: state.Applied()}
	record, err := snapshot.ReadRecord(state)
	if err != nil {
		return last, err
	}
	if record != nil {
		last.Term = max(last.Term, record.Term)
	}
	if log.Last() == 0 || log.Last() < last.Index {
		return last, nil
	}
	e, err := log.Entry(log.Last())
	if err != nil && log.Damage() == nil {
		return last, err
	}
	// Use the log's last entry, unless its term is older than the state's. Such a log conflicts with an installed snapshot, and
	// is discarded before use.
	if e.Term >= last.Term {
		last = membership.Copy{Term: e.Term, Index: log.Last()}
	}
	return last, nil
}

// storedPosition returns the position of the last command in a state, or the zero value if there is none.
func storedPosition(state *storage.State) (position, error) {
	v, err := state.Get(positionKey)
	if errors.Is(err, storage.ErrNotFound) {
		return position{}, nil
	} else if err != nil {
		return position{}, err
	}
	return parsePosition(v)
}

// lastWrite returns the wall-clock time of the last entry or, if the log has none, of the last applied command.
func lastWrite(log *storage.Log, state *storage.State) (time.Time, error) {
	if e, err := log.Entry(log.Last()); err == nil && !e.AppendedAt.IsZero() {
		return e.AppendedAt, nil
	}
	pos, err := storedPosition(state)
	if err != nil || pos == (position{}) {
		return time.Time{}, err
	}
	var timeline *clustertime.Timeline
	err = (&fsm{state: state}).loadJSON(timelineKey, func(b []byte) error { return json.Unmarshal(b, &timeline) })
	return time.UnixMilli(timeline.Wall(pos.clock)), err
}

// latestConfiguration returns the last configuration in the log, or else the configuration in the snapshot record, if any. The
// second result is the configuration's log index.
func latestConfiguration(log *storage.Log, state *storage.State) (c hraft.Configuration, at uint64, err error) {
	record, err := snapshot.ReadRecord(state)
	first := max(log.First(), 1)
	if record != nil {
		c, at = record.Configuration, record.ConfigurationIndex
		first = max(first, record.Index+1)
	}
	for index := log.Last(); index >= first && err == nil; index-- {
		var e storage.Entry
		if e, err = log.Entry(index); err == nil && e.Type == uint8(hraft.LogConfiguration) {
			c, err = raftstore.DecodeConfiguration(e.Data)
			return c, index, err
		}
	}
	return c, at, err
}
