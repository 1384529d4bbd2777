package router

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/store"
)

// upSubscription is what an edge has of a client's link on a durable subscription, or on an address of which each message goes to one consumer: a link to the node above, in a
// session of its own, that says whose it is. When the connection is lost it is attached to the next one, with what the client has not decided about, and
// what it has decided and is not committed (2.6.13).
type upSubscription struct {
	uplink   *uplink
	request  store.SubscribeRequest
	consumer store.Consumer
	since    time.Time

	mu        sync.Mutex
	before    *upSubscription    // has the same subscription until it is over; nil: there is none
	above     *ascent            // that the link is, or will be, on; nil: there is none
	link      *endpoint.Receiver // nil until it is attached
	attached  bool               // the consumer has been told
	lasting   bool               // deliveries go on with another link
	delivered uint64             // deliveries that the consumer was given
	allowed   uint64             // ... and may be given, in all
	drain     bool
	came      uint64                       // deliveries of this link that were dealt with, be it that they are still coming in
	behind    bool                         // the drain is over with what has come and is not dealt with
	open      map[store.Handle]*upDelivery // the client has them, or what it has decided is not committed
	refs      map[endpoint.DeliveryRef]store.Handle
	due       map[store.Handle]struct{} // the client has had them on an earlier link, and they are still to go on with this one: that takes credit which is not the client's
	ending    *store.DetachInfo         // the client's link has ended so
	done      func(*amqp.Error)
	ended     time.Time
	later     store.EndEvent // its session or connection has ended, too, and that is to be told when it is over
	over      bool
}

// upDelivery is a delivery from the node above.
type upDelivery struct {
	ref     endpoint.DeliveryRef // void while its link is lost
	tag     []byte
	state   amqp.DeliveryState // what the client has decided; nil: nothing yet
	size    int64              // of that, as counted in the node's memory
	claimed bool               // the client had it on an earlier link, and it is still to be given to this one
}

// Subscribe attaches to the node above, now or when there is one.
func (u *uplink) Subscribe(r store.SubscribeRequest, c store.Consumer) store.Subscription {
	x := &upSubscription{uplink: u, request: r, consumer: c, since: time.Now(), lasting: !r.Queue, open: map[store.Handle]*upDelivery{}, due: map[store.Handle]struct{}{}, refs: map[endpoint.DeliveryRef]store.Handle{}}
	for i, claim := range r.Unsettled {
		d := &upDelivery{tag: appendTag(nil, claim.Handle, uint64(i)), claimed: claim.State == nil}
		x.forgetLocked(claim.Handle) // it may be named twice
		x.open[claim.Handle] = d
		x.decideLocked(d, claim.State)
	}
	if before := u.hold(x); before != nil {
		before.stolen()
	}
	x.ascend()
	return x
}

// saidShare is the part of the node's memory that outcomes may take which the node above has not committed. What comes then says the least that it means.
const saidShare = 32

// decideLocked notes what the client has decided about a delivery, until that is committed.
func (x *upSubscription) decideLocked(d *upDelivery, state amqp.DeliveryState) {
	u := x.uplink
	if u.said.Load() > u.router.budget.Limit()/saidShare {
		state = endpoint.CompactState(state)
	}
	d.state, d.size = state, amqp.StateFootprint(state)
	u.said.Add(d.size)
	u.router.budget.Charge(d.size)
}

// forgetLocked forgets a delivery, if it is there.
func (x *upSubscription) forgetLocked(h store.Handle) {
	d := x.open[h]
	if d == nil {
		return
	}
	delete(x.open, h)
	if d.size != 0 {
		x.uplink.said.Add(-d.size)
		x.uplink.router.budget.Release(d.size)
	}
}

