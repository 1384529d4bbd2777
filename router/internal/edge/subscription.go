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

// subscription proxies a client's receiver on a durable subscription, a queue or an anycast address. It has its own
// link and session to the interior router. After a failover it attaches again, and lists the deliveries that are
// undecided or whose outcome is not committed (2.6.13).
type subscription struct {
	uplink    *Uplink
	request   store.SubscribeRequest
	consumer  store.Consumer
	since     time.Time
	unwritten unwritten

	mu           sync.Mutex
	previous     *subscription      // an earlier link on the same subscription that must end first; may be nil
	conn         *uplinkConn        // the connection of the link, attached or not; may be nil
	link         *endpoint.Receiver // nil until attached
	attached     bool               // consumer.Attached has been called
	resumable    bool               // deliveries survive the loss of the link
	delivered    uint64             // deliveries given to the consumer
	allowed      uint64             // the value that delivered may reach with the client's credit
	drain        bool
	received     uint64                         // deliveries processed on this link, including any still arriving
	drainPending bool                           // the drain completes once the arrived deliveries are processed
	open         map[store.Handle]*openDelivery // undecided, or with an uncommitted outcome
	refs         map[endpoint.DeliveryRef]store.Handle
	due          map[store.Handle]struct{} // yet to be resumed on this link; they need credit in addition to the client's
	ending       *store.DetachInfo         // set once the client's link has ended
	done         func(*amqp.Error)
	endedAt      time.Time
	parentEnded  store.EndEvent // to be reported after the link has been detached
	closed       bool
}

// openDelivery is an unsettled delivery from the interior router.
type openDelivery struct {
	ref     endpoint.DeliveryRef // invalid while there is no link
	tag     []byte
	state   amqp.DeliveryState // the client's outcome; nil while undecided
	size    int64              // bytes charged for state
	claimed bool               // the client listed it in its attach, and it is yet to be resumed there
}

// Subscribe implements store.Store. It attaches to the interior router now, or when there is one.
func (u *Uplink) Subscribe(r store.SubscribeRequest, c store.Consumer) store.Subscription {
	x := &subscription{uplink: u, request: r, consumer: c, since: time.Now(), resumable: !r.Competes(),
		open: map[store.Handle]*openDelivery{}, due: map[store.Handle]struct{}{}, refs: map[endpoint.DeliveryRef]store.Handle{}}
	x.unwritten.init(u, r.Memory)
	for i, claim := range r.Unsettled {
		d := &openDelivery{tag: wire.AppendDeliveryTag(nil, claim.Handle, uint64(i)), claimed: claim.State == nil}
		x.forgetLocked(claim.Handle) // the client may list it twice
		x.open[claim.Handle] = d
		x.setOutcomeLocked(d, claim.State)
	}
	if before := u.register(x); before != nil {
		before.stolen()
	}
	x.attach()
	return x
}

// outcomeMemoryShare divides the memory budget to bound uncommitted outcomes. Beyond that, outcomes lose their error
// details and annotations.
const outcomeMemoryShare = 32

// setOutcomeLocked stores the client's outcome until it is committed.
func (sub *subscription) setOutcomeLocked(d *openDelivery, state amqp.DeliveryState) {
	u := sub.uplink
	if u.outcomeBytes.Load() > u.fwd.Budget.Limit()/outcomeMemoryShare {
		state = endpoint.CompactState(state)
	}
	d.state, d.size = state, amqp.StateFootprint(state)
	u.outcomeBytes.Add(d.size)
	u.fwd.Budget.Charge(d.size)
}

// forgetLocked removes a delivery, if it is open.
func (sub *subscription) forgetLocked(h store.Handle) {
	d := sub.open[h]
	if d == nil {
		return
	}
	delete(sub.open, h)
	if d.size != 0 {
		sub.uplink.outcomeBytes.Add(-d.size)
		sub.uplink.fwd.Budget.Release(d.size)
	}
}

