package clients

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"sync"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/account"
	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/content"
	"github.com/posthouse/posthouse/router/internal/edgeserver"
	"github.com/posthouse/posthouse/router/internal/forward/delivery"
	"github.com/posthouse/posthouse/router/internal/management"
	"github.com/posthouse/posthouse/router/internal/naming"
	"github.com/posthouse/posthouse/router/internal/txn"
	"github.com/posthouse/posthouse/router/internal/wire"
)

// durableLink is a client's receiver on a durable subscription or a queue. It implements store.Consumer, and translates between
// the store and the AMQP link. The subscription's state is in the store.
//
//  1. subscribe sends the request to the store, which answers with Attached or Refused.
//  2. credit reports the client's credit, and the store calls Deliver for each message.
//  3. outcome passes the client's dispositions to the store.
//  4. The link ends with detached, or with Ended if the store ends it.
//
// If the client is attached to an edge router, the AMQP link's peer is that edge, which relays for the client.
//
// "Drain" has two meanings here. A client's drain flag asks the router to use up the link's credit now (AMQP 2.6.7). The drain of
// a node or connection lets the client finish its work before the router closes the connection (see drainStage).
type durableLink struct {
	server  *Server
	link    *endpoint.Sender
	request store.SubscribeRequest
	// presettle is set if the client wants pre-settled deliveries. A message is then acknowledged as soon as it is written.
	presettle bool
	queue     bool             // the link is one of the competing receivers of a queue
	edge      *edgeserver.Conn // set if the client is attached to an edge
	txns      *txn.Conn
	work      *connWork         // the drain state of the link's connection
	direct    *consumer         // direct is the consumer that served the link before the address became a queue (see joinQueue), or nil.
	claim     *management.Claim // the connection's ownership of an exclusive queue; otherwise nil
	lookup    *lookup           // nil unless the link has no source, and only finds a subscription by name

	addsRouting bool // addsRouting is set if deliveries get RabbitMQ's annotations for the exchange and the routing key (see addRouting).

	// attachOrdinary, if not nil, attaches the link as an ordinary receiver, in case the store gives it no subscription.
	attachOrdinary func() *amqp.Error

	permissions func() *auth.Permissions // returns the link's current permissions

	mu       sync.Mutex
	sub      store.Subscription // nil before subscribe, and after the link has ended
	attached bool
	// hasMoved is set if the link was attached to a queue, and has had to subscribe again. That happens when the queue is first
	// bound to an exchange, because the store then replaces the queue with a new one; see joinBoundQueue.
	hasMoved bool
	ended    bool
	blocked  bool   // the link is about to end because of an oversized message, and sends nothing more
	name     string // the subscription's name, once attached
	address  string // the subscription's address, if the store has reported it
	// stored lists the subscription's current and former addresses, as long as the backlog has messages from before an operator's
	// edit. Otherwise stored is empty. authorizeAddress checks the user's permissions for these addresses.
	stored       string
	shared       bool             // the store last reported the subscription as shared
	backlog      uint64           // the number of messages in the backlog, as last reported by the store
	backlogSince time.Time        // when the backlog became non-empty
	delivered    uint64           // the number of calls to Deliver
	reported     creditReport     // the last call to sub.Credit
	head         []byte           // scratch buffer for encodeLocked
	waiting      []store.Delivery // deliveries that cannot be sent yet, mostly for lack of credit
	// In receiver settle mode "second", the client sends an outcome and waits for the router to settle. This map holds those
	// deliveries until the store has committed their outcomes. It is nil in the other mode.
	second map[store.Handle]endpoint.SendRef
	// This timer ends the link if those commits take too long; see watchCommitLocked.
	commit *time.Timer

	abandoned abandoned // abandoned decides the outcomes of deliveries left unsettled. It is owned by the connection's reader goroutine.
}

