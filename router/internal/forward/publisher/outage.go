package publisher

import (
	"cmp"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/forward/delivery"
	"github.com/posthouse/posthouse/router/internal/naming"
)

// Publishers see an outage as backpressure (G16).
//
// To a client, rejected means that the message is invalid (3.4.3), and many clients discard the message. Many also stop
// permanently when a link ends with an error. The only failure that all clients recover from is a restart. So:
//  1. If the store cannot take a message because of an outage, the message waits in the route and keeps its credit
//     (holdForOutage).
//  2. If the message cannot wait, the router sends no outcome, and closes the connection as in a restart
//     (closesInsteadOfRejecting).
//
// A message cannot wait if the store took the message before detecting the outage and then fails it, because a retry could let
// later messages overtake (G3). Nor can a message wait if waiting messages use too much memory (boundHeldMessages). For example,
// with 384 MiB of message memory, the router starts closing connections when more than 128 MiB wait for a long outage to end.
//
// Some clients do not resend after such a close, so the router takes as few messages from these clients as possible
// (PauseCredit).
//
// An edge passes each message's store.OutageWait to the interior router. The interior router does reject a message that cannot
// wait, and the edge then closes only the affected client's connection.

// outageDivisor limits the messages that wait through an outage to a third of the message memory. That is below the level at
// which consumers are slowed down, because consumers' acknowledgments may be what ends the outage.
const outageDivisor = 3

// linkOutage is the outage policy and state of a publisher's link.
type linkOutage struct {
	waits             bool        // see Options.WaitsInOutage
	creditIsRevocable bool        // see Options.CreditIsRevocable
	lackedQuorum      atomic.Bool // a message of the link was rejected for lack of a quorum
	closeOnce         sync.Once   // see closeConnection
}

// noteLackOfQuorum sets lackedQuorum if the rejection err says that this router cannot reach a quorum. err may be nil.
func (o *linkOutage) noteLackOfQuorum(err *amqp.Error) {
	if err == nil {
		return
	}
	if reason := err.Info["reason"]; reason == model.ReasonNoQuorum.String() || reason == model.ReasonPartitioned.String() {
		o.lackedQuorum.Store(true)
	}
}

// routeOutage is the outage that currently affects a route's messages. The zero value means no outage.
type routeOutage struct {
	err      *amqp.Error
	began    time.Time
	lastSeen time.Time
}

// observe records that the store has just refused a message with err.
func (o *routeOutage) observe(err *amqp.Error, now time.Time) {
	// An idle route cannot observe the end of an outage, so a refusal after a long pause starts a new outage.
	if now.Sub(o.lastSeen) > store.FailoverTime {
		o.began = now
	}
	o.err = err
	o.lastSeen = now
}

// outlastsFailover reports whether the outage has lasted longer than the loss of one node would explain.
func (o *routeOutage) outlastsFailover() bool { return o.lastSeen.Sub(o.began) >= store.FailoverTime }

// mayPauseReads reports whether the router may stop reading the connection of a publisher that fills the memory, as for a busy
// store. A short pause hides a failover (G4). A longer pause would stop direct traffic (G9), and a pause because of a full disk
// would stop the acknowledgments that free the disk.
func (o *routeOutage) mayPauseReads() bool {
	return o.err == nil || (!o.outlastsFailover() && o.err.Info["reason"] != model.ReasonDisk.String())
}

// policyWait returns how long the route's unsettled messages wait during an outage. The result does not apply to messages from an
// edge or in a transaction.
func (r *route) policyWait() store.OutageWait {
	st, address := r.p.manager.store, r.address.Name
	neverStored := !r.typed || st.Brokered(address) != ""
	switch {
	case !r.p.outage.waits || neverStored || st.RejectsInOutage(address):
		return store.NoWait
	case r.p.relay != nil:
		// The credit of an anonymous link also serves other addresses, which may need no store (G9).
		return store.WaitForFailover
	}
	return store.WaitForRecovery
}

