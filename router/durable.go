package router

import (
	"errors"
	"fmt"
	"sync"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/edgeserver"
	"github.com/posthouse/posthouse/router/internal/forward"
	"github.com/posthouse/posthouse/router/internal/wire"
	"github.com/posthouse/posthouse/router/store"
)

// propOnClose is the link property that keeps a subscription when its link is closed.
const propOnClose amqp.Symbol = "posthouse:on-close"

// durableLink is a client's link on a durable subscription: it joins what the store says (Consumer) to what the client
// says (endpoint.Sender), and keeps nothing itself but the deliveries that wait for their settlement.
type durableLink struct {
	router    *Router
	link      *endpoint.Sender
	request   store.SubscribeRequest
	presettle bool             // the client wants no settlement: a message is acknowledged once it is written
	queue     bool             // it is a receiver on a shared address
	edge      *edgeserver.Conn // where its client is; nil: here
	former    *consumer        // what the link was before its address became a queue (joinQueue), or nil

	mu           sync.Mutex
	sub          store.Subscription // nil before begin, and after the end
	attached     bool
	countedAt    string // the address at which table.addDurable counts the link
	ended        bool
	blocked      bool                              // the link is about to end because of an oversized message, and sends nothing more
	name         string                            // of the subscription, when it is attached
	backlog      uint64                            // as told last
	backlogSince time.Time                         // since when there is one
	delivered    uint64                            // calls of Deliver
	head         []byte                            // scratch of sendLocked
	waiting      []store.Delivery                  // what came on credit that the client has taken back
	second       map[store.Handle]endpoint.SendRef // outcomes told, to be settled when they are committed (mode second)
	commit       *time.Timer                       // runs while second is not empty; see watchCommitLocked
	resumed      resumeState

	abandoned abandoned // owned by the connection's reader goroutine
}

func (h *clientConn) newDurable(l *endpoint.Sender, remote *amqp.Attach) *durableLink {
	d := &durableLink{router: h.router, link: l, edge: h.edge, request: store.SubscribeRequest{
		Owner: forward.Owner(l.Conn()), ContainerID: l.Conn().Remote().ContainerID, LinkName: l.Name(),
		Lookup: remote.Source == nil, Source: remote.Source, Properties: remote.Properties, Capabilities: remote.DesiredCapabilities,
		MaxMessageSize: l.MaxMessageSize(),
	}}
	h.edge.RewriteRequest(&d.request)
	d.request.Unsettled = d.resumed.parseUnsettled(remote)
	d.presettle = remote.SndSettleMode == amqp.SenderSettled
	if remote.RcvSettleMode == amqp.ReceiverSecond {
		d.second = map[store.Handle]endpoint.SendRef{}
	}
	l.SetData(d)
	for _, data := range []any{l.Session().Data(), l.Conn().Data()} {
		if before, ok := data.(*detachedSubs); ok {
			before.remove(d.detachedKey())
		}
	}
	return d
}

func (d *durableLink) subscribe() {
	d.mu.Lock()
	defer d.mu.Unlock()
	// The store calls back only after Subscribe has returned, and then finds mu taken until sub is set.
	d.sub = d.router.store.Subscribe(d.request, d)
	d.router.metrics.durableLinks.Inc()
}

// Attached answers the client: the subscription is there, and is like this.
func (d *durableLink) Attached(info store.SubscriptionInfo) {
	if d.former != nil { // the attach was answered long ago
		d.mu.Lock()
		d.attached, d.name = !d.ended, info.Name
		d.mu.Unlock()
		d.credit()
		return
	}
	answer := d.link.AttachResponse()
	source := info.Source
	if answer.Source != nil {
		source.Address = answer.Source.Address // echo the client's spelling
	}
	answer.Source = &source
	answer.Properties = info.Properties
	d.mu.Lock()
	if d.link.Remote().Unsettled != nil {
		answer.Unsettled = d.resumed.responseMap(info.Undecided, d.link.Conn().MaxAttachSize())
	}
	over := d.ended
	d.attached, d.name, d.request.Unsettled = !over, info.Name, nil
	if !over && !d.queue && d.router.uplink == nil && d.countedAt == "" && source.Address != "" {
		d.countedAt = source.Address
		d.router.fwd.Table.AddDurable(d.countedAt, 1)
	}
	d.mu.Unlock()
	if over || !d.link.Accept(answer) {
		return // Detached has told, or will tell, the store
	}
	d.credit()
}

