package edge

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/forward"
	"github.com/posthouse/posthouse/router/internal/wire"
	"github.com/posthouse/posthouse/router/store"
)

// subscription is what an edge has of a client's link on a durable subscription, or on an address of which each message goes to one consumer: a link to the node above, in a
// session of its own, that says whose it is. When the connection is lost it is attached to the next one, with what the client has not decided about, and
// what it has decided and is not committed (2.6.13).
type subscription struct {
	uplink   *Uplink
	request  store.SubscribeRequest
	consumer store.Consumer
	since    time.Time

	mu           sync.Mutex
	previous     *subscription      // has the same subscription until it is over; nil: there is none
	conn         *uplinkConn        // that the link is, or will be, on; nil: there is none
	link         *endpoint.Receiver // nil until it is attached
	attached     bool               // the consumer has been told
	resumable    bool               // deliveries go on with another link
	delivered    uint64             // deliveries that the consumer was given
	allowed      uint64             // ... and may be given, in all
	drain        bool
	received     uint64                         // deliveries of this link that were dealt with, be it that they are still coming in
	drainPending bool                           // the drain is over with what has come and is not dealt with
	open         map[store.Handle]*openDelivery // the client has them, or what it has decided is not committed
	refs         map[endpoint.DeliveryRef]store.Handle
	due          map[store.Handle]struct{} // the client has had them on an earlier link, and they are still to go on with this one: that takes credit which is not the client's
	ending       *store.DetachInfo         // the client's link has ended so
	done         func(*amqp.Error)
	ended        time.Time
	parentEnded  store.EndEvent // its session or connection has ended, too, and that is to be told when it is over
	closed       bool
}

// openDelivery is a delivery from the node above.
type openDelivery struct {
	ref     endpoint.DeliveryRef // void while its link is lost
	tag     []byte
	state   amqp.DeliveryState // what the client has decided; nil: nothing yet
	size    int64              // of that, as counted in the node's memory
	claimed bool               // the client had it on an earlier link, and it is still to be given to this one
}

// Subscribe attaches to the node above, now or when there is one.
func (u *Uplink) Subscribe(r store.SubscribeRequest, c store.Consumer) store.Subscription {
	x := &subscription{uplink: u, request: r, consumer: c, since: time.Now(), resumable: !r.Queue, open: map[store.Handle]*openDelivery{}, due: map[store.Handle]struct{}{}, refs: map[endpoint.DeliveryRef]store.Handle{}}
	for i, claim := range r.Unsettled {
		d := &openDelivery{tag: wire.AppendDeliveryTag(nil, claim.Handle, uint64(i)), claimed: claim.State == nil}
		x.forgetLocked(claim.Handle) // it may be named twice
		x.open[claim.Handle] = d
		x.setOutcomeLocked(d, claim.State)
	}
	if before := u.register(x); before != nil {
		before.stolen()
	}
	x.attach()
	return x
}

// outcomeMemoryShare is the part of the node's memory that outcomes may take which the node above has not committed. What comes then says the least that it means.
const outcomeMemoryShare = 32

// setOutcomeLocked notes what the client has decided about a delivery, until that is committed.
func (x *subscription) setOutcomeLocked(d *openDelivery, state amqp.DeliveryState) {
	u := x.uplink
	if u.outcomeBytes.Load() > u.fwd.Budget.Limit()/outcomeMemoryShare {
		state = endpoint.CompactState(state)
	}
	d.state, d.size = state, amqp.StateFootprint(state)
	u.outcomeBytes.Add(d.size)
	u.fwd.Budget.Charge(d.size)
}

// forgetLocked forgets a delivery, if it is there.
func (x *subscription) forgetLocked(h store.Handle) {
	d := x.open[h]
	if d == nil {
		return
	}
	delete(x.open, h)
	if d.size != 0 {
		x.uplink.outcomeBytes.Add(-d.size)
		x.uplink.fwd.Budget.Release(d.size)
	}
}