// holdForOutage reports whether m must wait for an outage to end, regardless of the admission a. p.mu is held.
func (r *route) holdForOutage(m *message, a store.Admission) bool {
	// If no known subscription needs the message, the rules for partitions apply (admitPartitioned).
	goesDirect := a.Kind == store.Direct && !r.awaitsUplink(m, a)
	if goesDirect && r.p.manager.uplink == nil {
		m.wait = store.NoWait // An edge keeps m.wait, because m may still fail to reach a subscriber there; see closesInsteadOfRejecting.
	}
	if goesDirect || !store.IsOutage(a.Err) {
		r.outage = routeOutage{}
		return false
	}
	r.outage.observe(a.Err, time.Now())
	if m.wait == store.WaitForFailover && r.outage.outlastsFailover() {
		m.wait = store.NoWait
	}
	if waitsForRecovery(m) && r.p.outage.creditIsRevocable {
		r.p.link.PauseCredit()
	}
	return m.wait != store.NoWait
}

// awaitsUplink reports whether a direct message waits at a disconnected edge, instead of being rejected for lack of a subscriber.
// An edge knows only the addresses that local clients have used, so any other address may be a stored address. Manager.Tick
// retries the message, and so notices a new subscriber.
func (r *route) awaitsUplink(m *message, a store.Admission) bool {
	return r.mayAwaitUplink(m, a) && !r.address.HasSubscriber(m.Delivery) && !r.skipsUnselected(m, a)
}

// skipsUnselected reports whether a disconnected edge settles a message that matches no local subscriber's selector. Waiting
// would block the later messages that do match (G9).
func (r *route) skipsUnselected(m *message, a store.Admission) bool {
	isUnselected := func() bool { return r.address.HasSubscriber(nil) && !r.address.HasSubscriber(m.Delivery) }
	return r.mayAwaitUplink(m, a) && r.maySkip(m) && isUnselected()
}

// maySkip reports whether a disconnected edge knows enough to settle m although nobody has received m.
func (r *route) maySkip(m *message) bool {
	mgr := r.p.manager
	switch {
	case mgr.uplink.WasDirect(r.address.Name):
		return true // the interior router has said that the address is not stored
	case m.expects != store.TopicType:
		return false // m may be for a queue, and would then be lost
	}
	// The outcome released would tell the publisher that nothing subscribes, which the edge cannot know.
	return mgr.store.Unrouted(r.address.Name) == store.UnroutedAccept
}

// skipsUnsentAtUplink is like skipsUnselected, for a message that the uplink took before detecting the disconnection, and never
// sent. The uplink has counted the message for the gap reports, unless the address needs an interior router.
func (r *route) skipsUnsentAtUplink(m *message, result *delivery.Result) bool {
	uplink := r.p.manager.uplink
	isUnsentAtUplink := uplink != nil && result.Kind == delivery.Rejected && uplink.IsDisconnection(result.Err)
	isCounted := isUnsentAtUplink && !uplink.NeedsInterior(r.address.Name)
	return isCounted && waitsForRecovery(m) && r.maySkip(m) && r.address.HasSubscriber(nil)
}

func (r *route) mayAwaitUplink(m *message, a store.Admission) bool {
	isDisconnectedEdge := a.Partitioned && r.p.manager.uplink != nil
	return isDisconnectedEdge && waitsForRecovery(m)
}

// prepareForOutage prepares the route of a new link for a current or future outage.
func (r *route) prepareForOutage() {
	mgr := r.p.manager
	switch {
	case r.wait != store.WaitForRecovery:
	case mgr.uplink != nil:
		// A disconnected edge lets a message bypass the store unless the address is known to be stored. Ask now, because the
		// link's first message may arrive only after the uplink is lost.
		mgr.uplink.RequestStatus(r.address.Name)
	case mgr.store.PartitionedFor() > 0 && r.isStored():
		// The link gets a single credit rather than none. Without credit, no message would wait here, and the client would never
		// be redirected to another node.
		r.p.link.PauseCredit()
	}
}

// isStored reports whether the address is, or may be, a queue or has a durable subscription.
func (r *route) isStored() bool {
	if uplink := r.p.manager.uplink; uplink != nil {
		return uplink.NeedsInterior(r.address.Name) // the uplink admits direct messages as durable too
	}
	return r.p.manager.store.Admit(r.address.Name).Kind != store.Direct
}

