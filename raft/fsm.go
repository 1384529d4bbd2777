package raft

import (
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"reflect"
	"slices"
	"sync"
	"sync/atomic"

	hraft "github.com/hashicorp/raft"

	"github.com/posthouse/posthouse/raft/clustertime"
	"github.com/posthouse/posthouse/raft/internal/raftstore"
	"github.com/posthouse/posthouse/raft/internal/snapshot"
	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/storage/tick"
)

// fsm adapts a StateMachine to hashicorp/raft. It does three things:
//   - It skips void commands. The leader builds each command on the assumption that the previous command will be applied. If
//     that command never reached the log, the later command is void (see envelope.go).
//   - It commits each command's writes in one batch with the log index and the command's position (its term and number).
//   - It installs snapshots.
//
// fsm implements BatchingFSM because Raft otherwise refuses to snapshot an idle group, whose log would then never be truncated.
type fsm struct {
	group *Group
	state *storage.State
	sm    StateMachine
	batch *storage.Batch
	op    *raftstore.Operation
	fatal func(msg string, err error) // does not return

	roster       atomic.Pointer[rosterEntry] // the last member list applied, or nil
	snapshotting atomic.Bool                 // Raft may be recording a snapshot

	mu      sync.Mutex
	applied uint64
	pos     position
	config  configuration // the latest committed configuration
	failed  error         // the error of a failed batch commit; no later entry may be applied
}

// configuration is a committed Raft configuration and its log index.
type configuration struct {
	index   uint64
	servers []hraft.Server
}

func (c configuration) has(id string) bool {
	return slices.ContainsFunc(c.servers, func(s hraft.Server) bool { return string(s.ID) == id })
}

func (c configuration) hasVoter(id string) bool {
	return slices.ContainsFunc(c.servers, func(s hraft.Server) bool { return string(s.ID) == id && s.Suffrage == hraft.Voter })
}

var _ hraft.BatchingFSM = (*fsm)(nil)

// applyResult is the response that Raft passes to the proposer.
type applyResult struct {
	value any
	kind  entryKind
	void  bool
	err   error
}

// load reads this package's own keys from the state: the position, the timeline of clock jumps, the member list, and the latest
// comparison of the replicas. It then restores the state machine.
func (f *fsm) load() error {
	v, err := f.state.Get(positionKey)
	var pos position
	switch {
	case errors.Is(err, storage.ErrNotFound):
	case err != nil:
		return fmt.Errorf("read position: %w", err)
	default:
		if pos, err = parsePosition(v); err != nil {
			return fmt.Errorf("%w: %w", ErrInconsistent, err)
		}
	}
	if err := f.loadJSON(timelineKey, f.setTimeline); err != nil {
		return fmt.Errorf("read timeline: %w", err)
	}
	if err := f.loadJSON(rosterKey, f.setRoster); err != nil {
		return fmt.Errorf("read member list: %w", err)
	}
	if err := f.loadJSON(comparisonKey, f.group.comparer.set); err != nil {
		return fmt.Errorf("read comparison: %w", err)
	}
	f.group.clock.elapsed.applied(pos)
	f.mu.Lock()
	f.pos, f.applied = pos, f.state.Applied()
	f.mu.Unlock()
	if err := f.sm.Restore(); err != nil {
		return fmt.Errorf("restore state machine: %w", err)
	}
	f.group.cuts.check()
	return nil
}

// loadJSON calls set with the value of a key, or with null if the key does not exist.
func (f *fsm) loadJSON(key []byte, set func([]byte) error) error {
	v, err := f.state.Get(key)
	if errors.Is(err, storage.ErrNotFound) {
		v, err = []byte("null"), nil
	}
	if err != nil {
		return err
	}
	return set(v)
}

func (f *fsm) Apply(l *hraft.Log) any { return f.ApplyBatch([]*hraft.Log{l})[0] }

func (f *fsm) ApplyBatch(logs []*hraft.Log) []any {
	results := make([]any, len(logs))
	for i, l := range logs {
		results[i] = f.applyOne(l)
	}
	return results
}

func (f *fsm) applyOne(l *hraft.Log) applyResult {
	if l.Type == hraft.LogConfiguration {
		// The stored state does not include the configuration, so apply it even if the entry is skipped below as already applied.
		f.applyConfiguration(l)
	}
	f.mu.Lock()
	applied, pos, failed := f.applied, f.pos, f.failed
	f.mu.Unlock()
	switch {
	case failed != nil:
		return applyResult{err: failed}
	case l.Index <= applied:
		return applyResult{} // Skip an entry that the state already includes, as happens after a restart or a snapshot transfer.
	}
	f.op.Begin()
	defer f.op.End() // Deferred, so that the watchdog's time limit also covers StateMachine.Applied.
	r, pos := f.run(l, pos)
	err := f.batch.Commit(l.Index)
	f.mu.Lock()
	if err != nil {
		err = fmt.Errorf("commit entry %d: %w", l.Index, err)
		f.failed = err
	} else {
		f.applied = l.Index
		f.pos = pos
	}
	f.mu.Unlock()
	if err != nil {
		return applyResult{err: err}
	}
	if r.kind == entryCompare {
		f.group.comparer.applied()
	}
	f.sm.Applied(l.Index)
	f.group.cuts.check()
	return r
}

