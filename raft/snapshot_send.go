package raft

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	hraft "github.com/hashicorp/raft"

	"github.com/posthouse/posthouse/raft/internal/stream"
	"github.com/posthouse/posthouse/storage"
)

// snapshotSender sends snapshots to followers. It pins the log after each snapshot until the follower has caught up; see
// snapshot_pin.go.
type snapshotSender struct {
	group     *Group
	holdUntil atomic.Pointer[time.Time] // see Group.ShortOfLogSpace

	mu        sync.Mutex
	transfers map[string]*transfer // by server ID
	reclaim   reclaimWait
}

// transfer is the snapshot transfer to one follower. snapshotSender.mu guards all fields except index and attempt. The
// export may be closed while a chunk is being read, which then fails.
type transfer struct {
	index   uint64        // the index of the snapshot
	attempt chan struct{} // capacity 1; full during an attempt, since an older term's may still be running

	phase      transferPhase
	export     *storage.Export
	chunks     uint64    // how many different chunks of the export were requested
	sent       int64     // their size
	replayed   uint64    // where the follower's log ends; 0 before phaseReplaying
	lastActive time.Time // the follower's last progress; zero if it was never reached, which pins nothing
	attempts   int
}

// deliver transfers the snapshot to the follower, and then calls install to send the InstallSnapshot RPC. It blocks
// Raft's replication goroutine for that follower; heartbeats have their own.
func (o *snapshotSender) deliver(inst *instance, to string, args *hraft.InstallSnapshotRequest, install func() error) error {
	if o.group.isDamaged() {
		return errWitness
	}
	if o.reclaiming() {
		return errReclaiming
	}
	s := o.begin(to, args.LastLogIndex)
	defer o.end(s)
	select {
	case s.attempt <- struct{}{}:
		defer func() { <-s.attempt }()
	case <-inst.ctx.Done():
		return ErrClosed
	}
	o.group.counts.transfers.Add(1)
	if err := o.send(inst, s, to, args); err != nil {
		o.group.counts.transfersFailed.Add(1)
		// A refused export must not pin the log or the backlog, and the next one may be small enough.
		if errors.Is(err, storage.ErrExportGone) || errors.Is(err, errTransferRefused) {
			o.remove(to, s)
		}
		return fmt.Errorf("send snapshot to %s: %w", to, err)
	}
	o.enter(s, phaseInstalling)
	if err := install(); err != nil {
		return err
	}
	o.enter(s, phaseReplaying)
	return nil
}

// enter records that the follower has reached a phase after the copy.
func (o *snapshotSender) enter(s *transfer, phase transferPhase) {
	o.mu.Lock()
	defer o.mu.Unlock()
	s.phase = phase
	s.lastActive = time.Now()
	if phase == phaseReplaying {
		s.replayed = s.index
		s.closeExport()
	}
}

// begin returns the transfer to a follower, and starts a new one if the snapshot has changed.
func (o *snapshotSender) begin(to string, index uint64) *transfer {
	o.mu.Lock()
	defer o.mu.Unlock()
	s := o.transfers[to]
	if s == nil || s.index != index {
		// A retry for the same snapshot keeps its transfer and export, so that the follower can resume.
		if s != nil {
			s.closeExport()
		}
		s = &transfer{index: index, attempt: make(chan struct{}, 1)}
		o.transfers[to] = s
	}
	s.phase = phaseCopying
	s.replayed = 0
	s.attempts++
	return s
}

func (o *snapshotSender) end(s *transfer) {
	o.mu.Lock()
	defer o.mu.Unlock()
	s.attempts--
}

func (o *snapshotSender) remove(to string, s *transfer) {
	o.mu.Lock()
	defer o.mu.Unlock()
	if o.transfers[to] == s {
		delete(o.transfers, to)
	}
	s.closeExport()
}

// sending reports whether a follower is receiving a snapshot, or the log that was pinned for it.
func (o *snapshotSender) sending() bool {
	o.mu.Lock()
	defer o.mu.Unlock()
	for _, s := range o.transfers {
		if time.Since(s.lastActive) < o.group.cfg.TransferIdle {
			return true
		}
	}
	return false
}

func (o *snapshotSender) idle() bool {
	o.mu.Lock()
	defer o.mu.Unlock()
	return len(o.transfers) == 0
}

// close ends all transfers. Attempts in progress fail.
func (o *snapshotSender) close() {
	o.mu.Lock()
	defer o.mu.Unlock()
	for to, s := range o.transfers {
		s.closeExport()
		delete(o.transfers, to)
	}
}

// closeExport requires snapshotSender.mu.
func (s *transfer) closeExport() {
	if s.export != nil {
		_ = s.export.Close()
		s.export = nil
	}
}

