package publisher

import (
	"cmp"
	"slices"
	"sync/atomic"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/forward/delivery"
	"github.com/posthouse/posthouse/router/internal/forward/table"
	"github.com/posthouse/posthouse/router/internal/wire"
)

// route carries one publisher's messages to one address. The route asks the store to admit each message. While the admission is
// store.Wait, the messages queue in order in blocked, and Manager.Run retries them.
type route struct {
	p       *Publisher
	address *table.Address

	atUplink          atomic.Int32 // messages that count in buffer.UserMemory.AtUplink
	awaitingStore     atomic.Int32 // messages whose copies await the store (rule.go)
	nextTurn, turnEnd uint64       // see admissionQueue.clock

	// Guarded by p.mu.
	blocked  []*message // waiting for admission, in order of arrival
	since    time.Time  // when blocked became non-empty
	retrying bool       // a message from blocked is being sent
	outage   routeOutage
	// keepsReading means that the connection is read although messages wait, because the store is unavailable or full rather than
	// just busy.
	keepsReading    bool
	backlogged      bool // the last argument of Receiver.SetBacklogged
	addressReleased bool
	wasQueue        bool        // the link's target has been a queue; see rejectIfQueueRemoved
	large           *message    // a large message that is being stored; later messages wait
	largeHead       int64       // bytes charged for the copy of large's head
	share           windowShare // used only on an anonymous link

	// lastDirectRead is the message.read of the last message if that message was direct, and otherwise 0; see isAdmitted. Owned
	// by the reader goroutine.
	lastDirectRead uint64

	// The address's cached policy. Owned by the reader goroutine.
	dedup              store.Deduplication
	endToEnd           bool  // publishers wait for subscribers' outcomes
	priority           uint8 // applies to all messages, unless perMessagePriority
	perMessagePriority bool
	typed              bool             // Manager.HasType
	wait               store.OutageWait // see policyWait
	policyVersion      uint64           // Manager.policies plus 1 at the time of caching
}

// delivered admits and sends a scanned message, or queues the message until admission.
func (r *route) delivered(m *message, s *amqp.Sections, b *endpoint.Batch) {
	m.route = r
	r.refreshPolicy()
	if !r.typed {
		// A temporary or anycast address is neither a topic nor a queue, so the expected type does not matter.
		m.expects = store.AnyType
	}
	m.noCreate = m.noCreate || r.p.access.mustDeclare
	needsExistingQueue := m.noCreate && m.toQueue()
	if needsExistingQueue && r.knowsQueueIsMissing() {
		r.refuseMissingQueue(m, b)
		return
	}
	if m.Content.Format() == wire.FormatAMQP {
		var err error
		if m.delay, err = s.Delay(); err != nil {
			m.Refuse(delivery.Rejected, amqp.Errorf(amqp.ErrCondInvalidField, "%v", err), b)
			return
		}
	}
	if err := cmp.Or(r.checkReply(m, s), r.assignKey(m, s)); err != nil {
		m.Refuse(delivery.Rejected, err, b)
		return
	}
	m.Priority = r.priorityOf(m)
	m.OnEnqueue = !r.endToEnd
	// posting is set for a message in a transaction. Brokered is set if publishers must wait for an external broker.
	if m.posting != nil && r.p.manager.store.Brokered(r.address.Name) != "" {
		m.Refuse(delivery.Rejected, errBrokerTransaction(r.address.Name), b)
		return
	}
	if m.posting != nil {
		// The store admits a transaction's messages only at the commit.
		m.posting.add(r, m, b)
		return
	}
	m.Throttle(r.p.link.Session())
	if r.isAdmitted(m.read) && !m.toQueue() {
		r.send(m, store.Admission{Kind: store.Direct}, b)
		m.passedThrough = true
		return
	}
	r.lastDirectRead = 0
	r.sendOrBlock(m, b)
}

