package router

import (
	"sync"
	"sync/atomic"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/store"
)

// alone is what an edge does while there is no node above it. For a moment all waits for the next one. Then direct traffic between its own clients flows on, what is known to be
// kept waits on, and for the rest the address's policy decides.
type alone struct {
	after time.Duration // how long a node above is waited for; set before run
	is    atomic.Bool   // nobody is waited for any more
	long  atomic.Bool   // ... and has not been for a while
	words sync.Map      // address -> heard: of those that are published to

	mu    sync.Mutex
	since time.Time // that there is no node above; zero: there is one
}

// heard is what a node above has said of an address.
type heard struct {
	by       uint64 // ascent.number: others may say something else. 0: nobody has said anything yet, or it is to be asked again
	captured bool
	refusal  *amqp.Error
}

func (x *alone) heard(address string) heard {
	said, _ := x.words.Load(address)
	h, _ := said.(heard)
	return h
}

// aloneAfter is how long a node above is waited for before all else goes on without.
const aloneAfter = 3 * time.Second

// heed takes in what the node above says of an address, and tells whether that is its first word.
func (x *alone) heed(address string, w word, by uint64) bool {
	h := heard{by: by, captured: w.Captured}
	if state, _, err := amqp.DecodeState(w.Refusal); err == nil && w.Refusal != nil {
		if r, ok := state.(amqp.Rejected); ok {
			h.refusal = r.Error
		}
	}
	first := x.heard(address).by != by
	x.words.Store(address, h)
	return first
}

// refused notes that a node above takes no link for an address.
func (x *alone) refused(address string, err *amqp.Error, by uint64) {
	x.words.Store(address, heard{by: by, captured: x.heard(address).captured, refusal: err})
}

// doubt has the node above asked again about an address before anybody gets a copy.
func (x *alone) doubt(address string) {
	if h := x.heard(address); h.by != 0 {
		x.words.Store(address, heard{captured: h.captured})
	}
}

// begin: there is no node above.
func (x *alone) begin(now time.Time) {
	x.mu.Lock()
	x.since = now
	x.mu.Unlock()
}

// end: there is one.
func (x *alone) end() {
	x.mu.Lock()
	defer x.mu.Unlock()
	x.since = time.Time{}
	x.is.Store(false)
	x.long.Store(false)
}

// look tells whether nobody is waited for any more.
func (x *alone) look(now time.Time) bool {
	x.mu.Lock()
	defer x.mu.Unlock()
	x.is.Store(!x.since.IsZero() && now.Sub(x.since) >= x.after)
	x.long.Store(!x.since.IsZero() && now.Sub(x.since) >= unanswered)
	return x.is.Load()
}

var errAlone = &amqp.Error{Condition: amqp.ErrCondResourceLimitExceeded, Description: "this edge has no connection to the network, and the address's policy refuses what only its own clients would get (isolated: refuse)",
	Info: map[amqp.Symbol]any{"reason": "isolated", "retry-after-ms": uint32(1000)}}

// Admit has all go to the node above, who knows who wants it. This node's clients get their copies at once, so before they get the first one of an address the node above is asked
// whether it refuses what is published there.
//
// While there is none, a publish to an address that may be durable waits and is then rejected. Any other follows the
// address's policy (isolated) and route.admitPartitioned.
func (u *uplink) Admit(address string) store.Admission {
	h := u.alone.heard(address)
	if a := u.above.Load(); a != nil && !a.resting.Load() {
		switch {
		case h.by != a.number && u.copies(address):
			u.ask(address)
			return store.Admission{Kind: store.Wait, Err: errInteriorPartitioned, Timeout: unanswered}
		case h.by == a.number && h.refusal != nil:
			return store.Admission{Kind: store.Reject, Err: h.refusal}
		case a.cut.Load() > 0 && (h.captured || u.state.Durable(address)):
			return store.Admission{Kind: store.Durable, Partitioned: true, Err: errInteriorPartitioned, Timeout: partitionedTimeout}
		}
		return store.Admission{Kind: store.Durable}
	}
	alone, refuses := u.alone.is.Load(), u.refuses(address)
	switch kept := u.needsInterior(address); {
	case u.anycast.serves(address):
		return store.Admission{Kind: store.Durable}
	case kept && u.alone.long.Load():
		return store.Admission{Kind: store.Reject, Err: errNothingAbove}
	case !kept && refuses && alone:
		return store.Admission{Kind: store.Reject, Err: errAlone}
	case kept || refuses:
		return store.Admission{Kind: store.Wait, Err: errNothingAbove, Timeout: unanswered}
	case !alone && (u.copies(address) || temporaryNode(address) != ""):
		return store.Admission{Kind: store.Durable}
	case !alone:
		return store.Admission{Kind: store.Wait}
	case temporaryNode(address) != "":
		return store.Admission{Kind: store.Direct}
	}
	return store.Admission{Kind: store.Direct, Partitioned: true, Err: errNothingAbove}
}

// AdmitQueue passes the message to the interior router, which creates the queue or refuses. The edge's own clients get
// no copies, so nothing needs to be asked first. Without an interior router the message waits and is then refused.
func (u *uplink) AdmitQueue(string) store.Admission {
	switch a := u.above.Load(); {
	case a != nil && !a.resting.Load():
		return store.Admission{Kind: store.Durable, Queue: true}
	case u.alone.long.Load():
		return store.Admission{Kind: store.Reject, Err: errNothingAbove}
	}
	return store.Admission{Kind: store.Wait, Err: errNothingAbove, Timeout: unanswered}
}

// partitionedTimeout is how long a publish to a durable address waits for the interior router to regain its lease.
const partitionedTimeout = 10 * time.Second

