package snapshot

import (
	"bytes"
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"sync"
	"sync/atomic"

	hraft "github.com/hashicorp/raft"

	"github.com/posthouse/posthouse/raft/internal/raftstore"
	"github.com/posthouse/posthouse/storage"
)

// Store implements hashicorp/raft's SnapshotStore without snapshot files. The replicated state is already in a database on disk,
// so taking a snapshot only makes that database durable and writes a small record into it. The record gives the index up to which
// the log may be truncated.
//
// Raft runs with NoSnapshotRestoreOnStart: at startup it restores nothing, and assumes that the state includes every entry up to
// the index that List returns. That is safe because List returns only a durable record, which is in the same database as the
// state and so is never ahead of the state.
//
// An InstallSnapshot RPC carries no state either. The state is transferred beforehand on a separate stream (see Sender), so that
// Raft's main goroutine never reads from the network.
type Store struct {
	state    *storage.State
	ctx      context.Context // ends disk waits when the group closes
	last     atomic.Pointer[Point]
	recordMu sync.Mutex // serializes recording a local snapshot with installing a snapshot
	mu       sync.Mutex
	pending  *hraft.SnapshotMeta // a snapshot that Raft has accepted from the leader, but not yet restored
}

var _ hraft.SnapshotStore = (*Store)(nil)

const (
	recordVersion = 1
	snapshotID    = "state"   // the durable record
	pendingID     = "pending" // the snapshot being installed
)

var (
	errSuperseded = errors.New("a newer snapshot has been installed")
	errNoBody     = errors.New("this snapshot has no body")
)

// NewStore returns the store for a group's state. Canceling ctx interrupts disk waits. Last returns zero until SetLast is called.
func NewStore(ctx context.Context, state *storage.State) *Store {
	return &Store{state: state, ctx: ctx}
}

// Point is the index and term of the durable snapshot record.
type Point struct{ Index, Term uint64 }

// Last returns the position of the durable record, or zero if there is none. It does not block.
func (s *Store) Last() Point {
	if p := s.last.Load(); p != nil {
		return *p
	}
	return Point{}
}

// SetLast sets the result of Last. Package raft calls SetLast after checking or discarding the record on disk. This package calls
// SetLast after writing a record.
func (s *Store) SetLast(index, term uint64) { s.last.Store(&Point{index, term}) }

// List returns the durable record, if any. The snapshot's size is 0, so Raft sends no body.
func (s *Store) List() ([]*hraft.SnapshotMeta, error) {
	m, err := ReadRecord(s.state)
	if m == nil {
		return nil, err
	}
	return []*hraft.SnapshotMeta{m}, nil
}

// ReadRecord returns the durable record of a state, or nil if there is none. The error wraps raftstore.ErrInconsistent if
// the record cannot be decoded.
func ReadRecord(state *storage.State) (*hraft.SnapshotMeta, error) {
	r, err := state.SnapshotRecord()
	if errors.Is(err, storage.ErrNotFound) {
		return nil, nil
	}
	if err != nil {
		return nil, fmt.Errorf("read snapshot record: %w", err)
	}
	return parseRecord(r)
}

// Open returns the pending snapshot or the durable record, with an empty body.
func (s *Store) Open(id string) (*hraft.SnapshotMeta, io.ReadCloser, error) {
	if id == pendingID {
		s.mu.Lock()
		defer s.mu.Unlock()
		if s.pending == nil {
			return nil, nil, storage.ErrNotFound
		}
		return s.pending, io.NopCloser(bytes.NewReader(nil)), nil
	}
	l, err := s.List()
	if len(l) == 0 {
		return nil, nil, cmp.Or(err, storage.ErrNotFound)
	}
	return l[0], io.NopCloser(bytes.NewReader(nil)), nil
}

// Create returns a sink for either a local snapshot, which Local persists, or a snapshot from the leader.
func (s *Store) Create(version hraft.SnapshotVersion, index, term uint64, c hraft.Configuration, ci uint64,
	_ hraft.Transport) (hraft.SnapshotSink, error) {
	return &snapshotSink{store: s, meta: hraft.SnapshotMeta{
		Version: version, ID: pendingID, Index: index, Term: term, Configuration: c, ConfigurationIndex: ci,
	}}, nil
}

