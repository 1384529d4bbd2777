package meta

import (
	"math"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/rpc"
)

// leases is what the leader knows of routers. The rules, each with what would go wrong without it:
//
//   - A router counts its lease from sending the renewal, the leader from receiving it (and some slack longer): so the
//     leader never takes a lease as over that the router still trusts in.
//   - A lease is granted only after a majority has confirmed the leadership since the renewal came: so a leader that was
//     deposed meanwhile grants none that its successor does not know of; the successor takes every registered router as
//     having one from its own beginning on.
//   - The first lease is granted only at the newest epoch: activations did not count this router before. It is registered by
//     an entry before that, and not before it has confirmed the newest epoch either: who comes and then says nothing holds
//     up nobody.
//   - No renewal for a router that has not confirmed an epoch that is older than a lease: so an activation waits for at most
//     two.
//   - That a lease has run out is committed before anything becomes active without the router: so whoever leads knows who
//     may have let something through.
type leaseTable struct {
	*env
	routers  map[routerID]*routerLease
	sessions map[*rpc.Session]*routerLease
	epochs   []epochAt // when this leader first saw each recent epoch, oldest first
	waits    []epochWait
}

// newLeaseTable assumes that the previous leader has just granted a lease to every router that is not lost.
func newLeaseTable(e *env) *leaseTable {
	lt := &leaseTable{env: e, routers: map[routerID]*routerLease{}, sessions: map[*rpc.Session]*routerLease{}}
	started := e.loop.Started()
	lt.epochs = []epochAt{{e.machine.Epoch(), started}}
	for _, r := range e.machine.listRouters() {
		if r.LostIndex == 0 {
			lt.routers[routerOf(r)] = &routerLease{id: routerOf(r), registered: true, leased: true, expires: lt.leaseEnd(started)}
		}
	}
	return lt
}

// sessionServer implements rpc.Server. It forwards the events of the routers' sessions to the loop.
type sessionServer struct{ leases *leaseTable }

func (s sessionServer) Opened(session *rpc.Session, hello *pb.Hello) {
	s.leases.loop.Post(func() { s.leases.sessionOpened(session, hello) })
}

func (s sessionServer) Received(session *rpc.Session, messages []rpc.Message) {
	at := time.Now()
	s.leases.loop.Post(func() {
		for _, m := range messages {
			s.leases.receive(session, m, at)
		}
	})
}

func (s sessionServer) Closed(session *rpc.Session, _ error) {
	s.leases.loop.Post(func() { s.leases.sessionClosed(session) })
}

// routerLease is one incarnation of a router.
type routerLease struct {
	id      routerID
	session *rpc.Session // nil: none
	// counted: activations wait for it: it is registered, and not lost, by what is applied.
	registered bool
	leased     bool      // it may have had a lease since it was registered
	expires    time.Time // it may have one until then
	expiring   bool      // that it has run out is being committed: it gets no other before

	registering    bool // that is being committed
	ackedEpoch     uint64
	sentEpoch      uint64 // the epoch that the session's router is at, with what was sent to it
	sentEpochKnown bool   // its first Renew has come
}

type epochAt struct {
	epoch uint64
	at    time.Time
}

type epochWait struct {
	epoch uint64
	fn    func()
}

// leaseFrom is until when a router may have a lease whose renewal came at a time.
func (lt *leaseTable) leaseEnd(at time.Time) time.Time {
	return at.Add(lt.cfg.Lease + lt.cfg.LeaseSlack)
}

// hello takes a new session of a router's agent.
func (lt *leaseTable) sessionOpened(s *rpc.Session, hello *pb.Hello) {
	if hello.Term > lt.loop.Term() {
		s.Refuse("")
		return
	}
	h := routerID{Router: hello.Router, Incarnation: hello.Incarnation}
	if h.Router == "" || h.Router != s.Node() {
		lt.log.Error("an agent names itself as another node", "node", s.Node(), "router", h.Router)
		s.Close("the router is not that node's")
		return
	}
	t := lt.routers[h]
	if t == nil {
		t = &routerLease{id: h}
		lt.routers[h] = t
	}
	if t.session != nil {
		delete(lt.sessions, t.session)
		t.session.Close("opened again")
	}
	t.session, t.sentEpoch, t.sentEpochKnown = s, 0, false
	lt.sessions[s] = t
	s.Send(&pb.Welcome{Term: lt.loop.Term()})
	s.Flush()
	for _, sub := range lt.machine.withLossFor(h) { // what was told by another leader may not have come
		t.sendLoss(sub)
	}
}

