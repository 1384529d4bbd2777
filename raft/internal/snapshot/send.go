package snapshot

import (
	"context"
	"errors"
	"fmt"
	"net"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/time/rate"

	"github.com/posthouse/posthouse/raft/internal/stream"
	"github.com/posthouse/posthouse/storage"
)

// Leader is the local replica, for which a Sender sends snapshots. The methods must not block, or call the Sender.
type Leader interface {
	// Leads reports whether the replica is the group's leader.
	Leads() bool
	// Members returns the progress of the group's members, by server ID.
	Members() map[string]Progress
	// UsualLogBytes returns the log's normal size. Bytes beyond that size count as pinned, which means kept from truncation for a
	// follower that needs them after its snapshot.
	UsualLogBytes() int64
	// WithinTrailing reports whether a follower whose log ends at index can catch up without a pin, from the entries that
	// truncation keeps anyway.
	WithinTrailing(index uint64) bool
	// GroupCount returns the number of groups that share the disk.
	GroupCount() int
}

// Progress is what a member has last reported about its replica.
type Progress struct {
	Live      bool // the report is recent
	LastIndex uint64
	Applied   uint64
}

// Request is one attempt of Raft to send a snapshot to a follower.
type Request struct {
	To    string // the follower's server ID
	Term  uint64 // the leader's term
	Index uint64 // the index of the snapshot

	Dial    func(context.Context) (net.Conn, error) // opens a transfer stream to the follower
	InTerm  func() bool                             // reports whether the replica still leads in Term
	Install func() error                            // sends the InstallSnapshot RPC
}

// Sender sends snapshots to followers. It first sends the follower an offer, which describes the snapshot. The follower then
// requests the state chunk by chunk, and stages it (stores it without using it yet). Finally, Raft's InstallSnapshot RPC makes
// the follower install the staged state.
//
// The follower also needs the log entries that follow the snapshot. So the Sender pins these entries (keeps them from truncation)
// until the follower has caught up; see pin.go. A Sender is safe for concurrent use.
type Sender struct {
	cfg           Config
	leader        Leader
	throttleUntil atomic.Pointer[time.Time] // the publishers are throttled until this time; see pin.go
	sourceTerm    atomic.Uint64             // The result of SourceTerm. It is atomic because mu can be held during a wait for the disk.

	mu        sync.Mutex
	transfers map[string]*transfer // by server ID
	reclaim   reclaimWait
}

// NewSender returns a Sender without transfers.
func NewSender(cfg Config, leader Leader) *Sender {
	return &Sender{cfg: cfg, leader: leader, transfers: map[string]*transfer{}}
}

// transfer is the snapshot transfer to one follower. Sender.mu guards all fields except index and attempt. The field export is
// the copy of the state from which the chunks are read. Closing the export during a read is allowed, and makes the read fail.
type transfer struct {
	index   uint64        // the index of the snapshot
	attempt chan struct{} // A semaphore that serializes attempts, because an attempt from an older term may still be running.

	// lastActive is the time of the follower's last progress. A transfer that replaces another transfer inherits the time. If the
	// time is zero, the follower was never reached, and nothing is pinned.
	lastActive time.Time

	phase     transferPhase
	export    *storage.Export
	chunks    uint64 // how many different chunks of the export were requested
	sent      int64  // the total bytes of these chunks
	recounted bool   // chunks and sent were reset because the follower started over
	replayed  uint64 // where the follower's log ends; 0 before phaseReplaying
	attempts  int    // number of calls to Sender.Deliver that are in progress
	term      uint64 // the Raft term in which the latest offer was sent, or 0
}

// Deliver transfers the snapshot to the follower, and then calls req.Install. It blocks Raft's replication goroutine for that
// follower, but not the heartbeats, which have a separate goroutine. After an error, another call for the same snapshot resumes
// the transfer.
func (o *Sender) Deliver(ctx context.Context, req Request) error {
	if o.reclaiming() {
		return errReclaiming
	}
	s := o.begin(req.To, req.Index)
	defer o.end(s)
	select {
	case s.attempt <- struct{}{}:
		defer func() { <-s.attempt }()
	case <-ctx.Done():
		return stream.ErrClosed
	}
	if err := o.send(ctx, s, req); err != nil {
		o.cfg.Counters.Failed.Add(1)
		switch {
		case errors.Is(err, storage.ErrExportGone), errors.Is(err, errTransferRefused):
			// The export is no longer valid, or the follower has refused it. End the transfer, so that the log can be truncated
			// again, and the export no longer keeps segment files from being deleted. If the follower lacked disk space, the next
			// export may be small enough to fit.
			o.remove(req.To, s)
		case errors.Is(err, errStartedOverTwice):
			// End the transfer, and delay the next one until the disk space is freed. Raft retries at once, which would otherwise
			// pin the same entries again before the log is truncated.
			o.remove(req.To, s)
			o.awaitReclaim()
		}
		return fmt.Errorf("send snapshot to %s: %w", req.To, err)
	}
	o.enter(s, phaseInstalling)
	if err := req.Install(); err != nil {
		return err
	}
	o.enter(s, phaseReplaying)
	return nil
}

