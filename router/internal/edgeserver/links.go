package edgeserver

import (
	"cmp"
	"maps"
	"sync/atomic"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/internal/forward/neighbor"
	"github.com/posthouse/posthouse/router/internal/naming"
	"github.com/posthouse/posthouse/router/internal/wire"
)

// RewriteRequest corrects a subscribe request that the edge has made on behalf of a client. The edge attaches the link, so r has
// the edge's identity. RewriteRequest replaces that with the client's identity, which the edge sends in the link properties. It
// does nothing on a nil *Conn, which stands for a client that is connected directly.
func (ec *Conn) RewriteRequest(r *store.SubscribeRequest) {
	if ec == nil {
		return
	}
	r.Owner, _ = r.Properties[wire.PropEdgeOwner].(string)
	r.Remote, _ = r.Properties[wire.PropEdgeRemote].(string)
	r.ContainerID, _ = r.Properties[wire.PropEdgeContainer].(string)
	r.LinkName, _ = r.Properties[wire.PropEdgeLink].(string)
	r.Reattach, _ = r.Properties[wire.PropEdgeReattach].(bool)
	r.EarlierLink, _ = r.Properties[wire.PropEdgeEarlierLink].(string)
	r.SettlesFirst, _ = r.Properties[wire.PropEdgeSettlesFirst].(bool)
	// Only a client that is still connected may take over a subscription from another link, and only the edge knows whether the
	// client is connected. So report that the client has left, which makes the store refuse a takeover. If the client is still
	// connected, the edge responds to the refusal by attaching again, and names the link to displace in EarlierLink.
	r.HasLeft = func() bool { return true }
	gaps, _ := r.Properties[wire.PropEdgeGaps].([]byte)
	r.ReportedGaps = wire.DecodeReportedGaps(gaps)
	r.Properties = maps.Clone(r.Properties)
	for _, p := range []amqp.Symbol{
		wire.PropEdgeOwner, wire.PropEdgeRemote, wire.PropEdgeContainer, wire.PropEdgeLink, wire.PropEdgeReattach, wire.PropEdgeGaps,
		wire.PropEdgeEarlierLink, wire.PropEdgeSettlesFirst,
	} {
		delete(r.Properties, p)
	}
	// The subscription is being attached again, so the end of the client's previous session or connection must not start the
	// subscription's expiry.
	delete(ec.detached, wire.SubscriptionID(r))
	if bounds := ec.boundsOf(r.Owner); bounds != nil {
		r.UnsettledBound = &bounds.stored
	}
}

// DirectBound returns the bound on the unsettled deliveries of a client's receiver on an anycast (balanced or closest) address.
// It returns nil on a nil *Conn.
func (ec *Conn) DirectBound(attach *amqp.Attach) *store.UnsettledBound {
	if ec == nil {
		return nil
	}
	owner, _ := attach.Properties[wire.PropEdgeOwner].(string)
	if bounds := ec.boundsOf(owner); bounds != nil {
		return &bounds.direct
	}
	return nil
}

// userBounds limits the unsettled deliveries that one user has at the edge. Deliveries from the store (stored) and deliveries
// that bypass the store (direct) are counted separately. The store must learn of every change to its count, and would not notice
// the changes that direct deliveries make.
type userBounds struct{ stored, direct store.UnsettledBound }

// memoryPerUnsettled is the divisor that converts an edge's message memory to a bound on unsettled deliveries. A delivery takes
// about 500 bytes, so the deliveries within one bound use at most about a quarter of the memory. For example, an edge with 64 MiB
// gets a bound of 32,768 deliveries.
const memoryPerUnsettled = 2 << 10

// boundsOf returns the bounds of the user named owner, or nil if the edge's memory is unknown. If the edge's permissions
// (auth.Grant) do not let the edge act for that user, boundsOf returns the anonymous user's bounds.
func (ec *Conn) boundsOf(owner string) *userBounds {
	if ec.memory <= 0 {
		return nil
	}
	user := ec.server.local.Guard.Grant(ec.name).Payer(owner)
	bounds := ec.bounds[user]
	if bounds == nil {
		bounds = new(userBounds)
		bounds.stored.Max = ec.memory / memoryPerUnsettled
		bounds.direct.Max = bounds.stored.Max
		ec.bounds[user] = bounds
	}
	return bounds
}

