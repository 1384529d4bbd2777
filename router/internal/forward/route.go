package forward

import (
	"cmp"
	"slices"
	"sync/atomic"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/naming"
	"github.com/posthouse/posthouse/router/internal/wire"
	"github.com/posthouse/posthouse/router/model"
	"github.com/posthouse/posthouse/router/store"
)

// route carries one publisher's messages to one address. It asks the store to admit each message, and queues them in
// order while the store says store.Wait.
type route struct {
	p       *Publisher
	address *Address

	atUplink          atomic.Int32 // messages that count in usermem.User.AtUplink
	nextTurn, turnEnd uint64       // see admissionQueue.clock

	// Guarded by p.mu.
	blocked         []*Delivery // waiting for admission; later messages queue behind them
	since           time.Time   // when blocked became non-empty
	retrying        bool        // a message from blocked is being sent
	outage          routeOutage
	keepsReading    bool // the waiting messages must not hold back their connection, because the store is not just busy
	backlogged      bool // as last reported to the link
	addressReleased bool
	wasQueue        bool        // the link has had a queue at its target; see keepToQueue
	large           *Delivery   // a large message that is being stored; later messages wait
	largeHead       int64       // what is charged for the copy of its head
	share           windowShare // used only on an anonymous link

	directRead uint64 // the last socket read whose messages may bypass the store; owned by the reader goroutine

	// The address's cached policy. Owned by the reader goroutine.
	dedup              store.Deduplication
	endToEnd           bool  // publishers wait for subscribers' outcomes
	priority           uint8 // of all messages, unless perMessagePriority
	perMessagePriority bool
	typed              bool             // Forwarder.HasType
	wait               store.OutageWait // see policyWait
	policyVersion      uint64           // Forwarder.policies plus 1 at the time of caching
}

// delivered admits and sends a scanned message, or queues it.
func (r *route) delivered(d *Delivery, s *amqp.Sections, b *endpoint.Batch) {
	r.refreshPolicy()
	if !r.typed {
		// A temporary or anycast address is neither a topic nor a queue, so it meets any expectation.
		d.routing.expects = store.AnyType
	}
	// An edge does not know the queues, and leaves this check to its interior router.
	needsExistingQueue := d.envelope.noCreate && d.routing.toQueue()
	if needsExistingQueue && r.p.fwd.uplink == nil && r.p.fwd.store.Distribution(r.address.Name) != store.Queue {
		r.p.deny(d, ErrNoCreate(r.address.Name), b)
		return
	}
	if d.content.Format() == wire.FormatAMQP {
		var err error
		if d.envelope.delay, err = s.Delay(); err != nil {
			d.abort(rejected, amqp.Errorf(amqp.ErrCondInvalidField, "%v", err), b)
			return
		}
	}
	if err := cmp.Or(r.p.fwd.Temporaries.checkReply(r.address, d, s), r.assignKey(d, s)); err != nil {
		d.abort(rejected, err, b)
		return
	}
	d.envelope.priority = r.priorityOf(s)
	d.routing.onEnqueue = !r.endToEnd
	// posting is set for a message in a transaction. Brokered is set if publishers must wait for an external broker.
	if d.source.posting != nil && r.p.fwd.store.Brokered(r.address.Name) != "" {
		d.abort(rejected, errBrokerTransaction(r.address.Name), b)
		return
	}
	if d.source.posting != nil {
		// The store admits a transaction's messages only at the commit.
		d.source.posting.add(r, d, b)
		return
	}
	p := r.p
	if p.edge == nil && !d.source.settled {
		d.routing.wait = r.wait
	}
	var admission store.Admission
	p.mu.Lock()
	r.share.waitsForFailover = r.wait == store.WaitForFailover
	// A message must not overtake those that wait (G3), so the store is asked only if the route is idle.
	queued := !r.idleLocked()
	if !queued {
		admission = r.admit(d)
	}
	if admission.Kind == store.Durable {
		// If other readers are already bringing the store too much, this message waits for a turn
		// (admissionQueue.entering).
		if size := int64(d.content.Size()); p.fwd.admission.enter(size) {
			defer p.fwd.admission.leave(size)
		} else {
			admission.Kind = store.Wait
		}
	}
	if queued || admission.Kind == store.Wait {
		full := r.noRoomToWaitLocked()
		if !full {
			d.blockedAt = time.Now()
			if len(r.blocked) == 0 {
				r.since = d.blockedAt
			}
			d.chargeStoring(p)
			r.blocked = append(r.blocked, d)
			r.reportBacklogLocked()
		}
		p.mu.Unlock()
		switch {
		case full:
			p.noteRejection()
			d.abort(rejected, errNoMemory, b)
		case !queued:
			// This is the first message to wait. Otherwise the route is registered, or largeDone will register it.
			p.fwd.metrics.blocked.Inc()
			p.fwd.block(r)
		}
		return
	}
	p.mu.Unlock()
	r.send(d, admission, b)
	d.pins.passedThrough = admission.Kind == store.Direct
}