// attach makes a link to the node above, if there is one.
func (x *subscription) attach() {
	if x.awaitsPrevious() {
		return
	}
	u := x.uplink
	a := u.conn.Load()
	x.mu.Lock()
	defer x.mu.Unlock()
	if a == nil || x.conn == a || x.closed || !a.attaches.tryAcquire(x) {
		return
	}
	s, err := a.conn.Begin()
	if err != nil {
		a.attaches.release(x)
		return
	}
	u.mu.Lock()
	u.links++
	number := u.links
	u.mu.Unlock()
	properties := maps.Clone(x.request.Properties)
	if properties == nil {
		properties = map[amqp.Symbol]any{}
	}
	properties[wire.PropEdgeOwner], properties[wire.PropEdgeContainer], properties[wire.PropEdgeLink] = x.request.Owner, x.request.ContainerID, x.request.LinkName
	attach := amqp.Attach{
		Name: fmt.Sprint(wire.LinkPrefixSubscribe, number), Source: x.request.Source, Target: &amqp.Target{Address: u.local.Node},
		SndSettleMode: amqp.SenderUnsettled, RcvSettleMode: amqp.ReceiverSecond, // so it is known what is committed
		Properties: properties, DesiredCapabilities: x.request.Capabilities,
		MaxMessageSize: min(x.request.MaxMessageSize, u.local.MaxMessageSize()),
	}
	if x.resumable && (len(x.open) > 0 || len(x.request.Unsettled) > 0) {
		attach.Unsettled = x.unsettledLocked(a.conn.MaxAttachSize() - attachOverhead)
	}
	if _, err := s.NewReceiver(attach, 0, x); err != nil {
		a.attaches.release(x)
		s.End(nil)
		return
	}
	x.conn = a
}

// attachOverhead is how many bytes the attach says beside deliveries, at most: of one that does not fit the engine leaves out the properties, which say whose subscription it is.
// A client's own attach, which it repeats, is mostly no larger than 64 KiB.
const attachOverhead = 72 << 10

// unsettledLocked is what the attach says of deliveries, in so many bytes. That is enough for 10,000. Where there are more outcomes have no reasons and annotations, and then the last
// that are undecided are left out: they are taken back from the client, and come again. An incomplete map (2.7.3) would not help: nothing new may come until it is complete, and that is
// when the client has decided.
func (x *subscription) unsettledLocked(most int) []amqp.UnsettledDelivery {
	all, size := make([]amqp.UnsettledDelivery, 0, len(x.open)), 0
	for _, d := range x.open {
		all = append(all, amqp.UnsettledDelivery{Tag: d.tag, State: d.state})
		size += unsettledSize(d.tag, d.state)
	}
	if size <= most {
		return all
	}
	decided, undecided := []store.Handle{}, []store.Handle{}
	for h, d := range x.open {
		if d.state != nil {
			decided = append(decided, h)
		} else {
			undecided = append(undecided, h)
		}
	}
	slices.SortFunc(undecided, func(a, b store.Handle) int { return cmp.Compare(a.Seq, b.Seq) })
	all, size = all[:0], 0
	for _, h := range append(decided, undecided...) {
		d := x.open[h]
		state := d.state
		switch s := state.(type) {
		case amqp.Rejected:
			state = amqp.Rejected{}
		case amqp.Modified:
			state = amqp.Modified{DeliveryFailed: s.DeliveryFailed, UndeliverableHere: s.UndeliverableHere}
		}
		if size += unsettledSize(d.tag, state); size > most {
			break
		}
		all = append(all, amqp.UnsettledDelivery{Tag: d.tag, State: state})
	}
	return all
}

func unsettledSize(tag []byte, state amqp.DeliveryState) int {
	return 2 + len(tag) + len(amqp.AppendState(nil, state))
}

