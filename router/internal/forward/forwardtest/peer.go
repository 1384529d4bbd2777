package forwardtest

import (
	"context"
	"fmt"
	"net"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/forward/delivery"
	"github.com/posthouse/posthouse/router/internal/wire"
)

// Peer is the far end of a connection to the router. It never settles a delivery automatically.
type Peer struct {
	t       *testing.T
	conn    *endpoint.Conn
	session *endpoint.Session

	arrivals events[Arrival]
	outcomes events[string]
	links    sync.Map // the links that the router has attached, by name
	detached atomic.Bool
}

// Arrival is a message that a peer has received.
type Arrival struct {
	Name          string // the name given to Encode, or "marker" for a flush marker, whose wire.Label has no address
	DeliveryCount uint32
	Annotations   string     // the message annotations, as fmt prints an amqp.Map; empty if there are none
	Label         wire.Label // the routing prefix; set only if the peer simulates another router (Neighbor)
	Link          *endpoint.Receiver

	ref endpoint.DeliveryRef
}

// Settle settles the message.
func (a *Arrival) Settle(state amqp.DeliveryState) {
	a.Link.Settle(a.ref, state, nil)
	synctest.Wait()
}

// Received returns the messages that have arrived since the last call.
func (p *Peer) Received() []Arrival { return p.arrivals.take() }

// Want is like Received, and checks the names of the messages.
func (p *Peer) Want(names ...string) []Arrival {
	p.t.Helper()
	arrivals := p.Received()
	var got []string
	for _, a := range arrivals {
		got = append(got, a.Name)
	}
	equalLists(p.t, "received", got, names)
	return arrivals
}

// IsDetached reports whether any of the peer's links has ended.
func (p *Peer) IsDetached() bool {
	synctest.Wait()
	return p.detached.Load()
}

// Disconnect drops the connection.
func (p *Peer) Disconnect() {
	p.conn.Abort()
	synctest.Wait()
}

// connect opens a connection with one session. h serves the router's end.
func (r *Router) connect(h endpoint.Handler) *Peer {
	p := &Peer{t: r.t}
	near, far := net.Pipe()
	own := endpoint.Accept(near, endpoint.Config{
		ContainerID: "a", Budget: r.Budget, StreamThreshold: delivery.MaxInline, StreamReadAhead: ReadAhead, WindowBytes: 1 << 20,
	}, h)
	p.conn = endpoint.Client(far, endpoint.Config{ContainerID: "peer", Internal: true}, peerHandler{peer: p})
	r.running.Go(func() { _ = own.Run(context.Background()) })
	r.running.Go(func() { _ = p.conn.Run(context.Background()) })
	r.t.Cleanup(p.Disconnect)
	synctest.Wait()
	var err error
	p.session, err = p.conn.Begin()
	must(r.t, err)
	synctest.Wait()
	return p
}

type peerHandler struct {
	endpoint.BaseHandler
	peer *Peer
}

func (h peerHandler) Attached(l endpoint.Link) {
	if link, ok := l.(*endpoint.Receiver); ok && l.Pending() {
		h.peer.links.Store(l.Name(), link)
		link.Accept(l.AttachResponse(), 0)
	}
}

func (h peerHandler) Detached(endpoint.Link, endpoint.Detached) { h.peer.detached.Store(true) }

func (h peerHandler) Outcome(_ *endpoint.Sender, o *endpoint.Outcome) {
	if o.State != nil {
		h.peer.outcomes.add(strings.ToLower(strings.TrimPrefix(fmt.Sprintf("%T", o.State), "amqp.")))
	}
}

func (h peerHandler) Delivered(link *endpoint.Receiver, d *endpoint.Delivery) {
	a := Arrival{Name: "marker", Link: link, ref: d.Ref}
	if err := a.decode(d); err != nil {
		h.peer.t.Errorf("received a malformed message: %v", err)
	}
	h.peer.arrivals.add(a)
}

func (a *Arrival) decode(d *endpoint.Delivery) (err error) {
	payload := d.Message.Bytes()
	if d.Format == wire.FormatLabeled {
		if payload, err = a.Label.Decode(payload); err != nil || a.Label.Address == "" {
			return err
		}
	}
	var s amqp.Sections
	if err := s.Scan(payload); err != nil {
		return err
	}
	header, err := s.Header()
	if err != nil {
		return err
	}
	a.DeliveryCount = header.DeliveryCount
	if s.Has(amqp.SectionMessageAnnotations) {
		m, err := amqp.DecodeMessage(payload)
		if err != nil {
			return err
		}
		a.Annotations = fmt.Sprint(m.MessageAnnotations)
	}
	value, err := s.ApplicationProperty("name")
	name, _ := value.Text()
	a.Name = string(name)
	return err
}