// attach implements uplinkUser.
func (sub *subscription) attach() {
	if sub.awaitsPrevious() {
		return
	}
	u := sub.uplink
	a := u.conn.Load()
	sub.mu.Lock()
	defer sub.mu.Unlock()
	if a == nil || sub.conn == a || sub.closed || !a.attaches.tryAcquire(sub) {
		return
	}
	s, err := a.conn.Begin()
	if err != nil {
		a.attaches.release(sub)
		return
	}
	u.mu.Lock()
	u.links++
	number := u.links
	u.mu.Unlock()
	properties := maps.Clone(sub.request.Properties)
	if properties == nil {
		properties = map[amqp.Symbol]any{}
	}
	properties[wire.PropEdgeOwner], properties[wire.PropEdgeContainer],
		properties[wire.PropEdgeLink] = sub.request.Owner, sub.request.ContainerID, sub.request.LinkName
	properties[wire.PropEdgeReattach] = sub.attached
	attach := amqp.Attach{
		Name: fmt.Sprint(wire.LinkPrefixSubscribe, number), Source: sub.request.Source, Target: &amqp.Target{Address: u.local.Node},
		SndSettleMode: amqp.SenderUnsettled, RcvSettleMode: amqp.ReceiverSecond, // settlement then confirms the commit
		Properties: properties, DesiredCapabilities: sub.request.Capabilities,
		MaxMessageSize: min(sub.request.MaxMessageSize, u.local.MaxMessageSize()),
	}
	if sub.resumable && (len(sub.open) > 0 || len(sub.request.Unsettled) > 0) {
		attach.Unsettled = sub.unsettledLocked(a.conn.MaxAttachSize() - attachOverhead)
	}
	if _, err := s.NewReceiver(attach, 0, sub); err != nil {
		a.attaches.release(sub)
		s.End(nil)
		return
	}
	sub.conn = a
}

// attachOverhead is the space in an attach for everything but the unsettled map. The client's own attach, which it
// repeats, is normally below 64 KiB. If an attach is too large, package endpoint omits its properties, which identify
// the subscriber.
const attachOverhead = 72 << 10

// unsettledLocked returns the unsettled map in at most limit bytes, normally enough for 10,000 deliveries. If it does
// not fit, the outcomes lose their details, and then the newest undecided deliveries are left out. Those are revoked
// from the client and delivered again. An incomplete map (2.7.3) would not help, because no new delivery may be sent
// until the client has settled enough to complete it.
func (sub *subscription) unsettledLocked(limit int) []amqp.UnsettledDelivery {
	all, size := make([]amqp.UnsettledDelivery, 0, len(sub.open)), 0
	for _, d := range sub.open {
		all = append(all, amqp.UnsettledDelivery{Tag: d.tag, State: d.state})
		size += unsettledSize(d.tag, d.state)
	}
	if size <= limit {
		return all
	}
	decided, undecided := []store.Handle{}, []store.Handle{}
	for h, d := range sub.open {
		if d.state != nil {
			decided = append(decided, h)
		} else {
			undecided = append(undecided, h)
		}
	}
	slices.SortFunc(undecided, func(a, b store.Handle) int { return cmp.Compare(a.Seq, b.Seq) })
	all, size = all[:0], 0
	for _, h := range append(decided, undecided...) {
		d := sub.open[h]
		state := d.state
		switch s := state.(type) {
		case amqp.Rejected:
			state = amqp.Rejected{}
		case amqp.Modified:
			state = amqp.Modified{DeliveryFailed: s.DeliveryFailed, UndeliverableHere: s.UndeliverableHere}
		}
		if size += unsettledSize(d.tag, state); size > limit {
			break
		}
		all = append(all, amqp.UnsettledDelivery{Tag: d.tag, State: state})
	}
	return all
}

func unsettledSize(tag []byte, state amqp.DeliveryState) int {
	return 2 + len(tag) + len(amqp.AppendState(nil, state))
}

// propBacklog is the size of the backlog in the attach response.
const propBacklog amqp.Symbol = "posthouse:backlog-messages"

