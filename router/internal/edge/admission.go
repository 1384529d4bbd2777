package edge

import (
	"sync"
	"sync/atomic"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/internal/naming"
	"github.com/posthouse/posthouse/router/internal/wire"
)

// partitionState tracks how long the edge has had no interior router, and the address statuses that interior routers have
// reported. An outage has three phases:
//  1. For disconnectTimeout (3 s) after losing the connection, the edge expects to reconnect, and publishes wait for their
//     outcomes. On an ordinary topic, local clients still get their copies.
//  2. The edge then counts as disconnected. Topics work among the edge's own clients unless the policy forbids that, and
//     publishes to durable addresses keep waiting.
//  3. After requestTimeout (30 s), Admit rejects publishes to durable addresses. Package publisher keeps a message with
//     store.WaitForRecovery waiting nonetheless.
type partitionState struct {
	timeout      time.Duration // disconnectTimeout, except in tests; set before Run
	disconnected atomic.Bool   // there has been no connection for timeout
	expired      atomic.Bool   // there has been no connection for requestTimeout
	statuses     sync.Map      // address -> addressState, for addresses with a publisher

	mu    sync.Mutex
	since time.Time // when the connection was lost; zero while connected
	// directAddresses has the addresses that were direct when the connection was lost. The map is a copy, because the entries of
	// statuses do not outlast an outage.
	directAddresses map[string]bool
}

// addressState is the status of an address: how an interior router would admit a publish to the address.
type addressState struct {
	conn    uint64 // the uplinkConn.number for which the status is valid; 0 if it must be requested again
	durable bool
	direct  bool // the last status was "not durable"; a refusal does not set direct
	refusal *amqp.Error
	queueAt time.Time // when the status said that the address is a queue; otherwise zero
}

func (ps *partitionState) status(address string) addressState {
	stored, _ := ps.statuses.Load(address)
	h, _ := stored.(addressState)
	return h
}

// disconnectTimeout is how long the edge waits for an interior router before it counts as disconnected, and serves clients
// locally.
const disconnectTimeout = 3 * time.Second

// setStatus records the status of an address, and reports whether this is the address's first status on connection conn.
func (ps *partitionState) setStatus(address string, up wire.AddressStatus, conn uint64) bool {
	first := ps.status(address).conn != conn
	refusal := wire.DecodeRefusal(up.Refusal)
	state := addressState{conn: conn, durable: up.Durable, direct: !up.Durable && refusal == nil, refusal: refusal}
	if up.Queue {
		state.queueAt = time.Now()
	}
	ps.statuses.Store(address, state)
	return first
}

// setRefused records that the interior router on connection conn has refused the link for an address.
func (ps *partitionState) setRefused(address string, err *amqp.Error, conn uint64) {
	ps.statuses.Store(address, addressState{conn: conn, durable: ps.status(address).durable, refusal: err})
}

// invalidate makes the next publish to an address request the status again before local clients get a copy.
func (ps *partitionState) invalidate(address string) {
	if h := ps.status(address); h.conn != 0 {
		ps.statuses.Store(address, addressState{durable: h.durable, direct: h.direct})
	}
}

// begin records that the edge has no connection.
func (ps *partitionState) begin(now time.Time) {
	ps.mu.Lock()
	defer ps.mu.Unlock()
	ps.since = now
	ps.directAddresses = map[string]bool{}
	for address, stored := range ps.statuses.Range {
		if stored.(addressState).direct {
			ps.directAddresses[address.(string)] = true
		}
	}
}

// end records that the edge has a connection.
func (ps *partitionState) end() {
	ps.mu.Lock()
	defer ps.mu.Unlock()
	ps.since = time.Time{}
	ps.directAddresses = nil
	ps.disconnected.Store(false)
	ps.expired.Store(false)
}

