package meta

import (
	"cmp"
	"errors"
	"sync"
	"time"

	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// simRouter is the part of a router that G2 depends on. It tracks the interests, counts its lease from sending the
// renewal, and does not store publishes to addresses without an interest.
type simRouter struct {
	sim      *sim
	observer *observer
	hub      *rpc.Hub
	id       routerID
	dialer   *rpc.Dialer
	wake     chan struct{}
	ended    chan struct{}

	mu    sync.Mutex
	inbox []func()
	kill  bool

	// Owned by the goroutine of run.
	session     *rpc.Session
	pausedUntil time.Time // the process is paused until then
	interests   map[string]bool
	queues      map[string]bool // the interests that are queues
	add, del    []string        // from the parts of an unfinished update
	epoch       uint64
	synced      uint64    // if not 0, the epoch to acknowledge instead
	lease       time.Time // when the lease ends
	renewed     time.Time
	nextID      uint64
	sent        map[uint64]time.Time
	period      uint64
	unstored    map[string]uint64 // publishes not stored in the current period without a lease
	reporting   chan struct{}     // closed when the latest report has been delivered
	notices     []*pb.LinkEnded
	lossUpdates []*pb.PartitionLossUpdate
	policy      string
	slots       []uint32
	publishes   int
}

const simLease = 1500 * time.Millisecond

func (s *sim) router(w *observer, name string, incarnation uint64) *simRouter {
	r := &simRouter{sim: s, observer: w, hub: s.hub(name), id: routerID{name, incarnation}, wake: make(chan struct{}, 1), ended: make(chan struct{}),
		interests: map[string]bool{}, queues: map[string]bool{}, sent: map[uint64]time.Time{}, unstored: map[string]uint64{}}
	r.dialer = r.hub.Dial(rpc.MetaGroup, r)
	go r.run()
	return r
}

// stop terminates the router.
func (r *simRouter) stop() {
	r.mu.Lock()
	r.kill = true
	r.mu.Unlock()
	r.post(func() {})
	<-r.ended
	r.dialer.Close()
	r.hub.Close()
}

func (r *simRouter) post(f func()) {
	r.mu.Lock()
	r.inbox = append(r.inbox, f)
	r.mu.Unlock()
	select {
	case r.wake <- struct{}{}:
	default:
	}
}

func (r *simRouter) Hello() *pb.Hello {
	return &pb.Hello{Router: r.id.Router, Incarnation: r.id.Incarnation}
}
func (r *simRouter) Opened(s *rpc.Session, _ *pb.Welcome) { r.post(func() { r.opened(s) }) }
func (r *simRouter) Received(s *rpc.Session, list []rpc.Message) {
	r.post(func() { r.received(s, list) })
}
func (r *simRouter) Closed(s *rpc.Session, _ error) {
	r.post(func() {
		if r.session == s {
			r.session = nil
		}
	})
}

func (r *simRouter) opened(s *rpc.Session) {
	r.synced = 0 // the updates of a session start at its first acknowledgement
	r.session, r.add, r.del = s, nil, nil
	clear(r.sent)
	r.renew()
}

func (r *simRouter) renew() {
	r.renewed = time.Now()
	if r.session == nil {
		return
	}
	r.nextID++
	r.sent[r.nextID] = r.renewed
	r.session.Send(&pb.RenewLease{Id: r.nextID, AckedEpoch: cmp.Or(r.synced, r.epoch)})
	r.session.Flush()
}

func (r *simRouter) received(s *rpc.Session, list []rpc.Message) {
	for _, m := range list {
		switch m := m.(type) {
		case *pb.LeaseUpdate:
			if r.session == s {
				r.applyUpdate(m)
			}
		case *pb.LinkEnded:
			r.notices = append(r.notices, m)
		case *pb.PartitionLossUpdate:
			r.lossUpdates = append(r.lossUpdates, m)
		}
	}
}

func (r *simRouter) applyUpdate(m *pb.LeaseUpdate) {
	if !m.Full && m.Since != r.epoch {
		r.sim.t.Errorf("%v is at epoch %d but got changes since %d", r.id, r.epoch, m.Since)
	}
	r.add, r.del = append(append(r.add, m.Add...), m.Queues...), append(r.del, m.Remove...)
	for _, a := range append(m.Add, m.Remove...) {
		delete(r.queues, a)
	}
	for _, a := range m.Queues {
		r.queues[a] = true
	}
	if m.More {
		return
	}
	if m.Full {
		clear(r.interests)
		clear(r.queues)
		if len(m.Slots) != rpc.Slots || len(m.Policy) == 0 {
			r.sim.t.Errorf("a full update lacks the slots or the policy")
		}
		r.slots = m.Slots
	}
	if len(m.Policy) > 0 {
		r.policy = string(m.Policy)
	}
	for _, a := range r.add {
		r.interests[a] = true
	}
	for _, a := range r.del {
		delete(r.interests, a)
	}
	r.add, r.del = nil, nil
	newEpoch := m.Epoch != r.epoch
	r.epoch = m.Epoch
	if at, ok := r.sent[m.Id]; ok && m.DurationMs > 0 {
		delete(r.sent, m.Id)
		if until := at.Add(time.Duration(m.DurationMs) * time.Millisecond); until.After(r.lease) {
			r.reportLoss()
			r.lease = until
		}
	}
	if newEpoch {
		r.renew()
	}
}

// reportLoss reports the period without a lease, if there was one.
func (r *simRouter) reportLoss() {
	now := time.Now()
	if now.Before(r.lease) {
		return
	}
	r.period++
	report := &pb.ReportLossRequest{Router: r.id.Router, Incarnation: r.id.Incarnation, Period: r.period}
	for a, n := range r.unstored {
		report.Counts = append(report.Counts, &pb.AddressCount{Address: a, Messages: n})
	}
	clear(r.unstored)
	if r.observer != nil {
		r.observer.reportStarted()
	}
	// Reports must arrive in order, because meta takes an earlier period for a repetition.
	before, after := r.reporting, make(chan struct{})
	r.reporting = after
	r.sim.wg.Go(func() {
		defer close(after)
		if before != nil {
			<-before
		}
		for r.sim.ctx.Err() == nil {
			err := send(r.sim, r.hub, report)
			if err == nil && r.observer != nil {
				r.observer.reportDelivered()
			}
			if err == nil || errors.Is(err, rpc.ErrClosed) {
				return
			}
		}
	})
}

func (r *simRouter) run() {
	defer close(r.ended)
	timer := time.NewTimer(0)
	defer timer.Stop()
	for {
		if wait := time.Until(r.pausedUntil); wait > 0 {
			time.Sleep(wait)
		}
		r.mu.Lock()
		inbox, kill := r.inbox, r.kill
		r.inbox = nil
		r.mu.Unlock()
		if kill {
			return
		}
		// A resumed process may run its timers before it reads its sockets, which is the worse order.
		if r.observer != nil {
			r.publish()
		}
		for _, f := range inbox {
			f()
		}
		if time.Since(r.renewed) >= simLease/3 {
			r.renew()
		}
		next := simLease / 3
		if r.observer != nil {
			next = r.sim.within(10 * time.Millisecond)
		}
		timer.Reset(next)
		select {
		case <-r.wake:
		case <-timer.C:
		}
	}
}

// publish simulates one publish at this router.
func (r *simRouter) publish() {
	address := r.observer.address(r.sim)
	r.publishes++
	if r.interests[address] {
		return // stored
	}
	noLease := !time.Now().Before(r.lease)
	if noLease {
		r.unstored[address]++
	}
	r.observer.notStored(r.id, address, noLease)
}