// TakePending returns and clears the snapshot that was last accepted from the leader, or returns nil.
func (s *Store) TakePending() *hraft.SnapshotMeta {
	s.mu.Lock()
	defer s.mu.Unlock()
	t := s.pending
	s.pending = nil
	return t
}

// WithRecordLocked calls f and returns its result. No local snapshot is recorded while f runs.
func (s *Store) WithRecordLocked(f func() error) error {
	s.recordMu.Lock()
	defer s.recordMu.Unlock()
	return f()
}

// Local is the result of hraft.FSM.Snapshot. It has no content, because the state database is the snapshot.
type Local struct{}

// Persist makes the database durable, concurrently with Apply, and writes the record. sink must come from a Store.
func (*Local) Persist(sink hraft.SnapshotSink) error {
	return sink.(*snapshotSink).persist()
}

// Release does nothing.
func (*Local) Release() {}

type snapshotSink struct {
	store     *Store
	meta      hraft.SnapshotMeta
	persisted bool
}

func (k *snapshotSink) ID() string                { return k.meta.ID }
func (k *snapshotSink) Write([]byte) (int, error) { return 0, errNoBody }
func (k *snapshotSink) Cancel() error             { return nil }

// persist durably records a local snapshot. It refuses to replace a newer installed snapshot, because the log before that
// snapshot is gone.
func (k *snapshotSink) persist() error {
	k.store.recordMu.Lock()
	defer k.store.recordMu.Unlock()
	old, err := k.store.state.SnapshotRecord()
	if err != nil && !errors.Is(err, storage.ErrNotFound) {
		return fmt.Errorf("read snapshot record: %w", err)
	}
	switch exists := err == nil; {
	case exists && old.Index > k.meta.Index:
		return errSuperseded
	case exists && old.Index == k.meta.Index:
		// The record is already at this index. Report success anyway, because Raft truncates the log only after a successful
		// snapshot.
	default:
		if err := k.store.state.PutSnapshotRecord(k.store.ctx, MakeRecord(&k.meta)); err != nil {
			return fmt.Errorf("write snapshot record: %w", err)
		}
		k.store.SetLast(k.meta.Index, k.meta.Term)
	}
	k.meta.ID = snapshotID
	k.persisted = true
	return nil
}

// Close finishes a local snapshot. A snapshot from the leader is instead marked as pending, for Raft to restore next.
func (k *snapshotSink) Close() error {
	if k.persisted {
		return nil
	}
	k.store.mu.Lock()
	defer k.store.mu.Unlock()
	k.store.pending = &k.meta
	return nil
}

// MakeRecord returns the record for m. The configuration is encoded as its index (u64) followed by hashicorp/raft's encoding.
func MakeRecord(m *hraft.SnapshotMeta) storage.SnapshotRecord {
	c := binary.BigEndian.AppendUint64(nil, m.ConfigurationIndex)
	return storage.SnapshotRecord{Index: m.Index, Term: m.Term, Version: recordVersion,
		Configuration: append(c, hraft.EncodeConfiguration(m.Configuration)...)}
}

func parseRecord(r storage.SnapshotRecord) (*hraft.SnapshotMeta, error) {
	if r.Version != recordVersion || len(r.Configuration) < 8 {
		return nil, fmt.Errorf("%w: the snapshot record at %d has version %d and %d bytes; this binary supports version %d",
			raftstore.ErrInconsistent, r.Index, r.Version, len(r.Configuration), recordVersion)
	}
	c, err := raftstore.DecodeConfiguration(r.Configuration[8:])
	if err != nil {
		return nil, fmt.Errorf("%w: snapshot record at %d: %w", raftstore.ErrInconsistent, r.Index, err)
	}
	return &hraft.SnapshotMeta{
		Version: 1, ID: snapshotID, Index: r.Index, Term: r.Term,
		Configuration: c, ConfigurationIndex: binary.BigEndian.Uint64(r.Configuration),
	}, nil
}