// needsInterior reports whether the edge's own clients cannot stand in for the network: the address is or may be
// durable, or its consumers compete at the interior router.
func (u *uplink) needsInterior(address string) bool {
	return u.durable(address) || u.Distribution(address) != store.Multicast || !u.informed.Load() && temporaryNode(address) == ""
}

// durable reports whether the address is known to be durable.
func (u *uplink) durable(address string) bool {
	return u.alone.heard(address).captured || u.state.Durable(address)
}

// CountPartitioned counts a publish that only the edge's own clients receive.
func (u *uplink) CountPartitioned(address string) bool {
	return temporaryNode(address) != "" || u.state.Pass(address)
}

// copies tells whether clients of this node get copies of what others of it publish to an address, that a node above may refuse.
func (u *uplink) copies(address string) bool {
	if temporaryNode(address) != "" || u.Distribution(address) != store.Multicast {
		return false
	}
	u.mu.Lock()
	defer u.mu.Unlock()
	return u.wants[address]
}

// forsaken is what publishers hear whose messages have waited for a node above for too long.
type forsaken struct {
	store.Result
	now bool // it has been long enough: nobody there is to keep them
	// count says that the publisher may still see accepted, if a client of the edge has received the message. It must
	// be counted with Pass first.
	count bool
}

// forsake finds that for an address, of messages that a node above may have got, and of others.
func (u *uplink) forsake(address string, alone bool) (seen, unseen forsaken) {
	kept := u.needsInterior(address)
	seen = forsaken{store.Result{Kind: store.Forwarded, State: amqp.Modified{DeliveryFailed: true}}, alone && !kept, u.Distribution(address) == store.Multicast}
	if u.durable(address) {
		seen.Result, seen.count = store.Result{Kind: store.Unknown}, false
	}
	switch {
	case kept:
		unseen = forsaken{Result: store.Result{Kind: store.Rejected, Err: errNothingAbove}}
	case u.refuses(address):
		unseen = forsaken{Result: store.Result{Kind: store.Rejected, Err: errAlone}, now: alone}
	case temporaryNode(address) != "":
		unseen = forsaken{Result: store.Result{Kind: store.Unmatched}, now: alone}
	default:
		unseen = forsaken{store.Result{Kind: store.Forwarded, State: amqp.Rejected{Error: errNothingAbove}}, alone, true}
	}
	return seen, unseen
}

// unwanted is what publishers hear whose messages a node above gives no credit for.
func (u *uplink) unwanted(address string) store.Result {
	if p := u.policies.Load(); p != nil && (*p).Distribution(address).Anycast() {
		return store.Result{Kind: store.Forwarded, State: amqp.Released{}, Exclusive: true} // as one that comes when nobody is there
	}
	return store.Result{Kind: store.Rejected, Err: errNoRoom}
}

var errNoRoom = &amqp.Error{Condition: amqp.ErrCondResourceLimitExceeded, Description: "not kept: the node above this edge has taken nothing more for the address for a while",
	Info: map[amqp.Symbol]any{"reason": "no-room", "retry-after-ms": uint32(1000)}}

var errNothingAbove = &amqp.Error{Condition: amqp.ErrCondResourceLimitExceeded, Description: "not kept: this edge has no connection to the network",
	Info: map[amqp.Symbol]any{"reason": "no-quorum", "retry-after-ms": uint32(1000)}}

var errInteriorPartitioned = &amqp.Error{Condition: amqp.ErrCondInternalError, Info: errNothingAbove.Info,
	Description: "not stored: the interior router of this edge cannot reach a quorum"}

func (u *uplink) refuses(address string) bool {
	p := u.policies.Load()
	return p != nil && (*p).Refuses(address)
}

// OnAdmissionChange notes what is called when Admit may answer differently.
func (u *uplink) OnAdmissionChange(f func()) {
	u.onChange = f
	u.state.OnChange(f)
}

// Pressure is none: whoever is to be held back above gives this node's links less credit, and answers later.
func (u *uplink) Pressure(string) store.Pressure { return store.Pressure{} }

// OnPressure does nothing.
func (u *uplink) OnPressure(func()) {}

// Unrouted says what the policies do.
func (u *uplink) Unrouted(address string) store.Unrouted {
	if p := u.policies.Load(); p != nil {
		return (*p).Unrouted(address)
	}
	return store.UnroutedAccept
}

// EndToEnd follows the policies. It is also true for addresses whose messages go to one consumer.
func (u *uplink) EndToEnd(address string) bool {
	p := u.policies.Load()
	return p != nil && ((*p).EndToEnd(address) || temporaryNode(address) == "" && (*p).Distribution(address) != store.Multicast)
}

// Distribution says Shared of all that goes to one consumer each: those of the whole network compete for it, and this node's by links of their own.
func (u *uplink) Distribution(address string) store.Distribution {
	if p := u.policies.Load(); p != nil && (*p).Distribution(address) != store.Multicast {
		return store.Queue
	}
	return store.Multicast
}

// Priority is each message's own: the node above knows better.
func (u *uplink) Priority(string) (uint8, bool) { return 0, false }

// Deduplication says what the policies do.
func (u *uplink) Deduplication(address string) store.Deduplication {
	if p := u.policies.Load(); p != nil {
		return (*p).Deduplication(address)
	}
	return store.Deduplication{}
}

// PartitionedFor is never asked: there are no edges below an edge.
func (u *uplink) PartitionedFor() time.Duration { return 0 }

// OnPolicy notes what is called when there are other policies.
func (u *uplink) OnPolicy(f func()) { u.onPolicy = f }

// Policies is nothing: there are no edges below an edge.
func (u *uplink) Policies() []byte { return nil }
