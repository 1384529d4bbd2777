package peering

import (
	"context"
	"errors"
	"math/rand/v2"
	"net"
	"sync"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/anycast"
	"github.com/posthouse/posthouse/router/internal/forward"
	"github.com/posthouse/posthouse/router/internal/mesh"
	"github.com/posthouse/posthouse/router/internal/wire"
)

// peer is another node: the connection that this one has dialled to it, and what it has told on its own.
type peer struct {
	peers   *Peers
	cfg     Peer               // without an address: it was met in the network
	stop    context.CancelFunc // ends dial; guarded by nodes.mu
	wake    chan struct{}      // there may be a way now, or a better one
	addedAt time.Time
	guards  [forward.NumPriorities]forward.OrderGuard // of the copies that clients publish there

	switchMu sync.Mutex // held while a connection is taken into use or given up; to be taken with no other lock held

	draining *outbound // the last connection that was left for a better one; owned by dial

	mu      sync.Mutex
	removed bool // it is forgotten: there is never a connection any more
	// Of the dialled connection; nil while there is none.
	out              *outbound
	next             *outbound // is to take over from out
	control          *endpoint.Sender
	direct           *forward.SendQueue
	sentFull         bool                             // the full state is sent
	servesDirty      bool                             // what this node serves is to be sent
	addressesDirty   bool                             // likewise, where clients reach this node
	containerUpdates map[wire.Digest]bool             // containers connected to this node, or not any more, to be sent
	linkedUpdates    map[string]bool                  // its temporary addresses that there are links to here, or not any more, to be sent
	deletedUpdates   map[string]bool                  // temporary addresses of this node that have ended, to be sent
	creditRequests   map[string]anycast.CreditRequest // likewise
	creditGrants     map[string]int                   // likewise
	packets          wire.PacketQueue                 // to its waypoint
	cost             uint32                           // of the connection; 0: it goes through other nodes
	meshLink         mesh.Link                        // of a neighbour that is heard, too; else 0
	meshMessages     []*mesh.Message                  // for it
	// Of the connection that the other node has dialled.
	inbounds        []*inbound               // that are not over, the oldest first
	inboundSeq      uint64                   // how many there were
	source          *inbound                 // the newest that has said anything: its word counts
	services        map[string]uint64        // addresses that it serves, with the term
	containers      map[wire.Digest]struct{} // containers that are connected to it
	clientAddresses map[string]string        // where clients reach it, by scheme
}

func newPeer(m *Peers, p Peer) *peer {
	return &peer{peers: m, cfg: p, wake: make(chan struct{}, 1), addedAt: time.Now(), containerUpdates: map[wire.Digest]bool{}, linkedUpdates: map[string]bool{}, deletedUpdates: map[string]bool{}, creditRequests: map[string]anycast.CreditRequest{}, creditGrants: map[string]int{}, containers: map[wire.Digest]struct{}{}, services: map[string]uint64{}}
}

// dial keeps a connection to the other node until ctx is done.
func (n *peer) dial(ctx context.Context) {
	const least, most = 50 * time.Millisecond, time.Second
	var conns sync.WaitGroup
	defer conns.Wait()
	refusal := "" // as it was told last
	for pause := least; ctx.Err() == nil; {
		began := time.Now()
		nc, cost, err := n.connect(ctx)
		if err == nil {
			err = n.runOutbound(ctx, n.startOutbound(ctx, nc, cost, &conns), &conns)
		}
		if ctx.Err() != nil {
			return
		}
		n.peers.local.Logger.Debug("connection to node ended", "node", n.cfg.Name, "error", err)
		if said := new(endpoint.PeerError); errors.As(err, &said) && said.Err.Condition == amqp.ErrCondNotAllowed && said.Error() != refusal {
			refusal = said.Error()
			n.peers.local.Logger.Error("a node does not take this one", "node", n.cfg.Name, "error", err)
		}
		if time.Since(began) > 5*time.Second {
			pause = least
		}
		select {
		case <-ctx.Done():
		case <-time.After(pause/2 + rand.N(pause)):
		case <-n.wake:
		}
		pause = min(2*pause, most)
	}
}

// connect opens a connection to the other node: to its address, if it is known, or else by a carrier. It returns what the way costs, and 0 if it goes through others.
func (n *peer) connect(ctx context.Context) (nc net.Conn, cost uint32, err error) {
	if n.cfg.Address != "" {
		patience := n.peers.local.IdleTimeout
		if _, others := n.peers.routing.next(n.cfg.Name); others {
			patience /= 3
		}
		if nc, err = n.dialAddress(ctx, patience); err == nil {
			return nc, 1, nil
		}
	}
	cost = n.peers.tunnels.Cost(n.cfg.Name)
	nc, e := n.peers.tunnels.Dial(ctx, n.cfg.Name)
	if e != nil {
		return nil, 0, errors.Join(err, e)
	}
	return nc, cost, nil
}

// dialAddress dials the other node's address.
func (n *peer) dialAddress(ctx context.Context, patience time.Duration) (net.Conn, error) {
	ctx, cancel := context.WithTimeout(ctx, patience)
	defer cancel()
	return n.peers.cfg.Dial(ctx, n.cfg)
}

// redial has the other node dialled at once, if it is not connected or only through others: there may be a way now.
func (n *peer) redial() {
	select {
	case n.wake <- struct{}{}:
	default:
	}
}

// updateNeighbor notes whether the other node is a neighbour now: one that can be spoken to and is heard.
func (n *peer) updateNeighbor() {
	n.mu.Lock()
	defer n.mu.Unlock()
	switch is := n.upLocked() && n.source != nil && n.cost > 0; {
	case is && n.meshLink == 0:
		n.meshMessages = nil
		n.meshLink = n.peers.routing.up(n, n.cost)
	case !is && n.meshLink != 0:
		n.peers.routing.down(n.meshLink)
		n.meshLink = 0
	}
}

func (n *peer) upLocked() bool { return n.control != nil && n.packets.HasLink() && n.direct != nil }

func (n *peer) isUp() bool {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.upLocked()
}

// isAlive tells whether there is any connection with the other node, be it that only one of the two can speak.
func (n *peer) isAlive() bool {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.source != nil || n.upLocked()
}

// traffic is what has gone to another node, if it is a neighbour. The bytes are all that its connections with this one took, for whatever node; the messages are
// direct ones, for it or for it to hand on: what it carries unread for others counts where it ends.
func (n *peer) traffic() (messages, bytes uint64) {
	n.mu.Lock()
	control, direct, source, others, out := n.control, n.direct, n.source, n.cost == 0, n.out
	n.mu.Unlock()
	bytes = n.peers.tunnels.Written(n.cfg.Name)
	if control != nil && n.cfg.Address != "" && !others { // else that is on its way to a neighbour, and counts there
		bytes += control.Conn().Stats().BytesOut
	}
	if source != nil && source.expected == nil {
		bytes += source.conn.Stats().BytesOut
	}
	if direct != nil && out != nil {
		messages = out.streams.Deliveries()
		for _, o := range direct.ByPriority() {
			messages += o.Link.Deliveries()
		}
	}
	return messages, bytes
}
