package neighbor

import (
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/forward/delivery"
	"github.com/posthouse/posthouse/router/internal/wire"
)

// This file sends a copy of a message to the router at the other end of a Link, and turns that router's answer into the outcome
// for the publisher. Two kinds of message need special handling:
//
// A message with Delivery.OnEnqueue (the default for topics) is accepted as soon as a copy is queued for a subscriber. To slow
// down a fast publisher, the message is "paced": it holds one unit of the publisher's credit until a subscriber takes the
// message, or no active subscriber waits for it.
//
// A message with a Delivery.Balancer goes to a single consumer, because its address has the distribution balanced or closest. If
// no consumer at the other router takes the copy, the balancer can requeue the message.

// presettles reports whether a copy of d can be sent settled, because the other router's answer is not needed.
func presettles(d *delivery.Delivery) bool {
	if d.OnEnqueue {
		// The other router's answer serves only to end pacing, or to answer a sender that has not settled d. Neither is necessary
		// once a subscriber has taken the message.
		return d.Taken() || (d.IsSettled() && !d.IsPaced())
	}
	// A message with a balancer always travels unsettled, because the other router must report whether a consumer took it.
	return d.IsSettled() && d.Balancer() == nil
}

// sendLocked sends a copy. done is false if the copy must wait, and true if the copy was sent or discarded.
func (l *Link) sendLocked(x *lane, d *delivery.Delivery, path string, b *endpoint.Batch) (done, unsettled bool) {
	if x.paused || l.bulk.awaitsFlush[d] {
		return false, false
	}
	head, tail := d.Content.ForClient()
	out := endpoint.Outgoing{Settled: presettles(d), Format: wire.FormatLabeled, Prefix: l.prefixLocked(d, path, head), Tail: tail}
	if !out.Settled {
		out.Cookie = d
	}
	switch ref, status := x.writer.Send(d, &out, b); {
	case status == delivery.Blocked:
		return false, false
	case status == delivery.Withdrawn:
		d.Finish(delivery.Released, nil, b)
	case status == delivery.TooLarge:
		l.set.Metrics.Dropped(delivery.DropSize, d.Messages())
		d.Finish(delivery.Rejected, delivery.ErrTooLarge, b)
	case !out.Settled && d.Track(l, x.writer.Link, ref, d.Balancer() != nil, b):
		return true, true
	default:
		d.Finish(delivery.Accepted, nil, b)
	}
	return true, false
}

// maxCachedPrefix bounds Link.prefix in bytes, because that buffer is not charged to any budget.
const maxCachedPrefix = 1024

// prefixLocked returns the label of a copy (the routing information for the other router), followed by the bytes in head. The
// result is valid until the next call.
func (l *Link) prefixLocked(d *delivery.Delivery, path string, head []byte) []byte {
	label := wire.Label{
		Address: d.Address, Path: path, User: uint64(d.User), Publisher: d.Publisher, Format: d.Content.Format(),
		Priority: d.Priority, ToQueue: d.ToQueue, OnEnqueue: d.OnEnqueue, Presettled: d.Presettled, Bundle: d.IsBundle(),
	}
	prefix := append(label.Append(l.prefix[:0]), head...)
	if cap(prefix) <= maxCachedPrefix {
		l.prefix = prefix
	}
	return prefix
}

// Outcome handles the other router's answer to a copy that was sent unsettled, or the loss of that copy. At the other router,
// forward.Inbound sends these answers.
func (l *Link) Outcome(out *endpoint.Outcome, b *endpoint.Batch) {
	d := out.Cookie.(*delivery.Delivery)
	if !out.Final {
		if _, received := out.State.(amqp.Received); received {
			l.received(d, b)
		}
		return
	}
	defer d.Unpin()
	// untaken means that no consumer at the other router can have the copy. That is certain in two cases: the other router
	// settled without a state, or the link ended (out.Lost) before the copy was written.
	untaken := out.State == nil && (!out.Lost || !out.Sent)
	_, accepted := out.State.(amqp.Accepted)
	switch {
	case d.Balancer() != nil:
		if !untaken || !d.Balancer().TakeBack(l, d) {
			d.FinishCopy(l, outcomeOf(out), b)
		}
	case d.OnEnqueue && accepted:
		d.FinishTaken(l, b)
	case wire.IsNotSelected(out.State):
		d.MarkUnselected()
		d.Finish(delivery.NoReceiver, nil, b)
	case d.OnEnqueue && wire.IsBuffered(out.State):
		// The other router has queued the copy, but no subscriber there has taken it. So the copy counts as accepted, but does
		// not end pacing.
		d.Finish(delivery.Accepted, nil, b)
	case d.OnEnqueue && untaken && !out.Lost:
		// The other router's last subscriber has just left. That must not fail the publish, so the copy counts as having no
		// receiver rather than as released.
		d.Finish(delivery.NoReceiver, nil, b)
	default:
		if d.OnEnqueue && out.Lost && !out.Aborted {
			// The copy was lost with the link. Count it as dropped, because another copy may make the outcome accepted, and the
			// publisher would then see no sign of the loss.
			l.Dropped(d.Messages())
		}
		d.FinishCopy(l, outcomeOf(out), b)
	}
}

// received handles the AMQP state "received" (3.4.1), with which the other router reports progress without settling the copy.
func (l *Link) received(d *delivery.Delivery, b *endpoint.Batch) {
	switch {
	case d.Balancer() != nil:
		// A consumer has the copy, so the other router will not send the copy back.
		d.Balancer().Placed(l, d, b)
		d.RevokeIfAbandoned(b)
	case d.OnEnqueue:
		// The other router has queued the copy, so the publisher can be answered. The copy is not finished, because pacing
		// continues until the other router settles it.
		d.Record(delivery.Accepted, b)
	case d.Marker:
		// d is a flush marker: a copy without an address, which is settled once the earlier copies on its path have arrived or
		// are lost (see package multicast). Tell the marker's sender that those copies are still moving, so that it keeps
		// waiting.
		d.ReportProgress(b)
	}
}

// outcomeOf returns the effective outcome of a settled or lost copy.
func outcomeOf(out *endpoint.Outcome) amqp.DeliveryState {
	switch {
	case wire.IsOutcome(out.State):
		return out.State
	case out.Lost && out.Sent:
		return amqp.Modified{DeliveryFailed: true} // a receiver may have seen the copy
	}
	return amqp.Released{}
}

// Dropped counts presettled copies that were still unwritten when their AMQP link ended.
func (l *Link) Dropped(copies int) { l.set.Metrics.Dropped(delivery.DropNoPath, copies) }

// Revoked implements delivery.Receiver. It does nothing, because a Link keeps no count of its unsettled copies. The publishers'
// credit already bounds their number.
func (l *Link) Revoked(*endpoint.Batch) {}
