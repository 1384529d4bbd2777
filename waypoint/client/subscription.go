package client

import (
	"sync"
	"sync/atomic"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/store"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/rpc"
)

// Subscription is one link's end of a durable subscription. Its methods may be called on any goroutine, also inside the consumer's; they never
// block and never call the consumer.
type Subscription struct {
	agent    *Client
	req      store.SubscribeRequest
	asked    asked
	consumer store.Consumer

	// Set once when it is opened, before it joins its shard.
	shard   *shard
	link    link
	info    store.SubscriptionInfo
	expires bool // by its terminus: meta must know when the session and the connection of the link are gone, too

	// Guarded by shard.mu.
	isDirty, isReady bool

	mu      sync.Mutex
	phase   phase
	greeted bool // Attached was called

	// What the client allows, in deliveries since the link's beginning: the credit that is left is limit - came.
	limit uint64
	came  uint64 // deliveries that arrived
	begun uint64 // of these, how many the consumer was called for
	drain bool

	waiting []*delivery // arrived, the consumer not called yet
	large   []*fetched  // of which there is more to come
	held    map[uint64]*delivery
	bytes   int64  // payloads in the router's memory
	size    int64  // of a payload, on average
	capped  bool   // the client's credit was not passed on whole, because of them
	freed   uint64 // payloads that have left it
	look    look   // the last

	// In the session with the leader. Numbers are deliveries in this session.
	in        *rpc.Session
	used      uint64
	allowed   uint64 // the limit that was sent
	draining  bool   // ... with drain
	leaveSent bool
	unsent    []*delivery // have an outcome that was not sent in this session

	// parked are the positions, in order, that the client has said to be undeliverable here, and the leader knows: a new leader has to be
	// told. Those that were given up since are among them.
	parked []uint64

	// With an ack-timeout: what the consumer has, in the order in which it got it, with some that is settled.
	handed  []handed
	watcher *time.Timer

	owed  owed
	state subscriptionState // by the shard

	// By meta: what was missed, what of it the subscriber has heard of, and what this link has told.
	missed, heard, said rpc.PartitionLoss
	carriers            map[uint64]rpc.PartitionLoss // by position: deliveries that tell it

	sent     bool // an attach was sent to some leader
	reopened bool // see reopenLocked

	// Until the consumer is called; see claim.
	undecided []uint64
	claimed   int // outcomes that are not committed

	// Of the detach.
	detached bool // the consumer is not called any more
	ending   store.DetachInfo
	done     func(*amqp.Error) // nil when it was called
	timer    *time.Timer       // bounds the wait for the shard: first for the attach, then for the detach
}

// phase is how far a subscription's link is. It only goes forward.
type phase uint8

const (
	opening  phase = iota // meta is being asked
	joining               // the shard is being asked
	attached              // the consumer may be called
	removing              // meta is asked to remove it; what is settled is still sent
	leaving               // what is settled is still sent, and the leader asked when it is committed
	over
)

// owed is what the consumer is to be told, beside the deliveries that wait.
type owed struct {
	attached bool
	settled  []store.Handle
	overdue  []store.Handle
	state    bool
	drained  bool
	more     []func() // to be called: there is more of a large message
	ended    *amqp.Error
}

// delivery is a message that this router holds.
type delivery struct {
	sub *Subscription
	seq uint64
	gap uint64 // version of the gap that came with it
	msg *rpc.Deliver
	// since is when it was kept, by this node's clock, of a message with a time to live; else zero.
	since time.Time
	size  atomic.Int64 // of the payload, while that is in the router's memory
	rest  *fetched     // of a large message, else nil

	// Guarded by sub.mu.
	told    bool // the consumer was called
	claimed bool // it came on an earlier link, and the consumer knows nothing of it
	outcome *rpc.OutcomeItem
}

// deliver takes a delivery from the leader.
func (s *Subscription) deliver(session *rpc.Session, m *rpc.Deliver) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.in != session || s.phase == over {
		return
	}
	s.used++
	if d := s.held[m.Seq]; d != nil && d.msg.Attempts >= m.Attempts {
		s.agent.counters.repeated.Add(1)
		s.shard.markDirty(s) // it took of the leader's credit, and none of the client's
		return
	}
	d := &delivery{sub: s, seq: m.Seq, msg: m}
	if m.AgeMS > 0 {
		d.since = time.Now().Add(-time.Duration(m.AgeMS) * time.Millisecond)
	}
	if m.Gap != nil {
		d.gap = m.Gap.Version
	}
	s.held[m.Seq] = d
	s.unpark(m.Seq)
	if s.phase >= removing {
		s.giveBack(d)
		s.shard.markDirty(s)
		return
	}
	if m.TailSize > 0 {
		d.rest = &fetched{delivery: d, size: m.TailSize}
		s.large = append(s.large, d.rest)
	}
	size := int64(len(m.Payload) + len(m.Annotations))
	d.size.Store(size)
	s.bytes += size
	s.agent.held.take(size)
	s.size += (size - s.size) / 8
	s.came++
	s.waiting = append(s.waiting, d)
	s.shard.markReady(s)
	if s.drain && s.limit <= s.came {
		s.endDrain()
	}
	if s.bytes >= s.agent.cfg.HeldBytes {
		s.shard.markDirty(s) // so that the leader learns that there is no credit
	}
	s.refill()
}

