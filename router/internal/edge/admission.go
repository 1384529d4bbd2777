package edge

import (
	"sync"
	"sync/atomic"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/internal/forward"
	"github.com/posthouse/posthouse/router/internal/wire"
	"github.com/posthouse/posthouse/router/store"
)

// partitionState is what an edge does while there is no node above it. For a moment all waits for the next one. Then direct traffic between its own clients flows on, what is known to be
// kept waits on, and for the rest the address's policy decides.
type partitionState struct {
	timeout      time.Duration // how long a node above is waited for; set before run
	disconnected atomic.Bool   // nobody is waited for any more
	expired      atomic.Bool   // ... and has not been for a while
	statuses     sync.Map      // address -> heard: of those that are published to

	mu    sync.Mutex
	since time.Time // that there is no node above; zero: there is one
}

// addressState is what a node above has said of an address.
type addressState struct {
	conn    uint64 // ascent.number: others may say something else. 0: nobody has said anything yet, or it is to be asked again
	durable bool
	refusal *amqp.Error
}

func (x *partitionState) status(address string) addressState {
	said, _ := x.statuses.Load(address)
	h, _ := said.(addressState)
	return h
}

// disconnectTimeout is how long a node above is waited for before all else goes on without.
const disconnectTimeout = 3 * time.Second

// setStatus takes in what the node above says of an address, and tells whether that is its first word.
func (x *partitionState) setStatus(address string, w wire.AddressStatus, by uint64) bool {
	h := addressState{conn: by, durable: w.Durable}
	if state, _, err := amqp.DecodeState(w.Refusal); err == nil && w.Refusal != nil {
		if r, ok := state.(amqp.Rejected); ok {
			h.refusal = r.Error
		}
	}
	first := x.status(address).conn != by
	x.statuses.Store(address, h)
	return first
}

// setRefused notes that a node above takes no link for an address.
func (x *partitionState) setRefused(address string, err *amqp.Error, by uint64) {
	x.statuses.Store(address, addressState{conn: by, durable: x.status(address).durable, refusal: err})
}

// invalidate has the node above asked again about an address before anybody gets a copy.
func (x *partitionState) invalidate(address string) {
	if h := x.status(address); h.conn != 0 {
		x.statuses.Store(address, addressState{durable: h.durable})
	}
}

// begin: there is no node above.
func (x *partitionState) begin(now time.Time) {
	x.mu.Lock()
	x.since = now
	x.mu.Unlock()
}

// end: there is one.
func (x *partitionState) end() {
	x.mu.Lock()
	defer x.mu.Unlock()
	x.since = time.Time{}
	x.disconnected.Store(false)
	x.expired.Store(false)
}

// update tells whether nobody is waited for any more.
func (x *partitionState) update(now time.Time) bool {
	x.mu.Lock()
	defer x.mu.Unlock()
	x.disconnected.Store(!x.since.IsZero() && now.Sub(x.since) >= x.timeout)
	x.expired.Store(!x.since.IsZero() && now.Sub(x.since) >= requestTimeout)
	return x.disconnected.Load()
}

var errIsolated = &amqp.Error{Condition: amqp.ErrCondResourceLimitExceeded, Description: "this edge has no connection to the network, and the address's policy refuses what only its own clients would get (isolated: refuse)",
	Info: map[amqp.Symbol]any{"reason": "isolated", "retry-after-ms": uint32(1000)}}