// accepted takes the link into use: it goes on for a client that has one already.
func (x *subscription) accepted(l *endpoint.Receiver) {
	answer := l.Remote()
	x.mu.Lock()
	if x.closed { // it took too long
		x.mu.Unlock()
		x.detachLink(l, store.DetachInfo{Abnormal: true, Event: store.LinkDetach})
		return
	}
	x.link, x.received, x.drainPending = l, 0, false
	clear(x.due)
	var undecided, settled, gone []store.Handle
	still := map[store.Handle]bool{}
	for _, d := range answer.Unsettled {
		if h, ok := wire.ParseDeliveryTag(d.Tag); ok && x.open[h] != nil {
			if still[h] = true; !x.open[h].claimed {
				x.due[h] = struct{}{}
			}
			undecided = append(undecided, h)
		}
	}
	for h, d := range x.open {
		switch {
		case still[h]:
		case d.state != nil:
			settled = append(settled, h) // committed, or too late
			x.forgetLocked(h)
		default:
			gone = append(gone, h)
			x.forgetLocked(h)
		}
	}
	first := !x.attached
	x.attached, x.request.Unsettled = true, nil
	ending := x.ending
	x.mu.Unlock()
	if ending != nil {
		x.detachLink(l, *ending)
		return
	}
	switch {
	case first:
		info := store.SubscriptionInfo{Name: wire.PropertyText(answer.Properties[wire.PropSubscription]), Properties: answer.Properties, Undecided: undecided}
		if answer.Source != nil {
			info.Source = *answer.Source
			if x.resumable {
				x.uplink.state.SetDurable(info.Source.Address, true)
			}
		}
		x.consumer.Attached(info)
	case len(gone) > 0:
		x.consumer.Overdue(gone)
	}
	if len(settled) > 0 {
		x.consumer.Settled(settled)
	}
	x.mu.Lock()
	defer x.mu.Unlock()
	x.creditLocked()
}

// Credit says how much more the client takes.
func (x *subscription) Credit(seen uint64, n uint32, drain bool) {
	defer x.uplink.anycast.wake()
	x.mu.Lock()
	defer x.mu.Unlock()
	x.allowed, x.drain = seen+uint64(n), drain
	x.creditLocked()
}

func (x *subscription) creditLocked() {
	if x.attached && x.link == nil && x.drain { // there is none to be had
		x.allowed, x.drain = x.delivered, false
		go x.consumer.Drained()
	}
	if x.link == nil || !x.attached {
		return
	}
	credit := int64(len(x.due))
	if x.allowed > x.delivered {
		credit += int64(x.allowed - x.delivered)
	}
	// What has come and is not dealt with has used some of it, and what is still coming in will: the link's credit counts from the last that is in.
	ahead := int64(x.link.Deliveries()) - int64(x.received)
	x.link.SetCredit(uint32(max(credit-ahead, 0)), nil)
	switch {
	case !x.drain || x.link.Drain(nil):
	case ahead > 0:
		x.drainPending = true
	default:
		go x.consumer.Drained() // it has none there
	}
}

// drained: what the client has not used of its credit is gone.
func (x *subscription) drained() {
	x.mu.Lock()
	x.allowed, x.drain = x.delivered, false
	if len(x.due) > 0 {
		x.creditLocked()
	}
	x.mu.Unlock()
	x.consumer.Drained()
}

// deliver gives a message to the client.
func (x *subscription) deliver(d *endpoint.Delivery) {
	m := store.Delivery{Payload: d.Message.Bytes(), Encoded: true, Format: d.Format}
	if d.Stream != nil {
		tap := d.Stream.Tap(int64(len(m.Payload)), forward.StreamBuffer)
		if tap == nil {
			return // it is aborted, and takes none of the client's credit
		}
		m.Tail = streamTail{tap}
	}
	x.mu.Lock()
	if x.closed || x.ending != nil {
		x.mu.Unlock()
		m.Discard()
		return // the detach that is on its way gives it back
	}
	if d.Stream != nil {
		d.Stream.SetData(d.Ref)
	}
	x.received++
	x.delivered++
	h, ok := wire.ParseDeliveryTag(d.Tag)
	if !ok || !x.resumable {
		h = store.Handle{Shard: noShard, Seq: x.delivered}
	}
	if !d.Settled {
		if before := x.open[h]; before != nil {
			delete(x.refs, before.ref)
			x.forgetLocked(h)
		}
		x.open[h] = &openDelivery{ref: d.Ref, tag: append([]byte(nil), d.Tag...)}
		x.refs[d.Ref] = h
	}
	drained := x.drainPending && x.received >= x.link.Deliveries()
	x.drainPending = x.drainPending && !drained
	x.mu.Unlock()
	m.Handle, m.Buffer = h, d.Message.Retain()
	if x.request.Source != nil {
		m.Address = x.request.Source.Address
	}
	x.consumer.Deliver(m)
	if drained {
		x.drained()
	}
}