// isAdmitted reports whether a message can reuse the admission of the previous message, because that message was direct and both
// came with the same read of the socket. Both had then arrived before the admission, so a subscription that was created since
// need not get the message (G2).
func (r *route) isAdmitted(read uint64) bool { return read != 0 && read == r.lastDirectRead }

// sendOrBlock asks for the admission of a new message, and then sends, queues or rejects the message.
func (r *route) sendOrBlock(m *message, b *endpoint.Batch) {
	p := r.p
	if !p.sender.tagsMessages && !m.IsSettled() {
		m.wait = r.wait
	}
	var admission store.Admission
	p.mu.Lock()
	r.share.waitsForFailover = r.wait == store.WaitForFailover
	// A message must not overtake waiting messages (G3), so the store is asked only if the route is idle.
	queued := !r.idleLocked()
	if !queued {
		admission = r.admit(m)
	}
	if admission.Kind == store.Durable {
		// If other reader goroutines are already passing too many bytes to the store, this message waits for a turn
		// (admissionQueue.admittedBytes).
		if size := int64(m.Content.Size()); p.manager.admission.enter(size) {
			defer p.manager.admission.leave(size)
		} else {
			admission.Kind = store.Wait
		}
	}
	if queued || admission.Kind == store.Wait {
		full := r.noRoomToWaitLocked()
		if !full {
			m.blockedAt = time.Now()
			if len(r.blocked) == 0 {
				r.since = m.blockedAt
			}
			m.ChargeStoring(p.memory.Budget)
			r.blocked = append(r.blocked, m)
			r.reportBacklogLocked()
		}
		p.mu.Unlock()
		switch {
		case full:
			p.noteRejection()
			m.Refuse(delivery.Rejected, errNoMemory, b)
		case !queued:
			// The first message to wait registers the route for retries. For later messages the route is already registered, or
			// largeDone will register it.
			p.manager.metrics.blocked.Inc()
			p.manager.block(r)
		}
		return
	}
	p.mu.Unlock()
	r.send(m, admission, b)
	m.passedThrough = admission.Kind == store.Direct
	if m.passedThrough && !admission.Partitioned {
		r.lastDirectRead = m.read
	}
}

// noRoomToWaitLocked reports whether a message that would have to wait is rejected instead, for lack of memory.
func (r *route) noRoomToWaitLocked() bool {
	switch {
	case r.keepsReading:
		// Pausing reads would also stop the connection's direct traffic (G9).
		return r.p.memory.IsFull()
	case !r.p.sender.sharesLink:
		return false // backpressure on the connection throttles the client instead
	case len(r.blocked) == 0:
		// Pausing an edge's connection would stop all the edge's users. A route without waiting messages is refused only when the
		// budget is exhausted, so that busy addresses do not cause rejections at quiet addresses.
		return r.p.manager.cfg.Budget.Exhausted()
	}
	return r.p.memory.IsFull()
}

// refreshPolicy reloads the cached policy if the policies have changed.
func (r *route) refreshPolicy() {
	// Adding 1 makes the zero policyVersion of a new route stale.
	version, st := r.p.manager.policies.Load()+1, r.p.manager.store
	if r.policyVersion == version {
		return
	}
	r.policyVersion = version
	r.dedup = st.Deduplication(r.address.Name)
	priority, all := st.Priority(r.address.Name)
	r.priority = priority
	r.perMessagePriority = !all
	r.typed = r.p.manager.HasType(r.address.Name)
	r.endToEnd = r.p.sender.needsReceiver || st.EndToEnd(r.address.Name)
	r.wait = r.policyWait()
	// The setting also applies to direct topics, which can gain a durable subscription at any time.
	r.p.link.SetCloseWhenOutOfMemory(r.wait == store.WaitForRecovery)
}

