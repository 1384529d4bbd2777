package clients

import (
	"context"
	"sync"
	"time"

	"github.com/posthouse/posthouse/router/common/store"
)

// How long after its start a router lets connections wait for the cluster's policy. Afterwards it serves them with the
// policy that it has, because direct traffic must flow without a quorum (G9).
const (
	persistedPolicyWait  = 2 * time.Second // the policy is wrong only if it has changed while the node was down
	configuredPolicyWait = 10 * time.Second
)

// policyGate keeps new connections waiting while a starting router has not heard from its cluster. It would otherwise
// take queues for topics, apply no caps, and not know the users.
//
// Whole connections wait, and not single links, so that a client's attaches and first messages keep their order.
type policyGate struct {
	opened chan struct{}
	open   func() // closes opened; may be called repeatedly

	mu       sync.Mutex
	received bool // the cluster's policy has arrived
}

func newPolicyGate() *policyGate {
	g := &policyGate{opened: make(chan struct{})}
	g.open = sync.OnceFunc(func() { close(g.opened) })
	return g
}

// run opens the gate when the wait for the policy has lasted too long. It returns when the gate is open or ctx is done.
func (g *policyGate) run(ctx context.Context, origin store.PolicyOrigin, timeScale int) {
	wait := configuredPolicyWait
	if origin == store.PolicyPersisted {
		wait = persistedPolicyWait
	}
	select {
	case <-ctx.Done():
	case <-g.opened:
	case <-time.After(wait / time.Duration(max(timeScale, 1))):
		g.open()
	}
}

// update takes the origin of the store's policy, and reports whether that is the first one from the cluster.
func (g *policyGate) update(origin store.PolicyOrigin) (first bool) {
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.received || origin != store.PolicyReceived {
		return false
	}
	g.received = true
	g.open()
	return true
}

// wait returns when connections may be served, or ctx is done.
func (g *policyGate) wait(ctx context.Context) {
	select {
	case <-g.opened:
	case <-ctx.Done():
	}
}