// noRoomToWaitLocked reports whether a message that would have to wait is rejected instead.
func (r *route) noRoomToWaitLocked() bool {
	switch {
	case r.keepsReading:
		// Holding the client back would stop the direct traffic of its connection (G9).
		return r.p.memory.IsFull()
	case r.p.edge == nil:
		return false // the client is held back at its connection
	case len(r.blocked) == 0:
		// Holding an edge back would stop all its users. Its quiet addresses should not pay for the busy ones.
		return r.p.fwd.Budget.Exhausted()
	}
	return r.p.memory.IsFull()
}

// refreshPolicy reloads the cached policy if the policies have changed.
func (r *route) refreshPolicy() {
	// Adding 1 makes the zero policyVersion of a new route stale.
	version, st := r.p.fwd.policies.Load()+1, r.p.fwd.store
	if r.policyVersion == version {
		return
	}
	r.policyVersion = version
	r.dedup = st.Deduplication(r.address.Name)
	priority, all := st.Priority(r.address.Name)
	r.priority = priority
	r.perMessagePriority = !all
	r.typed = r.p.fwd.HasType(r.address.Name)
	r.endToEnd = r.p.bridge || st.EndToEnd(r.address.Name)
	r.wait = r.policyWait()
	// This includes direct topics, which can gain a durable subscription at any time.
	r.p.link.SetCloseWhenOutOfMemory(r.wait == store.WaitForRecovery)
}

// admit decides what to do with a message. p.mu is held.
func (r *route) admit(d *Delivery) store.Admission {
	a := r.expect(d)
	if r.holdForOutage(d, a) {
		r.keepsReading = !r.outage.mayPauseReads()
		return store.Admission{Kind: store.Wait}
	}
	// Partitioned means that the store cannot reach the leader that it needs. Err is also set for a timed wait.
	r.keepsReading = a.Err != nil || a.Partitioned
	if err := r.p.rule.refusal(&a); err != nil {
		return store.Admission{Kind: store.Reject, Err: err}
	}
	switch {
	case a.Partitioned && a.Kind == store.Direct:
		return r.admitPartitioned(d, a)
	case a.Partitioned && r.address.hasSubscriber(d):
		a.Kind = store.Wait // the store will probably reject it, and a rejected message is delivered to no one
	}
	throttled := a.Throttle != nil && a.Throttle.Holds(d.envelope.user, d.envelope.client)
	if a.Kind == store.Durable && (throttled || r.uplinkWindowClosed(d)) {
		// The address has room, but this publisher has used its share of the store or of the uplink.
		return store.Admission{Kind: store.Wait}
	}
	mayTimeOut := a.Kind == store.Wait && a.Timeout > 0 && !d.blockedAt.IsZero()
	if mayTimeOut && time.Since(d.blockedAt) >= a.Timeout {
		a.Kind = store.Reject
		// An edge applies a report to all its publishers, so a refusal that concerns a queue is not reported
		// (admitToQueue).
		if !d.routing.toQueue() {
			r.p.edge.reportAdmission(r.address.Name, a)
		}
	}
	return a
}

// admitAddress returns the store's admission for the address. If the publisher is an edge, it also forwards the admission.
func (r *route) admitAddress() (a store.Admission) {
	if r.mayBeStored() {
		a = r.p.fwd.store.Admit(r.address.Name)
	}
	r.p.edge.reportAdmission(r.address.Name, a)
	return a
}

