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

// This file decides what an edge router does with a publish: pass it to the interior router, deliver it only to the edge's own
// (local) clients, make it wait, or reject it. The difficulty is that the edge gives local subscribers their copies without
// waiting for the interior router, and cannot recall a copy if the interior router then rejects the message.

// partitionState holds what Admit needs to decide about a publish: how long the edge has had no interior router, and the status
// of each address (see addressState). An outage has three phases:
//  1. For disconnectTimeout (3 s) after losing the connection, the edge expects to reconnect, and publishes wait for their
//     outcomes. On an ordinary topic, local clients still get their copies.
//  2. The edge then counts as disconnected. Topics work among local clients unless the policy forbids that, and publishes to
//     durable (stored) addresses keep waiting.
//  3. After requestTimeout (30 s), Admit rejects publishes to durable addresses. If a message has store.WaitForRecovery, package
//     publisher keeps the message waiting despite that rejection.
type partitionState struct {
	timeout      time.Duration // disconnectTimeout, except in tests; set before Run
	disconnected atomic.Bool   // there has been no connection for timeout
	expired      atomic.Bool   // there has been no connection for requestTimeout
	statuses     sync.Map      // address -> addressState, for addresses with a publisher

	mu    sync.Mutex
	since time.Time // when the connection was lost; zero while connected
	// directAddresses remembers which addresses were not durable when the connection was lost. It is a copy, because a status can
	// be removed during the outage.
	directAddresses map[string]bool
}

// addressState is the status of an address: how an interior router would admit a publish to the address.
type addressState struct {
	conn    uint64 // the uplinkConn.number for which the status is valid; 0 if it must be requested again
	durable bool
	direct  bool // The last status said "not durable", and was not a refusal.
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
// While the edge is disconnected, a publish that needs an interior router (see NeedsInterior), such as one to an address that may
// be durable, waits and is then rejected. The exception is an address that localAnycast serves. Any other publish goes only to
// local clients, unless the address's policy forbids that (isolated: refuse). store.Admission.Partitioned says what happens if a
// topic has no local subscriber.
func (u *Uplink) Admit(address string) store.Admission {
	// Here store.Durable means only that the message is passed to Uplink.Publish, not that it is stored.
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
			// The address has turned out to be a queue, but local receivers are still attached as if to a topic. Wait until they
			// have joined the queue. Otherwise the message would be delivered twice: as a local copy, and from the queue.
			return store.Admission{Kind: store.Wait}
		case a.partitionedAt.Load() > 0 && (h.durable || u.state.Durable(address)):
			// The interior router will probably reject the message for lack of a quorum, so local clients get no copy
			// yet.
			return store.Admission{Kind: store.Durable, Partitioned: true, Err: errInteriorPartitioned, Timeout: partitionedTimeout}
		}
		// No rejection is known, so pass the message on. That is safe, because either this interior router has sent the status,
		// or no local client gets a copy.
		return store.Admission{Kind: store.Durable}
	}
	// The edge has no connection, or is about to switch connections. The edge counts as disconnected only after disconnectTimeout
	// without a connection.
	disconnected := u.partition.disconnected.Load()
	rejects := u.rejectsIsolated(address)
	switch needsInterior := u.NeedsInterior(address); {
	case u.anycast.serves(address):
		// During the outage, Publish passes the message to a local consumer of this balanced or closest address.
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
		// Deliver only locally. A temporary address has no durable subscription that could miss the message.
		return store.Admission{Kind: store.Direct}
	}
	// Deliver only locally. An unknown durable subscription could miss the message, so the caller counts it with
	// CountPartitioned, for a later gap report. If no local client gets the message, the publish waits, or is rejected if it
	// cannot wait.
	return store.Admission{Kind: store.Direct, Partitioned: true, Err: errDisconnected}
}

// AdmitQueue admits a message that needs a queue at its address. The message is passed to the interior router, which creates the
// queue or refuses the message. Local clients get no copies, so the edge need not wait for the address's status first. Without an
// interior router, the message waits and is then rejected.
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

// partitionedTimeout is how long a publish to a durable address waits while the interior router is partitioned (has no quorum).
const partitionedTimeout = 10 * time.Second