func (h *clientConn) newDurable(l *endpoint.Sender, remote *amqp.Attach) *durableLink {
	d := &durableLink{server: h.server, link: l, edge: h.edge, txns: &h.transactions, work: &h.work, request: store.SubscribeRequest{
		Owner: naming.UserOf(l.Conn()), ContainerID: l.Conn().Remote().ContainerID, LinkName: l.Name(),
		Lookup: remote.Source == nil, Source: remote.Source, Properties: remote.Properties, Capabilities: remote.DesiredCapabilities,
		MaxMessageSize: l.MaxMessageSize(), Memory: h.server.fwd.Budget, Progress: l.FramesWritten, HasLeft: l.Conn().IsClosing,
	}}
	if d.request.Lookup {
		d.lookup = &lookup{client: h, link: d}
	}
	d.request.Remote = l.Conn().NetConn().RemoteAddr().String()
	d.request.SettlesFirst = remote.RcvSettleMode == amqp.ReceiverFirst
	h.edge.RewriteRequest(&d.request)
	d.request.Audit = func(ctx context.Context, message string, attrs ...any) {
		// For a client of an edge, the connection identifies only the edge, so take the user and the network address from the
		// request.
		actor := h.actor(l.Conn())
		actor.User = d.request.Owner
		actor.Remote = d.request.Remote
		h.server.cfg.Guard.AuditDeletion(ctx, actor, message, attrs...)
	}
	d.request.WaitsInOutage = h.waits
	if remote.Source != nil {
		// During an outage of the store, this router may refuse the first attach of an edge's client, because the edge retries
		// it. But a reattach must wait for the outage to end: the client's link to the edge is still attached, and a refusal
		// would end that link.
		d.request.WaitsInOutage = h.waitsInOutage(remote.Source.Address) || d.request.Reattach
	}
	if d.request.Owner != auth.Anonymous {
		// Charge the memory to the subscription's owner even on an edge's connection, so that one user cannot use up the memory
		// of all the edge's users.
		d.request.Memory = h.server.fwd.Budget.For(d.request.Owner)
	}
	d.permissions = func() *auth.Permissions { return h.permissionsOf(l) }
	d.request.NoCreate = remote.Source != nil && d.permissions().Check(auth.Create, remote.Source.Address) != nil
	d.request.CheckAddress = func(address string) error { return d.permissions().Check(auth.Receive, address) }
	setSharing(&d.request, remote)
	d.presettle = remote.SndSettleMode == amqp.SenderSettled
	if remote.RcvSettleMode == amqp.ReceiverSecond {
		d.second = map[store.Handle]endpoint.SendRef{}
	}
	l.SetData(d)
	h.server.metrics.durableLinks.Inc()
	for _, data := range []any{l.Session().Data(), l.Conn().Data()} {
		if before, ok := data.(detachedSubs); ok {
			before.remove(d.detachedKey())
		}
	}
	return d
}

func (d *durableLink) subscribe() {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.ended {
		return // the link ended while it was waiting to retry
	}
	// The store calls back only after Subscribe has returned, and mu blocks the callback until sub is set.
	d.sub = d.server.store.Subscribe(d.request, d)
}

// Attached accepts the link with the subscription's actual source and limits.
func (d *durableLink) Attached(info store.SubscriptionInfo) {
	d.followEdit(info.Address, info.StoredAddresses, info.Properties)
	d.mu.Lock()
	hasMoved := d.hasMoved
	d.mu.Unlock()
	if hasMoved {
		d.link.SetFlowProperties(info.Properties, nil) // the move may have changed which consumer is the single active one
	}
	// If the link has moved to this queue through joinQueue or joinBoundQueue, the client already has its attach response, so
	// only mark the link as attached and report its credit.
	if d.direct != nil || hasMoved {
		d.mu.Lock()
		d.attached = !d.ended
		d.name = info.Name
		d.mu.Unlock()
		d.credit()
		return
	}
	response := d.link.AttachResponse()
	source := info.Source
	if response.Source != nil && response.Source.Address != "" {
		source.Address = response.Source.Address // echo the address as the client spelled it
	}
	response.Source = &source
	response.Properties = info.Properties
	if d.edge != nil && info.Link != "" {
		response.Properties = maps.Clone(info.Properties)
		response.Properties[wire.PropEdgeEarlierLink] = info.Link
	}
	if d.request.Shared {
		response.OfferedCapabilities = intersect(d.request.Capabilities, capabilitySharedSubs)
	}
	echoStreamOffset(&response, d.link.Remote())
	d.mu.Lock()
	ended := d.ended
	d.attached = !ended
	d.name = info.Name
	d.mu.Unlock()
	if ended {
		return
	}
	// The result of Accept can be ignored. Accept has no effect if this durableLink replaces a lookup, which has already accepted
	// the AMQP link, or if the link is ending, in which case clientConn.Detached notifies the store.
	d.link.Accept(response)
	if d.lookup != nil {
		d.link.Post(d.lookup.consumeIfAsked) // credit may have arrived before the response
		return
	}
	d.credit()
}