// expect returns the store's admission for the type of address that d expects.
func (r *route) expect(d *Delivery) store.Admission {
	if d.routing.toQueue() && r.mayBeStored() {
		return r.admitToQueue(d)
	}
	a := r.admitAddress()
	if a.MissingQueue {
		// The policy declares a queue that does not exist yet. The first message creates it.
		a = r.admitToQueue(d)
	}
	if a.Queue && d.routing.expects == store.TopicType {
		return store.Admission{Kind: store.Reject, Err: ErrNotTopic(r.address.Name)}
	}
	return r.keepToQueue(a)
}

// admitPartitioned decides on a topic publish while the store cannot tell whether the address has a durable
// subscription. With a live subscriber the message is delivered and counted, so that such a subscription gets a gap.
// Without one it is rejected, but not while a.Timeout is set: the cluster may only be changing its leader.
func (r *route) admitPartitioned(d *Delivery, a store.Admission) store.Admission {
	switch {
	case d.envelope.resent: // it gets no second copy
	case r.address.hasSubscriber(d):
		if !r.p.fwd.store.CountPartitioned(r.address.Name) {
			// The store cannot count the message yet. Delivering it uncounted could cause a loss that no gap reports
			// (G2).
			return store.Admission{Kind: store.Wait}
		}
		if a.Timeout == 0 {
			// If no subscriber gets the message after all, settle rejects it as if there had been none.
			d.routing.noQuorum = a.Err
		}
	case a.Timeout > 0:
		a.Kind = store.Wait
	default:
		a.Kind = store.Reject
	}
	return a
}

// hasSubscriber reports whether a copy of d would go to a client, an edge or a reachable router.
func (a *Address) hasSubscriber(d *Delivery) bool {
	return a.reaches(d.envelope.priority, func(g *subscriberGroup) bool { return g.selects(d) })
}

// reaches reports whether the address has a subscriber at an edge or a reachable router, or local ones that satisfy wants.
func (a *Address) reaches(priority endpoint.Priority, wants func(*subscriberGroup) bool) bool {
	targets := a.Targets()
	if others := targets.audience.fanout(priority); len(others.hops) > 0 || len(others.held) > 0 {
		return true
	}
	if targets.hasRemote() || slices.ContainsFunc(targets.patterns, func(p *Address) bool { return p.Targets().hasRemote() }) {
		return true
	}
	for g := range targets.allGroups {
		if wants(g) {
			return true
		}
	}
	return false
}

// mayBeStored reports whether the store must be asked about the address. At an edge the store is the uplink, which gets
// everything except messages to the edge's own temporary addresses.
func (r *route) mayBeStored() bool {
	if up := r.p.fwd.uplink; up != nil {
		return r.address.tempOwner != r.p.fwd.cfg.Node
	}
	return r.address.tempOwner == "" && r.address.Balancer() == nil
}

// retry sends one turn's worth of the blocked messages that the store now admits, and returns their cost.
// Only Forwarder.Run calls it.
func (r *route) retry() (bytes int) {
	p := r.p
	p.mu.Lock()
	defer p.mu.Unlock()
	defer r.reportBacklogLocked()
	for len(r.blocked) > 0 {
		if r.large != nil || bytes >= turnBytes {
			// The route must wait for the result of a large message, or its turn is over.
			return bytes
		}
		admission := r.admit(r.blocked[0])
		if admission.Kind == store.Wait {
			return bytes
		}
		d := r.blocked[0]
		bytes += d.content.Size() + int(bufferedOverhead)
		r.blocked[0] = nil
		r.blocked = r.blocked[1:]
		// The message is sent without the lock, and new messages must not overtake it.
		r.retrying = true
		p.mu.Unlock()
		r.send(d, admission, nil)
		p.mu.Lock()
		r.retrying = false
	}
	r.blocked = nil
	r.releaseAddressLocked()
	return bytes
}

// reportBacklogLocked tells the link whether messages queue up for a working store.
func (r *route) reportBacklogLocked() {
	if backlogged := len(r.blocked) > 0 && !r.keepsReading; backlogged != r.backlogged {
		r.backlogged = backlogged
		r.p.link.SetBacklogged(backlogged)
	}
}