// ReportAdmission implements publisher.EdgeConn. It sends the edge the status of an address: whether publishes to the address are
// stored, direct or rejected.
func (ec *Conn) ReportAdmission(address string, a store.Admission) {
	w := wire.AddressStatus{Durable: a.Kind == store.Durable, Queue: a.Queue}
	if a.Kind == store.Reject {
		w = wire.AddressStatus{Durable: true, Refusal: wire.EncodeRefusal(a.Err)}
	}
	ec.mu.Lock()
	defer ec.mu.Unlock()
	t := ec.published[address]
	if t == nil {
		return // the edge has no publish link to the address
	}
	alreadyReported := !t.unreported && t.Durable == w.Durable && string(t.Refusal) == string(w.Refusal)
	if alreadyReported {
		return
	}
	t.AddressStatus = w
	t.unreported = false
	ec.statusUpdates[address] = w
	ec.flushLocked(nil)
}

// publishedAddress is an address that the edge publishes to, with the last status sent.
type publishedAddress struct {
	wire.AddressStatus
	unreported bool // a link has attached since the last report, so the edge may be waiting for a status
	links      int
	lastKind   atomic.Uint32 // the last store.AdmissionKind reported; shared by all links to the address
}

// AddPublisher implements publisher.EdgeConn.
func (ec *Conn) AddPublisher(address string) *atomic.Uint32 {
	ec.mu.Lock()
	defer ec.mu.Unlock()
	if ec.published[address] == nil {
		ec.published[address] = &publishedAddress{}
	}
	t := ec.published[address]
	t.links++
	t.unreported = naming.TemporaryOwner(address) == ""
	return &t.lastKind
}

// RemovePublisher implements publisher.EdgeConn. The edge forgets an address's status when the last link to the address ends.
func (ec *Conn) RemovePublisher(address string) {
	ec.mu.Lock()
	defer ec.mu.Unlock()
	t := ec.published[address]
	if t == nil {
		return
	}
	if t.links--; t.links == 0 {
		delete(ec.published, address)
		delete(ec.statusUpdates, address)
	}
}

// resolveQueues tells the edge which addresses are queues. It covers the addresses that the edge asks about (c.Resolve), and
// those that the edge's clients have started to receive from (c.Interest).
func (ec *Conn) resolveQueues(c *wire.FromEdge) {
	st := ec.server.store
	for address, wanted := range c.Interest {
		if wanted && st.Distribution(address) == store.Queue {
			ec.sendQueueStatus(address, wire.QueueStatus{Queue: true})
		}
	}
	for address, creator := range c.Resolve {
		ec.resolveQueue(address, creator)
	}
}

// resolveQueue tells the edge whether address is a queue. If creator is not empty, a missing queue is created for that user.
func (ec *Conn) resolveQueue(address, creator string) {
	st := ec.server.store
	respond := func(queue bool, err *amqp.Error) {
		status := wire.QueueStatus{Queue: queue}
		if err != nil {
			status.Refusal = wire.EncodeRefusal(err)
			status.Creator = creator
		}
		ec.sendQueueStatus(address, status)
	}
	request := store.QueueRequest{Address: address, User: ec.server.local.Guard.Grant(ec.name).Payer(creator), AutoCreate: creator != ""}
	var refusal *amqp.Error
	if err := ec.check(auth.CreateQueue, address); err != nil {
		refusal = wire.Unauthorized(err)
	} else if request.AutoCreate {
		refusal = cmp.Or(naming.CheckPublishable(address), ec.server.fwd.Publishers.CheckNewQueue(address))
	}
	// A partitioned router may not know all queues. Check for a partition before the lookup, because the partition could end just
	// after the lookup has missed a queue.
	mayNotKnow := st.PartitionedFor() > 0
	switch {
	case refusal != nil:
		respond(false, refusal)
	case st.Distribution(address) != store.Multicast:
		// Balanced and closest addresses count as queues too, because to the edge "queue" only means that each message goes to
		// one receiver.
		respond(true, nil)
	case st.ResolveQueue(request, respond):
	case mayNotKnow:
		respond(false, store.ErrQueueUnknown)
	default:
		respond(false, nil)
	}
}

func (ec *Conn) sendQueueStatus(address string, status wire.QueueStatus) {
	ec.mu.Lock()
	defer ec.mu.Unlock()
	if unsent := ec.queueUpdates[address]; status.Refusal == nil { // a refusal that is still unsent must not be lost
		status.Refusal = unsent.Refusal
		status.Creator = unsent.Creator
	}
	ec.queueUpdates[address] = status
	ec.flushLocked(nil)
}

// SubscriberDetached remembers a detached subscription until the edge reports that the client's session or connection has ended,
// because that event may start the subscription's expiry. It must be called on the connection's reader goroutine.
func (ec *Conn) SubscriberDetached(r *store.SubscribeRequest, sub store.Subscription) {
	ec.detached[wire.SubscriptionID(r)] = sub
}

// Link implements publisher.EdgeConn.
func (ec *Conn) Link() *neighbor.Link { return ec.out }