// accepted handles the attach response. It answers the client's attach, or reconciles the open deliveries after a
// failover.
func (sub *subscription) accepted(l *endpoint.Receiver) {
	response := l.Remote()
	sub.mu.Lock()
	if sub.closed { // the attach has timed out
		sub.mu.Unlock()
		sub.detachLink(l, store.DetachInfo{Abnormal: true, Event: store.LinkDetach})
		return
	}
	sub.link, sub.received, sub.drainPending = l, 0, false
	clear(sub.due)
	var undecided, settled, gone []store.Handle
	resumed := map[store.Handle]bool{}
	for _, d := range response.Unsettled {
		if h, ok := wire.ParseDeliveryTag(d.Tag); ok && sub.open[h] != nil {
			if resumed[h] = true; !sub.open[h].claimed {
				sub.due[h] = struct{}{}
			}
			undecided = append(undecided, h)
		}
	}
	for h, d := range sub.open {
		switch {
		case resumed[h]:
		case d.state != nil:
			settled = append(settled, h) // committed, or too late to matter
			sub.forgetLocked(h)
		default:
			gone = append(gone, h)
			sub.forgetLocked(h)
		}
	}
	first := !sub.attached
	sub.attached, sub.request.Unsettled = true, nil
	ending := sub.ending
	sub.mu.Unlock()
	if ending != nil {
		sub.detachLink(l, *ending)
		return
	}
	switch {
	case first:
		name, _ := wire.PropertyText(response.Properties[wire.PropSubscription])
		info := store.SubscriptionInfo{Name: name, Properties: response.Properties, Undecided: undecided}
		if response.Source != nil {
			info.Source = *response.Source
			if !sub.request.Queue {
				sub.uplink.state.SetDurable(info.Source.Address, true)
			}
		}
		sub.consumer.Attached(info)
	case len(gone) > 0:
		sub.consumer.Overdue(gone)
	}
	if backlog, ok := response.Properties[propBacklog].(uint64); ok && !first && sub.request.Competes() {
		sub.consumer.State(store.SubscriptionState{Backlog: backlog, Properties: response.Properties}) // it may now stand by
	}
	if len(settled) > 0 {
		sub.consumer.Settled(settled)
	}
	sub.mu.Lock()
	defer sub.mu.Unlock()
	sub.creditLocked()
}

// Credit implements store.Subscription.
func (sub *subscription) Credit(seen uint64, n uint32, drain bool) {
	defer sub.uplink.anycast.wake()
	sub.mu.Lock()
	defer sub.mu.Unlock()
	sub.allowed, sub.drain = seen+uint64(n), drain
	sub.creditLocked()
}

func (sub *subscription) creditLocked() {
	if sub.attached && sub.link == nil && sub.drain { // nothing can arrive without a link
		sub.allowed, sub.drain = sub.delivered, false
		go sub.consumer.Drained()
	}
	if sub.link == nil || !sub.attached {
		return
	}
	credit := int64(len(sub.due))
	paused := sub.unwritten.paused.Load() && sub.allowed > sub.delivered
	if sub.allowed > sub.delivered && !paused {
		credit += int64(sub.allowed - sub.delivered)
	}
	// Link credit counts from the last delivery that has arrived, so subtract those that are not processed yet.
	ahead := int64(sub.link.Deliveries()) - int64(sub.received)
	sub.link.SetCredit(uint32(max(credit-ahead, 0)), nil)
	switch {
	case paused: // a drain continues when the credit is restored
	case !sub.drain || sub.link.Drain(nil):
	case ahead > 0:
		sub.drainPending = true
	default:
		go sub.consumer.Drained() // the link has no credit to drain
	}
}

// drained completes a drain, which uses up the client's remaining credit.
func (sub *subscription) drained() {
	sub.mu.Lock()
	if sub.unwritten.paused.Load() && sub.allowed > sub.delivered {
		sub.mu.Unlock()
		return // the credit was withdrawn, not used up; the drain continues when it is restored
	}
	sub.allowed, sub.drain = sub.delivered, false
	if len(sub.due) > 0 {
		sub.creditLocked()
	}
	sub.mu.Unlock()
	sub.consumer.Drained()
}

// deliver passes a message to the client.
func (sub *subscription) deliver(d *endpoint.Delivery) {
	m := store.Delivery{Payload: d.Message.Bytes(), Encoded: true, Format: d.Format}
	if d.Stream != nil {
		tap := d.Stream.Tap(int64(len(m.Payload)), forward.StreamBuffer)
		if tap == nil {
			return // already aborted, so it uses none of the client's credit
		}
		m.Tail = streamTail{tap}
	}
	sub.mu.Lock()
	if sub.closed || sub.ending != nil {
		sub.mu.Unlock()
		m.Discard()
		return // the pending detach returns it
	}
	if d.Stream != nil {
		d.Stream.SetData(d.Ref)
	}
	sub.received++
	sub.delivered++
	h, ok := wire.ParseDeliveryTag(d.Tag)
	if !ok || !sub.resumable {
		h = store.Handle{Shard: noShard, Seq: sub.delivered}
	}
	if !d.Settled {
		if before := sub.open[h]; before != nil {
			delete(sub.refs, before.ref)
			sub.forgetLocked(h)
		}
		sub.open[h] = &openDelivery{ref: d.Ref, tag: append([]byte(nil), d.Tag...)}
		sub.refs[d.Ref] = h
	}
	drained := sub.drainPending && sub.received >= sub.link.Deliveries()
	sub.drainPending = sub.drainPending && !drained
	sub.mu.Unlock()
	m.Handle, m.Buffer = h, sub.hold(d.Message)
	sub.consumer.Deliver(m)
	if drained {
		sub.drained()
	}
}