// Refused refuses the link, unless the cause is an outage and the link waits during outages.
func (d *durableLink) Refused(err *amqp.Error) {
	if d.retryInOutage(err) {
		return
	}
	if err != nil && err.Condition == store.CondNoSubscription && d.attachOrdinary != nil {
		d.end()
		d.link.Post(d.becomeOrdinary)
		return
	}
	if err != nil && err.Condition == amqp.ErrCondUnauthorizedAccess {
		d.recordDenial(errors.New(err.Description))
	}
	d.Ended(err)
}

// becomeOrdinary replaces d with an ordinary receiver. It runs on the connection's reader goroutine.
func (d *durableLink) becomeOrdinary() {
	d.server.metrics.durableLinks.Dec()
	d.link.SetData(nil)
	if err := d.attachOrdinary(); err != nil {
		d.link.Refuse(err)
	}
}

// Ended closes the link. The detach always has the closed flag set, because some clients handle no other kind of detach.
func (d *durableLink) Ended(err *amqp.Error) {
	if err != nil && err.Condition == store.CondQueueBound {
		d.joinBoundQueue()
		return
	}
	d.end()
	isGone := err != nil && (err.Condition == amqp.ErrCondResourceDeleted || err.Condition == amqp.ErrCondNotFound)
	if isGone && d.claim.IsHeld() {
		// The cluster has presumed this node dead, and has removed the exclusive queue. Close the whole connection, because
		// clients declare their queues again only on a new connection (G16).
		d.link.Conn().Close(amqp.Errorf(amqp.ErrCondConnectionForced,
			"the exclusive queue %q was removed; connect again", d.request.Source.Address))
		return
	}
	if !d.link.Refuse(err) {
		d.link.Detach(true, err)
	}
}

// end stops all further calls to the store, and discards the waiting deliveries.
func (d *durableLink) end() {
	d.mu.Lock()
	waiting := d.waiting
	d.sub = nil
	d.ended = true
	d.waiting = nil
	d.mu.Unlock()
	for i := range waiting {
		waiting[i].Discard()
	}
}

// wasAttached reports whether the store has ever accepted the link.
func (d *durableLink) wasAttached() bool {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.attached || d.hasMoved
}

func (d *durableLink) subscription() store.Subscription {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.sub
}

// Deliver sends a stored message to the client. The store never exceeds the credit that the link has reported, but the client may
// have withdrawn credit since that report. The message then waits for new credit.
func (d *durableLink) Deliver(m store.Delivery) {
	d.mu.Lock()
	d.delivered++
	mustOmitGap := m.Gap != nil && d.sub != nil && !d.hasRoomForGapLocked(&m)
	if mustOmitGap {
		// This check cannot be left to sendLocked, which may run much later. The store computes the gap report of the next
		// delivery as soon as Deliver returns, and must know by then that the client will not see this report.
		d.sub.OmitGap(m.Handle)
		m.Gap = nil
	}
	ended := d.ended
	switch {
	case ended:
	case len(d.waiting) > 0:
		d.waiting = append(d.waiting, m)
	default:
		switch d.sendLocked(&m) {
		case mustWait:
			d.waiting = append(d.waiting, m)
		case returned:
			// The store has deducted this delivery from the link's credit, but the delivery was not sent. Report the real credit.
			d.reportCreditLocked()
		}
	}
	d.mu.Unlock()
	if ended {
		m.Discard()
	}
}

