package endpointtest

import (
	"bytes"
	"context"
	"maps"
	"sync"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
)

// Receiver is a link on which the client receives. It is not safe for concurrent use.
type Receiver struct {
	link
	Link    *endpoint.Receiver
	options ReceiverOptions
	arrived signal
	drained signal

	mu             sync.Mutex
	queue          []*Message // bounded by the credit
	flowProperties map[amqp.Symbol]any
	confirmations  map[endpoint.DeliveryRef]chan amqp.DeliveryState // for the calls of Message.Confirm that are waiting
}

// ReceiverOptions configures how a [Receiver] grants credit and handles deliveries.
type ReceiverOptions struct {
	// Credit is the initial credit. Link.Grant and Link.SetCredit change the credit later.
	Credit uint32
	// Replenish makes Receive grant one credit for each message returned.
	Replenish bool
	// OnDelivery, if set, gets each delivery undecoded, and Receive gets none. The function runs on the connection's reader,
	// under the rules of [endpoint.Handler], and is responsible for settling and for granting credit.
	OnDelivery func(*endpoint.Receiver, *endpoint.Delivery)
}

// Message is a message that the client has received.
type Message struct {
	*amqp.Message
	receiver *Receiver
	ref      endpoint.DeliveryRef
}

// Queue returns the attach frame that a JMS client sends to consume from a queue.
func Queue(address string) amqp.Attach {
	return amqp.Attach{Source: &amqp.Source{
		Address: address, Capabilities: []amqp.Symbol{"queue"}, DefaultOutcome: amqp.Modified{DeliveryFailed: true},
	}}
}

// WithSelector returns a copy of the given attach, with a JMS selector on the source.
func WithSelector(a amqp.Attach, selector string) amqp.Attach {
	source := *a.Source
	source.Filter = amqp.FilterSet{{Name: "selector", Descriptor: amqp.FilterSelectorCode, Value: selector}}
	a.Source = &source
	return a
}

// Receiver attaches a receiving link for unsettled deliveries, and waits for the response. Up to prefetch messages may arrive
// before Receive takes them.
func (c *Client) Receiver(ctx context.Context, a amqp.Attach, prefetch int) (*Receiver, error) {
	a.Target = &amqp.Target{}
	a.SndSettleMode = amqp.SenderUnsettled
	r, err := c.StartReceiver(a, ReceiverOptions{Credit: uint32(prefetch), Replenish: true})
	if err != nil {
		return nil, err
	}
	if _, err := r.Attached(ctx); err != nil {
		return nil, err
	}
	return r, nil
}

// StartReceiver attaches a receiving link. If a.Name is empty, a name is generated. StartReceiver does not wait for the response,
// so many attaches can be in flight. Call [Receiver.Attached] to wait.
func (c *Client) StartReceiver(a amqp.Attach, options ReceiverOptions) (r *Receiver, err error) {
	r = &Receiver{link: c.newLink(&a), options: options, arrived: newSignal(), drained: newSignal()}
	r.confirmations = map[endpoint.DeliveryRef]chan amqp.DeliveryState{}
	if r.Link, err = c.Session.NewReceiver(a, options.Credit, r); err != nil {
		return nil, err
	}
	return r, nil
}

func (r *Receiver) delivered(l *endpoint.Receiver, d *endpoint.Delivery) {
	if r.options.OnDelivery != nil {
		r.options.OnDelivery(l, d)
		return
	}
	// Clone the bytes, because the decoded message points into them and the connection reuses the buffer.
	m, err := amqp.DecodeMessage(bytes.Clone(d.Message.Bytes()))
	if err != nil {
		l.ForceDetach(amqp.Errorf(amqp.ErrCondDecodeError, "%v", err))
		return
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	r.queue = append(r.queue, &Message{Message: m, receiver: r, ref: d.Ref})
	r.arrived.raise()
}

// Receive returns the next message, even if the link has ended since the message arrived. A message that cannot be decoded ends
// the link with amqp:decode-error.
func (r *Receiver) Receive(ctx context.Context) (*Message, error) {
	// Check ctx first, because otherwise a consumer that always has a message queued would never stop.
	if err := ctx.Err(); err != nil {
		return nil, err
	}
	for r.Queued() == 0 {
		if _, err := await(ctx, &r.link, r.arrived); err != nil {
			return nil, err
		}
	}
	r.mu.Lock()
	m := r.queue[0]
	r.queue = r.queue[1:]
	r.mu.Unlock()
	if r.options.Replenish {
		r.Link.Grant(1, nil)
	}
	return m, nil
}

// Queued returns how many messages Receive can return without waiting.
func (r *Receiver) Queued() int {
	r.mu.Lock()
	defer r.mu.Unlock()
	return len(r.queue)
}

// Drained waits until the server has used or returned all credit after Link.Drain.
func (r *Receiver) Drained(ctx context.Context) error {
	_, err := await(ctx, &r.link, r.drained)
	return err
}

func (r *Receiver) senderFlow(properties map[amqp.Symbol]any) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.flowProperties == nil {
		r.flowProperties = map[amqp.Symbol]any{}
	}
	maps.Copy(r.flowProperties, properties)
}

// FlowProperty returns the latest value of a property in the server's flows, or nil if no flow has had the property.
func (r *Receiver) FlowProperty(name amqp.Symbol) any {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.flowProperties[name]
}

// Settle settles the message. It returns false if the link has ended or the server has already settled the delivery.
func (m *Message) Settle(state amqp.DeliveryState) bool {
	return m.receiver.Link.Settle(m.ref, state, nil)
}

// Confirm sends an outcome, and waits until the server has settled the delivery. The link must use rcv-settle-mode second, in
// which the server settles first (2.6.12). isConfirmed is false if the server settles with the state modified, or had settled the
// delivery before the call.
func (m *Message) Confirm(ctx context.Context, outcome amqp.DeliveryState) (isConfirmed bool, err error) {
	r := m.receiver
	confirmation := make(chan amqp.DeliveryState, 1)
	r.mu.Lock()
	r.confirmations[m.ref] = confirmation
	r.mu.Unlock()
	defer r.takeConfirmation(m.ref)
	if !m.Settle(outcome) {
		return false, r.Err()
	}
	state, err := await(ctx, &r.link, confirmation)
	_, isModified := state.(amqp.Modified)
	return err == nil && !isModified, err
}

func (r *Receiver) takeConfirmation(ref endpoint.DeliveryRef) chan<- amqp.DeliveryState {
	r.mu.Lock()
	defer r.mu.Unlock()
	confirmation := r.confirmations[ref]
	delete(r.confirmations, ref)
	return confirmation
}
