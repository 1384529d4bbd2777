package meta

import (
	"math"
	"slices"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// leaseTable grants leases to routers, so that a new subscription misses no publish (G2). Each router decides from its own copy
// of the address table whether a publish must be stored, so a router with an outdated copy would bypass the subscription. A lease
// is the time for which the router may trust its copy.
//
// An address whose publishes must be stored is said to have an interest. Each change to the interests starts a new epoch (a
// version of the table), which the routers acknowledge. A subscription becomes active only when every router that may hold a
// lease has acknowledged the epoch of the subscription's interest. These rules make that safe:
//
//   - A router counts a lease from sending the renewal. The leader counts from receiving the renewal, and adds a tenth for clock
//     drift. So the leader never considers a lease expired while the router still trusts the lease.
//   - A lease is granted only after a quorum has verified the leadership since the renewal arrived, and a new leader assumes that
//     every registered router got a lease at the election. So no lease of a deposed leader outlasts the leases that the successor
//     assumes.
//   - Activations wait only for registered routers. A router is registered, and gets a first lease, only after acknowledging the
//     newest epoch. So the router knows of the activations that did not wait for it, and a router that connects and then hangs
//     delays no activation.
//   - A lease is not renewed if the router has left an epoch unacknowledged for longer than Config.Lease. So an activation waits
//     for at most about two leases, or longer with slow disks; see maxLag.
//   - The expiry of a lease is committed before any subscription becomes active without that router. So every later leader knows
//     which routers may have bypassed the subscription.
//
// For example, with a lease of 2 s, a router sends a renewal at 0 s, which arrives at 0.1 s, and is then partitioned. The router
// trusts the lease until 2 s. A subscription that adds an interest at 1 s cannot become active until the leader commits the
// expiry, at 0.1 + 2.2 = 2.3 s or later.
type leaseTable struct {
	*env
	routers  map[routerID]*routerLease
	sessions map[*rpc.Session]*routerLease
	epochs   []epochAt // when this leader first saw each recent epoch, oldest first
	waits    []epochWait
}

// newLeaseTable assumes that the previous leader has just granted a lease to every router that is not lost. A router is lost from
// the committed expiry of its lease until it registers again.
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

// routerLease is the leader's state for one incarnation of a router.
type routerLease struct {
	id      routerID
	session *rpc.Session // nil while disconnected
	// registered means that the applied state lists the router as not lost, so activations wait for the router.
	registered bool
	leased     bool      // the router may have got its first lease since registering; see grant
	expires    time.Time // when the lease has certainly ended
	expiring   bool      // the expiry is being committed; no lease is granted meanwhile

	registering    bool // the registration is being committed
	ackedEpoch     uint64
	sentEpoch      uint64      // the epoch that the router will have once it has processed this session's updates
	sentEpochKnown bool        // sentEpoch is valid, because the session's first renewal has arrived
	sentAuth       *auth.State // the users last sent on the session, or nil
}

type epochAt struct {
	epoch uint64
	at    time.Time
}

type epochWait struct {
	epoch uint64
	fn    func()
}

// leaseEnd returns the time by which a lease has certainly ended if the renewal arrived at the given time.
func (lt *leaseTable) leaseEnd(at time.Time) time.Time {
	return at.Add(lt.cfg.Lease + lt.cfg.Lease/10)
}

// maxLag returns how long a router may take to acknowledge an epoch and still get renewals. maxLag allows for slow disks, because
// the router syncs its address table before acknowledging. A higher maxLag is safe, and only delays activations.
func (lt *leaseTable) maxLag() time.Duration { return lt.cfg.Lease + lt.cfg.Group.DiskAllowance() }

// sessionOpened accepts a router's session, which replaces any earlier session of the same incarnation.
func (lt *leaseTable) sessionOpened(s *rpc.Session, hello *pb.Hello) {
	if hello.Term > lt.loop.Term() {
		// The router has seen a newer term, so this leader is deposed.
		s.Refuse("")
		return
	}
	router := routerID{Router: hello.Router, Incarnation: hello.Incarnation}
	if router.Router == "" || router.Router != s.Node() {
		// A node must not acknowledge epochs or hold a lease in another router's name.
		lt.log.Error("refused a session whose router name differs from its node name", "node", s.Node(), "router", router.Router)
		s.Close("router name does not match node name")
		return
	}
	lease := lt.routers[router]
	if lease == nil {
		lease = &routerLease{id: router}
		lt.routers[router] = lease
	}
	lt.disconnect(lease, "replaced by a new session")
	lease.session = s
	// The leader does not know what the router has received until the first renewal on this session arrives.
	lease.sentEpoch = 0
	lease.sentEpochKnown = false
	lease.sentAuth = nil
	lt.sessions[s] = lease
	s.Send(&pb.Welcome{Term: lt.loop.Term()})
	s.Flush()
	// Resend the notices of partition loss, which the router may have missed with its previous session or leader. A partition
	// loss is the publishes that bypassed a subscription because a router without a lease did not know of the subscription.
	for _, sub := range lt.machine.withLossFor(router) {
		lease.sendLoss(sub)
	}
}

func (lt *leaseTable) sessionClosed(s *rpc.Session) {
	if lease := lt.sessions[s]; lease != nil {
		delete(lt.sessions, s)
		lease.session = nil
		lease.sentEpochKnown = false
	}
}

// receive handles a message that arrived on a router's session at the given time. Routers send only renewals.
func (lt *leaseTable) receive(s *rpc.Session, m rpc.Message, at time.Time) {
	lease := lt.sessions[s]
	renew, ok := m.(*pb.RenewLease)
	if lease == nil || !ok {
		return
	}
	if lt.cfg.Removed(lease.id.Router) {
		lt.disconnect(lease, "the node was removed from the cluster")
		return
	}
	if renew.AckedEpoch > lt.machine.Epoch() {
		// The router has heard from a newer leader, so this leader is deposed and must not respond.
		lt.disconnect(lease, "acknowledged an epoch that this leader does not know")
		return
	}
	lease.ackedEpoch = max(lease.ackedEpoch, renew.AckedEpoch)
	// sentEpoch decides which changes sendLease sends next. Take it from the session's first renewal, which says reliably which
	// epoch the router has. A later renewal may have been sent while updates were still in flight.
	if !lease.sentEpochKnown || renew.AckedEpoch == 0 { // 0 requests the full state
		lease.sentEpoch = renew.AckedEpoch
		lease.sentEpochKnown = true
	}
	respond := func() {
		lt.leadership.whenVerified(func() {
			// If the session has ended during the verification, the renewal is void.
			if lease.session == s {
				lt.grant(lease, renew.Id, at)
			}
		})
	}
	switch {
	case lease.registered && !lease.expiring:
		respond()
	case lease.ackedEpoch < lt.machine.Epoch():
		// The router must catch up before registering, because earlier activations did not wait for this router. Send the changes
		// without a lease.
		lt.sendLease(lease, renew.Id, 0)
	case !lease.registering:
		// The router has the newest epoch, so it can register. If lease.registering is already set, no case matches and this
		// renewal gets no response; the renewal that started the registration gets one.
		lt.register(lease, respond)
	}
}

// register commits a router's registration and then calls done. Activations wait for the router from then on. If the router does
// not obtain its first lease within the length of one lease, the registration expires.
func (lt *leaseTable) register(lease *routerLease, done func()) {
	lease.registering = true
	// The router may be registering again while the expiry of its previous lease is still being committed. That expiry was queued
	// earlier and is applied first, so its callback cannot overwrite the fields that this callback sets.
	lt.proposer.add(registerOp(lease.id), func(outcome) {
		lease.registered = true
		lease.leased = false
		lease.expiring = false
		lease.registering = false
		lease.expires = lt.leaseEnd(time.Now())
		lt.routers[lease.id] = lease
		done()
	})
}

func (lt *leaseTable) disconnect(lease *routerLease, reason string) {
	if lease.session != nil {
		delete(lt.sessions, lease.session)
		lease.session.Close(reason)
		lease.session = nil
		lease.sentEpochKnown = false
	}
}

// grant responds to a renewal that arrived at the given time. The caller must have verified since then that this replica still
// leads.
func (lt *leaseTable) grant(lease *routerLease, renewalID uint64, at time.Time) {
	if lease.expiring || !lease.registered {
		// The lease has ended during the verification. Grant nothing, because activations are about to stop waiting for this
		// router.
		return
	}
	// For its first lease, a router must have acknowledged the newest epoch. For later leases, the epoch that was current maxLag
	// ago is enough, so that a healthy router keeps its lease during a stream of new epochs.
	needed := lt.machine.Epoch()
	if lease.leased {
		needed = lt.epochBefore(at.Add(-lt.maxLag()))
	}
	var durationMS uint32
	if lease.ackedEpoch >= needed {
		lease.leased = true
		// lease.expires never moves earlier, because the router may still trust an earlier grant.
		if until := lt.leaseEnd(at); until.After(lease.expires) {
			lease.expires = until
		}
		durationMS = uint32(lt.cfg.Lease / time.Millisecond)
	}
	// If durationMS is 0, the router lags too far, and gets the changes but no lease. Unless the router catches up, its lease
	// expires, and activations stop waiting for the router.
	lt.sendLease(lease, renewalID, durationMS)
}

// sendLease sends a router the changes up to the current epoch. If durationMS is not 0, the update also grants the renewal.
func (lt *leaseTable) sendLease(lease *routerLease, renewalID uint64, durationMS uint32) {
	delta := lt.machine.deltaSince(lease.sentEpoch)
	lt.sendAuth(lease) // This must follow deltaSince, so that the users sent are at least as new as delta.epoch.
	since := lease.sentEpoch
	if delta.full {
		since = 0
	}
	// A large delta is sent in parts of at most rpc.MaxLeaseAddresses addresses.
	for {
		update := &pb.LeaseUpdate{Epoch: delta.epoch, Full: delta.full, Since: since, Placed: lt.cfg.Placed()}
		room := rpc.MaxLeaseAddresses
		update.Add = takeAddresses(&delta.add, &room)
		update.Subscribers = delta.subscribers[:len(update.Add)]
		delta.subscribers = delta.subscribers[len(update.Add):]
		update.Queues = takeAddresses(&delta.queues, &room)
		for _, address := range update.Queues {
			if delta.bound.has(address) {
				update.Bound = append(update.Bound, address)
			}
		}
		update.Tombstones = takeAddresses(&delta.tombstones, &room)
		update.Remove = takeAddresses(&delta.remove, &room)
		for _, address := range update.Remove {
			if delta.topics.has(address) {
				update.Topics = append(update.Topics, address)
			}
		}
		update.More = len(delta.add)+len(delta.queues)+len(delta.tombstones)+len(delta.remove) > 0
		if !update.More {
			// The router applies all parts, and the lease, when the last part arrives.
			update.Id = renewalID
			update.DurationMs = durationMS
			update.Policy = delta.policy
			if delta.full {
				slots := lt.machine.Slots()
				update.Slots = slots[:]
			}
		}
		lease.session.Send(update)
		if !update.More {
			break
		}
	}
	lease.sentEpoch = delta.epoch
	lease.session.Flush()
}

// takeAddresses removes and returns up to *room addresses from the front of *list, and reduces *room by the number taken.
func takeAddresses(list *[]string, room *int) []string {
	n := min(*room, len(*list))
	taken := (*list)[:n:n]
	*list = (*list)[n:]
	*room -= n
	return taken
}

// announceEpoch sends a new epoch to all routers immediately, so that an activation need not wait for the next renewals.
func (lt *leaseTable) announceEpoch(epoch uint64) {
	if epoch <= lt.epochs[len(lt.epochs)-1].epoch {
		return
	}
	now := time.Now()
	lt.epochs = append(lt.epochs, epochAt{epoch, now})
	// grant looks back only about maxLag, so drop the epochs that were superseded more than twice maxLag ago.
	for len(lt.epochs) > 1 && now.Sub(lt.epochs[1].at) > 2*lt.maxLag() {
		lt.epochs = lt.epochs[1:]
	}
	for _, lease := range lt.sessions {
		if lease.sentEpochKnown && lease.sentEpoch < epoch {
			lt.sendLease(lease, 0, 0)
		}
	}
}

// epochBefore returns the epoch that was current at the given time, or 0 if that was before this leader's election.
func (lt *leaseTable) epochBefore(at time.Time) uint64 {
	for _, e := range slices.Backward(lt.epochs) {
		if !e.at.After(at) {
			return e.epoch
		}
	}
	return 0
}

// expireLeases proposes the expiry of the leases that have ended. It returns the time of the next expiry, or zero.
func (lt *leaseTable) expireLeases(now time.Time) (next time.Time) {
	for router, lease := range lt.routers {
		switch {
		case !lease.registered || lease.expiring:
			// There is no lease to expire. Drop the entry once no session or pending command refers to it.
			if !lease.registered && !lease.registering && lease.session == nil {
				delete(lt.routers, router)
			}
		case !lease.expires.After(now):
			lt.expireLease(lease)
		default:
			next = earlier(next, lease.expires)
		}
	}
	return next
}

func (lt *leaseTable) expireLease(lease *routerLease) {
	// The router gets no further lease. Until the expiry is committed, the router stays registered and activations wait for it.
	lease.expiring = true
	s := lease.session
	removed := lt.cfg.Removed(lease.id.Router)
	lt.proposer.add(expireLeaseOp(lease.id), func(outcome) {
		if removed {
			lt.log.Info("lease of a removed member expired", "router", lease.id.Router, "incarnation", lease.id.Incarnation)
		} else if lt.machine.superseded(lease.id) {
			lt.log.Info("lease of a router's previous incarnation expired", "router", lease.id.Router, "incarnation", lease.id.Incarnation)
		} else {
			lt.log.Warn("router lease expired; subscriptions no longer wait for this router",
				"router", lease.id.Router, "incarnation", lease.id.Incarnation)
		}
		lt.metrics.lost.Inc()
		lease.registered = false
		lease.expiring = false
		lease.leased = false
		lease.ackedEpoch = 0
		// Close only the session that let the lease expire. A session that was opened during the commit is evidently alive.
		if lease.session == s {
			lt.disconnect(lease, "lease expired") // a live router reconnects
		}
	})
	// If the router's node was removed from the cluster, delete the router's record at once. Otherwise later activations would
	// expect a report of partition loss, which a removed node never sends.
	if removed {
		lt.proposer.add(forgetOp(lease.id), nil)
	}
}

// withdraw handles a router's clean shutdown. The router accepts no more publishes, so activations neither wait for the router
// nor record a partition loss.
func (lt *leaseTable) withdraw(q *request, in *pb.WithdrawRequest) {
	router := routerID{Router: in.Router, Incarnation: in.Incarnation}
	lease := lt.routers[router]
	if lease != nil {
		lease.expiring = true
	}
	// forgetOp deletes only the record of a lost router, so expire the lease first.
	lt.proposer.add(expireLeaseOp(router), nil)
	lt.proposer.add(forgetOp(router), func(outcome) {
		if lease != nil {
			lease.registered = false
			lease.expiring = false
			lease.leased = false
			lease.ackedEpoch = 0
			lt.disconnect(lease, "withdrawn")
		}
		q.respond(nil)
	})
}

// minAckedEpoch returns the newest epoch that all routers that may hold a lease have acknowledged.
func (lt *leaseTable) minAckedEpoch() uint64 {
	if lt.cfg.Unsafe.IgnoreLeases {
		return math.MaxUint64
	}
	oldest := uint64(math.MaxUint64)
	for _, lease := range lt.routers {
		if lease.registered {
			oldest = min(oldest, lease.ackedEpoch)
		}
	}
	return oldest
}

// whenAcked calls fn once all routers that may hold a lease have acknowledged the epoch. The state may have changed by
// then.
func (lt *leaseTable) whenAcked(epoch uint64, fn func()) {
	lt.waits = append(lt.waits, epochWait{epoch, fn})
}

func (lt *leaseTable) releaseWaiters() {
	if len(lt.waits) == 0 {
		return
	}
	acked := lt.minAckedEpoch()
	// A callback may append to lt.waits through whenAcked, so iterate over the old list and build a new one.
	waits := lt.waits
	lt.waits = nil
	for _, w := range waits {
		if w.epoch <= acked {
			w.fn()
		} else {
			lt.waits = append(lt.waits, w)
		}
	}
}

// notifyLinkEnded tells a router, if connected, to detach the link with the given subscription and generation. The notice is best
// effort, because the shard notifies the router too.
func (lt *leaseTable) notifyLinkEnded(to routerID, sub, gen uint64, condition amqp.Symbol, text string) {
	lease := lt.routers[to]
	if lease == nil || lease.session == nil {
		return
	}
	lease.session.Send(&pb.LinkEnded{Sub: sub, Gen: gen, Condition: string(condition), Description: text})
	lease.session.Flush()
}

// notifyLoss sends the partition loss of s to the router of the latest link. For a queue or a shared subscription, notifyLoss
// notifies every router, because meta does not know where the consumers are.
func (lt *leaseTable) notifyLoss(s *Subscription) {
	if !s.isShared() {
		lt.routers[s.LinkRouter].sendLoss(s)
		return
	}
	for _, lease := range lt.routers {
		lease.sendLoss(s)
	}
}

// sendLoss notifies the router of the partition loss of s. It does nothing if there is no loss, if the router is disconnected, or
// if lease is nil.
func (lease *routerLease) sendLoss(s *Subscription) {
	if lease == nil || lease.session == nil || len(s.Losses) == 0 {
		return
	}
	lease.session.Send(&pb.PartitionLossUpdate{Sub: s.ID, Loss: s.loss().Proto(), AckedLoss: s.AckedLoss.Proto()})
	lease.session.Flush()
}

// notifyRemoved tells the router that has a removed subscription's link to detach the link.
func (lt *leaseTable) notifyRemoved(id uint64, out outcome, reason string) {
	if out.previous != (routerID{}) {
		lt.notifyLinkEnded(out.previous, id, out.gen, amqp.ErrCondResourceDeleted, reason)
	}
}

// forgetAfter is how long a lost router stays in the state.
const forgetAfter = 10 * time.Minute

// forgetRouters proposes to delete the records of routers that have been lost for longer than forgetAfter, and of lost routers
// that were removed from the cluster.
func (lt *leaseTable) forgetRouters() {
	cutoff := lt.cfg.Group.Now() - forgetAfter.Milliseconds()
	for _, r := range lt.machine.listRouters() {
		if r.LostIndex != 0 && (r.ChangedAt < cutoff || lt.cfg.Removed(r.Router)) {
			lt.proposer.add(forgetOp(routerOf(r)), nil)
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
