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

// Group creates the balancers of one router. A balancer distributes the messages of one address among the consumers.
//
// Group also tracks the balancers that have waiting messages. A link to another router is shared by all addresses, so new credit
// on that link must wake every such balancer. New credit from a client, in contrast, wakes only the balancer of the client's
// address.
type Group struct {
	peers       Peers
	nearTimeout time.Duration

	ticks atomic.Int64
	busy  syncutil.Set[*balancer] // busy holds the balancers that have work waiting. The set's lock is taken before a balancer's lock.
}

// NewGroup returns an empty group. nearTimeout is normally NearTimeout. For an address with the distribution "closest", it is how
// long a message waits for a nearer router before going to a farther router.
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

// Tick retries the waiting messages. It also makes each balancer reconsider the local consumers that could not take a message
// earlier (ready.go). Tick must be called periodically.
func (g *Group) Tick() {
	g.ticks.Add(1)
	g.Dispatch()
}