// admit returns the admission of m, which is the store's admission adjusted for outages, ordering and throttling. p.mu is held.
func (r *route) admit(m *message) store.Admission {
	a := r.expect(m)
	if r.holdForOutage(m, a) {
		r.keepsReading = !r.outage.mayPauseReads()
		return store.Admission{Kind: store.Wait}
	}
	// Partitioned means that the store cannot reach the leader that it needs. Err is also set for a timed wait.
	r.keepsReading = a.Err != nil || a.Partitioned
	if err := r.p.sender.refusal(&a); err != nil {
		return store.Admission{Kind: store.Reject, Err: err}
	}
	switch {
	case r.awaitingStore.Load() > 0 && (m.IsStream() || a.Kind == store.Direct):
		// The copies of m would be made at once, and overtake earlier copies that await the store (G3).
		return store.Admission{Kind: store.Wait}
	case a.Partitioned && a.Kind == store.Direct:
		return r.admitPartitioned(m, a)
	case a.Reconnecting && !r.address.HasSubscriber(m.Delivery):
		a.Kind = store.Wait // In the uplink's queue, the message would not survive a disconnection.
	case a.Partitioned && r.address.HasSubscriber(m.Delivery):
		a.Kind = store.Wait // The store will probably reject the message, and a rejected message must reach no subscriber.
	}
	throttled := a.Throttle != nil && a.Throttle.Holds(m.user, m.client)
	if a.Kind == store.Durable && (throttled || r.uplinkWindowClosed(m)) {
		// The address has room, but this publisher has used its share of the store or of the uplink.
		return store.Admission{Kind: store.Wait}
	}
	mayTimeOut := a.Kind == store.Wait && a.Timeout > 0 && !m.blockedAt.IsZero()
	if mayTimeOut && time.Since(m.blockedAt) >= a.Timeout {
		a.Kind = store.Reject
		// An edge applies a report to all its publishers, so a refusal that concerns a queue is not reported
		// (admitToQueue).
		if !m.toQueue() {
			r.p.sender.reportAdmission(r.address.Name, a)
		}
	}
	return a
}

// admitAddress returns the store's admission for the address. If the sender is an edge, the admission is also reported to the
// edge.
func (r *route) admitAddress() (a store.Admission) {
	if r.mayBeStored() {
		a = r.p.manager.store.Admit(r.address.Name)
	}
	r.p.sender.reportAdmission(r.address.Name, a)
	return a
}

// expect returns the store's admission for the type of address that m expects.
func (r *route) expect(m *message) store.Admission {
	if m.toQueue() && r.mayBeStored() {
		return r.admitToQueue(m)
	}
	a := r.admitAddress()
	if a.MissingQueue {
		// The policy declares a queue that does not exist yet. The first message creates the queue.
		a = r.admitToQueue(m)
	}
	if a.Queue && m.expects == store.TopicType {
		return store.Admission{Kind: store.Reject, Err: ErrNotTopic(r.address.Name)}
	}
	return r.rejectIfQueueRemoved(a)
}

// admitPartitioned admits a topic publish while the store cannot tell whether the address has a durable subscription. If there is
// a live subscriber, the message is delivered and counted, so that a durable subscription later reports a gap. Otherwise the
// message is rejected, or waits while a.Timeout is set, because the cluster may only be changing its leader.
func (r *route) admitPartitioned(m *message, a store.Admission) store.Admission {
	isUnselected := r.skipsUnselected(m, a)
	switch {
	case m.resent: // subscribers get no second copy of a resent message
	case isUnselected || r.address.HasSubscriber(m.Delivery):
		if !r.p.manager.store.CountPartitioned(r.address.Name) {
			// The store cannot count the message yet. An uncounted delivery could cause a loss that no gap reports (G2).
			return store.Admission{Kind: store.Wait}
		}
		if a.Timeout == 0 && !isUnselected {
			// If no subscriber gets a copy after all, route.settle rejects the message as if there had been no subscriber.
			m.noQuorum = a.Err
		}
	case a.Timeout > 0:
		a.Kind = store.Wait
	default:
		a.Kind = store.Reject
	}
	return a
}