// Refused answers the client with the reason.
func (d *durableLink) Refused(err *amqp.Error) { d.Ended(err) }

// Ended ends the client's link: with closed=true, since some clients know no other detach.
func (d *durableLink) Ended(err *amqp.Error) {
	d.end()
	if !d.link.Refuse(err) {
		d.link.Detach(true, err)
	}
}

// end makes sure that nothing more is told to the store.
func (d *durableLink) end() {
	d.mu.Lock()
	waiting := d.waiting
	d.sub, d.ended, d.waiting = nil, true, nil
	d.mu.Unlock()
	for i := range waiting {
		waiting[i].Discard()
	}
}

func (d *durableLink) subscription() store.Subscription {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.sub
}

// Deliver sends a message to the client. The store keeps within the credit that it was told of; if the client has taken
// some back meanwhile, the message waits for the next.
func (d *durableLink) Deliver(m store.Delivery) {
	d.mu.Lock()
	d.delivered++
	over := d.ended
	switch {
	case over:
	case len(d.waiting) > 0:
		d.waiting = append(d.waiting, m)
	default:
		switch d.sendLocked(&m) {
		case mustWait:
			d.waiting = append(d.waiting, m)
		case returned:
			d.reportCreditLocked() // the store has counted the delivery against the client's credit
		}
	}
	d.mu.Unlock()
	if over {
		m.Discard()
	}
}

// sendResult is what became of a stored message in sendLocked.
type sendResult uint8

const (
	handedOver sendResult = iota // the link has it
	mustWait                     // the link takes nothing now
	returned                     // the store has its outcome, and it used none of the client's credit
)

// sendLocked tries to send a message. A pre-settled one is acknowledged only once it is written (see outcome), so that
// the store keeps those that are still queued when the link ends.
func (d *durableLink) sendLocked(m *store.Delivery) sendResult {
	if d.blocked || !d.abortSkippedLocked(m.Handle) {
		return mustWait
	}
	out := endpoint.Outgoing{Settled: d.presettle, Track: true, HoldSettle: d.second != nil, Cookie: m.Handle}
	var err error
	if d.head, out.Tail, out.Format, err = forward.StoredHead(d.head[:0], m); err != nil {
		m.Discard()
		if d.sub != nil {
			reason := amqp.Errorf(amqp.ErrCondDecodeError, "the message can't be read: %v", err)
			d.sub.Outcome(m.Handle, amqp.Rejected{Error: reason})
		}
		return returned
	}
	out.Prefix = d.head
	size := uint64(len(out.Prefix)+len(out.Tail)) + m.TailSize
	if limit := d.request.MaxMessageSize; limit != 0 && size > limit {
		d.returnOversizedLocked(m, size)
		return returned
	}
	message := endpoint.NewBorrowedMessage(m.Payload, m.Buffer)
	out.Message = message
	d.resumed.assignTag(m.Handle, &out)
	if m.Tail != nil {
		err = d.sendLarge(m, &out)
	} else {
		_, err = d.link.Send(&out, nil)
	}
	if errors.Is(err, endpoint.ErrNoCredit) {
		return mustWait // and the payload stays lent
	}
	message.Release()
	if err == nil {
		d.resumed.sent(m.Handle)
		d.router.metrics.durable.Inc()
		return handedOver
	}
	// The link is gone, or the rest of a large message will not come. Neither is the message's fault.
	if m.Tail != nil {
		m.Tail.Close()
	}
	if d.sub != nil {
		d.sub.Outcome(m.Handle, amqp.Released{})
	}
	return returned
}

// Settled: the outcomes are committed, so a client in mode second may forget its deliveries (2.6.12).
func (d *durableLink) Settled(handles []store.Handle) {
	if d.second == nil {
		return
	}
	for _, h := range handles {
		d.mu.Lock()
		ref, ok := d.second[h]
		delete(d.second, h)
		d.watchCommitLocked(true)
		d.mu.Unlock()
		if ok {
			d.link.Settle(ref, nil, nil)
		}
	}
}