// update applies the timeouts, and reports whether the edge is disconnected.
func (ps *partitionState) update(now time.Time) bool {
	ps.mu.Lock()
	defer ps.mu.Unlock()
	lost := !ps.since.IsZero()
	ps.disconnected.Store(lost && now.Sub(ps.since) >= ps.timeout)
	ps.expired.Store(lost && now.Sub(ps.since) >= requestTimeout)
	return ps.disconnected.Load()
}

var errIsolated = &amqp.Error{Condition: amqp.ErrCondResourceLimitExceeded,
	Description: "this edge is disconnected from the network, and the address's policy forbids local-only delivery (isolated: refuse)",
	Info:        map[amqp.Symbol]any{"reason": "isolated", "retry-after-ms": uint32(1000)}}

// Admit implements store.Store. While the edge is connected, every publish is passed to the interior router, which knows the
// subscribers. Local clients get their copies immediately, but a rejected message must not reach any client. So before the first
// local copy for an address, the edge asks whether the interior router would reject publishes to that address.
//
// While the edge is disconnected, a publish to an address that may be durable waits and is then rejected. Any other publish
// follows the address's policy (isolated) and the partition rules of package forward.
func (u *Uplink) Admit(address string) store.Admission {
	// In this function, store.Durable means only that the message is passed to Publish, not that the message is stored.
	h := u.partition.status(address)
	if a := u.conn.Load(); a != nil && !a.quiescing.Load() {
		switch {
		case h.conn != a.number && u.hasLocalReceivers(address):
			// This interior router has not yet sent the address's status, and local copies cannot be recalled.
			u.RequestStatus(address)
			return store.Admission{Kind: store.Wait, Err: errInteriorPartitioned, Timeout: requestTimeout}
		case h.conn == a.number && h.refusal != nil:
			return store.Admission{Kind: store.Reject, Err: h.refusal}
		case u.hasJoiningReceivers(address, h):
			// The joining receivers would get a local copy, and a consumer of the queue would also get the stored message.
			return store.Admission{Kind: store.Wait}
		case a.partitionedAt.Load() > 0 && (h.durable || u.state.Durable(address)):
			// The interior router will probably reject the message for lack of a quorum, so local clients get no copy
			// yet.
			return store.Admission{Kind: store.Durable, Partitioned: true, Err: errInteriorPartitioned, Timeout: partitionedTimeout}
		}
		// No rejection is known. Either the status is current, or no local client gets a copy.
		return store.Admission{Kind: store.Durable}
	}
	// The edge has no connection, or is about to switch connections. The edge counts as disconnected only after disconnectTimeout
	// without a connection.
	disconnected := u.partition.disconnected.Load()
	rejects := u.rejectsIsolated(address)
	switch needsInterior := u.NeedsInterior(address); {
	case u.anycast.serves(address):
		// The edge is disconnected, and the address is an anycast address with a local consumer.
		// Publish passes the message to a local consumer.
		return store.Admission{Kind: store.Durable}
	case needsInterior && u.partition.expired.Load():
		// The outage has lasted for requestTimeout, so further publishes fail without waiting.
		return store.Admission{Kind: store.Reject, Err: errDisconnected}
	case !needsInterior && rejects && disconnected:
		// The policy forbids delivery to local clients alone.
		return store.Admission{Kind: store.Reject, Err: errIsolated}
	case needsInterior || rejects:
		// The message may still be rejected, so local clients must not get a copy.
		return store.Admission{Kind: store.Wait, Err: errDisconnected, Timeout: requestTimeout}
	case !disconnected && (u.hasLocalReceivers(address) || naming.TemporaryOwner(address) != ""):
		// The edge expects to reconnect soon. Local clients get copies now, and Publish queues the message for the next interior
		// router.
		return store.Admission{Kind: store.Durable, Reconnecting: naming.TemporaryOwner(address) == ""}
	case !disconnected:
		// No local client needs a copy. The publish waits for a connection, or until the edge counts as disconnected.
		return store.Admission{Kind: store.Wait}
	case naming.TemporaryOwner(address) != "":
		// A temporary address has no durable subscription, so there is no loss to count.
		return store.Admission{Kind: store.Direct}
	}
	// The address may have a durable subscription that the edge does not know of. If a local client gets the message, the publish
	// is counted with CountPartitioned. Otherwise the publish waits as in any outage, or is rejected if it cannot wait.
	return store.Admission{Kind: store.Direct, Partitioned: true, Err: errDisconnected}
}