// noShard is that of messages which are in none.
const noShard = 1<<32 - 1

// streamTail is the rest of a large message that still comes in.
type streamTail struct{ *endpoint.Tap }

// Written does nothing: the bytes are counted where they came in.
func (streamTail) Written(int) {}

// aborted: the rest of a large message won't come. given: the client was given its beginning.
func (x *subscription) aborted(ref endpoint.DeliveryRef, given bool) {
	x.mu.Lock()
	defer x.mu.Unlock()
	if given {
		x.received--
	}
	if h, ok := x.refs[ref]; ok {
		delete(x.refs, ref)
		x.forgetLocked(h)
	}
	x.creditLocked()
}

// resumed: a delivery goes on that the client has had before.
func (x *subscription) resumed(d *endpoint.Delivery) {
	h, ok := wire.ParseDeliveryTag(d.Tag)
	x.mu.Lock()
	o := x.open[h]
	delete(x.due, h)
	if !ok || o == nil || d.Settled || d.Aborted {
		x.forgetLocked(h)
		link := x.link
		x.mu.Unlock()
		switch {
		case o != nil && o.state != nil:
			x.consumer.Settled([]store.Handle{h}) // it was decided too late, and who settles second waits for an answer
		case o != nil:
			x.consumer.Overdue([]store.Handle{h})
		case link != nil:
			link.Settle(d.Ref, nil, nil) // as the client has done meanwhile, without a word on how
		}
		return
	}
	o.ref = d.Ref
	x.refs[d.Ref] = h
	claimed, link := o.claimed, x.link
	o.claimed = false
	if claimed {
		x.delivered++
	}
	state := o.state
	x.mu.Unlock()
	if claimed {
		x.consumer.Deliver(store.Delivery{Handle: h, Buffer: noBuffer{}, Encoded: true})
	}
	if state != nil && link != nil {
		link.Settle(d.Ref, state, nil) // it was decided while there was no link
	}
}

type noBuffer struct{}

func (noBuffer) Release() {}

// Outcome hands on what the client made of a delivery. What has no link now goes with the next one.
func (x *subscription) Outcome(h store.Handle, state amqp.DeliveryState) {
	x.uplink.anycast.outcome(x, h, state)
	x.mu.Lock()
	defer x.mu.Unlock()
	if x.closed {
		return
	}
	d := x.open[h]
	if d == nil && state != nil {
		go x.consumer.Settled([]store.Handle{h}) // it is too late, and who settles second waits for an answer
	}
	if d == nil || d.state != nil {
		return
	}
	if x.setOutcomeLocked(d, state); state == nil {
		x.forgetLocked(h) // it is settled at once, without a word on how: the default is known above
		delete(x.refs, d.ref)
	}
	if x.link != nil {
		x.link.Settle(d.ref, state, nil)
	}
}

// Oversized leaves the message to other links. The interior router normally does that itself: it knows the limit.
func (x *subscription) Oversized(h store.Handle, _, _ uint64) {
	x.Outcome(h, amqp.Modified{UndeliverableHere: true})
}

// settled: what the client has decided is committed; or, if it has not, the delivery is taken back.
func (x *subscription) settled(ref endpoint.DeliveryRef) {
	x.mu.Lock()
	h, ok := x.refs[ref]
	delete(x.refs, ref)
	d := x.open[h]
	if !ok || d == nil || d.ref != ref {
		x.mu.Unlock()
		return
	}
	x.forgetLocked(h)
	x.mu.Unlock()
	if d.state != nil {
		x.consumer.Settled([]store.Handle{h})
	} else {
		x.consumer.Overdue([]store.Handle{h})
	}
}