// exportOf returns the transfer's export. It starts a new one if there is none or storage has invalidated it.
func (o *snapshotSender) exportOf(inst *instance, s *transfer, to string) (*storage.Export, error) {
	o.mu.Lock()
	e := s.export
	if !s.reached() {
		s.lastActive = time.Now() // pins the log before the export starts
	}
	o.mu.Unlock()
	if e != nil && e.Err() == nil {
		return e, nil
	}
	e, err := o.group.state.Export(inst.ctx) // blocks for a flush
	if err != nil {
		return nil, err
	}
	o.mu.Lock()
	defer o.mu.Unlock()
	if o.transfers[to] != s {
		// The transfer was removed or replaced during the flush, so nothing would close this export.
		_ = e.Close()
		return nil, storage.ErrExportGone
	}
	s.export = e
	s.chunks = 0
	s.sent = 0
	return e, nil
}

// send serves the follower's chunk requests until it has staged the snapshot.
func (o *snapshotSender) send(inst *instance, s *transfer, to string, args *hraft.InstallSnapshotRequest) error {
	g := o.group
	ctx, cancel := context.WithTimeout(inst.ctx, g.cfg.RPCTimeout)
	defer cancel()
	c, err := g.dial(ctx, stream.KindTransfer, inst.id, to)
	if err != nil {
		return err
	}
	defer c.Close()
	export, err := o.exportOf(inst, s, to)
	if err != nil {
		return err
	}
	t := &transferStream{conn: c, idle: g.cfg.TransferIdle}
	size, _, err := g.state.DiskUsage() // covers the export, whose segments are not deleted
	if err != nil {
		return err
	}
	proposal := offer{Term: args.Term, Index: args.LastLogIndex, Size: size, Header: export.Header()}
	if err := t.send(messageOffer, proposal.append(nil)); err != nil {
		return err
	}
	return o.serveChunks(inst, s, t, export, proposal)
}

// serveChunks answers the requests that follow an offer.
func (o *snapshotSender) serveChunks(inst *instance, s *transfer, t *transferStream, export *storage.Export, offered offer) error {
	g := o.group
	pace := pacer{rate: g.cfg.TransferRate, start: time.Now()}
	paced := g.log.Last() // the entries up to this one have raised the rate
	began := time.Now()
	var served int64 // bytes since then; an earlier attempt may have sent more
	warned := false
	for {
		k, body, err := t.receive(maxControlSize)
		if err != nil {
			return err
		}
		switch k {
		case messageStaged:
			return nil
		case messageRefused:
			return fmt.Errorf("%w: %s", errTransferRefused, body)
		case messageWant:
		default:
			return fmt.Errorf("unexpected message of kind %d", k)
		}
		if inst.raft.State() != hraft.Leader || inst.raft.CurrentTerm() != offered.Term {
			return ErrNotLeader // the next leader starts its own transfer
		}
		if g.lastSnapshot().index > offered.Header.Index {
			// A truncation had begun before this transfer pinned the log, so the follower could not continue from the export.
			return storage.ErrExportGone
		}
		want, err := parseWant(body)
		if err != nil {
			return err
		}
		chunk, _, err := export.Chunk(want)
		if err != nil {
			return err
		}
		served += int64(len(chunk))
		rate := float64(served) / max(time.Since(began), time.Millisecond).Seconds()
		if g.needsSlowerPublishers(export, o.countChunk(s, want, len(chunk)), offered.Size, rate) {
			o.holdUntil.Store(new(time.Now().Add(holdTime)))
			if !warned {
				warned = true
				g.logger.Warn("little disk space is left for the log that a new copy needs; slowing publishers until the copy ends")
			}
		}
		// The limit is on top of the publishers' rate. Otherwise it could make the copy slower than they are.
		last := g.log.Last()
		published := g.bytesBetween(paced, last)
		paced = last
		if err := pace.wait(inst.ctx, int64(len(chunk))-published); err != nil {
			return err
		}
		if err := t.send(messageChunk, chunk); err != nil {
			return err
		}
		g.counts.transferBytes.Add(int64(len(chunk)))
	}
}

// countChunk records a request for chunk n, and returns the bytes of the export that were sent. A repeated request is not
// progress, so a follower that keeps failing at one chunk does not keep the log pinned.
func (o *snapshotSender) countChunk(s *transfer, n uint64, size int) (sent int64) {
	o.mu.Lock()
	defer o.mu.Unlock()
	if n >= s.chunks {
		s.chunks = n + 1
		s.sent += int64(size)
		s.lastActive = time.Now()
	}
	return s.sent
}

// pacer limits the rate of a stream.
type pacer struct {
	rate  int64 // bytes per second; < 0 for no limit
	start time.Time
	sent  int64
}

// wait blocks until the earlier bytes are within the rate, and then counts n more. n may be negative.
func (p *pacer) wait(ctx context.Context, n int64) error {
	if p.rate < 0 {
		return ctx.Err()
	}
	sendAt := p.start.Add(time.Duration(float64(p.sent) / float64(p.rate) * float64(time.Second)))
	p.sent += n
	d := time.Until(sendAt)
	if d <= 0 {
		return ctx.Err()
	}
	select {
	case <-time.After(d):
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}