func (lt *leaseTable) sessionClosed(s *rpc.Session) {
	if t := lt.sessions[s]; t != nil {
		delete(lt.sessions, s)
		t.session, t.sentEpochKnown = nil, false
	}
}

func (lt *leaseTable) receive(s *rpc.Session, m rpc.Message, at time.Time) {
	t := lt.sessions[s]
	renew, ok := m.(*pb.RenewLease)
	if t == nil || !ok {
		return
	}
	if renew.AckedEpoch > lt.machine.Epoch() {
		// Another leader has told it so. This one will learn that it is deposed; until then it has nothing to say.
		lt.disconnect(t, "confirmed an epoch that is not known here")
		return
	}
	t.ackedEpoch = max(t.ackedEpoch, renew.AckedEpoch)
	if !t.sentEpochKnown || renew.AckedEpoch == 0 { // 0 also asks for everything anew
		t.sentEpoch, t.sentEpochKnown = renew.AckedEpoch, true
	}
	answer := func() {
		lt.verifier.whenVerified(func() {
			if t.session == s {
				lt.grant(t, renew.Id, at)
			}
		})
	}
	switch {
	case t.registered && !t.expiring:
		answer()
	case t.ackedEpoch < lt.machine.Epoch():
		lt.sendLease(t, renew.Id, 0)
	case !t.registering:
		lt.register(t, answer)
	}
}

// register counts a router from here on. It has no lease yet, and a little time to get one: nothing becomes active without
// it in that time, so that nobody is isolated for coming a moment too late.
func (lt *leaseTable) register(t *routerLease, answer func()) {
	t.registering = true
	// Behind a `lost` that is on its way, if there is one: it begins anew.
	lt.proposer.add(registerOp(t.id), func(outcome) {
		t.registered, t.leased, t.expiring, t.registering, t.expires = true, false, false, false, lt.leaseEnd(time.Now())
		lt.routers[t.id] = t
		answer()
	})
}

func (lt *leaseTable) disconnect(t *routerLease, reason string) {
	if t.session != nil {
		delete(lt.sessions, t.session)
		t.session.Close(reason)
		t.session, t.sentEpochKnown = nil, false
	}
}

// grant answers a renewal that came at a time, after a majority has confirmed the leadership.
func (lt *leaseTable) grant(t *routerLease, id uint64, at time.Time) {
	if t.expiring || !t.registered {
		return
	}
	needed := lt.machine.Epoch()
	if t.leased {
		needed = lt.epochBefore(at.Add(-lt.cfg.Lease))
	}
	var millis uint32
	if t.ackedEpoch >= needed {
		t.leased = true
		if until := lt.leaseEnd(at); until.After(t.expires) {
			t.expires = until
		}
		millis = uint32(lt.cfg.Lease / time.Millisecond)
		lt.metrics.leases.Inc()
	} else {
		lt.metrics.withheld.Inc()
	}
	lt.sendLease(t, id, millis)
}