// Release stops counting the payload against the memory budget. It is the store.Delivery.Buffer of the delivery.
func (d *delivery) Release() {
	s := d.sub
	n := d.size.Swap(0)
	if n == 0 {
		return
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.free(n)
}

func (s *Subscription) free(n int64) {
	s.agent.held.give(n)
	s.bytes -= n
	s.freed++
	s.refill()
}

// refill passes on more of the client's credit, when half of what there is room for is used: each single one is not worth a message.
func (s *Subscription) refill() {
	if s.capped && s.phase < removing && s.room() >= 2*(s.allowed-min(s.used, s.allowed)) {
		s.shard.markDirty(s)
	}
}

// room is how many more deliveries fit into the memory that this link may take: at least one while it holds nothing.
func (s *Subscription) room() uint64 {
	cfg := &s.agent.cfg
	switch {
	case s.bytes >= cfg.HeldBytes:
		return 0
	case !s.agent.held.scarce():
		return uint64(max((cfg.HeldBytes-s.bytes)/max(s.size, leastSize), 1))
	case s.bytes > 0:
		return 0
	}
	return 1
}

// firstSize is what payloads are taken to have before any has come, leastSize the least that they are taken to have.
const (
	firstSize = 16 << 10
	leastSize = 64
)

// credit is how many more deliveries the leader may make.
func (s *Subscription) credit() uint64 {
	s.capped = false
	if s.phase >= removing || s.limit <= s.came {
		return 0
	}
	n, room := s.limit-s.came, s.room()
	s.capped = n > room
	return min(n, room)
}

// Credit implements store.Subscription.
func (s *Subscription) Credit(seen uint64, n uint32, drain bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.phase >= removing {
		return
	}
	s.limit = seen + uint64(n)
	s.drain = drain
	s.owed.drained = false
	if drain && s.limit <= s.came {
		// What has arrived uses it up; or there is none.
		s.drain = false
		s.owed.drained = true
	}
	if s.shard != nil && s.phase >= joining {
		s.shard.markReady(s)
		s.shard.markDirty(s)
	} else if drain && s.req.Lookup && s.phase == attached {
		s.agent.begin(s.consumer.Drained) // a lookup has no shard and never delivers
	}
}

// abandonDrain answers a drain while the shard has no leader: no message is available, so the credit is used up.
func (s *Subscription) abandonDrain() {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.drain && s.phase == attached {
		s.limit = s.came
		s.endDrain()
	}
}

// attached takes the leader's answer to an attach: the first one is the consumer's.
func (s *Subscription) attached(st *pb.SubscriptionStatus, known []uint64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	switch s.phase {
	case joining:
		s.phase = attached
		s.state = stateOf(st)
		s.info.Properties = attachProperties(s.info.Name, s.stateNow())
		s.known(known)
		s.greet()
	case attached:
		s.setState(st)
	default:
		return
	}
	s.shard.markReady(s)
}

func (s *Subscription) changed(st *pb.SubscriptionStatus) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.phase != attached {
		return
	}
	s.setState(st)
	s.shard.markReady(s)
}

func (s *Subscription) setState(st *pb.SubscriptionStatus) {
	before := s.state.Limits.AckTimeout()
	s.state = stateOf(st)
	s.owed.state = true
	s.rewatch(before)
}

// drained takes the leader's word that there is nothing more for a limit: so much counts as used.
func (s *Subscription) drained(session *rpc.Session, limit uint64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.in != session || s.phase >= removing {
		return
	}
	idle := s.used < limit
	s.used = max(s.used, limit)
	if s.drain && s.draining && limit == s.allowed && idle {
		s.limit = s.came
		s.endDrain()
		return
	}
	// It was an earlier credit, or a part of what the client allows.
	s.shard.markDirty(s)
}

// endDrain: nothing is left of the client's credit.
func (s *Subscription) endDrain() {
	s.drain, s.draining = false, false
	s.owed.drained = true
	s.shard.markReady(s)
}

// committed takes the leader's word that outcomes are in its state.
func (s *Subscription) committed(items []rpc.DeliveryID) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, i := range items {
		d := s.held[i.Seq]
		if d == nil || d.outcome == nil || d.msg.Attempts != i.Attempts {
			continue
		}
		delete(s.held, i.Seq)
		if d.claimed {
			s.claimed--
			s.greet()
		}
		s.park(d)
		s.carried(d)
		if s.phase == attached && d.told {
			s.owed.settled = append(s.owed.settled, s.handle(d))
		}
	}
	if len(s.owed.settled) > 0 || s.owed.state || s.owed.attached {
		s.shard.markReady(s)
	}
}

func (s *Subscription) handle(d *delivery) store.Handle {
	return store.Handle{Shard: s.shard.id, Seq: d.seq, Count: d.msg.Attempts}
}
