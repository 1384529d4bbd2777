package forwardtest

import (
	"cmp"
	"testing/synctest"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/forward/publisher"
)

// Sender is a client with one sending link.
type Sender struct {
	*Peer
	Link     *endpoint.Sender
	AtRouter *endpoint.Receiver // the other end of Link
}

// SenderOptions describes a sender.
type SenderOptions struct {
	Permissions *auth.Permissions // nil allows everything
	SettleMode  amqp.ReceiverSettleMode
	Properties  map[amqp.Symbol]any // the link properties
}

// NewSender attaches a sender. The link is anonymous if address is empty.
func (r *Router) NewSender(address string) *Sender { return r.NewSenderWith(address, SenderOptions{}) }

// NewSenderWith is NewSender with options.
func (r *Router) NewSenderWith(address string, opts SenderOptions) *Sender {
	h := &publisherHandler{router: r, permissions: cmp.Or(opts.Permissions, r.Config.Guard.User(auth.Anonymous))}
	peer := r.connect(h)
	link, err := peer.session.NewSender(amqp.Attach{
		Name: "out", Source: &amqp.Source{}, Target: &amqp.Target{Address: address},
		SndSettleMode: amqp.SenderMixed, RcvSettleMode: opts.SettleMode, Properties: opts.Properties,
	}, nil)
	must(r.t, err)
	synctest.Wait()
	return &Sender{Peer: peer, Link: link, AtRouter: h.link}
}

// Send sends a small, unsettled message for each name.
func (s *Sender) Send(names ...string) {
	s.t.Helper()
	for _, name := range names {
		s.Transfer(&endpoint.Outgoing{Tail: Encode(name, 0)})
	}
}

// Transfer sends an arbitrary message. The link must have credit.
func (s *Sender) Transfer(out *endpoint.Outgoing) endpoint.SendRef {
	s.t.Helper()
	ref, err := s.Link.Send(out, nil)
	must(s.t, err)
	synctest.Wait()
	return ref
}

// WantOutcomes checks the outcomes since the last call, such as "accepted".
func (s *Sender) WantOutcomes(want ...string) {
	s.t.Helper()
	equalLists(s.t, "the sender got the outcomes", s.outcomes.take(), want)
}

// WantCredit checks the link's credit, including credit that the router has not announced yet.
func (s *Sender) WantCredit(want uint32) {
	s.t.Helper()
	synctest.Wait()
	Equal(s.t, "the sender's credit", s.AtRouter.Credit(), want)
}

// publisherHandler connects one link to the forwarder, as package clients does.
type publisherHandler struct {
	endpoint.BaseHandler
	router      *Router
	permissions *auth.Permissions
	link        *endpoint.Receiver
	publisher   *publisher.Publisher
}

func (h *publisherHandler) Attached(l endpoint.Link) {
	h.link = l.(*endpoint.Receiver)
	sender, err := h.router.Publishers.SenderOf(h.link, l.Remote().Target)
	if err != nil {
		h.router.t.Error(err)
	}
	h.publisher = h.router.Publishers.New(h.link, publisher.Options{Address: l.Remote().Target.Address, Sender: sender})
	h.publisher.SetPermissions(h.permissions)
	h.publisher.Start()
	h.link.Accept(l.AttachResponse(), uint32(h.router.Config.LinkCredit))
}

func (h *publisherHandler) Delivered(l *endpoint.Receiver, d *endpoint.Delivery) {
	h.publisher.Delivered(d, nil, l.Conn().Batch())
}

func (h *publisherHandler) StreamEnded(_ *endpoint.Receiver, st *endpoint.Stream, complete bool) {
	h.publisher.StreamEnded(st, complete, nil)
}

func (h *publisherHandler) SenderState(_ *endpoint.Receiver, ref endpoint.DeliveryRef, state amqp.DeliveryState, settled bool) {
	if settled {
		h.publisher.Settled(ref, state, nil)
	}
}

func (h *publisherHandler) Detached(_ endpoint.Link, how endpoint.Detached) { h.publisher.Close(how) }
