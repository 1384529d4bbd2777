package anycast

import (
	"sync/atomic"
	"time"

	"github.com/posthouse/posthouse/router/internal/syncutil"
)

// Peers sends control messages to other routers. Its methods do not block, and a message may be lost.
type Peers interface {
	// RequestCredit tells another router that messages wait here for that router's consumers of an address.
	RequestCredit(node, address string, request CreditRequest)
	// GrantCredit tells a router how many messages the local consumers of an address can take now. It returns false if
	// there is no connection to the router.
	GrantCredit(node, address string, copies int) bool
}

// Group creates the balancers of one router, and tracks the balancers that have waiting messages. A client's link has one
// address, so new credit from a client wakes only one balancer. A link to another router is shared by all addresses, so new
// credit on that link wakes the whole group.
type Group struct {
	peers       Peers
	nearTimeout time.Duration

	ticks atomic.Int64
	busy  syncutil.Set[*balancer] // The lock of busy is taken before a balancer's lock.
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

// Tick retries the waiting messages, and lets all local consumers re-enter the ready sets (ready.go). It must be called
// periodically.
func (g *Group) Tick() {
	g.ticks.Add(1)
	g.Dispatch()
}
