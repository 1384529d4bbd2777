package storeclient

import (
	"log/slog"
	"math"
	"sync"
	"sync/atomic"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/storage/tick"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// mode is the state of the lease. A router must know which addresses are durable, so that it stores their publishes. It gets this
// address table from meta, the Raft group that records the subscriptions. The lease is meta's promise, for a limited time, that
// the table is complete. The mode therefore determines how far the router can trust the table.
type mode int32

const (
	// starting means that there has been no lease yet, and startupGrace has not passed.
	starting mode = iota
	// leased means that the lease was valid at the last periodic check (lease.tick). Each publish still compares the clock with
	// the lease's expiry.
	leased
	// waking means that the lease expired while the process was suspended, and resumeGrace has not passed.
	waking
	// partitioned means that there is no lease, and that the router is no longer within startupGrace or resumeGrace. Publishes
	// may still wait for one more grace period, until lease.graceEnd, in case meta is only electing a leader.
	partitioned
)

func (m mode) String() string { return [...]string{"starting", "leased", "waking", "partitioned"}[m&3] }

// tickInterval is how often the lease is checked. A tick that arrives more than suspendThreshold after the previous tick shows
// that the process was suspended.
const (
	tickInterval     = 100 * time.Millisecond
	suspendThreshold = 5 * tickInterval
	// maxRenewals bounds the unanswered renewals that are remembered.
	maxRenewals = 16
)

// lease is the client's session with meta. It maintains the address table and the time until which the table is known to be
// complete. Meta activates a new subscription only after each router has acknowledged the epoch (the table's version) that lists
// the subscription's address, or the router's lease has expired. A router with a valid lease can therefore skip storing a publish
// to an address that is not in the table.
//
// For example, the default lease of 2 s is renewed after a third of that time. If a renewal is sent at 10.0 s and granted at 10.3
// s, the lease lasts until 12.0 s. Without a further grant, the router then becomes partitioned, and the grace period
// (Config.LeaderTimeout, 5 s) ends at about 17 s.
//
// All times are readings of Config.Clock.
type lease struct {
	client      *Client
	log         *slog.Logger
	dialer      *rpc.Dialer
	file        *stateFile // the persisted table
	loss        *lossTracker
	errIsolated *amqp.Error // rejects a publish during a partition, under the policy model.IsolatedRefuse
	started     time.Duration

	progress progress // tracks whether meta answers renewals

	// Admit, which decides whether a publish is stored, skips the store or must wait, reads these without a lock.
	table    atomic.Pointer[addressTable]
	expiry   atomic.Int64 // 0 before the first lease
	mode     atomic.Int32
	graceEnd atomic.Int64 // when a partitioned router stops delaying publishes

	mu        sync.Mutex
	session   *rpc.Session
	update    tableUpdate // the parts received so far of an update that spans several messages; valid while updating is set
	updating  bool
	wantFull  bool // an update could not be applied, so request the whole table
	lastID    uint64
	renewals  map[uint64]time.Duration // when each unanswered renewal was sent, by ID
	renewed   time.Duration            // when the last renewal was sent
	interval  time.Duration            // between renewals
	persisted uint64                   // the epoch that renewals acknowledge; lease.persist advances it
	periods   uint64                   // number of periods without a lease so far

	// Only the goroutine lease.run uses these fields.
	lastTick time.Duration // the time of the last tick
	awake    time.Duration // running time since the start or the last suspension
}

func newLease(c *Client) *lease {
	l := &lease{
		client: c, log: c.log,
		file:        newStateFile(c.cfg.Dir, tableFile, c.log),
		loss:        newLossTracker(&c.cfg, c.onAdmission.call),
		errIsolated: localRefusal(0, model.ReasonPartitioned, retryAfter),
		renewals:    map[uint64]time.Duration{},
		interval:    500 * time.Millisecond,
		lastTick:    c.cfg.Clock(),
	}
	l.started = l.lastTick
	return l
}

// expiredFor returns how long the router has been without a lease, or 0 if the lease is valid.
func (l *lease) expiredFor() time.Duration {
	until := time.Duration(l.expiry.Load())
	if until == 0 {
		until = l.started
	}
	return max(l.client.cfg.Clock()-until, 0)
}

func (l *lease) currentMode() mode { return mode(l.mode.Load()) }

// run ticks until the client is closed.
func (l *lease) run() {
	tick.Poll(l.client.ctx, tickInterval, 2*tickInterval, func() (idle bool) {
		l.tick()
		return l.canSkipTick()
	})
}

// canSkipTick reports whether the next tick would have nothing to do.
func (l *lease) canSkipTick() bool {
	if l.currentMode() != leased || l.awake < resumeGrace {
		// Do not skip ticks without a lease, or just after a start or a suspension. startupGrace and resumeGrace are measured by
		// l.awake, which grows by at most tickInterval with each tick, so skipping ticks would stretch these periods.
		return false
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	due := min(l.renewed+l.interval, time.Duration(l.expiry.Load()))
	return due > l.lastTick+tickInterval
}

// tick detects a suspension of the process and the expiry of the lease, and sends a renewal when one is due.
func (l *lease) tick() {
	now := l.client.cfg.Clock()
	passed := now - l.lastTick
	l.lastTick = now
	suspended := passed > suspendThreshold
	if suspended {
		l.awake = 0
	}
	if l.awake < math.MaxInt64/2 {
		// A late tick counts as one interval, so that time spent suspended does not use up a grace period.
		l.awake += min(passed, tickInterval)
	}
	before := l.currentMode()
	l.checkExpiry(now)
	l.mu.Lock()
	// After a suspension or a change of mode the lease may have expired, so do not wait for the interval.
	due := now-l.renewed >= l.interval || suspended || l.currentMode() != before
	if l.session != nil && due {
		l.renewLocked(now)
	}
	l.mu.Unlock()
	graceEnd := time.Duration(l.graceEnd.Load())
	// A new mode and the end of the grace period both change Admit's answer to the publishes that wait.
	graceJustEnded := now-passed < graceEnd && graceEnd <= now
	if l.currentMode() != before || graceJustEnded {
		l.client.onAdmission.call()
	}
}

// checkExpiry advances the mode if the lease has expired.
func (l *lease) checkExpiry(now time.Duration) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if now < time.Duration(l.expiry.Load()) {
		return
	}
	// Each case returns if the router is not to become partitioned now. Otherwise the code after the switch changes the mode.
	switch l.currentMode() {
	case starting:
		if l.awake < startupGrace {
			return
		}
		// There has never been a lease, so the period without a lease began at the start or at the last suspension.
		l.lapseLocked(l.awake)
	case leased:
		ago := now - time.Duration(l.expiry.Load())
		l.lapseLocked(ago)
		if l.awake < resumeGrace {
			// The process was suspended and could not renew the lease, so the expiry does not show that meta is unreachable.
			// Allow resumeGrace for a renewal.
			l.log.Warn("the lease expired while the process was suspended", "ago", ago)
			l.mode.Store(int32(waking))
			return
		}
	case waking:
		// There is no call to lapseLocked here, because it was already called when the mode became waking.
		if l.awake < resumeGrace {
			return
		}
	case partitioned:
		return
	}
	// Let publishes wait for LeaderTimeout, so that they only see a delay if meta is merely electing a new leader.
	l.graceEnd.Store(int64(now + l.client.cfg.LeaderTimeout))
	l.mode.Store(int32(partitioned))
	l.log.Warn("partitioned: no lease from meta; publishes to addresses not known to be durable follow their isolated policy")
}

// lapseLocked records that the router has been without a lease for the given duration. It starts a period in which l.loss counts
// the publishes that are not stored.
func (l *lease) lapseLocked(ago time.Duration) {
	l.periods++
	l.loss.begin(l.periods, l.table.Load().epoch, time.Now().Add(-ago))
}

// renewLocked requests a renewal, and acknowledges the epoch of the persisted table. A granted lease runs from the time of this
// request, not of the response.
func (l *lease) renewLocked(now time.Duration) {
	l.lastID++
	delete(l.renewals, l.lastID-maxRenewals)
	l.renewals[l.lastID] = now
	l.renewed = now
	m := &pb.RenewLease{Id: l.lastID, AckedEpoch: l.persisted}
	if l.wantFull {
		// Meta answers epoch 0 with the whole table.
		m.AckedEpoch = 0
	}
	l.session.Send(m)
	l.session.Flush()
}

// Hello returns the message that registers the router with meta's leader.
func (l *lease) Hello() *pb.Hello {
	return &pb.Hello{Router: l.client.cfg.Router, Incarnation: l.client.cfg.Incarnation}
}

// Opened requests a lease in a new session.
func (l *lease) Opened(s *rpc.Session, w *pb.Welcome) {
	l.log.Debug("connected to meta's leader", "node", s.Node(), "term", w.Term)
	l.mu.Lock()
	defer l.mu.Unlock()
	l.session = s
	// Discard the part of an update that the previous session left unfinished.
	l.update = tableUpdate{}
	l.updating = false
	// In a new session, meta sends the changes since the acknowledged epoch. If the table in memory is already newer than that
	// epoch, these changes would not apply to it, so request the whole table.
	l.wantFull = l.wantFull || l.persisted != l.table.Load().epoch
	clear(l.renewals)
	l.renewLocked(l.client.cfg.Clock())
}

// Closed forgets the session. The lease remains valid until it expires.
func (l *lease) Closed(s *rpc.Session, _ error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.session == s {
		l.session = nil
	}
}

// Received handles the messages from meta's leader.
func (l *lease) Received(s *rpc.Session, list []rpc.Message) {
	for _, m := range list {
		switch m := m.(type) {
		case *pb.LeaseUpdate:
			l.progress.responded.Store(true)
			l.client.cfg.Hub.Shards().SetPlaced(m.Placed)
			// This precedes the update, so that no publish finds an address that is neither stored nor known as a topic.
			l.client.notifyTopics(m.Topics)
			before := l.table.Load()
			changed, err := l.handleUpdate(s, m)
			// Tell the router what has changed. A new policy, or the first table from meta, may affect any address. For any other
			// new table, it is enough to report the queues that the update has added.
			if now := l.table.Load(); now.policy != before.policy || now.origin != before.origin {
				l.client.onPolicy.call()
			} else if now != before {
				l.client.notifyQueues(now.queues)
			}
			if err != nil {
				l.log.Error("closing the session with meta", "node", s.Node(), "error", err)
				s.Close(err.Error())
				l.Closed(s, err)
				return
			}
			if changed {
				l.client.tableChanged()
				l.client.onAdmission.call()
			}
		case *pb.AuthUpdate: // The users, roles and grants are persisted with the table, after the next LeaseUpdate.
			if err := l.client.cfg.Guard.Update(m.State, false); err != nil {
				l.log.Error("closing the session with meta", "node", s.Node(), "error", err)
				s.Close(err.Error())
				l.Closed(s, err)
				return
			}
		case *pb.LinkEnded:
			l.client.handleNotice(m)
		case *pb.PartitionLossUpdate:
			l.client.updateLoss(m)
		default:
			l.log.Error("unexpected message from meta's leader", "node", s.Node(), "kind", rpc.Name(m))
		}
	}
}

// handleUpdate applies the table update in m, if any, and passes the new table to lease.persist, which acknowledges the epoch
// later. handleUpdate then extends the lease if m grants a lease. changed reports whether Admit may answer differently.
func (l *lease) handleUpdate(s *rpc.Session, m *pb.LeaseUpdate) (changed bool, err error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.session != s {
		// The message is from a session that has been closed or replaced.
		return false, nil
	}
	old := l.table.Load()
	// The router acknowledges an epoch by sending a renewal, and meta responds to each renewal with a LeaseUpdate. So acknowledge
	// only a LeaseUpdate that meta sent unasked (ID 0). Acknowledging the responses too would make the two sides exchange
	// messages without pause for as long as the leader cannot grant leases.
	ack := m.Id == 0
	carriesUpdate := m.Full || m.Epoch != old.epoch || l.updating
	if carriesUpdate {
		complete, err := l.update.collect(l.updating, m)
		if err == nil && complete {
			var next *addressTable
			if next, err = l.update.apply(old, l.client.shardOf); err == nil {
				// Install the table before acknowledging its epoch or extending the lease. After the acknowledgment, meta relies
				// on the router using the new table. And a lease that m grants may promise only that the new table is complete,
				// not the old one.
				l.table.Store(next)
				l.persist(next)
				changed = true
				l.wantFull = false
			}
		}
		l.updating = err == nil && !complete
		if !l.updating {
			l.update = tableUpdate{}
		}
		if err != nil {
			// The caller closes the session, and the next session starts from the whole table.
			l.wantFull = true
			return false, err
		}
		// Do not acknowledge here. lease.persist does so once the update is complete and on disk.
		ack = false
	}
	if l.grant(m) {
		changed = true
	}
	if ack {
		l.renewLocked(l.client.cfg.Clock())
	}
	return changed, nil
}

// grant extends the lease, counting from when the renewal was sent. It reports whether Admit may answer differently, either
// because the mode has changed, or because the previous lease expired between two ticks and publishes may be waiting.
func (l *lease) grant(m *pb.LeaseUpdate) bool {
	sent, known := l.renewals[m.Id]
	if !known || m.DurationMs == 0 {
		// The message answers no remembered renewal, or meta has refused because the acknowledged epoch is too old.
		return false
	}
	delete(l.renewals, m.Id)
	length := time.Duration(m.DurationMs) * time.Millisecond
	l.interval = max(length/3, tickInterval)
	until := sent + length
	if int64(until) <= l.expiry.Load() || l.client.cfg.Clock() >= until {
		// The grant does not extend the current lease, or arrived so late that the granted lease has already expired.
		return false
	}
	before := l.expiry.Swap(int64(until))
	if l.currentMode() == leased {
		// The old lease may have expired since the last tick, in which case Admit may have told publishes to wait, and they must
		// be woken. Read the clock after the swap: Admit can see the old expiry only before the swap, so this check cannot miss
		// an expiry that Admit has seen.
		return int64(l.client.cfg.Clock()) >= before
	}
	if l.currentMode() == partitioned {
		l.log.Info("no longer partitioned", "epoch", l.table.Load().epoch)
	}
	l.mode.Store(int32(leased))
	l.loss.end()
	return true
}
