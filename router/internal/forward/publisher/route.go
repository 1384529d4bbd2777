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

// route carries one publisher's messages to one address, in order. For each message, the route asks the store for an admission,
// which is one of these decisions:
//   - store.Direct: give copies to the connected subscribers, and store nothing.
//   - store.Durable: store the message, and also give copies to the connected subscribers.
//   - store.Reject: reject the message.
//   - store.Wait: the message and all later messages queue in route.blocked. Manager.Run retries them, and gives the waiting
//     routes turns of up to turnBytes each.
//
// A message passes through route.delivered, route.sendOrBlock and route.send.
//
// An edge is a router that connects to one interior router, and takes no part in routing. Edges appear here in two roles. If this
// router is an edge, its store is the uplink, the connection to the interior router. If the link's sender is an edge, the link
// carries the messages of all that edge's users. The package comment defines the other terms.
type route struct {
	p       *Publisher
	address *table.Address

	atUplink          atomic.Int32 // at an edge, the messages in flight to the interior router (buffer.UserMemory.AtUplink)
	awaitingStore     atomic.Int32 // Messages of a forwarding rule that subscribers get only after the store's result (rule.go).
	nextTurn, turnEnd uint64       // The start and end of the route's next turn, in the virtual time of admissionQueue.clock.

	// Guarded by p.mu.
	blocked  []*message // waiting for admission, in order of arrival
	since    time.Time  // when blocked became non-empty
	retrying bool       // a message from blocked is being sent
	outage   routeOutage
	// keepsReading is set if messages wait because the store is unavailable or full, and not just busy. The router then keeps
	// reading the publisher's connection instead of applying backpressure.
	keepsReading    bool
	backlogged      bool // the link has been told that messages wait for a busy store
	addressReleased bool
	wasQueue        bool // the link's target has been a queue; see rejectIfQueueRemoved
	// large has the large messages that are being stored, for which later messages wait (see awaitsLargeLocked). The values are
	// the bytes that are charged to the user for the copies of their heads.
	large     map[*message]int64
	lastLarge store.Predecessor // the newest message in large, once the store has read all of it
	share     windowShare       // the address's share of an anonymous link's credit window

	// lastDirectRead lets the messages from one socket read share an admission; see isAdmitted. It is the previous message's
	// message.read if that message was admitted as store.Direct, and otherwise 0. Owned by the reader goroutine.
	lastDirectRead uint64

	// The address's cached policy. Owned by the reader goroutine.
	dedup              store.Deduplication
	endToEnd           bool  // publishers wait for subscribers' outcomes
	priority           uint8 // applies to all messages, unless perMessagePriority
	perMessagePriority bool
	typed              bool             // the address is a topic or a queue (Manager.HasType)
	wait               store.OutageWait // how long messages wait while the store is unavailable (policyWait)
	policyVersion      uint64           // Manager.policies when cached, plus 1
}

// delivered admits and sends a scanned message, or queues the message until admission.
func (r *route) delivered(m *message, s *amqp.Sections, b *endpoint.Batch) {
	m.route = r
	r.refreshPolicy()
	if !r.typed {
		// A temporary, balanced or closest address is neither a topic nor a queue, so the type that the publisher expects does
		// not matter.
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
	// A transaction cannot publish to an address whose publishers must wait for an external broker.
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
		m.reusable = true
		return
	}
	r.lastDirectRead = 0
	r.sendOrBlock(m, b)
}

// isAdmitted reports whether a message can skip asking the store, because the previous message was admitted as store.Direct and
// came with the same read of the socket. A durable subscription must not silently miss a message that is published after its
// creation (guarantee G2). Reusing the admission cannot break that rule: both messages had arrived before the store's answer, so
// they are older than any subscription that was created since.
func (r *route) isAdmitted(read uint64) bool { return read != 0 && read == r.lastDirectRead }

// sendOrBlock asks for the admission of a new message, and then sends, queues or rejects the message.
func (r *route) sendOrBlock(m *message, b *endpoint.Batch) {
	p := r.p
	// The address's policy says how long an unsettled message may wait while the store is unavailable. An edge (tagsMessages)
	// instead passes that time in each message's delivery tag.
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
		// Reader goroutines ask for admission concurrently, so the store could promise the same free space to each of them. The
		// bytes that are admitted but not yet passed to the store are therefore bounded (admissionQueue.admittedBytes). Above the
		// bound, the message waits for a turn.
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
		followsLarge := r.lastLarge != nil && m.IsLarge()
		p.mu.Unlock()
		switch {
		case full:
			p.noteRejection()
			m.Refuse(delivery.Rejected, errNoMemory, b)
		case !queued:
			// Only the first waiting message registers the route with Manager.Run for retries. If the message waits behind a
			// large message, largeDone registers the route instead.
			p.manager.metrics.blocked.Inc()
			p.manager.block(r)
		case followsLarge:
			p.manager.block(r) // m need not wait for largeDone
		}
		return
	}
	p.mu.Unlock()
	isDirect := admission.Kind == store.Direct
	// An upload or an edge's uplink may refer to the message after its result.
	isStoredWhole := admission.Kind == store.Durable && !m.IsLarge() && p.manager.uplink == nil
	r.send(m, admission, b)
	m.reusable = isDirect || isStoredWhole
	if isDirect && !admission.Partitioned {
		r.lastDirectRead = m.read
	}
}

