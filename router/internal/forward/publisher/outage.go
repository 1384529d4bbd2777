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

// Publishers see an outage as backpressure (guarantee G16). An outage is a period in which the store cannot take messages, for
// lack of a quorum, memory or disk space. An edge router has no store of its own, so it also has an outage when it loses its
// uplink (its connection to an interior router).
//
// To a client, rejected means that the message is invalid (AMQP 3.4.3), and many clients discard the message. Many also stop
// permanently when a link ends with an error. The only failure that all clients recover from is a restart of the server. So:
//  1. If the store cannot take a message because of an outage, the message waits in its route (the state for one publisher and
//     address), and keeps its credit (holdForOutage).
//  2. If the message cannot wait, the router sends no outcome, and closes the connection as in a restart
//     (closesInsteadOfRejecting).
//
// A message cannot wait in two cases:
//   - The store took the message before detecting the outage, and then failed it. Later messages may already have gone to the
//     store, so a retry could break the order (G3).
//   - The waiting messages use too much memory (boundHeldMessages). For example, with 384 MiB of message memory, the router
//     starts closing connections when more than 128 MiB wait for a long outage to end.
//
// Some clients do not resend their unsettled messages after such a close. To limit the loss, the router cuts a link's credit to
// one message during an outage, where that is safe (endpoint.Receiver.PauseCredit).
//
// An edge tells the interior router how long each message may wait (store.OutageWait). If a message cannot wait, the interior
// router rejects it instead of closing the shared uplink, and the edge then closes only the affected client's connection.

// outageDivisor limits the messages that wait through an outage to a third of the message memory. Memory use must stay below the
// level at which the router slows down consumers, because their acknowledgments may be what ends the outage, for example by
// freeing a full disk.
const outageDivisor = 3

// linkOutage is the outage policy and state of a publisher's link.
type linkOutage struct {
	waits             bool        // the link's messages wait in an outage, unless the policy forbids it
	creditIsRevocable bool        // the client tolerates the withdrawal of credit
	lackedQuorum      atomic.Bool // a message was rejected for lack of a quorum, or Publisher.closeConnection was called
	closeOnce         sync.Once   // makes Publisher.closeConnection close only once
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
	// A route learns that an outage has ended only when it has a message to send. If the last refusal was more than
	// store.FailoverTime ago, the store may have recovered in between, so count this refusal as the start of a new outage.
	if now.Sub(o.lastSeen) > store.FailoverTime {
		o.began = now
	}
	o.err = err
	o.lastSeen = now
}

// outlastsFailover reports whether the outage has lasted longer than the loss of one node would explain.
func (o *routeOutage) outlastsFailover() bool { return o.lastSeen.Sub(o.began) >= store.FailoverTime }

// mayPauseReads reports whether the router may stop reading the connection of a publisher whose waiting messages fill the memory.
// The router does that when the store is merely busy, and also early in an outage, where a short pause hides a failover (G4). It
// must keep reading in two cases:
//   - The outage outlasts a failover. A pause would also stop the connection's direct messages, which need no store (G9).
//   - The disk is full. A pause would also stop the acknowledgments that free the disk.
func (o *routeOutage) mayPauseReads() bool {
	return o.err == nil || (!o.outlastsFailover() && o.err.Info["reason"] != model.ReasonDisk.String())
}

// policyWait returns how long the route's unsettled messages wait during an outage, according to the link's options and the
// address's policy. The result does not apply to messages from an edge or in a transaction.
func (r *route) policyWait() store.OutageWait {
	st, address := r.p.manager.store, r.address.Name
	neverStored := !r.typed || st.Brokered(address) != ""
	switch {
	case !r.p.outage.waits || neverStored || st.RejectsInOutage(address):
		return store.NoWait
	case r.p.relay != nil:
		// An anonymous link uses the same credit for all its addresses. Wait only as long as a failover takes, so that the
		// waiting messages do not block addresses that need no store (G9).
		return store.WaitForFailover
	}
	return store.WaitForRecovery
}