// maxCachedHead is the maximum capacity of durableLink.head, in bytes. That buffer is not charged to any account.
const maxCachedHead = 1024

type sendResult uint8

const (
	handedOver sendResult = iota // the AMQP link has taken the message
	mustWait                     // the link cannot send at the moment
	returned                     // the message went back to the store, and used no credit
)

// sendLocked tries to send a message. A pre-settled message is acknowledged to the store only once it is written (see outcome),
// so that the store keeps any messages that are still queued when the link ends.
func (d *durableLink) sendLocked(m *store.Delivery) sendResult {
	if d.blocked || d.isDrainedTo(stageSealed) {
		return mustWait
	}
	m.Stale = d.server.staleDetector.mayBeStale(m.ArrivedAt, time.Now())
	out := endpoint.Outgoing{Settled: d.presettle, Track: true, HoldSettle: d.second != nil, Cookie: m.Handle}
	size, err := d.encodeLocked(m, &out)
	if err != nil {
		m.Discard()
		if d.sub != nil {
			d.sub.Unseen(m.Handle)
			reason := amqp.Errorf(amqp.ErrCondDecodeError, "malformed message: %v", err)
			d.sub.Outcome(m.Handle, amqp.Rejected{Error: reason})
		}
		return returned
	}
	if d.isOversized(size) {
		d.returnOversizedLocked(m, size)
		return returned
	}
	part := delivery.CallPartOfPayload(m.Payload)
	message := endpoint.NewBorrowedMessage(m.Payload, m.Buffer)
	out.Message = message
	if d.edge != nil && m.Gap != nil {
		out.Tag = wire.GapTag(m.Gap.Mark)
	}
	if m.Tail != nil {
		err = d.sendLarge(m, &out)
	} else {
		_, err = d.link.Send(&out, nil)
	}
	if errors.Is(err, endpoint.ErrNoCredit) {
		return mustWait // no Release, because the payload still belongs to the waiting delivery
	}
	message.Release()
	if err == nil {
		d.server.metrics.durable.Inc()
		d.work.calls.Received(part)
		return handedOver
	}
	// The send failed because the link is gone, or because the tail (the part of a large message that is streamed from the store)
	// will not arrive. The message is not at fault, so release it without counting a failure.
	if m.Tail != nil {
		m.Tail.Close()
	}
	releaseUnseen(d.sub, m.Handle)
	return returned
}

// encodeLocked sets the Prefix, Tail and Format of out to the message as the client gets it, and returns the size of that message in
// bytes. out.Prefix is valid until the next call. The error says that the stored message is malformed.
func (d *durableLink) encodeLocked(m *store.Delivery, out *endpoint.Outgoing) (size uint64, err error) {
	out.Prefix, out.Tail, out.Format, err = content.StoredHead(d.head[:0], m)
	if err != nil {
		return 0, err
	}
	if cap(out.Prefix) <= maxCachedHead {
		d.head = out.Prefix
	}
	if d.addsRouting && out.Format == wire.FormatAMQP {
		out.Prefix, out.Tail = addRouting(out.Prefix, out.Tail, d.request.Source.Address)
	}
	return uint64(len(out.Prefix)+len(out.Tail)) + m.TailSize, nil
}

// releaseUnseen gives a delivery that has not reached the client back to the store. sub may be nil.
func releaseUnseen(sub store.Subscription, h store.Handle) {
	if sub != nil {
		sub.Unseen(h)
		sub.Outcome(h, amqp.Released{})
	}
}

// Settled settles deliveries whose outcomes are committed, so that a client in mode second may forget them (2.6.12).
func (d *durableLink) Settled(handles []store.Handle) { d.settleSecond(handles, nil) }

// Unconfirmed settles deliveries as failed, so that a client in mode second does not assume that the outcomes were committed.
func (d *durableLink) Unconfirmed(handles []store.Handle) {
	d.settleSecond(handles, amqp.Modified{DeliveryFailed: true})
}

