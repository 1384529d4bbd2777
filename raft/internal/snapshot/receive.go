package snapshot

import (
	"context"
	"errors"
	"fmt"
	"net"
	"sync"
	"sync/atomic"
	"time"

	hraft "github.com/hashicorp/raft"

	"github.com/posthouse/posthouse/raft/internal/stream"
	"github.com/posthouse/posthouse/storage"
)

// ErrNotStaged means that a snapshot cannot be installed, because neither the live nor the staged state has reached its index.
var ErrNotStaged = errors.New("no matching snapshot is staged on this replica")

// Follower is the local replica, for which a Receiver receives snapshots.
type Follower interface {
	// Applied returns the index of the live state.
	Applied() uint64
	// AcceptsTerm reports whether the replica is running, and knows of no later term than term.
	AcceptsTerm(term uint64) bool
	// MarkBehind is called when the replica turns out to need the state that the leader has offered.
	MarkBehind()
	// AdmitOffer returns an error that wraps storage.ErrNoSpace if an import of size bytes is not expected to fit.
	// others is the size of the snapshots that the node's other groups are receiving.
	AdmitOffer(im *storage.Import, size, others int64) error
	// RequestDiscard asks the replica to make room by discarding its live state and log, because a snapshot of size bytes does
	// not fit beside them.
	RequestDiscard(size int64)
}

// Receiver receives snapshots from a leader. It first stages a snapshot, which means writing it to disk beside the live state
// (the state database that the replica is using), and replaces the live state only when Raft has accepted the leader's
// InstallSnapshot RPC. A Receiver is safe for concurrent use.
type Receiver struct {
	cfg      Config
	follower Follower
	ctx      context.Context // ends when the group closes
	// clean is set once removeStaleChunks has found that no files of an interrupted transfer remain on disk, so that later calls
	// need not look again. Only the goroutine that has filled slot may use clean.
	clean bool

	mu     sync.Mutex
	stream net.Conn      // the connection of the current sender
	slot   chan struct{} // a lock of capacity 1, which Serve and removeStaleChunks take by sending
	// staged is a complete snapshot that is waiting for InstallSnapshot. It is guarded by mu.
	staged   *storage.Import
	header   storage.Header
	stagedAt time.Time // when the sender was last notified that the snapshot is staged
	closed   bool

	received, size atomic.Int64 // see Progress
}

// NewReceiver returns an idle Receiver. Canceling ctx interrupts disk waits.
func NewReceiver(ctx context.Context, cfg Config, follower Follower) *Receiver {
	return &Receiver{cfg: cfg, follower: follower, ctx: ctx, slot: make(chan struct{}, 1)}
}

// Progress returns the bytes received in the running transfer, and the estimated size, which is at least received. Both are 0 if
// there is no transfer. Progress does not block.
func (in *Receiver) Progress() (received, size int64) {
	received = in.received.Load()
	return received, max(in.size.Load(), received)
}

// Serve receives a snapshot on c. It closes any older connection, whose sender has timed out or lost leadership.
func (in *Receiver) Serve(c net.Conn) {
	st, err := in.cfg.Streams.Add(c, true)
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
	t := &transferStream{conn: st, idle: in.cfg.Idle}
	if err := in.receive(t); errors.Is(err, storage.ErrNoSpace) {
		in.cfg.Logger.Warn("cannot receive a snapshot until space is freed or the backlog shrinks", "error", err)
	} else if err != nil && in.ctx.Err() == nil {
		in.cfg.Logger.Info("snapshot transfer interrupted", "error", err)
	}
	in.mu.Lock()
	if in.stream == st {
		in.stream = nil
	}
	in.mu.Unlock()
}

func (in *Receiver) receive(t *transferStream) error {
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
	if err == nil && !in.follower.AcceptsTerm(o.Term) {
		err = fmt.Errorf("%w: the sender's term %d has ended", stream.ErrNotLeader, o.Term)
	}
	if err != nil {
		_ = t.send(messageRefused, []byte(err.Error()))
		return err
	}
	if in.hasApplied(o.Index) || in.stagedFor(o.Header) {
		// The live state covers the snapshot, or an earlier attempt has staged the snapshot. The leader can send InstallSnapshot.
		return t.send(messageStaged, nil)
	}
	in.follower.MarkBehind()
	others := in.cfg.Incoming.Add(o.Size) - o.Size
	err = in.stage(t, o, others)
	in.cfg.Incoming.Add(-o.Size)
	if errors.Is(err, storage.ErrNoSpace) {
		_ = t.send(messageRefused, []byte(err.Error()))
		// The snapshot does not fit, so ask the follower to discard its live state and log, which the follower does if the group
		// can do without this replica. Do not ask while other groups are receiving snapshots, because there may be room once
		// those transfers have finished.
		if others == 0 {
			in.follower.RequestDiscard(o.Size)
		}
	}
	return err
}

// stage requests the missing chunks and writes them to disk. If the snapshot does not fit, stage deletes the chunks and returns
// an error that wraps storage.ErrNoSpace. others is the size of the snapshots that other groups are receiving.
func (in *Receiver) stage(t *transferStream, o offer, others int64) (err error) {
	in.DropStaged()
	in.clean = false
	im, err := in.cfg.State.Import(o.Header)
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
	if err := in.follower.AdmitOffer(im, o.Size, others); err != nil {
		return err
	}
	in.cfg.Logger.Info("receiving a snapshot from the leader", "index", o.Header.Index, "from_chunk", im.Next())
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
		return stream.ErrClosed
	}
	return t.send(messageStaged, nil)
}