// closesInsteadOfRejecting reports whether result is a rejection that the client must not see, so that the connection is closed
// instead.
func (r *route) closesInsteadOfRejecting(m *message, result *delivery.Result) bool {
	if uplink := r.p.manager.uplink; uplink != nil && uplink.IsDisconnection(result.Err) {
		// The edge has delivered the message to nobody, and cannot tell whether the address is stored.
		return result.Kind == delivery.Rejected && waitsForRecovery(m)
	}
	byStore := result.Kind == delivery.Rejected && result.Decided // a subscriber can state any reason
	return byStore && waitsForRecovery(m) && store.IsOutage(result.Err) && (m.toQueue() || r.isStored())
}

// closeConnection closes the publisher's connection, which ends the wait of all messages on that connection.
func (p *Publisher) closeConnection(cause *amqp.Error) {
	p.mu.Lock()
	p.ended = true
	p.mu.Unlock()
	p.outage.lackedQuorum.Store(true)
	p.outage.closeOnce.Do(func() { p.manager.CloseForOutage(p.link.Conn(), cause) })
}

// CloseForOutage closes a client's connection with amqp:connection:forced, because the client's requests can wait no longer.
func (mgr *Manager) CloseForOutage(c *endpoint.Conn, cause *amqp.Error) {
	mgr.cfg.Logger.Warn("closing a connection that cannot wait for the end of an outage",
		"user", naming.UserOf(c), "remote", c.NetConn().RemoteAddr().String(), "cause", cause.Description)
	err := amqp.Errorf(amqp.ErrCondConnectionForced, "%s; connect again, and resend the unsettled messages", cause.Description)
	err.Info = cause.Info
	c.Close(err)
}

// WaitsForRecovery reports whether a message of the link is waiting, without a timeout, for an outage to end.
func (p *Publisher) WaitsForRecovery() bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.route != nil && p.route.outage.err != nil && slices.ContainsFunc(p.route.blocked, waitsForRecovery)
}

func waitsForRecovery(m *message) bool { return m.wait == store.WaitForRecovery }

// heldMessages are the messages of one connection that wait for a long outage to end.
type heldMessages struct {
	user   *endpoint.Budget
	routes []*route
	bytes  int64
}

// boundHeldMessages keeps the messages that wait for a long outage within the bound of outageDivisor. It closes connections until
// the rest fit, starting with the largest connection of the user who holds the most (G15).
func (mgr *Manager) boundHeldMessages(now time.Time) {
	var total int64
	byUser := map[*endpoint.Budget]int64{}
	byConn := map[*endpoint.Conn]heldMessages{}
	for _, r := range mgr.admission.routes.List() {
		bytes, cause := r.heldBytes()
		if bytes == 0 {
			continue
		}
		// Only the first message of a route is offered to the store, so the store's timeouts do not apply to the later messages.
		// Reject the overdue messages here instead.
		isOverdue := func(m *message) bool { return !waitsForRecovery(m) && now.Sub(m.blockedAt) >= store.FailoverTime }
		r.refuseBlocked(delivery.Rejected, cause, isOverdue)

		conn := r.p.link.Conn()
		held := byConn[conn]
		byConn[conn] = heldMessages{user: conn.Budget(), routes: append(held.routes, r), bytes: held.bytes + bytes}
		byUser[conn.Budget()] += bytes
		total += bytes
	}
	largestFirst := slices.SortedFunc(maps.Values(byConn), func(a, b heldMessages) int {
		return cmp.Or(cmp.Compare(byUser[b.user], byUser[a.user]), cmp.Compare(b.bytes, a.bytes))
	})
	for _, held := range largestFirst {
		if total <= mgr.cfg.Budget.Limit()/outageDivisor {
			return
		}
		total -= held.bytes
		for _, r := range held.routes {
			r.refuseBlocked(delivery.Rejected, errNoMemory, waitsForRecovery)
		}
	}
}

// heldBytes returns the memory of the messages that wait for a long outage to end, and the store's error.
func (r *route) heldBytes() (bytes int64, cause *amqp.Error) {
	r.p.mu.Lock()
	defer r.p.mu.Unlock()
	if r.outage.mayPauseReads() {
		return 0, nil
	}
	for _, m := range r.blocked {
		if waitsForRecovery(m) {
			bytes += m.receivedSize() + delivery.StoringOverhead
		}
	}
	return bytes, r.outage.err
}