func (d *durableLink) settleSecond(handles []store.Handle, state amqp.DeliveryState) {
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
			d.link.Settle(ref, state, nil)
		}
	}
}

// watchCommitLocked maintains the timer that ends the link of a client in receiver settle mode second if no outcome is committed
// for Config.OutageTimeout. Such a client would otherwise wait indefinitely for the router's settlement, because AMQP has no way
// to fail a single disposition. If progress is true, the timer restarts.
//
// An edge's link has no timer, because the edge applies the timeout to its own clients. Nor does the link of a client that waits
// during outages, because outageWatch closes that client's connection instead.
func (d *durableLink) watchCommitLocked(progress bool) {
	timeout := d.server.cfg.OutageTimeout
	switch {
	case len(d.second) == 0:
		if d.commit != nil {
			d.commit.Stop()
			d.commit = nil
		}
	case d.edge != nil, d.request.WaitsInOutage:
	case d.commit == nil:
		d.commit = time.AfterFunc(timeout, func() {
			d.link.ForceDetach(amqp.Errorf(amqp.ErrCondDetachForced,
				"no acknowledgement was committed for %v, and the messages may be delivered again; "+
					"attach again when the cluster has a quorum", timeout))
		})
	case progress:
		d.commit.Reset(timeout)
	}
}

// Drained is the store's answer to a flow with the drain flag. limit is the creditReport.limit of the report that the store is
// answering. Drained passes the answer to the client, unless the client has since sent a newer flow.
//
// A polling client sends its next drain request as soon as a delivery uses up its credit. If the store's answer to the first
// request completed the second request, the client would conclude that no message is available.
func (d *durableLink) Drained(limit uint64) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if limit == d.reported.limit {
		d.link.DrainedAt(d.reported.flows, nil)
	}
}

// State sends the subscription's backlog and properties to the client.
func (d *durableLink) State(s store.SubscriptionState) {
	d.followEdit(s.Address, s.StoredAddresses, s.Properties)
	d.mu.Lock()
	if d.backlog == 0 && s.Backlog > 0 {
		d.backlogSince = time.Now()
	}
	d.backlog = s.Backlog
	d.mu.Unlock()
	d.link.SetAvailable(uint32(min(s.Backlog, 1<<32-1)))
	d.link.SetFlowProperties(s.Properties, nil)
}

// credit sends the waiting deliveries and reports the link's credit to the store. It is called on the reader goroutine,
// and by the store after an attach or an ack timeout.
func (d *durableLink) credit() {
	d.mu.Lock()
	defer d.mu.Unlock()
	for len(d.waiting) > 0 && d.sendLocked(&d.waiting[0]) != mustWait {
		// Clear the element, or the backing array would keep the payload alive when no budget accounts for it anymore.
		d.waiting[0] = store.Delivery{}
		d.waiting = d.waiting[1:]
	}
	d.reportCreditLocked()
}

// A creditReport identifies the credit that a link has given to the store.
type creditReport struct {
	limit uint64 // the total number of deliveries allowed since the link began
	flows uint32 // the number of flows that the client had sent by then
}

func (d *durableLink) reportCreditLocked() {
	if d.sub == nil || !d.attached {
		return
	}
	flows := d.link.Flows()
	var credit uint32
	var drain bool
	switch {
	case d.blocked:
		// The link is about to end, so report no credit, which stops the store from sending.
	case d.isDrainedTo(stageFinishing):
		// The node's drain withholds all credit, but a polling client still needs an answer to its drain flag (2.6.7).
		drain = d.link.Draining()
	default:
		credit = d.link.Credit()
		drain = d.link.Draining()
	}
	d.reported = creditReport{limit: d.delivered + uint64(credit), flows: flows}
	d.sub.Credit(d.delivered, credit, drain)
}

// carriesJobs reports whether another consumer could process this link's messages instead. Such messages are called jobs, and a
// draining node stops sending only jobs.
func (d *durableLink) carriesJobs() bool {
	endsWithLink := d.request.Volatile && !d.request.Shared
	return !d.request.Browse && !endsWithLink
}