// watchCommitLocked ends the link of a client in receiver settle mode second if none of its outcomes is committed for
// Config.commitTimeout. Such a client waits for our settlement, and AMQP has no way to fail one disposition. An edge
// applies the timeout to its own clients.
func (d *durableLink) watchCommitLocked(progress bool) {
	timeout := d.router.cfg.commitTimeout
	switch {
	case len(d.second) == 0:
		if d.commit != nil {
			d.commit.Stop()
			d.commit = nil
		}
	case d.edge != nil:
	case d.commit == nil:
		d.commit = time.AfterFunc(timeout, func() {
			d.link.ForceDetach(amqp.Errorf(amqp.ErrCondDetachForced,
				"no acknowledgement was committed for %v, and the messages may be delivered again; attach again when the cluster has a quorum", timeout))
		})
	case progress:
		d.commit.Reset(timeout)
	}
}

// Drained gives the client's credit back.
func (d *durableLink) Drained() { d.link.Drained(nil) }

// State tells the client of its backlog.
func (d *durableLink) State(s store.SubscriptionState) {
	d.mu.Lock()
	if d.backlog == 0 && s.Backlog > 0 {
		d.backlogSince = time.Now()
	}
	d.backlog = s.Backlog
	d.mu.Unlock()
	d.link.SetAvailable(uint32(min(s.Backlog, 1<<32-1)), false, nil)
	d.link.SetFlowProperties(s.Properties, nil)
}

// credit hands on the client's credit. It is called on the reader goroutine, and by the store when the link is attached and when deliveries were taken back.
func (d *durableLink) credit() {
	d.mu.Lock()
	defer d.mu.Unlock()
	for len(d.waiting) > 0 && d.sendLocked(&d.waiting[0]) != mustWait {
		d.waiting = d.waiting[1:]
	}
	d.reportCreditLocked()
}

func (d *durableLink) reportCreditLocked() {
	switch {
	case d.sub == nil || !d.attached:
	case d.blocked:
		d.sub.Credit(d.delivered, 0, false)
	default:
		d.sub.Credit(d.delivered, d.link.Credit(), d.link.Draining())
	}
}

// outcome hands on what the client made of a delivery.
func (d *durableLink) outcome(o *endpoint.Outcome) {
	h := o.Cookie.(store.Handle)
	d.abandoned.observe(h, o.State)
	if !o.Final {
		if amqp.IsOutcome(o.State) { // mode second: it is settled when it is committed
			d.mu.Lock()
			d.second[h] = o.Ref
			d.watchCommitLocked(false)
			d.mu.Unlock()
			d.reportOutcome(h, o.State)
		}
		return
	}
	d.mu.Lock()
	_, told := d.second[h]
	delete(d.second, h)
	d.watchCommitLocked(false)
	d.mu.Unlock()
	switch {
	case told:
	case o.Lost && (!o.Sent || o.Aborted):
		d.reportOutcome(h, amqp.Released{})
	case o.Lost:
		d.abandoned.add(h, o.Partial) // detached follows, and knows which side ended the link
	default:
		switch o.State.(type) {
		case amqp.Accepted, amqp.Rejected, amqp.Released, amqp.Modified:
			d.reportOutcome(h, o.State)
		default:
			d.reportOutcome(h, nil) // settled without an outcome: the default one (2.6.12)
		}
	}
}

func (d *durableLink) reportOutcome(h store.Handle, state amqp.DeliveryState) {
	if sub := d.subscription(); sub != nil {
		sub.Outcome(h, wire.WithoutReserved(state))
	}
}