// run writes the effects of an entry to the batch, and returns the new position.
func (f *fsm) run(l *hraft.Log, pos position) (applyResult, position) {
	f.batch.Close() // discards any uncommitted writes; the batch stays usable
	if l.Type != hraft.LogCommand {
		return applyResult{}, pos
	}
	e, err := parseEnvelope(l.Extensions)
	if err != nil {
		f.fatal("cannot apply a log entry", fmt.Errorf("group %d, entry %d: %w", f.group.id, l.Index, err))
	}
	if !pos.accepts(l.Term, e) {
		// The command does not directly follow the command that it depends on; see envelope.go. Only the applied index advances.
		return applyResult{void: true}, pos
	}
	pos = pos.next(e)
	f.group.clock.elapsed.applied(pos)
	var v any
	switch e.kind {
	case entryClock:
		if err := f.setTimeline(l.Data); err != nil {
			f.fatal("cannot apply a clock entry", fmt.Errorf("group %d, entry %d: %w", f.group.id, l.Index, err))
		}
		f.batch.Set(timelineKey, l.Data)
	case entryRoster:
		if err := f.setRoster(l.Data); err != nil {
			f.fatal("cannot apply a member list", fmt.Errorf("group %d, entry %d: %w", f.group.id, l.Index, err))
		}
		f.batch.Set(rosterKey, l.Data)
	case entryCompare:
		if err := f.group.comparer.set(l.Data); err != nil {
			f.fatal("cannot apply a comparison", fmt.Errorf("group %d, entry %d: %w", f.group.id, l.Index, err))
		}
		f.batch.Set(comparisonKey, l.Data)
	default: // entryCommand; parseEnvelope rejects unknown kinds
		v = f.sm.Apply(f.batch, Entry{Index: l.Index, Term: l.Term, Time: pos.clock, Timeline: f.group.Timeline(), Data: l.Data})
	}
	f.batch.Set(positionKey, pos.append(nil))
	return applyResult{value: v, kind: e.kind}, pos
}

func (f *fsm) setTimeline(data []byte) error {
	var t *clustertime.Timeline
	if err := json.Unmarshal(data, &t); err != nil {
		return err
	}
	// The leader also writes an unchanged timeline, just to record elapsed time. Keep the old pointer then, because a new pointer
	// makes the leader recompute all deadlines.
	if !reflect.DeepEqual(t, f.group.Timeline()) {
		f.group.clock.timeline.Store(t)
	}
	return nil
}

func (f *fsm) applyConfiguration(l *hraft.Log) {
	c, err := raftstore.DecodeConfiguration(l.Data)
	if err != nil {
		f.fatal("cannot apply a log entry", fmt.Errorf("group %d, entry %d: %w", f.group.id, l.Index, err))
	}
	f.setConfig(configuration{l.Index, c.Servers})
}

func (f *fsm) setConfig(c configuration) {
	f.mu.Lock()
	// An older configuration must not replace a newer configuration, for example when a reopened instance replays the log.
	if c.index >= f.config.index {
		f.config = c
	}
	f.mu.Unlock()
	tick.Wake(f.group.node.wake)
}

// forgetConfig drops the configuration of a replica that is being discarded.
func (f *fsm) forgetConfig() {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.config = configuration{}
}

// current returns the applied index, the position and the latest committed configuration.
func (f *fsm) current() (applied uint64, pos position, c configuration) {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.applied, f.pos, f.config
}

func (f *fsm) Snapshot() (hraft.FSMSnapshot, error) { return &snapshot.Local{}, nil }

// Restore installs the snapshot that this replica has already received, once Raft has accepted the InstallSnapshot RPC. It
// atomically replaces the state and the snapshot record (the log index that the state includes), and truncates the log
// afterwards. In the opposite order, a crash between the two steps would lose acknowledged entries.
func (f *fsm) Restore(io.ReadCloser) error {
	g := f.group
	meta := g.snapshots.TakePending()
	if meta == nil {
		return fmt.Errorf("restore group %d: no pending snapshot", g.id)
	}
	return g.snapshots.WithRecordLocked(func() error { return f.install(meta) })
}

func (f *fsm) install(meta *hraft.SnapshotMeta) error {
	g := f.group
	g.sender.Close() // ends any snapshot transfers left from when this replica led
	if err := g.receiver.Install(meta); err != nil {
		return fmt.Errorf("restore group %d: %w", g.id, err)
	}
	past, err := raftstore.ReconcileLog(g.log, meta.Index, meta.Term)
	if err != nil {
		return err
	}
	if past || g.fsm.snapshotting.Load() {
		// Raft caches its last log entry and its last snapshot. The cached entry may now be wrong if the log extended past the
		// installed snapshot, and the cached snapshot if Raft was recording a snapshot of its own. A wrong value could let this
		// replica win an election, so reopen the Raft instance. The replica does not vote until then.
		g.reopen("the log extended past the installed snapshot")
	}
	f.setConfig(configuration{meta.ConfigurationIndex, meta.Configuration.Servers})
	err = f.load()
	if errors.Is(err, storage.ErrNewer) {
		f.fatal("cannot load a snapshot", fmt.Errorf("group %d: %w", g.id, err))
	}
	return err
}
