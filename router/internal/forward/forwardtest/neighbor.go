package forwardtest

import (
	"testing/synctest"

	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/forward/neighbor"
	"github.com/posthouse/posthouse/router/internal/wire"
)

// Neighbor simulates another router, which receives copies on several AMQP links, called lanes. The lanes have no credit until
// the test calls Grant or Open.
type Neighbor struct {
	*Peer
	Link *neighbor.Link // the router's end
}

// NewNeighbor connects another router.
func (r *Router) NewNeighbor(node string) *Neighbor {
	h := &neighborHandler{router: r, node: node}
	peer := r.connect(h)
	r.Table.SetPeerLink(node, h.link)
	return &Neighbor{Peer: peer, Link: h.link}
}

// Lane returns the neighbor's end of the AMQP link with that name, or nil.
func (n *Neighbor) Lane(name string) *endpoint.Receiver {
	synctest.Wait()
	value, _ := n.links.Load(name)
	link, _ := value.(*endpoint.Receiver)
	return link
}

// Grant sets the credit of a lane.
func (n *Neighbor) Grant(lane string, credit uint32) {
	n.t.Helper()
	Equal(n.t, "the lane "+lane+" exists", n.Lane(lane) != nil, true)
	n.Lane(lane).SetCredit(credit, nil)
	synctest.Wait()
}

// Open gives plenty of credit to the shared lanes (one for each priority class), and returns n. The lanes for large messages get
// none.
func (n *Neighbor) Open() *Neighbor {
	for _, lane := range wire.DirectLinks {
		n.Grant(lane, 1000)
	}
	return n
}

// Offer distributes m to this neighbor only, and returns m.
func (n *Neighbor) Offer(m *Message) *Message {
	n.Link.Offer(m.Delivery, wire.NoPath, nil)
	m.Distributed(nil)
	synctest.Wait()
	return m
}

type neighborHandler struct {
	endpoint.BaseHandler
	router *Router
	node   string
	link   *neighbor.Link
}

func (h *neighborHandler) Begun(s *endpoint.Session) {
	if h.link != nil {
		return // Only the first session opens the link. Later sessions are those of the link's lanes.
	}
	var err error
	if h.link, err = h.router.Neighbors.Open(s, h.node); err != nil {
		h.router.t.Error(err)
	}
}

func (h *neighborHandler) Credit(s *endpoint.Sender) { h.link.Credit(s, nil) }

func (h *neighborHandler) Outcome(_ *endpoint.Sender, o *endpoint.Outcome) { h.link.Outcome(o, nil) }

func (h *neighborHandler) Closed(*endpoint.Conn, error) { h.link.Close() }

func (*neighborHandler) Detached(l endpoint.Link, _ endpoint.Detached) {
	if neighbor.IsBulk(l) {
		neighbor.BulkDetached(l)
	}
}
