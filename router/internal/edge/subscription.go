package edge

import (
	"fmt"
	"maps"
	"sync"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/forward/delivery"
	"github.com/posthouse/posthouse/router/internal/wire"
)

// subscription connects a consumer at this edge to the interior router that the edge is connected to. The consumer receives from
// a durable subscription, a queue, or an address that gives each message to only one consumer (balanced or closest). Messages
// flow from the interior router to the client, and the client's credit and outcomes flow back.
//
// Each subscription has a separate link and session to the interior router, and reattaches after a failover. Unsettled deliveries
// do not survive a failover: the edge revokes them (takes them back from the client), and the store redelivers the messages (G4).
type subscription struct {
	uplink    *Uplink
	request   store.SubscribeRequest
	consumer  store.Consumer
	since     time.Time
	unwritten unwritten

	mu         sync.Mutex
	previous   *subscription      // an earlier link on the same subscription that must end first; may be nil
	conn       *uplinkConn        // the link's connection, set when the attach is sent; may be nil
	link       *endpoint.Receiver // nil until attached
	unanswered *endpoint.Receiver // the link while the attach response is outstanding
	// The interior router refuses an attach that would displace another link, unless the attach names that link. earlierLink is
	// the name to send. It normally comes from the last attach response, so that after a failover the client displaces its own
	// old link. confirmTakeover can also set it from a refusal.
	earlierLink string
	attached    bool // consumer.Attached has been called
	shared      bool // the interior router has reported that the subscription is shared
	// Another local link wants to take over the subscription, but this link has no attach response yet. The decision waits for
	// that response, because both links can stay if the subscription turns out to be shared; see handleTakeover.
	takeoverPending bool
	delivered       uint64 // deliveries passed to the client
	allowed         uint64 // sub.delivered may grow to this value, given the client's credit
	drain           bool
	received        uint64 // deliveries processed on this link, including any still arriving
	// The value of sub.allowed when the client last gave credit. It is passed to consumer.Drained, to identify the Credit call
	// that is being answered. A drain lowers sub.allowed, but not this field.
	requested    uint64
	drainPending bool                           // the drain completes once the arrived deliveries are processed
	open         map[store.Handle]*openDelivery // deliveries without an outcome, or with an uncommitted outcome
	refs         map[endpoint.DeliveryRef]store.Handle
	gaps         clientGaps
	ending       *store.DetachInfo // set once the client's link has ended
	done         func(*amqp.Error)
	endedAt      time.Time
	// parentEnded is set if the client's session or connection has ended. The edge reports that to the interior router only after
	// the link has been detached.
	parentEnded store.EndEvent
	closed      bool
}

// openDelivery is an unsettled delivery from the interior router.
type openDelivery struct {
	ref     endpoint.DeliveryRef
	decided bool // the client's outcome has been sent, and is not committed yet
}

// Subscribe implements store.Store. The subscription attaches to the interior router now, or as soon as the edge is connected.
func (u *Uplink) Subscribe(r store.SubscribeRequest, c store.Consumer) store.Subscription {
	x := &subscription{uplink: u, request: r, consumer: c, since: time.Now(),
		open: map[store.Handle]*openDelivery{}, refs: map[endpoint.DeliveryRef]store.Handle{}}
	x.unwritten.init(u, r.Memory)
	if before := u.register(x); before != nil {
		before.handleTakeover()
	}
	x.attach()
	return x
}

