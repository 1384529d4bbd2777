package anycast

import (
	"sync"
	"time"
)

// Peers sends control messages to other routers. Its methods do not block, and a message may be lost.
type Peers interface {
	// RequestCredit tells a router that messages wait here for its consumers of an address.
	RequestCredit(node, address string, request CreditRequest)
	// GrantCredit tells a router how many messages the local consumers of an address can take now. It returns false if
	// there is no connection to the router.
	GrantCredit(node, address string, copies int) bool
}

// Group creates the balancers of one router, and tracks those that have waiting messages. A client's credit goes to
// the balancer of its address. The link to another router is shared by all addresses, so its credit wakes the whole group.
type Group struct {
	peers       Peers
	nearTimeout time.Duration

	mu  sync.Mutex // taken before a balancer's lock
	all map[*balancer]struct{}
}

// NewGroup returns an empty group. nearTimeout is normally NearTimeout.
func NewGroup(peers Peers, nearTimeout time.Duration) *Group {
	return &Group{peers: peers, nearTimeout: nearTimeout, all: map[*balancer]struct{}{}}
}

func (g *Group) add(x *balancer) {
	g.mu.Lock()
	g.all[x] = struct{}{}
	g.mu.Unlock()
	if !x.dispatch() { // a consumer may have gained credit since x last tried
		g.removeIfIdle(x)
	}
}

// Dispatch retries all balancers that have waiting messages. It must be called when a link to another router gains
// credit, and periodically.
func (g *Group) Dispatch() {
	g.mu.Lock()
	list := make([]*balancer, 0, len(g.all))
	for x := range g.all {
		list = append(list, x)
	}
	g.mu.Unlock()
	for _, x := range list {
		if !x.dispatch() {
			g.removeIfIdle(x)
		}
	}
}

func (g *Group) removeIfIdle(x *balancer) {
	g.mu.Lock()
	defer g.mu.Unlock()
	x.mu.Lock()
	defer x.mu.Unlock()
	if !x.busyLocked() {
		delete(g.all, x)
	}
}