// mayBeStored reports whether the store must be asked about the address. At an edge the store is the uplink, which gets
// everything except messages to the edge's own temporary addresses.
func (r *route) mayBeStored() bool {
	if up := r.p.manager.uplink; up != nil {
		return r.address.TempOwner != r.p.manager.cfg.Node
	}
	return r.address.TempOwner == "" && r.address.Balancer() == nil
}

// retry sends up to one turn (turnBytes) of the blocked messages that the store admits, and returns their size including
// overhead. Only Manager.Run calls retry.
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
		if linkIsEnding := p.ended && !p.closed; linkIsEnding {
			// An earlier message has caused a detach, and the blocked messages must not overtake that message (G3). See
			// discardBlocked.
			return bytes
		}
		admission := r.admit(r.blocked[0])
		if admission.Kind == store.Wait {
			return bytes
		}
		m := r.blocked[0]
		bytes += m.Content.Size() + int(delivery.BufferedOverhead)
		r.blocked[0] = nil
		r.blocked = r.blocked[1:]
		// m is sent without the lock, so retrying keeps new messages from overtaking m.
		r.retrying = true
		p.mu.Unlock()
		r.send(m, admission, nil)
		p.mu.Lock()
		r.retrying = false
	}
	r.blocked = nil
	r.releaseAddressLocked()
	return bytes
}

// reportBacklogLocked tells the link whether messages are queuing for a store that is merely busy. Under memory pressure, the
// connection of a backlogged link is not read.
func (r *route) reportBacklogLocked() {
	if backlogged := len(r.blocked) > 0 && !r.keepsReading; backlogged != r.backlogged {
		r.backlogged = backlogged
		r.p.link.SetBacklogged(backlogged)
	}
}

// checkAdmitted runs the checks that need the admission, which must not be store.Wait. It returns the admission, or a rejection
// that applies only to m.
func (r *route) checkAdmitted(m *message, admission store.Admission) store.Admission {
	m.admitted(admission.Queue)
	if admission.Check != nil && !m.resent {
		sections := m.Content.Sections()
		if err := admission.Check(m.client, &sections); err != nil {
			return store.Admission{Kind: store.Reject, Err: err}
		}
	}
	if m.delay != (amqp.Delay{}) && admission.Kind != store.Reject {
		if err := r.planCopies(m, admission); err != nil {
			return store.Admission{Kind: store.Reject, Err: err}
		}
	}
	return admission
}

// send stores, distributes or rejects m according to admission, which must not be store.Wait.
func (r *route) send(m *message, admission store.Admission, b *endpoint.Batch) {
	p := r.p
	admission = r.checkAdmitted(m, admission)
	switch {
	case admission.Kind == store.Reject:
		p.outage.noteLackOfQuorum(admission.Err)
		p.noteRejection() // before the outcome returns the message's credit
		m.Refuse(delivery.Rejected, admission.Err, b)
	case admission.Kind != store.Durable && m.resent:
		// Only the store can recognize a duplicate. Direct subscribers may have the message from the edge's first attempt, so no
		// copies are made, and the outcome modified says that the message may have been seen.
		m.Refuse(delivery.Modified, nil, b)
	case admission.Kind == store.Durable && m.IsLarge():
		r.storeLarge(m, b)
	case admission.Kind == store.Durable:
		publish := r.storePublish(m, m.Content.ForStore())
		publish.Receipt = m
		r.enterUplinkWindow(m)
		m.AwaitStore()
		m.Retain() // keep the payload until message.Done
		m.ChargeStoring(p.memory.Budget)
		m.skipPacingIfStored()
		r.distributeStored(m, b)
		p.manager.store.Publish(publish)
	default:
		r.distribute(m, b)
	}
}