func (in *Receiver) stagedFor(h storage.Header) bool {
	in.mu.Lock()
	defer in.mu.Unlock()
	if in.staged == nil || in.header.ID != h.ID {
		return false
	}
	in.stagedAt = time.Now()
	return true
}

// DropStaged deletes the staged snapshot, if any.
func (in *Receiver) DropStaged() {
	in.mu.Lock()
	im := in.staged
	in.staged = nil
	in.mu.Unlock()
	if im != nil {
		_ = im.Abort()
	}
}

// Expire drops a staged snapshot that is unlikely to be installed: either the replica has caught up through another leader's log,
// or the sender has been silent for so long that its own transfer has expired (see Sender.CheckTransfers). A staged snapshot
// prevents local snapshots, so the log would otherwise grow forever. Package raft calls Expire periodically.
func (in *Receiver) Expire() {
	applied := in.follower.Applied()
	in.mu.Lock()
	header := in.header
	late := time.Since(in.stagedAt) > in.cfg.expiry()
	obsolete := in.staged != nil && in.stream == nil && (applied >= header.Index || late)
	in.mu.Unlock()
	if obsolete && in.ctx.Err() == nil {
		in.cfg.Logger.Info("dropping a staged snapshot that was never installed", "index", header.Index, "applied", applied)
		in.DropStaged()
	}
	in.removeStaleChunks()
}

// removeStaleChunks removes the chunks that an interrupted transfer has left for the next attempt, once the live state has caught
// up with that transfer's index. It does nothing while a transfer is running.
func (in *Receiver) removeStaleChunks() {
	select {
	case in.slot <- struct{}{}:
		defer func() { <-in.slot }()
	default:
		return
	}
	if in.clean {
		return
	}
	left, err := in.cfg.State.RemoveObsoleteImport()
	if err != nil && in.ctx.Err() == nil {
		in.cfg.Logger.Warn("cannot remove the files of an interrupted snapshot transfer", "error", err)
	}
	in.clean = !left
}

// takeStaged transfers ownership of the staged snapshot to the caller if the snapshot covers index, and otherwise returns nil.
func (in *Receiver) takeStaged(index uint64) *storage.Import {
	in.mu.Lock()
	defer in.mu.Unlock()
	if in.staged == nil || in.header.Index < index {
		return nil
	}
	im := in.staged
	in.staged = nil
	return im
}

// Busy reports whether a snapshot is being received or is staged.
func (in *Receiver) Busy() bool {
	in.mu.Lock()
	defer in.mu.Unlock()
	return in.stream != nil || in.staged != nil
}

// Close releases the staged snapshot and leaves its files on disk. The streams must have ended.
func (in *Receiver) Close() {
	in.mu.Lock()
	defer in.mu.Unlock()
	in.closed = true
	if in.staged != nil {
		_ = in.staged.Close()
		in.staged = nil
	}
}

// hasApplied reports whether the live state covers index.
func (in *Receiver) hasApplied(index uint64) bool { return in.follower.Applied() >= index }

// CanInstall reports whether the live or the staged state covers a snapshot at index.
func (in *Receiver) CanInstall(index uint64) bool {
	if in.hasApplied(index) {
		return true
	}
	in.mu.Lock()
	defer in.mu.Unlock()
	return in.staged != nil && in.header.Index >= index
}

// Install durably replaces the live state with the staged state. It must run on the apply goroutine, within
// Store.WithRecordLocked. If the live state has already reached the snapshot's index, Install only advances the snapshot record,
// which gives the index up to which the log may be truncated (see Store).
func (in *Receiver) Install(meta *hraft.SnapshotMeta) error {
	r := MakeRecord(meta)
	if im := in.takeStaged(meta.Index); im != nil && !in.hasApplied(meta.Index) {
		if err := im.Finish(in.ctx, r); err != nil {
			_ = im.Close()
			return err
		}
		if err := im.Close(); err != nil {
			return err
		}
		in.cfg.Counters.Installed.Add(1)
		// Log the index of the copied state instead of meta.Index, which can be lower, so that the number matches the earlier log
		// message "receiving a snapshot".
		in.cfg.Logger.Info("installed a snapshot from the leader", "index", in.cfg.State.Applied())
		in.cfg.Record.SetLast(meta.Index, meta.Term)
		return nil
	} else if im != nil {
		// The replica has reached the snapshot's index meanwhile, so the staged state is not needed.
		_ = im.Abort()
	}
	if !in.hasApplied(meta.Index) {
		return ErrNotStaged
	}
	// The live state already covers the snapshot: either only the replica's log was behind, or the RPC is a duplicate. So only
	// the record may need to advance.
	old, err := in.cfg.State.SnapshotRecord()
	if err != nil && !errors.Is(err, storage.ErrNotFound) {
		return err
	}
	if err == nil && old.Index >= meta.Index {
		return nil
	}
	if err := in.cfg.State.PutSnapshotRecord(in.ctx, r); err != nil {
		return err
	}
	in.cfg.Record.SetLast(meta.Index, meta.Term)
	return nil
}