// ascend makes a link to the node above, if there is one.
func (x *upSubscription) ascend() {
	if x.waits() {
		return
	}
	u := x.uplink
	a := u.above.Load()
	x.mu.Lock()
	defer x.mu.Unlock()
	if a == nil || x.above == a || x.over || !a.asking.may(x) {
		return
	}
	s, err := a.conn.Begin()
	if err != nil {
		a.asking.answered(x)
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
	properties[propEdgeOwner], properties[propEdgeContainer], properties[propEdgeLink] = x.request.Owner, x.request.ContainerID, x.request.LinkName
	attach := amqp.Attach{
		Name: fmt.Sprint(linkSubscribe, number), Source: x.request.Source, Target: &amqp.Target{Address: u.router.cfg.Node},
		SndSettleMode: amqp.SenderUnsettled, RcvSettleMode: amqp.ReceiverSecond, // so it is known what is committed
		Properties: properties, DesiredCapabilities: x.request.Capabilities,
		MaxMessageSize: min(x.request.MaxMessageSize, u.router.nodes.maxMessage()),
	}
	if x.lasting && (len(x.open) > 0 || len(x.request.Unsettled) > 0) {
		attach.Unsettled = x.unsettledLocked(a.conn.MaxAttachSize() - restOfAttach)
	}
	if _, err := s.NewReceiver(attach, 0, x); err != nil {
		a.asking.answered(x)
		s.End(nil)
		return
	}
	x.above = a
}

// restOfAttach is how many bytes the attach says beside deliveries, at most: of one that does not fit the engine leaves out the properties, which say whose subscription it is.
// A client's own attach, which it repeats, is mostly no larger than 64 KiB.
const restOfAttach = 72 << 10

// unsettledLocked is what the attach says of deliveries, in so many bytes. That is enough for 10,000. Where there are more outcomes have no reasons and annotations, and then the last
// that are undecided are left out: they are taken back from the client, and come again. An incomplete map (2.7.3) would not help: nothing new may come until it is complete, and that is
// when the client has decided.
func (x *upSubscription) unsettledLocked(most int) []amqp.UnsettledDelivery {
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
func (x *upSubscription) accepted(l *endpoint.Receiver) {
	answer := l.Remote()
	x.mu.Lock()
	if x.over { // it took too long
		x.mu.Unlock()
		x.leave(l, store.DetachInfo{Abnormal: true, Event: store.LinkDetach})
		return
	}
	x.link, x.came, x.behind = l, 0, false
	clear(x.due)
	var undecided, settled, gone []store.Handle
	still := map[store.Handle]bool{}
	for _, d := range answer.Unsettled {
		if h, ok := parseTag(d.Tag); ok && x.open[h] != nil {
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
		x.leave(l, *ending)
		return
	}
	switch {
	case first:
		info := store.SubscriptionInfo{Name: propertyText(answer.Properties[PropSubscription]), Properties: answer.Properties, Undecided: undecided}
		if answer.Source != nil {
			info.Source = *answer.Source
			if x.lasting {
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
func (x *upSubscription) Credit(seen uint64, n uint32, drain bool) {
	defer x.uplink.anycast.wake()
	x.mu.Lock()
	defer x.mu.Unlock()
	x.allowed, x.drain = seen+uint64(n), drain
	x.creditLocked()
}

func (x *upSubscription) creditLocked() {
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
	ahead := int64(x.link.Deliveries()) - int64(x.came)
	x.link.SetCredit(uint32(max(credit-ahead, 0)), nil)
	switch {
	case !x.drain || x.link.Drain(nil):
	case ahead > 0:
		x.behind = true
	default:
		go x.consumer.Drained() // it has none there
	}
}

// drained: what the client has not used of its credit is gone.
func (x *upSubscription) drained() {
	x.mu.Lock()
	x.allowed, x.drain = x.delivered, false
	if len(x.due) > 0 {
		x.creditLocked()
	}
	x.mu.Unlock()
	x.consumer.Drained()
}

// deliver gives a message to the client.
func (x *upSubscription) deliver(d *endpoint.Delivery) {
	m := store.Delivery{Payload: d.Message.Bytes(), Encoded: true, Format: d.Format}
	if d.Stream != nil {
		tap := d.Stream.Tap(int64(len(m.Payload)), streamAhead)
		if tap == nil {
			return // it is aborted, and takes none of the client's credit
		}
		m.Tail = tapped{tap}
	}
	x.mu.Lock()
	if x.over || x.ending != nil {
		x.mu.Unlock()
		m.Discard()
		return // the detach that is on its way gives it back
	}
	if d.Stream != nil {
		d.Stream.SetData(d.Ref)
	}
	x.came++
	x.delivered++
	h, ok := parseTag(d.Tag)
	if !ok || !x.lasting {
		h = store.Handle{Shard: noShard, Seq: x.delivered}
	}
	if !d.Settled {
		if before := x.open[h]; before != nil {
			delete(x.refs, before.ref)
			x.forgetLocked(h)
		}
		x.open[h] = &upDelivery{ref: d.Ref, tag: append([]byte(nil), d.Tag...)}
		x.refs[d.Ref] = h
	}
	drained := x.behind && x.came >= x.link.Deliveries()
	x.behind = x.behind && !drained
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

// tapped is the rest of a large message that still comes in.
type tapped struct{ *endpoint.Tap }

// Written does nothing: the bytes are counted where they came in.
func (tapped) Written(int) {}

// aborted: the rest of a large message won't come. given: the client was given its beginning.
func (x *upSubscription) aborted(ref endpoint.DeliveryRef, given bool) {
	x.mu.Lock()
	defer x.mu.Unlock()
	if given {
		x.came--
	}
	if h, ok := x.refs[ref]; ok {
		delete(x.refs, ref)
		x.forgetLocked(h)
	}
	x.creditLocked()
}

// resumed: a delivery goes on that the client has had before.
func (x *upSubscription) resumed(d *endpoint.Delivery) {
	h, ok := parseTag(d.Tag)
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
		x.consumer.Deliver(store.Delivery{Handle: h, Buffer: nothingLent{}, Encoded: true})
	}
	if state != nil && link != nil {
		link.Settle(d.Ref, state, nil) // it was decided while there was no link
	}
}

type nothingLent struct{}

func (nothingLent) Release() {}

// Outcome hands on what the client made of a delivery. What has no link now goes with the next one.
func (x *upSubscription) Outcome(h store.Handle, state amqp.DeliveryState) {
	x.uplink.anycast.outcome(x, h, state)
	x.mu.Lock()
	defer x.mu.Unlock()
	if x.over {
		return
	}
	d := x.open[h]
	if d == nil && state != nil {
		go x.consumer.Settled([]store.Handle{h}) // it is too late, and who settles second waits for an answer
	}
	if d == nil || d.state != nil {
		return
	}
	if x.decideLocked(d, state); state == nil {
		x.forgetLocked(h) // it is settled at once, without a word on how: the default is known above
		delete(x.refs, d.ref)
	}
	if x.link != nil {
		x.link.Settle(d.ref, state, nil)
	}
}

// Oversized leaves the message to other links. The interior router normally does that itself: it knows the limit.
func (x *upSubscription) Oversized(h store.Handle, _, _ uint64) {
	x.Outcome(h, amqp.Modified{UndeliverableHere: true})
}

// settled: what the client has decided is committed; or, if it has not, the delivery is taken back.
func (x *upSubscription) settled(ref endpoint.DeliveryRef) {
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