// storePublish returns the request to store an admitted message, without a receipt.
func (r *route) storePublish(m *message, payload []byte) store.Publish {
	publish := store.Publish{
		Address: r.address.Name, Type: r.publishType(m), Payload: payload, Admitted: true, Wait: m.wait,
		Key: m.key, Origin: m.origin, Client: m.client, User: m.user,
	}
	// A client does not resend a presettled message, so such a message is withdrawn only if the sender redelivers.
	if r.p.sender.redelivers || !m.IsSettled() {
		publish.Cancel = r.p.withdrawn
	}
	if r.p.sender.storeUser != "" {
		publish.User = r.p.sender.storeUser
	}
	if r.p.sender.needsReceiver {
		publish.DiscardUnmatched = r.p.sender.discardsUnmatched
		publish.HasReceiver = r.address.HasSubscriber(m.Delivery)
	}
	return publish
}

// publishType returns the store.Publish.Type of an admitted message.
func (r *route) publishType(m *message) store.AddressType {
	if m.noCreate && m.toQueue() && r.p.manager.uplink != nil {
		// An edge cannot tell whether the queue exists, so the edge asks the interior router not to create the queue.
		return store.ExistingQueueType
	}
	return m.expects
}

// distribute gives the message to the direct subscribers, or to the balancer of an anycast address. The copies of a message with
// a delay may be made later or not at all (planCopies). No copies are made of a message that an edge has resent.
func (r *route) distribute(m *message, b *endpoint.Batch) {
	m.Publisher = uint32(m.Conn) ^ uint32(m.client)
	if m.plan == copyLater {
		r.p.manager.delayed.add(m, r.address.Name, r.p.memory)
	}
	// Only wildcard subscribers get copies of a queue's message. An edge leaves these copies to the interior router, which may
	// still refuse the message.
	queue := m.toQueue()
	noCopiesNow := m.resent || m.plan != copyNow
	if noCopiesNow || (queue && (r.p.manager.uplink != nil || !r.address.Targets().HasWildcards())) {
		m.Distributed(b)
		return
	}
	if queue {
		m.SkipPacing() // a wildcard subscriber must not slow the queue down
	}
	from := table.Source{Edge: m.exclude}
	// Only reader goroutines pass a batch. The goroutine that retries blocked messages passes nil, and is shared by all users.
	if b != nil && !r.p.sender.sharesLink && !m.posted {
		from.Reader = r.p.access.actor.User
	}
	m.Pace(&r.p.pacer)
	r.p.manager.cfg.Table.Distribute(m.Delivery, r.address, from, b)
}

// idleLocked reports whether a new message may be sent at once.
func (r *route) idleLocked() bool { return len(r.blocked) == 0 && !r.retrying && r.large == nil }

// releaseAddressLocked releases the address once the link is gone and the route is idle.
func (r *route) releaseAddressLocked() {
	if r.p.closed && r.idleLocked() && !r.addressReleased {
		r.addressReleased = true
		r.p.manager.cfg.Table.Release(r.address)
	}
}

// priorityClass returns the class of an AMQP message priority (AMQP 3.2.1), whose default is 4.
func priorityClass(priority uint8) endpoint.Priority {
	switch {
	case priority < amqp.DefaultPriority:
		return endpoint.PriorityLow
	case priority > amqp.DefaultPriority:
		return endpoint.PriorityHigh
	}
	return endpoint.PriorityNormal
}

// priorityOf returns the priority class of a message, from the address's policy or else from the message's header.
func (r *route) priorityOf(m *message) endpoint.Priority {
	if r.perMessagePriority {
		return priorityClass(m.Content.Priority())
	}
	return priorityClass(r.priority)
}

// refuseBlocked removes and refuses the waiting messages for which match returns true.
func (r *route) refuseBlocked(kind delivery.Kind, err *amqp.Error, match func(*message) bool) {
	var removed []*message
	r.p.mu.Lock()
	r.blocked = slices.DeleteFunc(r.blocked, func(m *message) bool {
		if !match(m) {
			return false
		}
		removed = append(removed, m)
		return true
	})
	r.p.mu.Unlock()
	for _, m := range removed {
		m.Refuse(kind, err, nil)
	}
}