// isDrainedTo reports whether the connection's drain has reached stage. The result is false for a link that carries no jobs,
// because the drain does not stop such a link's deliveries.
func (d *durableLink) isDrainedTo(stage drainStage) bool {
	return d.work.stage.Load() >= stage && d.carriesJobs()
}

// outcome passes a client's disposition to the store.
func (d *durableLink) outcome(o *endpoint.Outcome) {
	h := o.Cookie.(store.Handle)
	d.abandoned.observe(h, o.State)
	if !o.Final {
		if amqp.IsOutcome(o.State) { // In mode second, Settled settles the delivery after the commit.
			d.mu.Lock()
			d.second[h] = o.Ref
			d.watchCommitLocked(false)
			d.mu.Unlock()
			d.reportOutcome(h, o.State)
		}
		return
	}
	d.mu.Lock()
	_, reported := d.second[h]
	delete(d.second, h)
	d.watchCommitLocked(false)
	d.mu.Unlock()
	switch {
	case reported:
		// In mode second, the outcome has already gone to the store, when the client first sent it.
	case o.Lost && (!o.Sent || o.Aborted):
		releaseUnseen(d.subscription(), h)
	case o.Lost:
		// The link has ended with this delivery unsettled. The outcome depends on which side ended the link, so leave the
		// decision to durableLink.detached, which is called next.
		d.abandoned.add(h, o.Partial)
	case wire.IsOutcome(o.State):
		d.reportOutcome(h, o.State)
	default:
		d.reportOutcome(h, nil) // settled without an outcome, so the default applies (2.6.12)
	}
}

func (d *durableLink) reportOutcome(h store.Handle, state amqp.DeliveryState) {
	// A client must not set the annotations that are reserved for Posthouse, so remove them. An edge has already done that for
	// its client, and may have added the annotation of store.Abandoned, which must be kept.
	if d.edge == nil {
		state = amqp.WithoutReserved(state)
	}
	if sub := d.subscription(); sub != nil {
		sub.Outcome(h, state)
	}
}

// detached ends the link in the store. If the client initiated the detach, the response waits until the client's outcomes are
// committed.
func (d *durableLink) detached(how endpoint.Detached) {
	d.server.metrics.durableLinks.Dec()
	d.mu.Lock()
	sub, waiting := d.sub, d.waiting
	if sub != nil && d.attached {
		// Withdraw the credit before releasing messages. Otherwise the shard's leader could redeliver a released message to this
		// same link, which would raise the message's delivery-count twice.
		sub.Credit(d.delivered, 0, false)
	}
	d.sub = nil
	d.ended = true
	d.waiting = nil
	d.mu.Unlock()
	if sub == nil {
		return
	}
	for i := range waiting {
		sub.Outcome(waiting[i].Handle, amqp.Released{})
		waiting[i].Discard()
	}
	// If the client ended or lost the link, decide the outcomes of its unsettled deliveries. Skip this for an edge, which reports
	// such outcomes itself, and whose link can end while its client stays attached.
	if !how.Local && d.edge == nil && d.request.Source != nil {
		d.abandoned.settle(sub, d.request.Source.DefaultOutcome, how.Orderly)
	}
	// Hold back the response to the client's detach, end or close until the client's outcomes are committed. The client can then
	// reattach at any node without receiving acknowledged messages again.
	releaseEnd := func() {}
	if d.edge == nil {
		releaseEnd = d.link.Session().HoldEnd()
	}
	info, done := detachInfoOf(how), func(*amqp.Error) { releaseEnd() }
	if d.lookup != nil && d.lookup.hasCredit {
		info.Closed = false // Closing a lookup normally unsubscribes, but a client that gave credit meant to receive.
	}
	switch {
	case how.Lost: // the session has ended; clientConn.Closed reports the connection's end
		info = store.DetachInfo{Abnormal: true, Event: store.SessionEnd}
		if d.edge != nil {
			info.Event = store.LinkDetach // the edge's client may still be attached; see edgeserver.Conn.Closed
		}
	case how.Response:
		info = store.DetachInfo{Abnormal: true, Event: store.LinkDetach}
	default:
		d.link.HoldDetach()
		done = func(err *amqp.Error) {
			d.link.Detach(how.Closed, err)
			releaseEnd()
		}
	}
	sub = d.txns.AfterTransactions(d.link, sub)
	sub.Detach(info, done)
	if d.mayExpireLater() {
		if d.edge != nil {
			d.edge.SubscriberDetached(&d.request, sub) // the edge reports when its client's session or connection ends
			return
		}
		detached := detachedSub{Subscription: sub, payer: d.link.Conn().Account(), memory: linkMemory(d.link.Remote())}
		detachedSubsOf(d.link.Session()).add(d.detachedKey(), detached)
	}
}

