package forward

import (
	"errors"
	"fmt"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/forward/delivery"
	"github.com/posthouse/posthouse/router/internal/forward/publisher"
	"github.com/posthouse/posthouse/router/internal/forward/table"
	"github.com/posthouse/posthouse/router/internal/wire"
)

// Inbound is a link on which another router sends copies of direct (not stored) messages. The sending router's neighbor.Link
// consists of several such AMQP links, called lanes. Each copy starts with a label, which gives the address and the routers that
// get the copy.
//
// The settlement of a copy also serves pacing, which slows a fast publisher: the publisher's router withholds a message's credit
// until a subscriber at any router has taken the message, or no subscriber waits for it (delivery/pacing.go).
type Inbound struct {
	table *table.Table
	guard *auth.Guard
	link  *endpoint.Receiver
	from  string // the sending router; empty at an edge
	bulk  bool
	open  delivery.Index

	// Owned by the connection's reader goroutine.
	label   wire.Label // the last label parsed, kept to reuse its strings, which consecutive copies mostly share
	denials publisher.DenialLog
}

// NewInbound returns the state of a link on which the named router sends copies. At an edge, the sender is the interior router
// and the name is empty. A bulk link carries large messages.
func (f *Forwarder) NewInbound(link *endpoint.Receiver, from string, bulk bool) *Inbound {
	if bulk {
		link.SetStreamThreshold(delivery.MaxInline)
		link.JoinStreams()
	} else {
		// Receive each message whole on this link, instead of streaming it (forwarding it while its bytes still arrive). A slow
		// stream would close the window of the AMQP session, and so block all publishers that share the session.
		link.SetStreamThreshold(0)
	}
	return &Inbound{table: f.Table, guard: f.guard, link: link, from: from, bulk: bulk}
}

// IsBulk reports whether the link carries large messages.
func (in *Inbound) IsBulk() bool { return in.bulk }

// Delivered gives a copy to the local receivers and forwards the copy along its path. It runs on the connection's reader
// goroutine.
func (in *Inbound) Delivered(m *endpoint.Delivery, b *endpoint.Batch) {
	d := delivery.NewFromRouter(in, m)
	if err := in.parse(d); err != nil {
		d.Refuse(delivery.Rejected, delivery.ErrMalformed(err), b)
		return
	}
	in.distribute(d, b)
	in.open.Add(d)
	d.Unpin()
}

// distribute authorizes a copy and passes it to the address table.
func (in *Inbound) distribute(d *delivery.Delivery, b *endpoint.Batch) {
	if d.IsBundle() && !in.isTrusted() {
		// A bundle holds several messages, each of which must be authorized. No later router checks them, so split the bundle
		// here.
		if !d.IsSettled() {
			d.Pace(nil)
		}
		d.Split(b, func(m *delivery.Delivery) { in.distribute(m, b) })
		d.Distributed(b)
		return
	}
	if err := in.authorize(d); err != nil {
		d.Refuse(delivery.Rejected, in.denials.Deny(in.guard, auth.Actor{Via: auth.ViaRouter, Router: in.from}, err), b)
		return
	}
	if in.bulk {
		d.Throttle(in.link.Session())
	}
	in.table.DistributeCopy(d, table.Arrival{Router: in.from, Path: in.label.Path, Bulk: in.bulk}, b)
}

// parse applies the label of a copy to d, and scans the message.
func (in *Inbound) parse(d *delivery.Delivery) error {
	if format := d.Content.Format(); format != wire.FormatLabeled {
		return fmt.Errorf("a copy between routers has the message-format %#x instead of %#x", format, wire.FormatLabeled)
	}
	label := &in.label
	if err := d.Content.RemoveLabel(label, in.isTrusted()); err != nil {
		return err
	}
	d.Address = label.Address
	d.Marker = label.Address == ""
	d.User = delivery.UserID(label.User)
	d.Publisher = label.Publisher
	d.Priority = label.Priority
	d.ToQueue = label.ToQueue
	if label.OnEnqueue {
		// The publisher gets accepted as soon as a copy is queued for a subscriber. For such a message, routers use the
		// transfer's settled flag to control pacing, so the label must say whether the publisher presettled the message.
		d.OnEnqueue = true
		d.Presettled = label.Presettled
	}
	if label.Bundle {
		return parseBundle(d, label)
	}
	var s amqp.Sections
	return d.Scan(&s)
}

func parseBundle(d *delivery.Delivery, label *wire.Label) (err error) {
	isPlain := d.OnEnqueue && d.Presettled && d.Content.Format() == wire.FormatAMQP
	isToTopic := !d.Marker && label.Path != wire.NoPath
	if !isPlain || !isToTopic || d.IsStream() {
		return errors.New("a bundle between routers must have presettled messages to a topic")
	}
	d.BundleLen, err = wire.CountBundle(d.Content.Encoded())
	return err
}

func (in *Inbound) isTrusted() bool { return in.from == "" || in.guard.Trusts(in.from) }

// authorize checks a copy against the sending router's grant, unless that router is trusted. A flush marker (a copy without an
// address, which only confirms that earlier copies have arrived) needs no check, because no client receives it.
func (in *Inbound) authorize(d *delivery.Delivery) error {
	if in.isTrusted() || d.Marker {
		return nil
	}
	permissions := in.guard.Router(in.from)
	if err := publisher.CheckSend(permissions, d.Address); err != nil {
		return err
	}
	return publisher.CheckUserID(permissions, &d.Content, nil)
}

// Settle implements delivery.Origin.
func (in *Inbound) Settle(result delivery.Result, b *endpoint.Batch) {
	var state amqp.DeliveryState
	switch {
	case result.Kind == delivery.Aborted:
		return // an aborted copy is already settled
	case result.Interim:
		state = amqp.Received{}
	case result.Buffered:
		// The copy is buffered here, but no subscriber has taken it yet. Do not answer accepted, because the sending router would
		// then end the pacing, although its own subscribers may still be waiting for the message.
		state = wire.StateBuffered
	case result.Kind == delivery.NoReceiver && result.Unselected:
		state = wire.StateNotSelected
	case result.Kind == delivery.NoReceiver:
		// No receiver got the copy. Settle without a state, so that the sending router does not mistake the result for a
		// consumer's outcome.
	default:
		state = result.State()
	}
	in.link.Settle(result.Ref, state, b)
}

// SenderSettled handles a copy that the sending router has settled.
func (in *Inbound) SenderSettled(ref endpoint.DeliveryRef, state amqp.DeliveryState, b *endpoint.Batch) {
	switch d := in.open.Find(ref); {
	case d == nil:
		// This router has settled the copy already.
	case d.OnEnqueue:
		// The copy was paced, and the sending router settles it to report that a subscriber elsewhere has taken the message. So
		// the pacing ends here too.
		d.MarkTaken(b)
	default:
		// The message was waiting for a receiver's outcome (end to end), but the publisher has settled the message first, and so
		// no longer waits.
		d.Abandon(delivery.AbandonmentOf(state), b)
	}
}
