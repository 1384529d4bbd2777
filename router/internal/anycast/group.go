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
	all map[*anycast]struct{}
}

// NewGroup returns an empty group. nearTimeout is normally nearPatience.
func NewGroup(peers Peers, nearTimeout time.Duration) *Group {
	return &Group{peers: peers, nearTimeout: nearTimeout, all: map[*anycast]struct{}{}}
}

func (w *Group) add(x *anycast) {
	w.mu.Lock()
	w.all[x] = struct{}{}
	w.mu.Unlock()
	if !x.dispatch() { // somebody may have come, or have got credit, in between
		w.removeIfIdle(x)
	}
}

func (w *Group) Dispatch() {
	w.mu.Lock()
	list := make([]*anycast, 0, len(w.all))
	for x := range w.all {
		list = append(list, x)
	}
	w.mu.Unlock()
	for _, x := range list {
		if !x.dispatch() {
			w.removeIfIdle(x)
		}
	}
}

func (w *Group) removeIfIdle(x *anycast) {
	w.mu.Lock()
	defer w.mu.Unlock()
	x.mu.Lock()
	defer x.mu.Unlock()
	if !x.busyLocked() {
		delete(w.all, x)
	}
}
