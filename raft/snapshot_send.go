package raft

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	hraft "github.com/hashicorp/raft"

	"github.com/posthouse/posthouse/storage"
)

// snapshotSender sends snapshots to followers. It pins the log after each snapshot until the follower has caught up.
// Otherwise a slow follower would need the next snapshot before it had finished this one, and never catch up.
type snapshotSender struct {
	group *Group

	mu        sync.Mutex
	transfers map[string]*transfer // by server ID
}

// transfer is the snapshot transfer to one follower. snapshotSender.mu guards all fields except index and attempt. The
// export may be closed while a chunk is being read, which then fails.
type transfer struct {
	index   uint64        // the index of the snapshot
	attempt chan struct{} // capacity 1; full during an attempt, since an older term's may still be running

	export     *storage.Export
	lastActive time.Time // the follower's last activity; zero if it was never reached, which pins nothing
	installed  bool      // the snapshot is installed, and the follower is replaying the log
	attempts   int
}

// deliver transfers the snapshot to the follower, and then calls install to send the InstallSnapshot RPC. It blocks
// Raft's replication goroutine for that follower; heartbeats have their own.
func (o *snapshotSender) deliver(inst *instance, to string, args *hraft.InstallSnapshotRequest, install func() error) error {
	if o.group.isDamaged() {
		return errWitness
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
	if err := install(); err != nil {
		return err
	}
	o.mu.Lock()
	defer o.mu.Unlock()
	s.installed = true
	s.closeExport()
	return nil
}

// begin returns the transfer to a follower, and starts a new one if the snapshot has changed.
func (o *snapshotSender) begin(to string, index uint64) *transfer {
	o.mu.Lock()
	defer o.mu.Unlock()
	s := o.transfers[to]
	if s == nil || s.index != index {
		if s != nil {
			s.closeExport()
		}
		s = &transfer{index: index, attempt: make(chan struct{}, 1)}
		o.transfers[to] = s
	}
	s.installed = false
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

// pinsLog removes finished and expired transfers, and reports whether any remaining one needs the log. With abort set
// it removes them all.
func (o *snapshotSender) pinsLog(abort bool) bool {
	g := o.group
	if o.idle() {
		return false
	}
	reports, near := map[string]Report{}, map[string]bool{}
	for _, r := range g.Reports() {
		reports[r.Replica], near[r.Replica] = r, g.withinTrailing(r.LastIndex)
	}
	o.mu.Lock()
	defer o.mu.Unlock()
	pinned := false
	for to, s := range o.transfers {
		r, member := reports[to]
		if s.lastActive.IsZero() && !abort && (member || s.attempts > 0) {
			continue
		}
		if member && r.Live && s.installed {
			s.lastActive = time.Now() // the follower is catching up
		}
		caughtUp := s.installed && member && near[to]
		if abort || !member || caughtUp || s.attempts == 0 && time.Since(s.lastActive) > g.cfg.transferExpiry() {
			delete(o.transfers, to)
			s.closeExport()
			if abort && !s.lastActive.IsZero() {
				g.logger.Warn("the log pinned for a snapshot transfer is too large; restarting the transfer", "replica", to)
			}
			continue
		}
		pinned = true
	}
	return pinned
}

// sending reports whether a follower is receiving a snapshot.
func (o *snapshotSender) sending() bool {
	o.mu.Lock()
	defer o.mu.Unlock()
	for _, s := range o.transfers {
		if s.export != nil && time.Since(s.lastActive) < o.group.cfg.TransferIdle {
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

// withinTrailing reports whether a follower whose log ends at index is safely within the log that truncation retains.
func (g *Group) withinTrailing(index uint64) bool {
	limits := g.logLimits()
	if index+limits.trailingMin/2 >= g.log.Last() {
		return true
	}
	return g.log.BytesAfter(index) <= limits.trailingBytes/2 && index+g.cfg.TrailingMax/2 >= g.log.Last()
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
		_ = e.Close()
		return nil, storage.ErrExportGone
	}
	s.export = e
	return e, nil
}

// send serves the follower's chunk requests until it has staged the snapshot.
func (o *snapshotSender) send(inst *instance, s *transfer, to string, args *hraft.InstallSnapshotRequest) error {
	g := o.group
	ctx, cancel := context.WithTimeout(inst.ctx, g.cfg.RPCTimeout)
	defer cancel()
	c, err := g.dial(ctx, kindTransfer, inst.id, to)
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
	pace := pacer{rate: g.cfg.TransferRate, start: time.Now()}
	for {
		k, body, err := t.receive(maxControlSize)
		if err != nil {
			return err
		}
		o.mu.Lock()
		s.lastActive = time.Now()
		o.mu.Unlock()
		switch k {
		case messageStaged:
			return nil
		case messageRefused:
			return fmt.Errorf("%w: %s", errTransferRefused, body)
		case messageWant:
		default:
			return fmt.Errorf("unexpected message of kind %d", k)
		}
		if inst.raft.State() != hraft.Leader || inst.raft.CurrentTerm() != args.Term {
			return ErrNotLeader // the next leader starts its own transfer
		}
		want, err := parseWant(body)
		if err != nil {
			return err
		}
		chunk, _, err := export.Chunk(want)
		if err != nil {
			return err
		}
		if err := pace.wait(inst.ctx, len(chunk)); err != nil {
			return err
		}
		if err := t.send(messageChunk, chunk); err != nil {
			return err
		}
		g.counts.transferBytes.Add(int64(len(chunk)))
	}
}

// pacer limits the rate of a stream.
type pacer struct {
	rate  int64 // bytes per second; < 0 for no limit
	start time.Time
	sent  int64
}

func (p *pacer) wait(ctx context.Context, n int) error {
	if p.rate < 0 {
		return ctx.Err()
	}
	sendAt := p.start.Add(time.Duration(float64(p.sent) / float64(p.rate) * float64(time.Second)))
	p.sent += int64(n)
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