// AdmitQueue passes the message to the interior router, which creates the queue or refuses the message. Local clients get no
// copies, so no status is needed first. Without an interior router, the message waits and is then rejected.
func (u *Uplink) AdmitQueue(r store.QueueRequest) store.Admission {
	switch a := u.conn.Load(); {
	case a != nil && !a.quiescing.Load():
		if a.partitionedAt.Load() > 0 {
			return store.Admission{Kind: store.Durable, Queue: true, Partitioned: true, Err: errInteriorPartitioned, Timeout: partitionedTimeout}
		}
		if h := u.partition.status(r.Address); h.conn == a.number && store.IsOutage(h.refusal) {
			return store.Admission{Kind: store.Reject, Err: h.refusal}
		}
		return store.Admission{Kind: store.Durable, Queue: true}
	case u.partition.expired.Load():
		return store.Admission{Kind: store.Reject, Err: errDisconnected}
	}
	return store.Admission{Kind: store.Wait, Err: errDisconnected, Timeout: requestTimeout}
}

// partitionedTimeout is how long a publish to a durable address waits for the interior router to regain its lease.
const partitionedTimeout = 10 * time.Second

// NeedsInterior reports whether delivery to local clients alone is insufficient for an address, because the address is or may be
// durable, or because its consumers compete at the interior router.
func (u *Uplink) NeedsInterior(address string) bool {
	// Without the cluster's policies, any address that is not temporary may be a queue.
	return u.durable(address) || u.Distribution(address) != store.Multicast ||
		(!u.hasPolicies.Load() && naming.TemporaryOwner(address) == "")
}

// WasDirect implements publisher.Uplink.
func (u *Uplink) WasDirect(address string) bool {
	u.partition.mu.Lock()
	defer u.partition.mu.Unlock()
	return u.partition.directAddresses[address]
}

// durable reports whether the address is known to be durable.
func (u *Uplink) durable(address string) bool {
	return u.partition.status(address).durable || u.state.Durable(address)
}

// CountPartitioned counts a publish that only the edge's own clients receive; see store.Store.CountPartitioned.
func (u *Uplink) CountPartitioned(address string) bool {
	return naming.TemporaryOwner(address) != "" || u.state.CountPartitioned(address)
}

// hasLocalReceivers reports whether the edge gives local clients copies of a publish to address, before the interior router has
// had a chance to reject the publish.
func (u *Uplink) hasLocalReceivers(address string) bool {
	if u.fwd.Table.HasWildcardConsumers(address) {
		// A wildcard subscriber counts as a local client of every address that its pattern matches.
		return true
	}
	if naming.TemporaryOwner(address) != "" || u.Distribution(address) != store.Multicast {
		return false
	}
	u.mu.Lock()
	defer u.mu.Unlock()
	return u.interest[address]
}

// hasJoiningReceivers reports whether the address is a queue whose local receivers have not joined the queue yet. During an
// outage the edge cannot look up queues, so a receiver attaches as if to a topic, and joins the queue as soon as the edge learns
// of the queue. The check applies only for disconnectTimeout after the status, because the queue may be removed later, and a
// topic receiver is then legitimate.
func (u *Uplink) hasJoiningReceivers(address string, h addressState) bool {
	if h.queueAt.IsZero() || time.Since(h.queueAt) > u.partition.timeout {
		return false
	}
	u.mu.Lock()
	defer u.mu.Unlock()
	return u.interest[address]
}