// tell sends a router the epoch, what it does not know yet, and perhaps a lease.
func (lt *leaseTable) sendLease(t *routerLease, id uint64, millis uint32) {
	d := lt.machine.deltaSince(t.sentEpoch)
	since := t.sentEpoch
	if d.full {
		since = 0
	}
	for {
		l := &pb.LeaseUpdate{Epoch: d.epoch, Full: d.full, Since: since}
		l.Add, d.add = split(d.add, rpc.MaxLeaseAddresses)
		l.Queues, d.queues = split(d.queues, rpc.MaxLeaseAddresses-len(l.Add))
		l.Remove, d.remove = split(d.remove, rpc.MaxLeaseAddresses-len(l.Add)-len(l.Queues))
		l.More = len(d.add)+len(d.queues)+len(d.remove) > 0
		if !l.More {
			// All of it takes effect with the last one, and so does the lease.
			l.Id, l.DurationMs, l.Policy = id, millis, d.policy
			if d.full {
				slots := lt.machine.Slots()
				l.Slots = slots[:]
			}
		}
		t.session.Send(l)
		if !l.More {
			break
		}
	}
	t.sentEpoch = d.epoch
	t.session.Flush()
}

func split(list []string, n int) (head, tail []string) {
	n = min(n, len(list))
	return list[:n:n], list[n:]
}

// noteEpoch tells all routers of a new epoch at once: an activation with all nodes healthy waits for nobody's renewal.
func (lt *leaseTable) announceEpoch(epoch uint64) {
	if epoch <= lt.epochs[len(lt.epochs)-1].epoch {
		return
	}
	now := time.Now()
	lt.epochs = append(lt.epochs, epochAt{epoch, now})
	// Those but the last that are older than a lease say nothing more.
	for len(lt.epochs) > 1 && now.Sub(lt.epochs[1].at) > 2*lt.cfg.Lease {
		lt.epochs = lt.epochs[1:]
	}
	for _, t := range lt.sessions {
		if t.sentEpochKnown && t.sentEpoch < epoch {
			lt.sendLease(t, 0, 0)
		}
	}
}

// epochBefore is the newest epoch that was there at a time; 0 if none of this leader's was.
func (lt *leaseTable) epochBefore(at time.Time) uint64 {
	for i := len(lt.epochs) - 1; i >= 0; i-- {
		if !lt.epochs[i].at.After(at) {
			return lt.epochs[i].epoch
		}
	}
	return 0
}

// endLeases commits that leases have run out. It says when the next one will.
func (lt *leaseTable) expireLeases(now time.Time) (next time.Time) {
	for h, t := range lt.routers {
		switch {
		case !t.registered || t.expiring:
			if !t.registered && !t.registering && t.session == nil {
				delete(lt.routers, h)
			}
		case !t.expires.After(now):
			lt.expireLease(t)
		case next.IsZero() || t.expires.Before(next):
			next = t.expires
		}
	}
	return next
}

func (lt *leaseTable) expireLease(t *routerLease) {
	t.expiring = true
	s := t.session
	lt.proposer.add(expireLeaseOp(t.id), func(outcome) {
		if lt.machine.superseded(t.id) {
			lt.log.Info("the lease of a router's earlier incarnation has run out", "router", t.id.Router, "boot", t.id.Incarnation)
		} else {
			lt.log.Warn("a router's lease has run out; subscriptions become active without it", "router", t.id.Router, "boot", t.id.Incarnation)
		}
		lt.metrics.lost.Inc()
		t.registered, t.expiring, t.leased, t.ackedEpoch = false, false, false, 0
		if t.session == s {
			lt.disconnect(t, "its lease has run out") // if it is there after all it comes again
		}
	})
}

// withdraw takes a router's word that it lets nothing through any more: it need not be waited for, and nothing passes by it.
func (lt *leaseTable) withdraw(q *request, in *withdrawal) {
	h := routerID{Router: in.Router, Incarnation: in.Boot}
	t := lt.routers[h]
	if t != nil {
		t.expiring = true
	}
	lt.proposer.add(expireLeaseOp(h), nil)
	lt.proposer.add(forgetOp(h), func(outcome) {
		if t != nil {
			t.registered, t.expiring, t.leased, t.ackedEpoch = false, false, false, 0
			lt.disconnect(t, "withdrawn")
		}
		q.respond(nil)
	})
}

// confirmedByAll is the epoch that every router has confirmed that may have a lease.
func (lt *leaseTable) minConfirmedEpoch() uint64 {
	if lt.cfg.Unsafe.IgnoreLeases {
		return math.MaxUint64
	}
	least := uint64(math.MaxUint64)
	for _, t := range lt.routers {
		if t.registered {
			least = min(least, t.ackedEpoch)
		}
	}
	return least
}

