package delivery

import (
	"hash/fnv"
	"sync"
	"sync/atomic"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/account"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/content"
	"github.com/posthouse/posthouse/router/internal/wire"
)

// Delivery is one message, or a bundle of small messages, between an Origin (the sender) and any number of receivers. Each
// receiver gets a copy.
//
// The distributor is the goroutine that makes the copies. Normally that is the goroutine that read the message, unless the
// message had to wait for the store to admit it, for a commit, or for a delivery delay.
//
// A Delivery counts parts and references. A part is unfinished work that can affect the outcome, such as a write to the store or
// a copy that awaits its receiver's answer (see the type outcome). A reference keeps Content in memory. The counts are separate
// so that Content can be freed once all copies are sent. A subscriber that never settles then keeps only this struct in memory.
type Delivery struct {
	// The distributor writes these fields before making the first copy. Afterward they are read without a lock.
	Envelope
	Content  content.Message // valid only while holding a reference
	stream   *stream         // set if the message is forwarded while still arriving
	balancer Balancer        // set for an anycast message (to a balanced or closest address)

	// One lock guards all these fields, because one event can change several: it can return the publisher's credit (pacing),
	// decide the outcome and clear the source.
	mu      sync.Mutex
	source  source
	refs    references
	outcome outcome
	pacing  pacing
	copies  sentCopies

	pins atomic.Int32 // holds that prevent the reuse of this struct (reuse.go)

	// These fields belong to the balancer, and are guarded by the balancer's lock.
	Tentative bool   // the copy is at another router, which may send the copy back
	Seq       uint64 // the order of arrival at the balancer
}

// Envelope is what receivers need to know about a message besides its bytes.
type Envelope struct {
	Address string // valid only while holding a reference
	User    UserID
	// Conn identifies the publisher's connection to this router, so that a no-local subscriber can skip the messages of its own
	// connection. Conn is 0 for a copy from another router.
	Conn uint64
	// Publisher distinguishes the clients of one user, and need not be unique. Links between routers keep copies in order if they
	// have the same Address, User, Publisher and Priority.
	Publisher uint32
	Priority  endpoint.Priority
	CallPart  CallPart
	BundleLen uint8 // the number of messages in a bundle (bundle.go); 0 for a single message

	// Presettled means that the original publisher sent the message settled. A copy between routers may still travel unsettled.
	Presettled bool
	// OnEnqueue means that the message is accepted as soon as a copy is queued for a subscriber, whatever the subscriber answers
	// (pacing.go).
	OnEnqueue bool
	ToQueue   bool // the address is a queue, so only wildcard subscribers get copies
	Marker    bool // not a message, but a probe that shows when a path has drained (NewMarker)
}

// UserID identifies a publisher's user. It is a hash, so that copies between routers do not reveal user names.
type UserID uint64

// NoUser is the UserID of a publisher without a login.
const NoUser UserID = 0

// IDOf returns the ID of a user, which is the same at every router.
func IDOf(user string) UserID {
	if !account.IsUser(user) {
		return NoUser
	}
	h := fnv.New64a()
	h.Write([]byte(user))
	return UserID(h.Sum64())
}

// Origin is the sender of a delivery.
type Origin interface {
	// Settle reports a result. Any number of results with Result.Interim are followed by exactly one final result. The caller may
	// hold the lock of a receiver.
	Settle(Result, *endpoint.Batch)
}

// Payer is an Origin that is charged for memory while its message waits for the consumers of an anycast address.
type Payer interface {
	// CheckBacklog returns a rejection if there is no memory for the message to wait, and otherwise nil.
	CheckBacklog() *amqp.Error
	// EnterBacklog charges for the message's memory, and returns a function that releases the charge. The caller must hold a
	// reference until that function has returned.
	EnterBacklog() (leave func())
}

// Receiver is a client or another router to which copies are sent.
type Receiver interface {
	// TrySend sends a copy of d if the link is ready, and never buffers the copy. The caller must have added a part for the copy.
	// unsettled reports that an outcome will follow.
	TrySend(d *Delivery, b *endpoint.Batch) (sent, unsettled bool)
	// Revoked reports that an unsettled copy gets no outcome, because the publisher has settled the message. The caller holds no
	// lock.
	Revoked(*endpoint.Batch)
}

// Balancer chooses the single receiver of an anycast message, and tracks the copy. Callers hold no lock.
type Balancer interface {
	// IsTentative reports whether d is at another router that may send d back.
	IsTentative(d *Delivery) bool
	// Placed reports that another router has given d to a consumer, and so will not send d back.
	Placed(router Receiver, d *Delivery, b *endpoint.Batch)
	// TakeBack requeues d after no consumer at another router took the copy. It returns false if the copy must be finished
	// instead.
	TakeBack(router Receiver, d *Delivery) bool
	// Finished reports that the copy of d has its outcome.
	Finished(to Receiver, d *Delivery, b *endpoint.Batch)
}