// holdsUnsent reports whether unsent messages with store.WaitForRecovery keep waiting when the edge becomes disconnected, as
// messages to a durable address do. The messages keep waiting if no local client can have received them, and the policy does not
// reject isolated publishes.
func (u *Uplink) holdsUnsent(address string) bool {
	return !u.hasLocalReceivers(address) && !u.rejectsIsolated(address)
}

// timeoutResult is the result for a publish that has waited too long for an interior router.
type timeoutResult struct {
	store.Result
	appliesImmediately bool // the result applies immediately, without waiting for requestTimeout
	// mustBeCounted says that the publisher may still get accepted, if a local client has received the message. CountPartitioned must
	// count the message first.
	mustBeCounted bool
}

// timeoutResults returns the result for messages that an interior router may have received (ifSent), and for messages that were
// never sent (ifUnsent).
func (u *Uplink) timeoutResults(address string, disconnected bool) (ifSent, ifUnsent timeoutResult) {
	needsInterior := u.NeedsInterior(address)
	// A message that was sent may have been delivered, so it must be neither rejected nor released.
	ifSent = timeoutResult{
		Result:             store.Result{Kind: store.Forwarded, State: amqp.Modified{DeliveryFailed: true}},
		appliesImmediately: disconnected && !needsInterior,
		mustBeCounted:      u.Distribution(address) == store.Multicast,
	}
	if u.durable(address) {
		// The message may also have been stored. A copy at a local client is not enough for the outcome accepted (G1).
		ifSent.Result = store.Result{Kind: store.Unknown}
		ifSent.mustBeCounted = false
	}
	switch {
	case needsInterior:
		// Only an interior router can take the message, so the message waits for the whole requestTimeout.
		ifUnsent = timeoutResult{Result: store.Result{Kind: store.Rejected, Err: errDisconnected}}
	case u.rejectsIsolated(address):
		ifUnsent = timeoutResult{Result: store.Result{Kind: store.Rejected, Err: errIsolated}, appliesImmediately: disconnected}
	case naming.TemporaryOwner(address) != "":
		ifUnsent = timeoutResult{Result: store.Result{Kind: store.Unmatched}, appliesImmediately: disconnected}
	default:
		// On an ordinary topic, the message is accepted if a local client has received it, and rejected otherwise.
		ifUnsent = timeoutResult{
			Result:             store.Result{Kind: store.Forwarded, State: amqp.Rejected{Error: errDisconnected}},
			appliesImmediately: disconnected,
			mustBeCounted:      true,
		}
	}
	return ifSent, ifUnsent
}

// noCreditResult returns the result for a publish for which the interior router has given no credit.
func (u *Uplink) noCreditResult(address string) store.Result {
	if u.IsAnycast(address) {
		// Release the message, as an interior router does when the address has no consumers.
		return store.Result{Kind: store.Forwarded, State: amqp.Released{}, Exclusive: true}
	}
	return store.Result{Kind: store.Rejected, Err: errNoCredit}
}

var errNoCredit = &amqp.Error{Condition: amqp.ErrCondResourceLimitExceeded,
	Description: "not stored: the interior router of this edge has stopped accepting messages for the address",
	Info:        map[amqp.Symbol]any{"reason": "no-credit", "retry-after-ms": uint32(1000)}}

var errDisconnected = &amqp.Error{Condition: amqp.ErrCondResourceLimitExceeded,
	Description: "not stored: this edge is disconnected from the network",
	Info:        map[amqp.Symbol]any{"reason": "no-quorum", "retry-after-ms": uint32(1000)}}

// IsDisconnection implements publisher.Uplink. It compares pointers, because a subscriber can reject with an equal
// error.
func (u *Uplink) IsDisconnection(err *amqp.Error) bool { return err == errDisconnected }