// checkAdmitted applies an admission other than store.Wait to d, and returns it or a rejection of this one message.
func (r *route) checkAdmitted(d *Delivery, admission store.Admission) store.Admission {
	d.routing.admitted(admission.Queue)
	if admission.Check != nil && !d.envelope.resent {
		if err := admission.Check(d.envelope.client, d.content.Sections()); err != nil {
			return store.Admission{Kind: store.Reject, Err: err}
		}
	}
	if d.envelope.delay != (amqp.Delay{}) && admission.Kind != store.Reject {
		if err := r.planCopies(d, admission); err != nil {
			return store.Admission{Kind: store.Reject, Err: err}
		}
	}
	return admission
}

// send acts on an admission other than store.Wait.
func (r *route) send(d *Delivery, admission store.Admission, b *endpoint.Batch) {
	p := r.p
	admission = r.checkAdmitted(d, admission)
	switch {
	case admission.Kind == store.Reject:
		p.noteLackOfQuorum(admission.Err)
		p.noteRejection() // before the outcome returns its credit
		d.abort(rejected, admission.Err, b)
	case admission.Kind != store.Durable && d.envelope.resent:
		// Only the store can recognize a duplicate. Direct subscribers may have the message from the edge's first
		// attempt, so they get no copy, and the outcome says that it may have been seen.
		d.abort(modified, nil, b)
	case admission.Kind == store.Durable && d.isLarge():
		r.storeLarge(d, b)
	case admission.Kind == store.Durable:
		publish := r.storePublish(d, d.content.ForStore())
		publish.Receipt = d
		r.enterUplinkWindow(d)
		d.mu.Lock() // the publisher may settle a blocked message at this moment
		d.awaitStoreLocked()
		d.refs.chargeStoring(p.memory.Budget)
		p.fwd.exemptStored(d)
		d.mu.Unlock()
		r.distribute(d, b)
		p.fwd.store.Publish(publish)
	default:
		r.distribute(d, b)
	}
}

// storePublish returns the request to store an admitted message, without a receipt.
func (r *route) storePublish(d *Delivery, payload []byte) store.Publish {
	publish := store.Publish{
		Address: r.address.Name, Type: r.publishType(d), Payload: payload, Admitted: true, Wait: d.routing.wait,
		Key: d.envelope.key, Origin: d.envelope.origin, Client: d.envelope.client, User: d.envelope.user,
	}
	// A client does not send a presettled message again.
	if r.p.bridge || !d.source.settled {
		publish.Cancel = r.p.withdrawn
	}
	if r.p.bridge {
		publish.User = store.BridgeUser
		publish.DiscardUnmatched = r.p.discardsUnmatched
		publish.HasReceiver = r.address.hasSubscriber(d)
	}
	return publish
}

// publishType returns the store.Publish.Type of an admitted message.
func (r *route) publishType(d *Delivery) store.AddressType {
	if d.envelope.noCreate && d.routing.toQueue() && r.p.fwd.uplink != nil {
		// An edge cannot tell whether the queue exists, so it asks its interior router not to create one.
		return store.ExistingQueueType
	}
	return d.routing.expects
}

// distribute gives the message to the direct subscribers, or to the balancer of an anycast address. The copies of a
// message with a delay may be made later or not at all (planCopies). A message that an edge has resent gets none.
func (r *route) distribute(d *Delivery, b *endpoint.Batch) {
	if d.routing.plan == copyLater {
		r.p.fwd.delayed.add(d, r.address.Name, r.p.memory)
	}
	// Only wildcard subscribers get copies of a queue's message. Those at an edge get them from the interior router, which
	// may yet refuse the message.
	queue := d.routing.toQueue()
	noCopiesNow := d.envelope.resent || d.routing.plan != copyNow
	if noCopiesNow || (queue && (r.p.fwd.uplink != nil || r.address.Targets().forQueue == nil)) {
		d.Distributed(b)
		return
	}
	if queue {
		d.mu.Lock()
		d.pacing.taken.Store(true) // a wildcard subscriber must not slow the queue down
		d.mu.Unlock()
	}
	if d.stream != nil {
		d.stream.party = partyOf(d.envelope.userID(), r.address.Name)
	}
	d.pace(&r.p.pacer)
	d.distribute(r.p.fwd, r.address, b)
}

