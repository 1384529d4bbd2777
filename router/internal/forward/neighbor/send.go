package neighbor

import (
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/forward/delivery"
	"github.com/posthouse/posthouse/router/internal/wire"
)

// presettles reports whether a copy of d can be sent settled, because the other router's answer is not needed.
func presettles(d *delivery.Delivery) bool {
	if d.OnEnqueue {
		// The answer is needed only to end pacing, or to give a waiting sender an outcome.
		return d.Taken() || (d.IsSettled() && !d.IsPaced())
	}
	return d.IsSettled() && d.Balancer() == nil // the other router reports whether a consumer took an anycast copy
}

// sendLocked sends a copy. done is false if the copy must wait, and true if the copy was sent or discarded.
func (l *Link) sendLocked(x *lane, d *delivery.Delivery, path string, b *endpoint.Batch) (done, unsettled bool) {
	if x.paused || l.bulk.awaitsFlush[d] {
		return false, false
	}
	if d.IsBundle() && !l.takesBundles {
		// The bundle was buffered before HandOver, and the other router has since been rolled back to a version without bundles.
		l.set.drop(d, delivery.DropNoPath, b)
		return true, false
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

// prefixLocked returns the label of a copy, followed by head. The result is valid until the next call.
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

// Outcome handles a state change of a copy that was sent unsettled. forward.Inbound is the other end.
func (l *Link) Outcome(out *endpoint.Outcome, b *endpoint.Batch) {
	d := out.Cookie.(*delivery.Delivery)
	if !out.Final {
		if _, received := out.State.(amqp.Received); received {
			l.received(d, b)
		}
		return
	}
	defer d.Unpin()
	// The other router settles without a state if no consumer there took the copy. A lost copy counts as untaken only if it was
	// never written, because otherwise a consumer may have the message.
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
		d.Finish(delivery.Accepted, nil, b) // No subscriber there has taken the copy, so pacing continues for the other copies.
	case d.OnEnqueue && untaken && !out.Lost:
		d.Finish(delivery.NoReceiver, nil, b) // The last subscriber there has just left, which must not fail the publish.
	default:
		if d.OnEnqueue && out.Lost && !out.Aborted {
			// Another copy may still make the outcome accepted, so only the metric shows this loss.
			l.Dropped(d.Messages())
		}
		d.FinishCopy(l, outcomeOf(out), b)
	}
}

// received handles the state with which the other router reports progress (3.4.1).
func (l *Link) received(d *delivery.Delivery, b *endpoint.Batch) {
	switch {
	case d.Balancer() != nil:
		// A consumer has the copy, so the other router will not send the copy back.
		d.Balancer().Placed(l, d, b)
		d.RevokeIfAbandoned(b)
	case d.OnEnqueue:
		// The other router has queued the copy, so the publisher can be answered. The copy's part stays open for pacing.
		d.Record(delivery.Accepted, b)
	case d.Marker:
		// The path ahead of the marker is still draining.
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

// Revoked implements delivery.Receiver. It does nothing: publishers' credit bounds the unsettled copies, so the Link keeps no
// count.
func (l *Link) Revoked(*endpoint.Batch) {}
