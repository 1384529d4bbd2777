package raft

import (
	"bytes"
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"sync"

	hraft "github.com/hashicorp/raft"

	"github.com/posthouse/posthouse/raft/internal/raftstore"
	"github.com/posthouse/posthouse/storage"
)

// snapshotStore implements hashicorp/raft's SnapshotStore without snapshot files. The state database is the snapshot,
// and a record in it gives the index up to which the log may be truncated. With NoSnapshotRestoreOnStart Raft trusts
// the listed index, so only a durable record is listed. The record is in the same database as the state, so it never
// claims more than the state holds.
//
// InstallSnapshot RPCs have no body either. The state is transferred beforehand on a separate stream (see
// snapshot_send.go), so that Raft's main goroutine never reads from the network.
type snapshotStore struct {
	state    *storage.State
	ctx      context.Context          // ends disk waits when the group closes
	onRecord func(index, term uint64) // called when a local record is durable
	recordMu sync.Mutex               // serializes local snapshots with installed ones
	mu       sync.Mutex
	pending  *hraft.SnapshotMeta // accepted from the leader and not restored yet
}

var _ hraft.SnapshotStore = (*snapshotStore)(nil)

const (
	recordVersion = 1
	snapshotID    = "state"   // the durable record
	pendingID     = "pending" // the snapshot being installed
)

var (
	errSuperseded = errors.New("a newer snapshot has been installed")
	errNoBody     = errors.New("this snapshot has no body")
)

// List returns the durable record, if any. Its size is 0, so Raft sends no body with it.
func (s *snapshotStore) List() ([]*hraft.SnapshotMeta, error) {
	r, err := s.state.SnapshotRecord()
	if errors.Is(err, storage.ErrNotFound) {
		return nil, nil
	}
	if err != nil {
		return nil, fmt.Errorf("read snapshot record: %w", err)
	}
	m, err := parseRecord(r)
	if err != nil {
		return nil, err
	}
	return []*hraft.SnapshotMeta{m}, nil
}

func (s *snapshotStore) Open(id string) (*hraft.SnapshotMeta, io.ReadCloser, error) {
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

// Create returns a sink for either a local snapshot, which fsmSnapshot.Persist writes, or one from the leader.
func (s *snapshotStore) Create(version hraft.SnapshotVersion, index, term uint64, c hraft.Configuration, ci uint64,
	_ hraft.Transport) (hraft.SnapshotSink, error) {
	return &snapshotSink{store: s, meta: hraft.SnapshotMeta{
		Version: version, ID: pendingID, Index: index, Term: term, Configuration: c, ConfigurationIndex: ci,
	}}, nil
}

// takePending returns and clears the snapshot that was last accepted from the leader.
func (s *snapshotStore) takePending() *hraft.SnapshotMeta {
	s.mu.Lock()
	defer s.mu.Unlock()
	t := s.pending
	s.pending = nil
	return t
}

type snapshotSink struct {
	store     *snapshotStore
	meta      hraft.SnapshotMeta
	persisted bool
}

func (k *snapshotSink) ID() string                { return k.meta.ID }
func (k *snapshotSink) Write([]byte) (int, error) { return 0, errNoBody }
func (k *snapshotSink) Cancel() error             { return nil }

// persist durably records a local snapshot. It refuses to replace a newer installed one, before which the log is gone.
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
		// There is nothing to write, but Raft truncates the log only after a snapshot.
	default:
		if err := k.store.state.PutSnapshotRecord(k.store.ctx, makeRecord(&k.meta)); err != nil {
			return fmt.Errorf("write snapshot record: %w", err)
		}
		k.store.onRecord(k.meta.Index, k.meta.Term)
	}
	k.meta.ID = snapshotID
	k.persisted = true
	return nil
}

// Close finishes a local snapshot, or marks one from the leader as pending. Raft then calls fsm.Restore.
func (k *snapshotSink) Close() error {
	if k.persisted {
		return nil
	}
	k.store.mu.Lock()
	defer k.store.mu.Unlock()
	k.store.pending = &k.meta
	return nil
}

// makeRecord encodes the configuration as its index (u64) followed by hashicorp/raft's encoding.
func makeRecord(m *hraft.SnapshotMeta) storage.SnapshotRecord {
	c := binary.BigEndian.AppendUint64(nil, m.ConfigurationIndex)
	return storage.SnapshotRecord{Index: m.Index, Term: m.Term, Version: recordVersion,
		Configuration: append(c, hraft.EncodeConfiguration(m.Configuration)...)}
}

func parseRecord(r storage.SnapshotRecord) (*hraft.SnapshotMeta, error) {
	if r.Version != recordVersion || len(r.Configuration) < 8 {
		return nil, fmt.Errorf("%w: the snapshot record at %d has version %d and %d bytes; this binary supports version %d",
			ErrInconsistent, r.Index, r.Version, len(r.Configuration), recordVersion)
	}
	c, err := raftstore.DecodeConfiguration(r.Configuration[8:])
	if err != nil {
		return nil, fmt.Errorf("%w: snapshot record at %d: %w", ErrInconsistent, r.Index, err)
	}
	return &hraft.SnapshotMeta{
		Version: 1, ID: snapshotID, Index: r.Index, Term: r.Term,
		Configuration: c, ConfigurationIndex: binary.BigEndian.Uint64(r.Configuration),
	}, nil
}
