package forwardtest

import (
	"testing/synctest"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/amqp/selector"
	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/forward/subscriber"
	"github.com/posthouse/posthouse/router/internal/forward/table"
	"github.com/posthouse/posthouse/router/internal/forward/temporary"
)

// Receiver is a client with one receiving link.
type Receiver struct {
	*Peer
	Link       *endpoint.Receiver
	Address    string
	Subscriber *subscriber.Subscriber // the router's end
}

// ReceiverOptions describes a receiver.
type ReceiverOptions struct {
	Credit         uint32
	Selector       string
	MaxMessageSize uint64
	HoldBack       time.Duration // see temporary.Queue.Attach
}

// Subscribe attaches a receiver. An empty address creates a temporary queue, which ends with the receiver.
func (r *Router) Subscribe(address string, credit uint32) *Receiver {
	return r.SubscribeWith(address, ReceiverOptions{Credit: credit})
}

// SubscribeWith is Subscribe with further options.
func (r *Router) SubscribeWith(address string, opts ReceiverOptions) *Receiver {
	h := &subscriberHandler{router: r, holdBack: opts.HoldBack}
	if opts.Selector != "" {
		var err error
		h.filter, err = selector.Parse(opts.Selector)
		must(r.t, err)
	}
	peer := r.connect(h)
	link, err := peer.session.NewReceiver(amqp.Attach{
		Name: "in", Source: &amqp.Source{Address: address}, Target: &amqp.Target{}, MaxMessageSize: opts.MaxMessageSize,
	}, opts.Credit, nil)
	must(r.t, err)
	Equal(r.t, "the receiver is refused", peer.IsDetached(), false)
	return &Receiver{Peer: peer, Link: link, Address: h.address.Name, Subscriber: h.subscriber}
}

// Grant sets the receiver's credit.
func (c *Receiver) Grant(credit uint32) {
	c.Link.SetCredit(credit, nil)
	synctest.Wait()
}

// subscriberHandler connects one link to the forwarder, as package clients does.
type subscriberHandler struct {
	endpoint.BaseHandler
	router     *Router
	filter     *selector.Selector
	holdBack   time.Duration
	address    *table.Address
	subscriber *subscriber.Subscriber
	consumer   *temporary.Consumer // nil on a topic
}

func (h *subscriberHandler) Attached(l endpoint.Link) {
	if err := h.subscribe(l.(*endpoint.Sender)); err != nil {
		l.Refuse(err)
	}
}

func (h *subscriberHandler) subscribe(l *endpoint.Sender) (err *amqp.Error) {
	r := h.router
	source := *l.Remote().Source
	if source.Address == "" {
		if source.Address, _, err = r.Temporaries.Create(l, "", nil, nil); err != nil {
			return err
		}
	}
	r.Temporaries.Attach(source.Address, l)
	h.subscriber = r.Subscribers.New(l, subscriber.Options{Source: &source, Selector: h.filter})
	if h.address, err = r.Table.Subscribe(source.Address, auth.Anonymous, h.subscriber); err != nil {
		return err
	}
	l.Accept(l.AttachResponse())
	if q := r.Temporaries.Queue(source.Address); q != nil {
		h.consumer = q.Attach(h.subscriber, h.holdBack)
	}
	return nil
}

func (h *subscriberHandler) Credit(*endpoint.Sender) {
	h.subscriber.Flush(nil)
	if h.consumer != nil {
		h.consumer.Credit(nil)
	}
}

func (h *subscriberHandler) Outcome(_ *endpoint.Sender, o *endpoint.Outcome) {
	h.subscriber.Outcome(o, nil)
}

func (h *subscriberHandler) Detached(l endpoint.Link, _ endpoint.Detached) {
	if h.address == nil {
		return // the link was refused
	}
	if h.consumer != nil {
		h.consumer.Detach()
	}
	h.router.Table.Unsubscribe(h.address, h.subscriber)
	h.router.Temporaries.Detach(h.address.Name, l)
	h.subscriber.Close(nil)
}