// Admit has all go to the node above, who knows who wants it. This node's clients get their copies at once, so before they get the first one of an address the node above is asked
// whether it refuses what is published there.
//
// While there is none, a publish to an address that may be durable waits and is then rejected. Any other follows the
// address's policy (isolated) and route.admitPartitioned.
func (u *Uplink) Admit(address string) store.Admission {
	h := u.partition.status(address)
	if a := u.conn.Load(); a != nil && !a.quiescing.Load() {
		switch {
		case h.conn != a.number && u.hasLocalReceivers(address):
			u.requestStatus(address)
			return store.Admission{Kind: store.Wait, Err: errInteriorPartitioned, Timeout: requestTimeout}
		case h.conn == a.number && h.refusal != nil:
			return store.Admission{Kind: store.Reject, Err: h.refusal}
		case a.partitionedAt.Load() > 0 && (h.durable || u.state.Durable(address)):
			return store.Admission{Kind: store.Durable, Partitioned: true, Err: errInteriorPartitioned, Timeout: partitionedTimeout}
		}
		return store.Admission{Kind: store.Durable}
	}
	alone, refuses := u.partition.disconnected.Load(), u.refuses(address)
	switch kept := u.needsInterior(address); {
	case u.anycast.serves(address):
		return store.Admission{Kind: store.Durable}
	case kept && u.partition.expired.Load():
		return store.Admission{Kind: store.Reject, Err: errDisconnected}
	case !kept && refuses && alone:
		return store.Admission{Kind: store.Reject, Err: errIsolated}
	case kept || refuses:
		return store.Admission{Kind: store.Wait, Err: errDisconnected, Timeout: requestTimeout}
	case !alone && (u.hasLocalReceivers(address) || forward.TemporaryOwner(address) != ""):
		return store.Admission{Kind: store.Durable}
	case !alone:
		return store.Admission{Kind: store.Wait}
	case forward.TemporaryOwner(address) != "":
		return store.Admission{Kind: store.Direct}
	}
	return store.Admission{Kind: store.Direct, Partitioned: true, Err: errDisconnected}
}

// AdmitQueue passes the message to the interior router, which creates the queue or refuses. The edge's own clients get
// no copies, so nothing needs to be asked first. Without an interior router the message waits and is then refused.
func (u *Uplink) AdmitQueue(string) store.Admission {
	switch a := u.conn.Load(); {
	case a != nil && !a.quiescing.Load():
		return store.Admission{Kind: store.Durable, Queue: true}
	case u.partition.expired.Load():
		return store.Admission{Kind: store.Reject, Err: errDisconnected}
	}
	return store.Admission{Kind: store.Wait, Err: errDisconnected, Timeout: requestTimeout}
}

// partitionedTimeout is how long a publish to a durable address waits for the interior router to regain its lease.
const partitionedTimeout = 10 * time.Second

// needsInterior reports whether the edge's own clients cannot stand in for the network: the address is or may be
// durable, or its consumers compete at the interior router.
func (u *Uplink) needsInterior(address string) bool {
	return u.durable(address) || u.Distribution(address) != store.Multicast || !u.hasPolicies.Load() && forward.TemporaryOwner(address) == ""
}

// durable reports whether the address is known to be durable.
func (u *Uplink) durable(address string) bool {
	return u.partition.status(address).durable || u.state.Durable(address)
}

// CountPartitioned counts a publish that only the edge's own clients receive.
func (u *Uplink) CountPartitioned(address string) bool {
	return forward.TemporaryOwner(address) != "" || u.state.CountPartitioned(address)
}

// hasLocalReceivers tells whether clients of this node get copies of what others of it publish to an address, that a node above may refuse.
func (u *Uplink) hasLocalReceivers(address string) bool {
	if forward.TemporaryOwner(address) != "" || u.Distribution(address) != store.Multicast {
		return false
	}
	u.mu.Lock()
	defer u.mu.Unlock()
	return u.interest[address]
}

// timeoutResult is what publishers hear whose messages have waited for a node above for too long.
type timeoutResult struct {
	store.Result
	now bool // it has been long enough: nobody there is to keep them
	// count says that the publisher may still see accepted, if a client of the edge has received the message. It must
	// be counted with Pass first.
	count bool
}