// source holds what is needed to answer the sender of a delivery. A receiver that never settles can keep a Delivery alive
// indefinitely, and must not keep the sender's connection in memory too (guarantee G15, isolation between clients). So the fields
// that refer to that connection are cleared when the final result is reported.
type source struct {
	origin Origin               // nil if nothing is left to report
	ref    endpoint.DeliveryRef // invalid if settled
	index  *Index               // the incoming link's Index, while that holds the delivery
	shared bool                 // Delivery.Origin has returned origin, which therefore must not be reused (Result.OriginShared)

	// These fields do not change after the first copy, and need no lock.
	settled    bool // the sender waits for no outcome
	fromRouter bool
}

// New returns the delivery of a message that a client or an edge has published. The delivery starts with one part and one
// reference, both of which the caller ends with Distributed or Refuse.
func New(from Origin, in *endpoint.Delivery) *Delivery {
	d := deliveryPool.Get().(*Delivery)
	d.source = source{origin: from, ref: in.Ref, settled: in.Settled}
	d.Presettled = in.Settled
	d.Content = content.New(in.Message.Retain(), in.Format)
	d.refs.count = 1
	d.outcome.pending = 1
	if in.Stream != nil {
		d.startStream(in.Stream)
	}
	return d
}

// NewFromRouter is like New for a copy from another router.
func NewFromRouter(from Origin, in *endpoint.Delivery) *Delivery {
	d := New(from, in)
	d.source.fromRouter = true
	return d
}

// NewLocal is like New for a message that has no link. It takes ownership of message. from is nil if nobody waits for the
// outcome.
func NewLocal(from Origin, envelope Envelope, message content.Message) *Delivery {
	return &Delivery{
		Envelope: envelope, Content: message,
		source:  source{origin: from, settled: from == nil},
		refs:    references{count: 1},
		outcome: outcome{pending: 1},
	}
}

// NewMarker returns a flush marker, which is a copy without an address. The destination settles the marker after all earlier
// copies, so the marker's result shows that the earlier copies on the same path have arrived or are lost.
func NewMarker(from Origin, priority endpoint.Priority) *Delivery {
	empty := amqp.Message{Data: [][]byte{nil}}
	message := content.New(endpoint.NewMessage(empty.Append(nil), nil), wire.FormatAMQP)
	message.KeepUnchanged()
	return NewLocal(from, Envelope{Marker: true, Priority: priority}, message)
}

// Scan parses and validates the sections before the body, stores them in s, and prepares the content for its receivers.
func (d *Delivery) Scan(s *amqp.Sections) error {
	if err := d.Content.Scan(s); err != nil {
		return err
	}
	part := CallPartOf(s)
	if err := d.Content.StripAnnotations(s); err != nil {
		return err
	}
	d.CallPart = part // set last, because a malformed request must not count as a call
	return nil
}

// ErrMalformed returns the rejection of a message that cannot be decoded.
func ErrMalformed(err error) *amqp.Error {
	return amqp.Errorf(amqp.ErrCondDecodeError, "malformed message: %v", err)
}

// Origin returns the sender, or nil if the final result has been reported.
func (d *Delivery) Origin() Origin {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.source.shared = true
	return d.source.origin
}

// IsSettled reports whether the sender waits for no outcome.
func (d *Delivery) IsSettled() bool { return d.source.settled }

// Presettle makes d count as settled, because the sender already has an outcome. For example, a message in a transaction gets its
// outcome on arrival, but is distributed only at the commit. Only the goroutine that read the message may call Presettle, before
// passing the message on. The Origin still gets a result.
func (d *Delivery) Presettle() {
	d.source.settled = true
	d.source.ref = endpoint.DeliveryRef{}
}

// Assign makes x responsible for the single copy of d, and adds a part for that copy.
func (d *Delivery) Assign(x Balancer) {
	d.Pin() // the balancer may keep a pointer to d, so d must not be reused
	d.mu.Lock()
	defer d.mu.Unlock()
	d.balancer = x
	d.outcome.pending++
	// The publisher of an anycast message gets the consumer's outcome. So turn off both accepting on enqueue and pacing.
	d.OnEnqueue = false
	d.pacing.on.Store(false)
	d.pacing.pacer = nil
}

// Balancer returns the argument of Assign, or nil.
func (d *Delivery) Balancer() Balancer { return d.balancer }
