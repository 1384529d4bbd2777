package router

import (
	"context"
	"errors"
	"math/rand/v2"
	"net"
	"sync"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/mesh"
)

// node is another node: the connection that this one has dialled to it, and what it has told on its own.
type node struct {
	nodes  *nodes
	peer   Peer               // without an address: it was met in the network
	stop   context.CancelFunc // ends dial; guarded by nodes.mu
	awake  chan struct{}      // there may be a way now, or a better one
	met    time.Time
	latest [urgencies]latest // of the copies that clients publish there

	turning sync.Mutex // held while a connection is taken into use or given up; to be taken with no other lock held

	resting *outbound // the last connection that was left for a better one; owned by dial

	mu   sync.Mutex
	over bool // it is forgotten: there is never a connection any more
	// Of the dialled connection; nil while there is none.
	out     *outbound
	next    *outbound // is to take over from out
	control *endpoint.Sender
	direct  *nodeOutlet
	told    bool            // the full state is sent
	serves  bool            // what this node serves is to be sent
	moved   bool            // likewise, where clients reach this node
	unheld  map[key]bool    // containers connected to this node, or not any more, to be sent
	linked  map[string]bool // its temporary addresses that there are links to here, or not any more, to be sent
	gone    map[string]bool // temporary addresses of this node that have ended, to be sent
	seeks   map[string]seek // likewise
	takes   map[string]int  // likewise
	bodies  bodies          // to its waypoint
	cost    uint32          // of the connection; 0: it goes through other nodes
	near    mesh.Link       // of a neighbour that is heard, too; else 0
	guides  []*mesh.Message // for it
	// Of the connection that the other node has dialled.
	callers  []*inbound        // that are not over, the oldest first
	came     uint64            // how many there were
	source   *inbound          // the newest that has said anything: its word counts
	offers   map[string]uint64 // addresses that it serves, with the term
	held     map[key]struct{}  // containers that are connected to it
	entrance map[string]string // where clients reach it, by scheme
}

// nodeOutlet is the link on which copies of direct messages go to another node.
type nodeOutlet struct{ outlet }

func newNode(m *nodes, p Peer) *node {
	return &node{nodes: m, peer: p, awake: make(chan struct{}, 1), met: time.Now(), unheld: map[key]bool{}, linked: map[string]bool{}, gone: map[string]bool{}, seeks: map[string]seek{}, takes: map[string]int{}, held: map[key]struct{}{}, offers: map[string]uint64{}}
}

// dial keeps a connection to the other node until ctx is done.
func (n *node) dial(ctx context.Context) {
	const least, most = 50 * time.Millisecond, time.Second
	var conns sync.WaitGroup
	defer conns.Wait()
	refusal := "" // as it was told last
	for pause := least; ctx.Err() == nil; {
		began := time.Now()
		nc, cost, err := n.connect(ctx)
		if err == nil {
			err = n.speak(ctx, n.serve(ctx, nc, cost, &conns), &conns)
		}
		if ctx.Err() != nil {
			return
		}
		n.nodes.router.cfg.Logger.Debug("connection to node ended", "node", n.peer.Name, "error", err)
		if said := new(endpoint.PeerError); errors.As(err, &said) && said.Err.Condition == amqp.ErrCondNotAllowed && said.Error() != refusal {
			refusal = said.Error()
			n.nodes.router.cfg.Logger.Error("a node does not take this one", "node", n.peer.Name, "error", err)
		}
		if time.Since(began) > 5*time.Second {
			pause = least
		}
		select {
		case <-ctx.Done():
		case <-time.After(pause/2 + rand.N(pause)):
		case <-n.awake:
		}
		pause = min(2*pause, most)
	}
}

// connect opens a connection to the other node: to its address, if it is known, or else by a carrier. It returns what the way costs, and 0 if it goes through others.
func (n *node) connect(ctx context.Context) (nc net.Conn, cost uint32, err error) {
	if n.peer.Address != "" {
		patience := n.nodes.router.cfg.PeerIdleTimeout
		if _, others := n.nodes.ways.next(n.peer.Name); others {
			patience /= 3
		}
		if nc, err = n.reach(ctx, patience); err == nil {
			return nc, 1, nil
		}
	}
	cost = n.nodes.carriers.Cost(n.peer.Name)
	nc, e := n.nodes.carriers.Dial(ctx, n.peer.Name)
	if e != nil {
		return nil, 0, errors.Join(err, e)
	}
	return nc, cost, nil
}

// reach dials the other node's address.
func (n *node) reach(ctx context.Context, patience time.Duration) (net.Conn, error) {
	ctx, cancel := context.WithTimeout(ctx, patience)
	defer cancel()
	return n.nodes.router.cfg.DialNode(ctx, n.peer)
}

// look has the other node dialled at once, if it is not connected or only through others: there may be a way now.
func (n *node) look() {
	select {
	case n.awake <- struct{}{}:
	default:
	}
}

// neighbour notes whether the other node is a neighbour now: one that can be spoken to and is heard.
func (n *node) neighbour() {
	n.mu.Lock()
	defer n.mu.Unlock()
	switch is := n.upLocked() && n.source != nil && n.cost > 0; {
	case is && n.near == 0:
		n.guides = nil
		n.near = n.nodes.ways.up(n, n.cost)
	case !is && n.near != 0:
		n.nodes.ways.down(n.near)
		n.near = 0
	}
}

func (n *node) upLocked() bool { return n.control != nil && n.bodies.link != nil && n.direct != nil }

func (n *node) isUp() bool {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.upLocked()
}

// isThere tells whether there is any connection with the other node, be it that only one of the two can speak.
func (n *node) isThere() bool {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.source != nil || n.upLocked()
}