// noShard is the shard in the handle of a delivery that cannot be resumed.
const noShard = 1<<32 - 1

// streamTail is the store.DeliveryTail of a large message that is still arriving.
type streamTail struct{ *endpoint.Tap }

// Written does nothing: the bytes are accounted for on the uplink connection.
func (streamTail) Written(int) {}

// aborted handles an aborted large message. given says that the client had received its head.
func (sub *subscription) aborted(ref endpoint.DeliveryRef, given bool) {
	sub.mu.Lock()
	defer sub.mu.Unlock()
	if given {
		sub.received--
	}
	if h, ok := sub.refs[ref]; ok {
		delete(sub.refs, ref)
		sub.forgetLocked(h)
	}
	sub.creditLocked()
}

// resumed handles a delivery that continues from an earlier link.
func (sub *subscription) resumed(d *endpoint.Delivery) {
	h, ok := wire.ParseDeliveryTag(d.Tag)
	sub.mu.Lock()
	o := sub.open[h]
	delete(sub.due, h)
	if !ok || o == nil || d.Settled || d.Aborted {
		sub.forgetLocked(h)
		link := sub.link
		sub.mu.Unlock()
		switch {
		case o != nil && o.state != nil:
			sub.consumer.Settled([]store.Handle{h}) // the outcome came too late, but a client in mode second waits for settlement
		case o != nil:
			sub.consumer.Overdue([]store.Handle{h})
		case link != nil:
			link.Settle(d.Ref, nil, nil) // the client has settled it meanwhile, without an outcome
		}
		return
	}
	o.ref = d.Ref
	sub.refs[d.Ref] = h
	claimed, link := o.claimed, sub.link
	o.claimed = false
	if claimed {
		sub.delivered++
	}
	state := o.state
	sub.mu.Unlock()
	if claimed {
		sub.consumer.Deliver(store.Delivery{Handle: h, Buffer: noBuffer{}, Encoded: true})
	}
	if state != nil && link != nil {
		link.Settle(d.Ref, state, nil) // decided while there was no link
	}
}

type noBuffer struct{}

func (noBuffer) Release() {}

// Outcome implements store.Subscription. Without a link, the outcome is sent with the next attach.
func (sub *subscription) Outcome(h store.Handle, state amqp.DeliveryState) {
	sub.uplink.anycast.outcome(sub, h, state)
	sub.mu.Lock()
	defer sub.mu.Unlock()
	if sub.closed {
		return
	}
	d := sub.open[h]
	if d == nil && state != nil {
		go sub.consumer.Settled([]store.Handle{h}) // too late, but a client in mode second waits for settlement
	}
	if d == nil || d.state != nil {
		return
	}
	if sub.setOutcomeLocked(d, state); state == nil {
		sub.forgetLocked(h) // settled at once; the interior router applies the default outcome
		delete(sub.refs, d.ref)
	}
	if sub.link != nil {
		sub.link.Settle(d.ref, state, nil)
	}
}

// Oversized leaves the message to other links. The interior router normally does that itself: it knows the limit.
func (sub *subscription) Oversized(h store.Handle, _, _ uint64) {
	sub.Outcome(h, amqp.Modified{UndeliverableHere: true})
}

// settled handles a settlement by the interior router: the client's outcome is committed, or, if there is none, the
// delivery is revoked.
func (sub *subscription) settled(ref endpoint.DeliveryRef) {
	sub.mu.Lock()
	h, ok := sub.refs[ref]
	delete(sub.refs, ref)
	d := sub.open[h]
	if !ok || d == nil || d.ref != ref {
		sub.mu.Unlock()
		return
	}
	sub.forgetLocked(h)
	sub.mu.Unlock()
	if d.state != nil {
		sub.consumer.Settled([]store.Handle{h})
	} else {
		sub.consumer.Overdue([]store.Handle{h})
	}
}
