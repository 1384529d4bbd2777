package forward

import (
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/calls"
	"github.com/posthouse/posthouse/router/internal/content"
	"github.com/posthouse/posthouse/router/internal/wire"
	"github.com/posthouse/posthouse/router/store"
)

// sendImmediately forwards a presettled topic message to local subscribers without a Delivery, which is needed only
// for a message that waits, is edited or expects an outcome. It reports whether it has handled the message. If not, it
// has sent nothing, and the caller takes the general path, which also reports any error.
func (p *Publisher) sendImmediately(in *endpoint.Delivery, b *endpoint.Batch) bool {
	r := p.route
	// A delivery state means that the message may belong to a transaction.
	simpleTransfer := in.Settled && in.Stream == nil && in.State == nil && in.Format == wire.FormatAMQP
	clientWithTarget := r != nil && p.edge == nil
	if !simpleTransfer || !clientWithTarget {
		return false
	}
	targets := r.address.Targets()
	// Other routers need a label, and wildcard subscribers a rewritten head.
	needsPrefix := targets.audience != nil || targets.hasRemote() || targets.forQueue != nil
	if len(targets.Queues) == 0 || needsPrefix || targets.balancer != nil {
		return false
	}
	var s amqp.Sections
	if !r.admitsImmediately(in.Read) || !p.isPlain(&s, in.Message.Bytes()) {
		return false
	}
	part := calls.PartOf(&s)
	for i, g := range targets.groups {
		members := g.list()
		sent := g.sendSettled(members, p, in.Message, part, b)
		if i == 0 && sent == 0 {
			// Nothing has been sent, so the general path can still take over.
			return false
		}
		if i == 0 {
			p.calls.Published(part)
		}
		if sent < len(members) {
			// The general path would now send duplicates. A Delivery serves only the remaining subscribers.
			r.offerTaken(in, part, members[sent:], targets.groups[i:], b)
			return true
		}
	}
	p.fwd.metrics.outcomes[accepted].Inc()
	p.link.Grant(1, b)
	return true
}

// admitsImmediately reports whether the route's next message is accepted on enqueue, bypasses the store and overtakes
// no other. Only the reader goroutine, which calls it, adds messages to the route. read is the message's
// endpoint.Delivery.Read.
func (r *route) admitsImmediately(read uint64) bool {
	r.refreshPolicy()
	p := r.p
	// Each of these needs a Delivery: for an outcome, a deduplication key, a queue's admission or a temporary queue.
	if r.endToEnd || r.dedup.All || p.producer != nil || p.expects == store.QueueType || r.address.tempOwner != "" {
		return false
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	// A link whose queue has been removed must not publish to a topic; see keepToQueue.
	if !r.idleLocked() || r.wasQueue {
		return false
	}
	if read != 0 && read == r.directRead {
		// An earlier message from the same read of the connection was admitted as direct. This one was published before
		// that admission, so a subscription created since then has no claim to it (G2).
		return true
	}
	if a := r.admitAddress(); a.Kind != store.Direct || a.Partitioned {
		return false
	}
	r.directRead = read
	return true
}

// isPlain scans a message into s, and reports whether it is valid, is authorized, and reaches subscribers unchanged and
// at once.
func (p *Publisher) isPlain(s *amqp.Sections, payload []byte) bool {
	return len(payload) > 0 && amqp.CheckMessage(payload, true) == nil && content.ScanHead(s, payload) == nil &&
		!s.Has(amqp.SectionDeliveryAnnotations) && wire.RemoveReserved(s) == nil && hasNoDelay(s) && content.CheckHeadSize(s) == nil &&
		(p.access.permissions.Unlimited() || p.access.permissions.CheckUserID(s) == nil)
}

func hasNoDelay(s *amqp.Sections) bool {
	delay, err := s.Delay()
	return err == nil && delay == amqp.Delay{}
}

// offerTaken gives a message that sendImmediately has sent to some subscribers to the remaining ones: left
// of the first group, and all of the other groups.
func (r *route) offerTaken(in *endpoint.Delivery, part calls.Part, left []*SendQueue, groups []*subscriberGroup, b *endpoint.Batch) {
	d := newDelivery(r, in, in.Format)
	d.content.KeepUnchanged()
	// A subscriber already has the message, so it is accepted and not paced.
	d.routing.onEnqueue = true
	d.outcome.best = accepted
	d.pacing.taken.Store(true)
	d.envelope.conn = r.p.conn
	d.envelope.callPart = part
	d.envelope.user = r.p.access.permissions.User
	pass := fanoutPass{d: d, publisher: r.p}
	pass.offer(groups[0], left, 0, b)
	for _, g := range groups[1:] {
		pass.offer(g, g.list(), 0, b)
	}
	d.Distributed(b)
}

// sendSettled sends a presettled message to members of the group until one cannot take it, and returns how many did.
func (g *subscriberGroup) sendSettled(members []*SendQueue, p *Publisher, m *endpoint.Message, part calls.Part,
	b *endpoint.Batch) (sent int) {
	work := time.Duration(len(members)) * copyWork
	// The message must not overtake those at the user's worker, nor exceed the user's allowance (fanout.go).
	if g.jobs.Load() > 0 || work > g.user.allowance(p) {
		return 0
	}
	for sent < len(members) && members[sent].sendSettled(m, b) {
		members[sent].Calls.Received(part)
		sent++
	}
	if work > freeAllowance {
		// Here the meter only decides when to flush b, so it does no harm that work includes members that got no copy.
		g.user.meter.record(work, false, b)
	}
	return sent
}

// sendSettled sends a presettled message to a client, if the client takes it settled, unfiltered and now.
func (q *SendQueue) sendSettled(m *endpoint.Message, b *endpoint.Batch) bool {
	// excluded is set for a no-local subscriber, which filters by the publisher's connection.
	if q.mode == amqp.SenderUnsettled || q.selector != nil || q.excluded != 0 || !q.memory().MayHold(m) {
		return false
	}
	q.mu.Lock()
	defer q.mu.Unlock()
	stopped := q.closed || q.paused || q.successor != nil
	behindOthers := q.len() > 0 || !q.stalled.IsZero() || len(q.streams.all) > 0
	if stopped || behindOthers || !q.redelivery.flush(b) {
		return false
	}
	if _, err := q.Link.Send(&endpoint.Outgoing{Message: m, Tail: m.Bytes(), Settled: true}, b); err != nil {
		return false
	}
	q.fwd.metrics.direct.Inc()
	q.touchLocked()
	return true
}