// enter records that the follower has staged all chunks, and has now reached phaseInstalling or phaseReplaying.
func (o *Sender) enter(s *transfer, phase transferPhase) {
	o.mu.Lock()
	defer o.mu.Unlock()
	s.phase = phase
	s.lastActive = time.Now()
	if phase == phaseReplaying {
		s.replayed = s.index
		s.closeExport()
	}
}

// begin starts an attempt and returns the transfer to a follower. The transfer is replaced if the snapshot has changed.
func (o *Sender) begin(to string, index uint64) *transfer {
	o.mu.Lock()
	defer o.mu.Unlock()
	s := o.transfers[to]
	if s == nil || s.index != index {
		// Only a retry for the same snapshot can resume the old transfer.
		old := s
		s = &transfer{index: index, attempt: make(chan struct{}, 1)}
		if old != nil {
			old.closeExport()
			// Keep the log pinned while the follower is dialed again. The follower may have just installed a complete copy, and would
			// need a second copy if the leader truncated its log now.
			s.lastActive = old.lastActive
		}
		o.transfers[to] = s
	}
	s.phase = phaseCopying
	s.replayed = 0
	s.attempts++
	return s
}

func (o *Sender) end(s *transfer) {
	o.mu.Lock()
	defer o.mu.Unlock()
	s.attempts--
}

func (o *Sender) remove(to string, s *transfer) {
	o.mu.Lock()
	defer o.mu.Unlock()
	if o.transfers[to] == s {
		delete(o.transfers, to)
	}
	s.closeExport()
}

// Sending reports whether a follower is receiving a snapshot, or replaying the pinned log.
func (o *Sender) Sending() bool {
	o.mu.Lock()
	defer o.mu.Unlock()
	for _, s := range o.transfers {
		if time.Since(s.lastActive) < o.cfg.Idle {
			return true
		}
	}
	return false
}

// SourceTerm returns the Raft term in which this replica last offered a snapshot whose transfer can still be resumed, or 0. Only
// this replica can resume the transfer, so a new leader uses the term to find this replica and hand the leadership back
// (yieldToSource in package raft). SourceTerm does not block.
func (o *Sender) SourceTerm() uint64 { return o.sourceTerm.Load() }

func (o *Sender) updateSourceLocked() {
	var term uint64
	for _, s := range o.transfers {
		term = max(term, s.term)
	}
	o.sourceTerm.Store(term)
}

func (o *Sender) noteOffer(s *transfer, term uint64) {
	o.mu.Lock()
	defer o.mu.Unlock()
	s.term = term
	o.updateSourceLocked()
}

func (o *Sender) idle() bool {
	o.mu.Lock()
	defer o.mu.Unlock()
	return len(o.transfers) == 0
}

// Close ends all transfers. Attempts in progress fail. The Sender can be used again.
func (o *Sender) Close() {
	o.mu.Lock()
	defer o.mu.Unlock()
	for to, s := range o.transfers {
		s.closeExport()
		delete(o.transfers, to)
	}
}

// closeExport closes the transfer's export, if any. The caller holds Sender.mu.
func (s *transfer) closeExport() {
	if s.export != nil {
		_ = s.export.Close()
		s.export = nil
	}
}

// exportOf returns the transfer's export. It starts a new export if there is none, or if storage has invalidated the old export.
func (o *Sender) exportOf(ctx context.Context, s *transfer, to string) (*storage.Export, error) {
	o.mu.Lock()
	e := s.export
	if !s.reached() {
		s.lastActive = time.Now() // Setting lastActive pins the log, which must happen before the export starts.
	}
	o.mu.Unlock()
	if e != nil && e.Err() == nil {
		return e, nil
	}
	e, err := o.cfg.State.Export(ctx) // blocks for a flush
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
	s.recounted = false
	return e, nil
}