// mayExpireLater reports whether the subscription may outlive its link, and expire with the link's session or connection.
func (d *durableLink) mayExpireLater() bool {
	r := &d.request
	if r.Source == nil || r.Competes() || r.Volatile {
		return false
	}
	// Without an address, the source's expiry policy has no effect.
	return r.Source.ExpiryPolicy != amqp.ExpireNever || r.Source.Address == ""
}

// detachedKey identifies the subscription within a connection, in which the user and the container-id are fixed.
func (d *durableLink) detachedKey() string {
	return fmt.Sprint(d.link.Name(), "\x00", d.request.Properties[wire.PropSubscription])
}

// detachedSubs holds the subscriptions whose links were detached in a session or connection that is still open. Depending on a
// subscription's expiry policy, the end of that session or connection starts the subscription's timeout (3.5.6).
type detachedSubs map[string]detachedSub

// detachedSub is an entry of detachedSubs. The entry keeps the detached link from being garbage collected, so detachedSubs.add
// charges payer for the link's size in bytes (memory) until the entry is removed.
type detachedSub struct {
	store.Subscription
	payer  *account.Account
	memory uint64
}

const maxDetachedSubs = 256

func detachedSubsOf(s *endpoint.Session) detachedSubs {
	l, _ := s.Data().(detachedSubs)
	if l == nil {
		l = detachedSubs{}
		s.SetData(l)
	}
	return l
}

func (l detachedSubs) add(key string, s detachedSub) {
	l.remove(key)
	if len(l) >= maxDetachedSubs || s.payer.Take(account.ConnectionMemory, s.memory) != nil {
		// There is no room to remember the subscription, so report its connection as closed now. The subscription may expire
		// early as a result, but a client must not be able to use unbounded memory.
		s.ParentEnded(store.ConnectionClose)
		return
	}
	l[key] = s
}

func (l detachedSubs) remove(key string) {
	if s, known := l[key]; known {
		s.payer.Release(account.ConnectionMemory, s.memory)
		delete(l, key)
	}
}

func (l detachedSubs) parentEnded(e store.EndEvent) {
	for _, s := range l {
		s.ParentEnded(e)
	}
}

// detachInfoOf converts a detach to the store's form. An edge uses the detach's error to report how its client's link ended.
func detachInfoOf(how endpoint.Detached) store.DetachInfo {
	info := store.DetachInfo{Closed: how.Closed, Abnormal: how.Err != nil, Event: store.LinkDetach}
	if how.Err != nil && how.Err.Condition == wire.CondLinkEnded {
		event, _ := how.Err.Info["event"].(uint32)
		info.Event = store.EndEvent(event)
	}
	return info
}

// sendLarge sends a large stored message. The tail is read from the store as fast as the link can send it.
func (d *durableLink) sendLarge(m *store.Delivery, out *endpoint.Outgoing) error {
	tail := m.Tail
	feed := endpoint.NewFeed(out.Message, out.Tail, tail, func(bool) { tail.Close() })
	tail.OnReadable(feed.Fill)
	out.Tap = feed.Tap
	out.Message = nil
	out.Tail = nil
	_, err := d.link.Send(out, nil)
	if err != nil {
		feed.Close()
	}
	return err
}