// NeedsInterior reports whether delivery to local clients alone is insufficient for an address, because the address is or may be
// durable, or because its consumers compete at the interior router.
func (u *Uplink) NeedsInterior(address string) bool {
	// Without the cluster's policies, any address that is not temporary may be a queue.
	return u.durable(address) || u.Distribution(address) != store.Multicast ||
		(!u.hasPolicies.Load() && naming.TemporaryOwner(address) == "")
}

// WasDirect implements publisher.Uplink. It reports whether the address's last status before the outage said "not durable".
func (u *Uplink) WasDirect(address string) bool {
	u.partition.mu.Lock()
	defer u.partition.mu.Unlock()
	return u.partition.directAddresses[address]
}

func (u *Uplink) durable(address string) bool {
	return u.partition.status(address).durable || u.state.Durable(address)
}

// CountPartitioned counts a publish that only local clients receive, so that durable subscriptions can later report a gap. If it
// returns false, the publish must wait. See store.Store.CountPartitioned.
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
// of the queue.
//
// The result is false once the status that reported the queue is older than disconnectTimeout. By then the queue may have been
// removed, and the receivers may be ordinary topic subscribers.
func (u *Uplink) hasJoiningReceivers(address string, h addressState) bool {
	if h.queueAt.IsZero() || time.Since(h.queueAt) > u.partition.timeout {
		return false
	}
	u.mu.Lock()
	defer u.mu.Unlock()
	return u.interest[address]
}

// holdsUnsent reports whether a disconnected edge lets an address's messages with store.WaitForRecovery, if they were never sent,
// keep waiting for an interior router until requestTimeout, instead of giving them their timeoutResult at once. The messages
// cannot wait if local clients may have copies, or if the policy says isolated: refuse.
func (u *Uplink) holdsUnsent(address string) bool {
	return !u.hasLocalReceivers(address) && !u.rejectsIsolated(address)
}

// timeoutResult is the result for a publish that has waited too long for an interior router.
type timeoutResult struct {
	store.Result
	appliesImmediately bool // the result applies immediately, without waiting for requestTimeout
	// mustBeCounted means that the message may have reached only local clients, and can still be accepted. CountPartitioned must
	// count it before the result is reported, so that durable subscriptions learn of the gap.
	mustBeCounted bool
}

// timeoutResults returns the results for publishes to address that have waited too long for an interior router. ifSent is for
// messages that an interior router may have received, and ifUnsent for messages that were never sent.
func (u *Uplink) timeoutResults(address string, disconnected bool) (ifSent, ifUnsent timeoutResult) {
	needsInterior := u.NeedsInterior(address)
	// A message that was sent may have been delivered, so it must be neither rejected nor released.
	ifSent = timeoutResult{
		Result:             store.Result{Kind: store.Forwarded, State: amqp.Modified{DeliveryFailed: true}},
		appliesImmediately: disconnected && !needsInterior,
		mustBeCounted:      u.Distribution(address) == store.Multicast,
	}
	if u.durable(address) {
		// The message may or may not have been stored, so the result is unknown. On a durable address, a copy at a local client
		// is not enough for the outcome accepted, which promises that the message is stored (guarantee G1).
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

// IsDisconnection implements publisher.Uplink. It reports whether err is the edge's own errDisconnected. It compares pointers,
// because a subscriber's rejection could have the same content.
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

// WatchPattern implements store.Store. An edge stores no queues or durable subscriptions, so none overlaps the pattern.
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

// KeepsBacklogs implements store.Store from the policies.
func (u *Uplink) KeepsBacklogs() bool {
	p := u.policies.Load()
	return p != nil && (*p).KeepsBacklogs()
}

// Distribution implements store.Store. It reports balanced and closest addresses as queues, because each local consumer competes
// with the rest of the network, through a separate link to the interior router.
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

// PartitionedFor implements store.Store. Only an interior router needs the value.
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

// Policies implements store.Store. Only an interior router needs the value.
func (u *Uplink) Policies() []byte { return nil }

// Commit implements store.Store.
func (u *Uplink) Commit(_ store.Transaction, done func(store.Result)) {
	done(store.Result{Kind: store.Rejected, Err: amqp.Errorf(amqp.ErrCondNotImplemented, "an edge router does not support transactions")})
}