// noRoomToWaitLocked reports whether a message that would have to wait is rejected instead, for lack of memory.
func (r *route) noRoomToWaitLocked() bool {
	switch {
	case r.keepsReading:
		// Reject if the user's memory is full. The alternative, to stop reading the connection, would also stop the connection's
		// direct messages, which do not need the store (G9).
		return r.p.memory.IsFull()
	case !r.p.sender.sharesLink:
		return false // An ordinary client needs no rejection, because the router stops reading its connection when memory is short.
	case len(r.blocked) == 0:
		// The sender is an edge, whose connection is not paused because that would stop all the edge's users. A route's first
		// waiting message is rejected only when the router's whole memory budget is exhausted, so that busy addresses do not
		// cause rejections at quiet addresses.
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
	// With store.WaitForRecovery, messages wait until an outage ends instead of being rejected. Lack of memory then does not
	// reject a message either, but closes the connection. This applies even to a topic that stores nothing, because the topic can
	// gain a durable subscription at any time.
	r.p.link.SetCloseWhenOutOfMemory(r.wait == store.WaitForRecovery)
}

// admit returns the admission of m, which is the store's admission adjusted for outages, ordering and throttling. p.mu is held.
func (r *route) admit(m *message) store.Admission {
	a := r.expect(m)
	if r.holdForOutage(m, a) {
		r.keepsReading = !r.outage.mayPauseReads()
		return store.Admission{Kind: store.Wait}
	}
	// If the admission has an error, or is Partitioned (the store cannot reach a leader), the store is unavailable or full, and
	// not just busy. That includes a store.Wait with a timeout, which carries the error for when the timeout ends.
	r.keepsReading = a.Err != nil || a.Partitioned
	if err := r.p.sender.refusal(&a); err != nil {
		return store.Admission{Kind: store.Reject, Err: err}
	}
	switch {
	case r.awaitingStore.Load() > 0 && (m.IsStream() || a.Kind == store.Direct):
		// Subscribers would get m at once, ahead of earlier messages whose copies are held back until the store's result. So m
		// waits, to preserve the order (G3).
		return store.Admission{Kind: store.Wait}
	case a.Partitioned && a.Kind == store.Direct:
		return r.admitPartitioned(m, a)
	case a.Reconnecting && !r.address.HasSubscriber(m.Delivery):
		// This edge has lost its interior router, and no local subscriber needs the message. The message waits here, because in
		// the uplink's queue it would not survive a disconnection.
		a.Kind = store.Wait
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
		// If the sender is an edge, reportAdmission passes the rejection on, and the edge applies it to all its publishers to the
		// address. So do not report the rejection if m needs a queue: it may concern only m's attempt to create the queue.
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

// expect returns the store's admission for m, taking into account whether the publisher expects the address to be a queue or a
// topic (m.expects). A message that expects a topic is rejected if the address is a queue.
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

// admitPartitioned decides about a message to a topic while the store is cut off from the cluster, and so cannot tell whether the
// address has a durable subscription.
//   - If a connected subscriber wants the message, the message is delivered without being stored. The store counts the message,
//     so that a durable subscription can later report a gap.
//   - Otherwise the message waits if a.Timeout is set, because the cluster may only be changing its leader.
//   - Otherwise the message is rejected.
func (r *route) admitPartitioned(m *message, a store.Admission) store.Admission {
	isUnselected := r.skipsUnselected(m, a)
	switch {
	case m.resent: // An edge has resent the message. route.send makes no copies of such a message, so there is nothing to count.
	case isUnselected || r.address.HasSubscriber(m.Delivery):
		if !r.p.manager.store.CountPartitioned(r.address.Name) {
			// The store cannot count the message yet. An uncounted delivery could cause a loss that no gap reports (G2).
			return store.Admission{Kind: store.Wait}
		}
		if a.Timeout == 0 && !isUnselected {
			// Save the error, because the subscriber may not get its copy after all. route.settle then rejects the message with
			// this error, as if there had been no subscriber.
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
		if r.awaitsLargeLocked(r.blocked[0]) || bytes >= turnBytes {
			// The route must wait for the result of a large message, or its turn is over.
			return bytes
		}
		if linkIsEnding := p.ended && !p.closed; linkIsEnding {
			// The router is detaching the link because of an earlier message. Sending the blocked messages now would put them
			// ahead of that message if the client resends it (G3). discardBlocked deals with them once the link is gone.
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
		// m is sent without the lock. Meanwhile r.retrying makes new messages queue, so that they cannot overtake m.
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
		p.noteRejection() // This may withhold credit, so it must run before the outcome gives the link a new credit.
		m.Refuse(delivery.Rejected, admission.Err, b)
	case admission.Kind != store.Durable && m.resent:
		// An edge has resent the message, and the address stores nothing, so no store can filter out a duplicate. Subscribers may
		// have the message from the edge's first attempt, so no copies are made. The outcome "modified" tells the edge that the
		// message may have been seen.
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
	// If the link ends while the message waits in the store, closing Publisher.withdrawn may cancel the publish. Allow that only
	// if the sender can resend the message: the sender redelivers, or the message is unsettled.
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
	// A queue's consumers get the message from the store, so copies go only to subscribers with a matching wildcard pattern. An
	// edge leaves even these copies to the interior router, because the interior router may still refuse the message.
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
	// If this goroutine is reading a single user's connection, from.Reader names that user. The goroutine may then spend more
	// time on copies for that user's subscribers, because the delay affects only that user (subscriber.Fanout). Leave Reader
	// empty if the goroutine serves several users, which includes every call with a nil b, such as a retry of blocked messages.
	if b != nil && !r.p.sender.sharesLink && !m.posted {
		from.Reader = r.p.access.actor.User
	}
	m.Pace(&r.p.pacer)
	r.p.manager.cfg.Table.Distribute(m.Delivery, r.address, from, b)
}

// idleLocked reports whether no earlier message is waiting or being sent, so that a new message may be sent at once.
func (r *route) idleLocked() bool { return len(r.blocked) == 0 && !r.retrying && len(r.large) == 0 }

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