var errInteriorPartitioned = &amqp.Error{Condition: amqp.ErrCondInternalError, Info: errDisconnected.Info,
	Description: "not stored: the interior router of this edge cannot reach a quorum"}

func (u *Uplink) rejectsIsolated(address string) bool {
	p := u.policies.Load()
	return p != nil && (*p).RejectsIsolated(address)
}

// OnAdmissionChange implements store.Store.
func (u *Uplink) OnAdmissionChange(f func()) {
	u.onChange = f
	u.state.OnChange(f)
}

// Pressure implements store.Store. An edge reports no pressure, because the interior router applies backpressure through the
// credit of the edge's links.
func (u *Uplink) Pressure(string) store.Pressure { return store.Pressure{} }

// OnPressure implements store.Store.
func (u *Uplink) OnPressure(func()) {}

// WatchPattern implements store.Store. An edge stores nothing.
func (u *Uplink) WatchPattern(string, []string) func() bool { return func() bool { return false } }

// Unrouted implements store.Store from the policies.
func (u *Uplink) Unrouted(address string) store.Unrouted {
	if p := u.policies.Load(); p != nil {
		return (*p).Unrouted(address)
	}
	return store.UnroutedAccept
}

// EndToEnd implements store.Store from the policies. The result is also true for addresses whose messages go to a single
// consumer.
func (u *Uplink) EndToEnd(address string) bool {
	p := u.policies.Load()
	return p != nil && ((*p).EndToEnd(address) || (naming.TemporaryOwner(address) == "" && (*p).Distribution(address) != store.Multicast))
}

// RejectsInOutage implements store.Store from the policies.
func (u *Uplink) RejectsInOutage(address string) bool {
	p := u.policies.Load()
	return p != nil && (*p).RejectsInOutage(address)
}

// Distribution implements store.Store. Anycast addresses are reported as queues, because each local consumer competes with the
// rest of the network through a separate link to the interior router.
func (u *Uplink) Distribution(address string) store.Distribution {
	if p := u.policies.Load(); p != nil && (*p).Distribution(address) != store.Multicast {
		return store.Queue
	}
	return store.Multicast
}

// CapsFor implements store.Store from the policies.
func (u *Uplink) CapsFor(user string) model.UserCaps {
	if p := u.policies.Load(); p != nil {
		return (*p).CapsFor(user)
	}
	return model.UserCaps{}
}

// Brokered implements store.Store from the policies.
func (u *Uplink) Brokered(address string) store.BrokerMode {
	if p := u.policies.Load(); p != nil {
		return (*p).Brokered(address)
	}
	return ""
}

// Priority implements store.Store. The interior router applies the policy's priority.
func (u *Uplink) Priority(string) (uint8, bool) { return 0, false }

// Deduplication implements store.Store from the policies.
func (u *Uplink) Deduplication(address string) store.Deduplication {
	if p := u.policies.Load(); p != nil {
		return (*p).Deduplication(address)
	}
	return store.Deduplication{}
}

// PartitionedFor implements store.Store. Only a router that serves edges needs the result.
func (u *Uplink) PartitionedFor() time.Duration { return 0 }

// PolicyOrigin implements store.Store.
func (u *Uplink) PolicyOrigin() store.PolicyOrigin {
	switch {
	case u.received.Load():
		return store.PolicyReceived
	case u.hasPolicies.Load():
		return store.PolicyPersisted
	}
	return store.PolicyConfigured
}

// OnPolicy implements store.Store.
func (u *Uplink) OnPolicy(f func()) { u.onPolicy = f }

// Policies implements store.Store. Only a router that serves edges needs the result.
func (u *Uplink) Policies() []byte { return nil }

// Commit implements store.Store.
func (u *Uplink) Commit(_ store.Transaction, done func(store.Result)) {
	done(store.Result{Kind: store.Rejected, Err: amqp.Errorf(amqp.ErrCondNotImplemented, "an edge router does not support transactions")})
}