// timeoutResults finds that for an address, of messages that a node above may have got, and of others.
func (u *Uplink) timeoutResults(address string, alone bool) (seen, unseen timeoutResult) {
	kept := u.needsInterior(address)
	seen = timeoutResult{store.Result{Kind: store.Forwarded, State: amqp.Modified{DeliveryFailed: true}}, alone && !kept, u.Distribution(address) == store.Multicast}
	if u.durable(address) {
		seen.Result, seen.count = store.Result{Kind: store.Unknown}, false
	}
	switch {
	case kept:
		unseen = timeoutResult{Result: store.Result{Kind: store.Rejected, Err: errDisconnected}}
	case u.refuses(address):
		unseen = timeoutResult{Result: store.Result{Kind: store.Rejected, Err: errIsolated}, now: alone}
	case forward.TemporaryOwner(address) != "":
		unseen = timeoutResult{Result: store.Result{Kind: store.Unmatched}, now: alone}
	default:
		unseen = timeoutResult{store.Result{Kind: store.Forwarded, State: amqp.Rejected{Error: errDisconnected}}, alone, true}
	}
	return seen, unseen
}

// noCreditResult is what publishers hear whose messages a node above gives no credit for.
func (u *Uplink) noCreditResult(address string) store.Result {
	if p := u.policies.Load(); p != nil && (*p).Distribution(address).Anycast() {
		return store.Result{Kind: store.Forwarded, State: amqp.Released{}, Exclusive: true} // as one that comes when nobody is there
	}
	return store.Result{Kind: store.Rejected, Err: errNoCredit}
}

var errNoCredit = &amqp.Error{Condition: amqp.ErrCondResourceLimitExceeded, Description: "not kept: the node above this edge has taken nothing more for the address for a while",
	Info: map[amqp.Symbol]any{"reason": "no-room", "retry-after-ms": uint32(1000)}}

var errDisconnected = &amqp.Error{Condition: amqp.ErrCondResourceLimitExceeded, Description: "not kept: this edge has no connection to the network",
	Info: map[amqp.Symbol]any{"reason": "no-quorum", "retry-after-ms": uint32(1000)}}

var errInteriorPartitioned = &amqp.Error{Condition: amqp.ErrCondInternalError, Info: errDisconnected.Info,
	Description: "not stored: the interior router of this edge cannot reach a quorum"}

func (u *Uplink) refuses(address string) bool {
	p := u.policies.Load()
	return p != nil && (*p).RejectsIsolated(address)
}

// OnAdmissionChange notes what is called when Admit may answer differently.
func (u *Uplink) OnAdmissionChange(f func()) {
	u.onChange = f
	u.state.OnChange(f)
}

// Pressure is none: whoever is to be held back above gives this node's links less credit, and answers later.
func (u *Uplink) Pressure(string) store.Pressure { return store.Pressure{} }

// OnPressure does nothing.
func (u *Uplink) OnPressure(func()) {}

// Unrouted says what the policies do.
func (u *Uplink) Unrouted(address string) store.Unrouted {
	if p := u.policies.Load(); p != nil {
		return (*p).Unrouted(address)
	}
	return store.UnroutedAccept
}

// EndToEnd follows the policies. It is also true for addresses whose messages go to one consumer.
func (u *Uplink) EndToEnd(address string) bool {
	p := u.policies.Load()
	return p != nil && ((*p).EndToEnd(address) || forward.TemporaryOwner(address) == "" && (*p).Distribution(address) != store.Multicast)
}

// Distribution says Shared of all that goes to one consumer each: those of the whole network compete for it, and this node's by links of their own.
func (u *Uplink) Distribution(address string) store.Distribution {
	if p := u.policies.Load(); p != nil && (*p).Distribution(address) != store.Multicast {
		return store.Queue
	}
	return store.Multicast
}

// Priority is each message's own: the node above knows better.
func (u *Uplink) Priority(string) (uint8, bool) { return 0, false }

// Deduplication says what the policies do.
func (u *Uplink) Deduplication(address string) store.Deduplication {
	if p := u.policies.Load(); p != nil {
		return (*p).Deduplication(address)
	}
	return store.Deduplication{}
}

// PartitionedFor is never asked: there are no edges below an edge.
func (u *Uplink) PartitionedFor() time.Duration { return 0 }

// OnPolicy notes what is called when there are other policies.
func (u *Uplink) OnPolicy(f func()) { u.onPolicy = f }

// Policies is nothing: there are no edges below an edge.
func (u *Uplink) Policies() []byte { return nil }