// whenConfirmed has fn called when every router that may have a lease has confirmed an epoch. fn asks again, if it must be
// sure at a later time.
func (lt *leaseTable) whenConfirmed(epoch uint64, fn func()) {
	lt.waits = append(lt.waits, epochWait{epoch, fn})
}

func (lt *leaseTable) releaseWaiters() {
	if len(lt.waits) == 0 {
		return
	}
	all := lt.minConfirmedEpoch()
	waits := lt.waits
	lt.waits = nil
	for _, w := range waits {
		if w.epoch <= all {
			w.fn()
		} else {
			lt.waits = append(lt.waits, w)
		}
	}
}

// notice tells the node that had a link that it is over, if it is connected. The shard tells it, too.
func (lt *leaseTable) notifyLinkEnded(to routerID, sub, gen uint64, condition amqp.Symbol, text string) {
	t := lt.routers[to]
	if t == nil || t.session == nil {
		return
	}
	t.session.Send(&pb.LinkEnded{Sub: sub, Gen: gen, Condition: string(condition), Description: text})
	t.session.Flush()
	lt.metrics.notices.Inc()
}

// waiterCount returns the number of callbacks that wait for an epoch to be confirmed.
func (lt *leaseTable) waiterCount() int { return len(lt.waits) }

// routerStatus describes every router incarnation in the state.
func (lt *leaseTable) routerStatus() (list []RouterStatus) {
	now := time.Now()
	for _, r := range lt.machine.listRouters() {
		status := RouterStatus{Name: r.Router, Boot: r.Incarnation, Lost: r.LostIndex != 0, IsolatedPeriods: r.LossPeriods, IsolatedMessages: r.LossMessages}
		if t := lt.routers[routerOf(r)]; t != nil {
			status.Connected, status.Confirmed = t.session != nil, t.ackedEpoch
			status.LeaseMS = max(0, t.expires.Sub(now).Milliseconds())
		}
		list = append(list, status)
	}
	return list
}

// tellMissed notifies the router that has, or had last, a subscription's link. Meta does not know where a queue's
// consumers are, so for a queue it notifies every router.
func (lt *leaseTable) notifyLoss(s *Subscription) {
	if !s.Identity.Queue {
		lt.routers[s.LinkRouter].sendLoss(s)
		return
	}
	for _, t := range lt.routers {
		t.sendLoss(s)
	}
}

// sendLoss sends a subscription's gap, if it has one, to a connected router. t may be nil.
func (t *routerLease) sendLoss(s *Subscription) {
	if t == nil || t.session == nil || len(s.Losses) == 0 {
		return
	}
	t.session.Send(&pb.PartitionLossUpdate{Sub: s.ID, Loss: s.loss().Proto(), AckedLoss: s.AckedLoss.Proto()})
	t.session.Flush()
}

// tellRemoved tells the link of a subscription that is being removed.
func (lt *leaseTable) notifyRemoved(id uint64, out outcome, reason string) {
	if out.previous != (routerID{}) {
		lt.notifyLinkEnded(out.previous, id, out.gen, amqp.ErrCondResourceDeleted, reason)
	}
}

func (lt *leaseTable) forgetRouters() {
	before := lt.cfg.Group.Now() - lt.cfg.ForgetAfter.Milliseconds()
	for _, known := range lt.machine.listRouters() {
		if known.LostIndex != 0 && known.ChangedAt < before {
			lt.proposer.add(forgetOp(routerOf(known)), nil)
		}
	}
}

func registerOp(id routerID) op {
	return &pb.MetaRegisterRouter{Router: id.Router, Incarnation: id.Incarnation}
}
func expireLeaseOp(id routerID) op {
	return &pb.MetaExpireLease{Router: id.Router, Incarnation: id.Incarnation}
}
func forgetOp(id routerID) op {
	return &pb.MetaForgetRouter{Router: id.Router, Incarnation: id.Incarnation}
}
