package raft

import (
	"errors"
	"fmt"
	"net"
	"sync"
	"sync/atomic"
	"time"

	hraft "github.com/hashicorp/raft"

	"github.com/posthouse/posthouse/storage"
)

// snapshotReceiver receives snapshots from a leader. It stages a snapshot beside the live state, which it replaces only
// when Raft has accepted the leader's InstallSnapshot RPC.
type snapshotReceiver struct {
	group *Group
	clean bool // no files of an interrupted transfer are on disk; guarded by slot

	mu     sync.Mutex
	stream net.Conn      // the connection of the current sender
	slot   chan struct{} // capacity 1; full while a stream is served
	// staged is a complete snapshot that is waiting for InstallSnapshot. It is guarded by mu.
	staged   *storage.Import
	header   storage.Header
	stagedAt time.Time // when the sender was last notified that the snapshot is staged
	closed   bool

	received, size atomic.Int64 // see progress
}

// progress describes the running transfer. It does not block.
func (in *snapshotReceiver) progress() Transfer {
	received := in.received.Load()
	return Transfer{Received: received, Size: max(in.size.Load(), received)}
}

// serve receives a snapshot on c. It closes any older connection, whose sender has timed out or lost leadership.
func (in *snapshotReceiver) serve(c net.Conn) {
	st, err := in.group.streams.Add(c, true)
	if err != nil {
		return
	}
	defer st.Close()
	in.mu.Lock()
	if in.stream != nil {
		_ = in.stream.Close()
	}
	in.stream = st
	in.mu.Unlock()
	in.slot <- struct{}{} // wait until the older stream has released its Import
	defer func() { <-in.slot }()
	t := &transferStream{conn: st, idle: in.group.cfg.TransferIdle}
	if err := in.receive(t); errors.Is(err, storage.ErrNoSpace) {
		in.group.logger.Warn("cannot receive a snapshot until space is freed or the backlog shrinks", "error", err)
	} else if err != nil && in.group.ctx.Err() == nil {
		in.group.logger.Info("snapshot transfer interrupted", "error", err)
	}
	in.mu.Lock()
	if in.stream == st {
		in.stream = nil
	}
	in.mu.Unlock()
}

func (in *snapshotReceiver) receive(t *transferStream) error {
	g := in.group
	k, body, err := t.receive(maxControlSize)
	if err != nil {
		return err
	}
	if k != messageOffer {
		return fmt.Errorf("got a message of kind %d, want an offer", k)
	}
	o, err := parseOffer(body)
	if err == nil && o.Header.Index < o.Index {
		err = fmt.Errorf("the offered state is at index %d, before its snapshot at %d", o.Header.Index, o.Index)
	}
	if inst := g.instance(); err == nil && (inst == nil || inst.raft.CurrentTerm() > o.Term) {
		err = fmt.Errorf("%w: the sender's term %d has ended", ErrNotLeader, o.Term)
	}
	if err != nil {
		_ = t.send(messageRefused, []byte(err.Error()))
		return err
	}
	if g.hasApplied(o.Index) || in.stagedFor(o.Header) {
		// The live state covers the snapshot, or an earlier attempt has staged it. The leader can send InstallSnapshot.
		return t.send(messageStaged, nil)
	}
	g.caughtUp.Store(false)
	others := g.node.incoming.Add(o.Size) - o.Size
	err = in.stage(t, o, others)
	g.node.incoming.Add(-o.Size)
	if errors.Is(err, storage.ErrNoSpace) {
		_ = t.send(messageRefused, []byte(err.Error()))
		if others == 0 { // otherwise there may be room when the other groups have replaced their replicas
			g.space.requestDiscard(o.Size)
		}
	}
	return err
}

// stage requests the missing chunks and writes them to disk. If they do not fit, it removes them and returns an error
// that wraps storage.ErrNoSpace. See admitOffer for others.
func (in *snapshotReceiver) stage(t *transferStream, o offer, others int64) (err error) {
	in.dropStaged()
	in.clean = false
	im, err := in.group.state.Import(o.Header)
	if err != nil {
		_ = t.send(messageRefused, []byte(err.Error()))
		return err
	}
	keep := false
	defer func() {
		if errors.Is(err, storage.ErrNoSpace) {
			_ = im.Abort()
		} else if !keep {
			_ = im.Close() // keep the chunks for the next attempt
		}
	}()
	if err := in.group.space.admitOffer(im, o.Size, others); err != nil {
		return err
	}
	in.group.logger.Info("receiving a snapshot from the leader", "index", o.Header.Index, "from_chunk", im.Next())
	in.size.Store(o.Size)
	in.received.Store(im.Staged())
	defer in.size.Store(0)
	defer in.received.Store(0)
	corrupt := 0
	for !im.Done() {
		if err := t.send(messageWant, appendWant(nil, im.Next())); err != nil {
			return err
		}
		k, chunk, err := t.receive(maxChunkSize)
		if err != nil {
			return err
		}
		if k != messageChunk {
			return fmt.Errorf("got a message of kind %d, want a chunk", k)
		}
		switch _, err := im.Put(chunk); {
		case errors.Is(err, storage.ErrChunk) && corrupt < 3:
			// The import has not advanced, so the next round requests the same chunk again.
			corrupt++
		case err != nil:
			return err
		default:
			corrupt = 0
			in.received.Add(int64(len(chunk)))
		}
	}
	in.mu.Lock()
	keep = !in.closed
	if keep {
		in.staged = im
		in.header = o.Header
		in.stagedAt = time.Now()
	}
	in.mu.Unlock()
	if !keep {
		return ErrClosed
	}
	return t.send(messageStaged, nil)
}

