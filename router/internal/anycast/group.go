package anycast

import (
	"sync/atomic"
	"time"

	"github.com/posthouse/posthouse/router/internal/syncutil"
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

	ticks atomic.Int64
	busy  syncutil.Set[*balancer] // its lock is taken before a balancer's
}

// NewGroup returns an empty group. nearTimeout is normally NearTimeout.
func NewGroup(peers Peers, nearTimeout time.Duration) *Group {
	return &Group{peers: peers, nearTimeout: nearTimeout}
}

// Dispatch retries all balancers that have waiting messages. It must be called when a link to another router gains
// credit.
func (g *Group) Dispatch() {
	for _, bl := range g.busy.List() {
		bl.retry()
	}
}

// Tick must be called periodically.
func (g *Group) Tick() {
	g.ticks.Add(1)
	g.Dispatch()
}