// send offers the snapshot, and serves chunk requests until the follower has staged the snapshot.
func (o *Sender) send(ctx context.Context, s *transfer, req Request) error {
	dialCtx, cancel := context.WithTimeout(ctx, o.cfg.DialTimeout)
	defer cancel()
	c, err := req.Dial(dialCtx)
	if err != nil {
		return err
	}
	defer c.Close()
	export, err := o.exportOf(ctx, s, req.To)
	if err != nil {
		return err
	}
	t := &transferStream{conn: c, idle: o.cfg.Idle}
	// This is an upper bound on the export's disk space, because no segment file is deleted while the export is open.
	size, _, err := o.cfg.State.DiskUsage()
	if err != nil {
		return err
	}
	o.noteOffer(s, req.Term)
	proposal := offer{Term: req.Term, Index: req.Index, Size: size, Header: export.Header()}
	if err := t.send(messageOffer, proposal.append(nil)); err != nil {
		return err
	}
	return o.serveChunks(ctx, s, t, export, proposal, req.InTerm)
}

// serveChunks answers the requests that follow an offer. The follower asks for one chunk at a time, until it has staged or
// refused the snapshot. serveChunks rate-limits the chunks, and throttles the publishers if the pinned log would otherwise run
// out of room before the copy ends.
func (o *Sender) serveChunks(ctx context.Context, s *transfer, t *transferStream, export *storage.Export, offered offer,
	inTerm func() bool) error {
	limiter := rate.NewLimiter(rate.Limit(o.cfg.Rate), usualChunkSize)
	began := time.Now()
	var served int64            // bytes sent since began; an earlier attempt may have sent more
	var published int64         // bytes by which the Raft log has grown since began
	counted := o.cfg.Log.Last() // index of the last log entry that the variable published counts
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
		if !inTerm() {
			return stream.ErrNotLeader // the transfer resumes if this replica leads again
		}
		if o.cfg.Record.Last().Index > offered.Header.Index {
			// This replica began a newer local snapshot before the transfer pinned the log, and that snapshot has now finished.
			// The truncation that follows a snapshot may have removed entries that the follower needs after the export, so
			// abandon the export.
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
		sent, err := o.countChunk(s, want, len(chunk))
		if err != nil {
			return err
		}
		served += int64(len(chunk))
		seconds := max(time.Since(began), time.Millisecond).Seconds()
		if o.needsThrottle(export, sent, offered.Size, float64(served)/seconds) {
			o.throttleUntil.Store(new(time.Now().Add(throttleTime)))
			if !warned {
				warned = true
				o.cfg.Logger.Warn("little disk space is left for the log that a new copy needs; slowing publishers until the copy ends")
			}
		}
		// The follower can catch up only if the copy is faster than the publishers. So raise the rate limit above Config.Rate by
		// the average rate at which the log has grown during this attempt.
		last := o.cfg.Log.Last()
		published += max(o.cfg.Log.BytesAfter(counted)-o.cfg.Log.BytesAfter(last), 0)
		counted = last
		limiter.SetLimit(rate.Limit(float64(o.cfg.Rate) + float64(published)/seconds))
		if err := limiter.WaitN(ctx, min(len(chunk), limiter.Burst())); err != nil {
			return err
		}
		if err := t.send(messageChunk, chunk); err != nil {
			return err
		}
		o.cfg.Counters.BytesSent.Add(int64(len(chunk)))
	}
}

var errStartedOverTwice = errors.New("the follower has started the copy over twice; a newer snapshot follows")

// countChunk records a request for chunk n, and returns the total bytes of the export that were sent. A repeated request does not
// count as progress, so that the transfer expires, and releases its pin, if the follower keeps failing at one chunk.
func (o *Sender) countChunk(s *transfer, n uint64, size int) (sent int64, err error) {
	o.mu.Lock()
	defer o.mu.Unlock()
	if startsOver := n == 0 && s.chunks > 1; startsOver {
		if s.recounted {
			// The follower has started over a second time. End the transfer, because a follower that keeps restarting must not
			// keep the log pinned. No progress is lost, because the follower has no chunks at this point.
			return 0, errStartedOverTwice
		}
		// A follower that has started over needs every chunk again. Reset the counts once, so that the repeated requests count as
		// progress.
		s.recounted = true
		s.chunks = 0
		s.sent = 0
	}
	if n >= s.chunks {
		s.chunks = n + 1
		s.sent += int64(size)
		s.lastActive = time.Now()
	}
	return s.sent, nil
}