// settle implements origin.
func (r *route) settle(d *Delivery, v outcomeKind, err *amqp.Error, b *endpoint.Batch) {
	if d.routing.noQuorum != nil && v == noReceiver {
		// The message was admitted without a quorum only for a live subscriber, and none got it (admitPartitioned).
		v, err = rejected, d.routing.noQuorum
	}
	defer d.source.dropRef()
	state := d.finalState(v, err)
	if r.p.edge != nil {
		// The edge may have receivers of its own, so it decides whether the message is unrouted.
		r.p.sendOutcome(d, r.p.edge.outcomeFor(d, v, state), v, r.releaseSlot(), b)
		return
	}
	if v == rejected && r.closesInsteadOfRejecting(d, err) {
		r.p.closeConnection(err)
		r.forget(d)
		return
	}
	if v == noReceiver {
		r.countUnrouted()
		// The policy (unrouted) does not apply to temporary and anycast addresses.
		if r.address.tempOwner == "" && r.address.Balancer() == nil && r.p.fwd.store.Unrouted(r.address.Name) == store.UnroutedAccept {
			state = amqp.Accepted{}
		}
	}
	if v != accepted {
		// This changes the outcome only for a bridge, or for an address that an external broker serves.
		state, v = r.brokerOutcome(d, state, v)
	}
	r.p.sendOutcome(d, state, v, r.releaseSlot(), b)
}

// countUnrouted records a message of a client that had no receiver.
func (r *route) countUnrouted() {
	r.p.fwd.metrics.unrouted.Inc()
	address, _ := model.CutWaypointOutput(r.address.Name)
	r.p.fwd.Unrouted.Add(Owner(r.p.link.Conn()), naming.Listed(address), r.p.containerID, time.Now())
}

// releaseSlot accounts for a finished message, and reports whether its credit is still to be returned.
func (r *route) releaseSlot() bool {
	if r.p.relay == nil {
		return true
	}
	r.p.mu.Lock()
	defer r.p.mu.Unlock()
	return r.share.finish(time.Now())
}

// forget ends a message that gets no outcome, because its link is being detached.
func (r *route) forget(d *Delivery) {
	r.p.open.remove(d)
	r.releaseSlot()
	d.source.dropRef()
}

func (r *route) outcomeUnknown(settled bool) { r.p.endUnknown(r.address.Name, settled) }

// idleLocked reports whether a new message may be sent at once.
func (r *route) idleLocked() bool { return len(r.blocked) == 0 && !r.retrying && r.large == nil }

// releaseAddressLocked releases the address once the link is gone and the route is idle.
func (r *route) releaseAddressLocked() {
	if r.p.closed && r.idleLocked() && !r.addressReleased {
		r.addressReleased = true
		r.p.fwd.Table.release(r.address)
	}
}

// block registers a route whose messages wait for admission.
func (f *Forwarder) block(r *route) {
	f.admission.routes.Add(r)
	f.AdmissionChanged() // it may have changed since it was checked
}

// BlockedAddresses returns the addresses for which publishes wait for the store's admission.
func (f *Forwarder) BlockedAddresses() map[string]bool {
	all := map[string]bool{}
	for _, r := range f.admission.routes.List() {
		all[r.address.Name] = true
	}
	return all
}

// BlockedRoutes returns how many pairs of publisher and address have publishes that wait for the store's admission.
func (f *Forwarder) BlockedRoutes() (n int) {
	for _, r := range f.admission.routes.List() {
		r.p.mu.Lock()
		if !r.idleLocked() {
			n++
		}
		r.p.mu.Unlock()
	}
	return n
}

// discardBlocked frees the messages that are still blocked when the router has stopped.
func (f *Forwarder) discardBlocked() {
	for _, r := range f.admission.routes.List() {
		r.p.mu.Lock()
		held := r.blocked
		r.blocked = nil
		r.p.mu.Unlock()
		for _, d := range held {
			d.abort(released, nil, nil)
		}
	}
}