// detached ends the store's part, and answers a client that asked for the detach when its outcomes are safe.
func (d *durableLink) detached(how endpoint.Detached) {
	d.router.metrics.durableLinks.Dec()
	d.mu.Lock()
	sub, waiting := d.sub, d.waiting
	if sub != nil && d.attached {
		// Withdraw the credit first. Otherwise the leader could send a message that is returned below to this link again,
		// which would raise its delivery-count twice.
		sub.Credit(d.delivered, 0, false)
	}
	d.sub, d.ended, d.waiting = nil, true, nil
	if d.countedAt != "" {
		d.router.fwd.Table.AddDurable(d.countedAt, -1)
	}
	d.mu.Unlock()
	if sub == nil {
		return
	}
	for i := range waiting {
		sub.Outcome(waiting[i].Handle, amqp.Released{})
		waiting[i].Discard()
	}
	// An edge reports outcomes for its own client, so the end of an edge's link says nothing about the client.
	if !how.Local && d.edge == nil && d.request.Source != nil {
		d.abandoned.settle(sub, d.request.Source.DefaultOutcome)
	}
	// However a client leaves, by a detach, an end, a close or all at once: it has no answer before its outcomes are safe, and may come back then.
	safe := func() {}
	if d.edge == nil {
		safe = d.link.Session().HoldEnd()
	}
	ending, done := endingOf(how), func(*amqp.Error) { safe() }
	switch {
	case how.Lost: // its session is gone, and perhaps the connection: that is told by Closed
		ending = store.DetachInfo{Abnormal: true, Event: store.SessionEnd}
		if d.edge != nil {
			ending.Event = store.LinkDetach // its client has lost nothing, as far as is known here: see below.Closed
		}
	case how.Response:
		ending = store.DetachInfo{Abnormal: true, Event: store.LinkDetach}
	default:
		d.link.HoldDetach()
		done = func(err *amqp.Error) {
			d.link.Detach(how.Closed, err)
			safe()
		}
	}
	sub.Detach(ending, done)
	if s := d.request.Source; s != nil && !d.queue && s.ExpiryPolicy != amqp.ExpireNever && (!ending.Closed || ending.Abnormal || d.keepsOnClose()) {
		if d.edge != nil {
			d.edge.SubscriberDetached(&d.request, sub) // the edge says when its client has gone
			return
		}
		detachedSubsOf(d.link.Session()).add(d.detachedKey(), sub)
	}
}

func (d *durableLink) keepsOnClose() bool {
	_, ok := d.request.Properties[propOnClose]
	return ok
}

// detachedKey names the subscription within the connection, whose owner and container-id are always the same.
func (d *durableLink) detachedKey() string {
	return fmt.Sprint(d.link.Name(), "\x00", d.request.Properties[wire.PropSubscription])
}

// detachedSubs are the subscriptions whose links have been detached in a session or connection that lives on: when it ends,
// their time-outs may begin.
type detachedSubs struct{ subs map[string]store.Subscription }

// maxDetachedSubs bounds what a connection remembers of links that it had.
const maxDetachedSubs = 256

func detachedSubsOf(s *endpoint.Session) *detachedSubs {
	l, _ := s.Data().(*detachedSubs)
	if l == nil {
		l = &detachedSubs{subs: map[string]store.Subscription{}}
		s.SetData(l)
	}
	return l
}

func (l *detachedSubs) add(key string, s store.Subscription) {
	if _, known := l.subs[key]; !known && len(l.subs) >= maxDetachedSubs {
		s.ParentEnded(store.ConnectionClose) // it may expire a little early, but nobody can make the node remember without end
		return
	}
	l.subs[key] = s
}

// remove forgets a subscription that has a link again.
func (l *detachedSubs) remove(key string) { delete(l.subs, key) }

func (l *detachedSubs) parentEnded(e store.EndEvent) {
	for _, s := range l.subs {
		s.ParentEnded(e)
	}
}

// endingOf is how a link has ended.
func endingOf(how endpoint.Detached) store.DetachInfo {
	ending := store.DetachInfo{Closed: how.Closed, Abnormal: how.Err != nil, Event: store.LinkDetach}
	if how.Err != nil && how.Err.Condition == wire.CondLinkEnded {
		event, _ := how.Err.Info["event"].(uint32)
		ending.Event = store.EndEvent(event)
	}
	return ending
}

// sendLarge sends a large message from the store: the rest is read while it goes out.
func (d *durableLink) sendLarge(m *store.Delivery, out *endpoint.Outgoing) error {
	rest := m.Tail
	feed := endpoint.NewFeed(out.Message, out.Tail, rest, func(bool) { rest.Close() })
	rest.OnReadable(feed.Fill)
	out.Tap, out.Message, out.Tail = feed.Tap, nil, nil
	_, err := d.link.Send(out, nil)
	if err != nil {
		feed.Close()
	}
	return err
}