// attach implements linkOwner.
func (sub *subscription) attach() {
	if sub.awaitsPrevious() {
		// An earlier local link on this subscription must end first, to keep the detach and the attach in order.
		return
	}
	u := sub.uplink
	a := u.conn.Load()
	sub.mu.Lock()
	defer sub.mu.Unlock()
	needsLink := sub.conn != a && !sub.closed
	if a == nil || !needsLink || !a.attaches.tryAcquire(sub) {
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
	properties[wire.PropEdgeOwner] = sub.request.Owner
	properties[wire.PropEdgeRemote] = sub.request.Remote
	properties[wire.PropEdgeContainer] = sub.request.ContainerID
	properties[wire.PropEdgeLink] = sub.request.LinkName
	properties[wire.PropEdgeReattach] = sub.attached
	properties[wire.PropEdgeGaps] = wire.EncodeReportedGaps(&sub.gaps.reported)
	properties[wire.PropEdgeEarlierLink] = sub.earlierLink
	properties[wire.PropEdgeSettlesFirst] = sub.request.SettlesFirst
	attach := amqp.Attach{
		Name: fmt.Sprint(wire.LinkPrefixSubscribe, number), Source: sub.request.Source, Target: &amqp.Target{Address: u.local.Node},
		// With ReceiverSecond, the interior router settles a delivery only once the outcome is committed.
		SndSettleMode: amqp.SenderUnsettled, RcvSettleMode: amqp.ReceiverSecond,
		Properties: properties, DesiredCapabilities: sub.request.Capabilities,
		MaxMessageSize: min(sub.request.MaxMessageSize, u.local.MaxMessageSize()),
	}
	if sub.unanswered, err = s.NewReceiver(attach, 0, sub); err != nil {
		a.attaches.release(sub)
		s.End(nil)
		return
	}
	sub.conn = a
}

// propBacklog is the property of the attach response that gives the size of the backlog.
const propBacklog amqp.Symbol = "posthouse:backlog-messages"

// accepted handles the interior router's attach response. The first response also answers the client's attach.
func (sub *subscription) accepted(l *endpoint.Receiver) {
	response := l.Remote()
	properties := maps.Clone(response.Properties) // for the client
	delete(properties, wire.PropEdgeEarlierLink)
	sub.noteSharing(properties, response.Source)
	sub.mu.Lock()
	if sub.closed { // The response has come after the attach timed out, so the link is not needed.
		sub.mu.Unlock()
		sub.detachLink(l, store.DetachInfo{Abnormal: true, Event: store.LinkDetach})
		return
	}
	sub.link = l
	sub.unanswered = nil
	sub.earlierLink, _ = response.Properties[wire.PropEdgeEarlierLink].(string)
	sub.received = 0
	sub.drainPending = false
	first := !sub.attached
	sub.attached = true
	ending := sub.ending
	takeoverPending := sub.takeoverPending
	sub.mu.Unlock()
	if ending != nil {
		// The client's link ended while there was no link to the interior router, so pass the detach on now.
		sub.detachLink(l, *ending)
		return
	}
	if first {
		name, _ := wire.PropertyText(response.Properties[wire.PropSubscription])
		info := store.SubscriptionInfo{Name: name, Properties: properties}
		if response.Source != nil {
			info.Source = *response.Source
			if !sub.request.Queue && name != "" { // without a name, the link has become an ordinary receiver
				// The address has a durable subscription now. Persist that, because the edge needs to know while disconnected.
				for address := range model.Elements(info.Source.Address) {
					sub.uplink.state.SetDurable(address, true)
				}
			}
		}
		sub.consumer.Attached(info)
		if takeoverPending {
			sub.resolveTakeover()
		}
	}
	// After reattaching to a queue or a shared subscription, pass the current state to the client.
	competes := sub.request.Competes() || response.Properties[wire.PropShared] == true
	if backlog, ok := response.Properties[propBacklog].(uint64); ok && !first && competes {
		sub.consumer.State(store.SubscriptionState{Backlog: backlog, Properties: properties}) // The consumer may have become a standby.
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
	sub.allowed = seen + uint64(n)
	sub.requested = sub.allowed
	sub.drain = drain
	sub.creditLocked()
}

// creditLocked passes the client's credit and drain request on to the link to the interior router. If the drain can complete at
// once, creditLocked calls consumer.Drained on a new goroutine, because store.Consumer forbids calls from within a Subscription
// method such as Credit.
func (sub *subscription) creditLocked() {
	if sub.attached && sub.link == nil && sub.drain { // nothing can arrive without a link
		sub.allowed = sub.delivered
		sub.drain = false
		go sub.consumer.Drained(sub.requested)
	}
	if sub.link == nil || !sub.attached {
		return
	}
	// The link gets the client's remaining credit, unless the client reads too slowly (subscription_memory.go) or the edge is
	// about to switch routers.
	var credit int64
	paused := sub.unwritten.paused.Load() && sub.allowed > sub.delivered
	if sub.allowed > sub.delivered && !paused && !sub.conn.finishing.Load() {
		credit = int64(sub.allowed - sub.delivered)
	}
	// SetCredit counts from the last delivery that has arrived on the link. Deliveries that have arrived but are not processed
	// yet will use up some of the client's credit too, so subtract them.
	ahead := int64(sub.link.Deliveries()) - int64(sub.received)
	sub.link.SetCredit(uint32(max(credit-ahead, 0)), nil)
	switch {
	case paused: // Do not drain during a pause. The drain continues when the credit is restored.
	case !sub.drain || sub.link.Drain(nil):
		// Either no drain is requested, or the drain has gone to the interior router, whose answer will call drained.
	case ahead > 0:
		// Deliveries that have already arrived use up the credit, and must reach the client before the drain completes.
		sub.drainPending = true
	default:
		// The link has no credit to drain: the credit is used up, the edge is about to switch routers, or the link has ended.
		go sub.consumer.Drained(sub.requested)
	}
}

// drained completes a drain, which uses up the client's remaining credit.
func (sub *subscription) drained() {
	sub.mu.Lock()
	if sub.unwritten.paused.Load() && sub.allowed > sub.delivered {
		sub.mu.Unlock()
		// The client reads too slowly, so creditLocked has withdrawn the link's credit. The client's own credit is not used up,
		// and the drain continues after the pause.
		return
	}
	hasNewCredit := sub.link != nil && sub.link.Credit() > 0
	if hasNewCredit {
		sub.mu.Unlock()
		// The client has granted new credit on receiving the last delivery. That new request replaces the finished drain, and
		// gets its own answer.
		return
	}
	sub.allowed = sub.delivered
	sub.drain = false
	limit := sub.requested
	sub.mu.Unlock()
	sub.consumer.Drained(limit)
}

func (sub *subscription) deliver(d *endpoint.Delivery) {
	m := store.Delivery{Payload: d.Message.Bytes(), Encoded: true, Format: d.Format, ArrivedAt: time.Now()}
	if d.Stream != nil {
		tap := d.Stream.Tap(int64(len(m.Payload)), delivery.StreamBuffer)
		if tap == nil {
			return // an aborted message uses none of the client's credit
		}
		m.Tail = streamTail{tap}
	}
	sub.mu.Lock()
	if sub.closed || sub.ending != nil || sub.conn.quiescing.Load() {
		sub.mu.Unlock()
		m.Discard()
		return // The link or the connection is about to end, which gives the message back to the store.
	}
	if d.Stream != nil {
		d.Stream.SetData(d.Ref)
	}
	sub.received++
	sub.delivered++
	h := store.Handle{Seq: sub.delivered, Count: deliveryCount(m.Payload)}
	sub.gaps.delivered(h, d.Tag)
	if !d.Settled {
		sub.open[h] = &openDelivery{ref: d.Ref}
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

// deliveryCount returns 0 for a message without a valid header.
func deliveryCount(payload []byte) uint32 {
	var sections amqp.Sections
	if _, err := sections.ScanHead(payload); err != nil {
		return 0
	}
	header, _ := sections.Header()
	return header.DeliveryCount
}

// streamTail is the store.DeliveryTail of a large message that is still arriving.
type streamTail struct{ *endpoint.Tap }

// Written does nothing: the bytes are accounted for on the uplink connection.
func (streamTail) Written(int) {}

// aborted handles a large message that the interior router has aborted. If given is true, the client already has the first part.
func (sub *subscription) aborted(ref endpoint.DeliveryRef, given bool) {
	sub.mu.Lock()
	defer sub.mu.Unlock()
	if given {
		// deliver has counted the message in sub.received, but sub.link.Deliveries omits aborted deliveries. Undo the count,
		// because creditLocked subtracts one counter from the other.
		sub.received--
	}
	if h, ok := sub.refs[ref]; ok {
		delete(sub.refs, ref)
		delete(sub.open, h)
	}
	sub.creditLocked()
}

// Outcome implements store.Subscription. The outcome of a delivery from a lost link is ignored.
func (sub *subscription) Outcome(h store.Handle, state amqp.DeliveryState) {
	sub.uplink.anycast.outcome(sub, h, state)
	sub.mu.Lock()
	defer sub.mu.Unlock()
	sub.gaps.settled(h)
	if sub.closed {
		return
	}
	d := sub.open[h]
	// The delivery is no longer open, for example because it was revoked or its link was lost.
	if d == nil && state != nil {
		// The outcome is too late to take effect, but a client with rcv-settle-mode second still waits for the edge to settle.
		go sub.consumer.Unconfirmed([]store.Handle{h})
	}
	if d == nil || d.decided {
		return
	}
	d.decided = true
	if state == nil {
		// The client gave no outcome, so there is no commit to wait for. The interior router applies the default outcome.
		delete(sub.open, h)
		delete(sub.refs, d.ref)
	}
	if sub.link != nil {
		sub.link.Settle(d.ref, state, nil)
	}
}

// LateOutcome implements store.Subscription. The client has finished a delivery that was revoked, so the outcome cannot be
// applied. The edge only reports that the client is making progress.
func (sub *subscription) LateOutcome(h store.Handle, _ amqp.DeliveryState) { sub.Extend(h) }

// Extend implements store.Subscription. The client is still working on the delivery.
func (sub *subscription) Extend(h store.Handle) {
	sub.mu.Lock()
	defer sub.mu.Unlock()
	switch d := sub.open[h]; {
	case sub.link == nil:
	case d != nil:
		sub.link.Settle(d.ref, amqp.Received{}, nil)
	default:
		// The delivery is no longer open, for example because it came over an earlier link, so no disposition can refer to it.
		// Tell the interior router in a flow frame instead that the client is still making progress.
		sub.link.SetFlowProperties(map[amqp.Symbol]any{wire.PropEdgeLateOutcome: true}, nil)
	}
}

// Oversized implements store.Subscription. The message is too large for this client, so Oversized leaves it to other consumers.
// This is rarely needed, because the interior router knows the link's max-message-size.
func (sub *subscription) Oversized(h store.Handle, _, _ uint64) {
	sub.Unseen(h)
	sub.Outcome(h, amqp.Modified{UndeliverableHere: true})
}

// settled handles a settlement by the interior router. state is nil if the client's outcome is committed.
func (sub *subscription) settled(ref endpoint.DeliveryRef, state amqp.DeliveryState) {
	sub.mu.Lock()
	h, ok := sub.refs[ref]
	delete(sub.refs, ref)
	d := sub.open[h]
	if !ok || d == nil || d.ref != ref {
		sub.mu.Unlock()
		return
	}
	delete(sub.open, h)
	sub.mu.Unlock()
	switch {
	case !d.decided:
		sub.consumer.Overdue([]store.Handle{h}) // the interior router has revoked the delivery
	case state != nil:
		// The client has sent an outcome, but the interior router could not confirm that the outcome is committed.
		sub.consumer.Unconfirmed([]store.Handle{h})
	default:
		sub.consumer.Settled([]store.Handle{h})
	}
}