func (in *snapshotReceiver) stagedFor(h storage.Header) bool {
	in.mu.Lock()
	defer in.mu.Unlock()
	if in.staged == nil || in.header.ID != h.ID {
		return false
	}
	in.stagedAt = time.Now()
	return true
}

func (in *snapshotReceiver) dropStaged() {
	in.mu.Lock()
	im := in.staged
	in.staged = nil
	in.mu.Unlock()
	if im != nil {
		_ = im.Abort()
	}
}

// expire drops a staged snapshot that is unlikely to be installed: either the replica has caught up through another
// leader's log, or the sender has been silent for longer than it waits itself (see snapshotSender.review). A staged
// snapshot prevents local snapshots, so the log would otherwise grow forever.
func (in *snapshotReceiver) expire() {
	applied, _, _ := in.group.fsm.current()
	in.mu.Lock()
	header := in.header
	late := time.Since(in.stagedAt) > in.group.cfg.transferExpiry()
	obsolete := in.staged != nil && in.stream == nil && (applied >= header.Index || late)
	in.mu.Unlock()
	if obsolete && in.group.ctx.Err() == nil {
		in.group.logger.Info("dropping a staged snapshot that was never installed", "index", header.Index, "applied", applied)
		in.dropStaged()
	}
	in.removeStaleChunks()
}

// removeStaleChunks removes obsolete files of an interrupted transfer, including one from before a restart.
func (in *snapshotReceiver) removeStaleChunks() {
	select {
	case in.slot <- struct{}{}:
		defer func() { <-in.slot }()
	default:
		return
	}
	if in.clean {
		return
	}
	left, err := in.group.state.RemoveObsoleteImport()
	if err != nil && in.group.ctx.Err() == nil {
		in.group.logger.Warn("cannot remove the files of an interrupted snapshot transfer", "error", err)
	}
	in.clean = !left
}

// takeStaged transfers ownership of the staged snapshot to the caller if it covers index, and otherwise returns nil.
func (in *snapshotReceiver) takeStaged(index uint64) *storage.Import {
	in.mu.Lock()
	defer in.mu.Unlock()
	if in.staged == nil || in.header.Index < index {
		return nil
	}
	im := in.staged
	in.staged = nil
	return im
}

// busy reports whether a snapshot is being received or is staged.
func (in *snapshotReceiver) busy() bool {
	in.mu.Lock()
	defer in.mu.Unlock()
	return in.stream != nil || in.staged != nil
}

// close releases the staged snapshot and leaves its files on disk. The streams must have ended.
func (in *snapshotReceiver) close() {
	in.mu.Lock()
	defer in.mu.Unlock()
	in.closed = true
	if in.staged != nil {
		_ = in.staged.Close()
		in.staged = nil
	}
}

// hasApplied reports whether the live state covers index.
func (g *Group) hasApplied(index uint64) bool {
	applied, _, _ := g.fsm.current()
	return applied >= index
}

// canInstall reports whether the live or the staged state covers a snapshot at index.
func (g *Group) canInstall(index uint64) bool {
	if g.hasApplied(index) {
		return true
	}
	g.receiver.mu.Lock()
	defer g.receiver.mu.Unlock()
	return g.receiver.staged != nil && g.receiver.header.Index >= index
}

// install durably replaces the live state with the staged one. It runs on the apply goroutine.
func (g *Group) install(meta *hraft.SnapshotMeta) error {
	r := makeRecord(meta)
	g.sender.close() // transfers left from when this replica led
	if im := g.receiver.takeStaged(meta.Index); im != nil && !g.hasApplied(meta.Index) {
		if err := im.Finish(g.ctx, r); err != nil {
			_ = im.Close()
			return err
		}
		if err := im.Close(); err != nil {
			return err
		}
		g.counts.installed.Add(1)
		g.logger.Info("installed a snapshot from the leader", "index", meta.Index)
		g.setLastSnapshot(meta.Index, meta.Term)
		return nil
	} else if im != nil {
		// The replica has reached the snapshot's index meanwhile, so the staged state is not needed.
		_ = im.Abort()
	}
	if !g.hasApplied(meta.Index) {
		return errNotStaged
	}
	// The state already covers the snapshot, because only the log was too short or the RPC is a duplicate.
	old, err := g.state.SnapshotRecord()
	if err != nil && !errors.Is(err, storage.ErrNotFound) {
		return err
	}
	if err == nil && old.Index >= meta.Index {
		return nil
	}
	if err := g.state.PutSnapshotRecord(g.ctx, r); err != nil {
		return err
	}
	g.setLastSnapshot(meta.Index, meta.Term)
	return nil
}