// holdForOutage reports whether m must wait for an outage to end, even if a (the store's decision about m) says to reject m.
// r.p.mu is held.
func (r *route) holdForOutage(m *message, a store.Admission) bool {
	// A direct message, which no known subscription needs, is not held here. If there is no quorum, route.admitPartitioned
	// decides what happens to it.
	goesDirect := a.Kind == store.Direct && !r.awaitsUplink(m, a)
	if goesDirect && r.p.manager.uplink == nil {
		// This is an interior router, where a direct message has no outage to wait for. An edge, in contrast, leaves m.wait
		// unchanged, because closesInsteadOfRejecting needs it if the uplink is down and m reaches no subscriber.
		m.wait = store.NoWait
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

// awaitsUplink reports whether a disconnected edge holds m until the uplink returns, instead of rejecting m for lack of a
// subscriber. The edge has classed m as direct, but m may in fact need storing, because an edge knows which addresses are stored
// only among those that its clients have used. Manager.Tick retries the message, so a subscriber that attaches in the meantime
// gets it.
func (r *route) awaitsUplink(m *message, a store.Admission) bool {
	return r.mayAwaitUplink(m, a) && !r.address.HasSubscriber(m.Delivery) && !r.skipsUnselected(m, a)
}

// skipsUnselected reports whether a disconnected edge settles m without delivering it, because the address has local subscribers
// but m matches none of their selectors. If m waited for the uplink, it would block the later messages that do match (G9).
func (r *route) skipsUnselected(m *message, a store.Admission) bool {
	isUnselected := func() bool { return r.address.HasSubscriber(nil) && !r.address.HasSubscriber(m.Delivery) }
	return r.mayAwaitUplink(m, a) && r.maySkip(m) && isUnselected()
}

// maySkip reports whether a disconnected edge may settle m although nobody has received m. The risk is that the address is stored
// at the interior router, which the edge cannot ask now.
func (r *route) maySkip(m *message) bool {
	mgr := r.p.manager
	switch {
	case mgr.uplink.WasDirect(r.address.Name):
		return true // the interior router has said that the address is not stored
	case m.expects != store.TopicType:
		return false // m may be for a queue, and would then be lost
	}
	// m is for a topic whose status is unknown. Skip m only if the policy accepts messages without a receiver. Otherwise the
	// outcome would be released, which tells the publisher that nothing subscribes, and the edge cannot know that.
	return mgr.store.Unrouted(r.address.Name) != store.UnroutedRelease
}

// skipsUnsentAtUplink is like skipsUnselected, for a message that the uplink accepted but could not send, because the connection
// was lost. The message may be skipped only if the uplink has counted it as not stored, so that any durable subscription that has
// missed it can later report a gap. The uplink keeps that count only for addresses for which Uplink.NeedsInterior is false.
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
		// Ask the interior router now whether the address is stored. The link's first message may arrive only after the uplink is
		// lost, and a disconnected edge lets a message bypass the store unless it knows that the address is stored.
		mgr.uplink.RequestStatus(r.address.Name)
	case mgr.store.PartitionedFor() > 0 && r.isStored():
		// An outage is in progress, so cut the link's credit to one message, but not to zero. A router without a quorum closes a
		// connection, so that the client can try another node, only if something on that connection is waiting (see
		// WaitsForRecovery). The single credit lets one message wait here.
		r.p.link.PauseCredit()
	}
}

// isStored reports whether the address is, or may be, a queue or has a durable subscription.
func (r *route) isStored() bool {
	if uplink := r.p.manager.uplink; uplink != nil {
		// At an edge, Admit cannot tell, because it answers Durable for every message that goes to the uplink, stored or not.
		return uplink.NeedsInterior(r.address.Name)
	}
	return r.p.manager.store.Admit(r.address.Name).Kind != store.Direct
}

// closesInsteadOfRejecting reports whether result is a rejection that the client must not see, so that the connection is closed
// instead.
func (r *route) closesInsteadOfRejecting(m *message, result *delivery.Result) bool {
	if uplink := r.p.manager.uplink; uplink != nil && uplink.IsDisconnection(result.Err) {
		// The edge is disconnected, has delivered the message to nobody, and cannot tell whether the address is stored. So treat
		// the rejection as caused by an outage.
		return result.Kind == delivery.Rejected && waitsForRecovery(m)
	}
	// Only the store's or this router's rejection counts, because a subscriber could put an outage's reason into its own
	// rejection.
	byStore := result.Kind == delivery.Rejected && result.Decided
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

// boundHeldMessages keeps the messages that wait for a long outage within a third of the message memory (outageDivisor). It
// closes connections until the rest fit, starting with the largest connection of the user who holds the most, so that light users
// are spared (G15). It closes a connection by rejecting the waiting messages; see closesInsteadOfRejecting.
func (mgr *Manager) boundHeldMessages(now time.Time) {
	var total int64
	byUser := map[*endpoint.Budget]int64{}
	byConn := map[*endpoint.Conn]heldMessages{}
	for _, r := range mgr.admission.routes.List() {
		bytes, cause := r.heldBytes()
		if bytes == 0 {
			continue
		}
		// Only a route's first waiting message is checked against the store's timeouts, and that message may wait for the whole
		// outage. The messages behind it would then never time out. So reject those that have been blocked for store.FailoverTime
		// here, except those that may also wait for the whole outage (store.WaitForRecovery).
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

// heldBytes returns the memory of the route's messages that wait for a long outage to end, and the store's error. The result is 0
// while the router may instead limit that memory by not reading the connection (routeOutage.mayPauseReads).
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
