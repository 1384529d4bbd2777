package clients

import (
	"context"
	"sync"
	"time"

	"github.com/posthouse/posthouse/router/common/store"
)

// How long a starting router lets connections wait for the cluster's policy, which holds the rules for addresses and users. The
// wait depends on whether the router has persisted a policy in an earlier run, or has only the policy in its configuration. After
// the wait, the router serves connections with the policy that it has, because messages that need no storage must flow even
// without a quorum (G9).
const (
	// This wait is short, because a persisted policy is wrong only if the policy changed while the node was down.
	persistedPolicyWait  = 2 * time.Second
	configuredPolicyWait = 10 * time.Second
)

// policyGate keeps new connections waiting until a starting router has heard from its cluster. Otherwise the router would treat
// queues as topics, not apply the policy's caps, and not know the users.
//
// Whole connections wait, rather than single links, so that a client's attaches and first messages stay in order.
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

// run opens the gate when the wait for the policy times out. It returns when the gate is open or ctx is done.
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

// update opens the gate if origin shows that the store's policy came from the cluster. It reports whether this is the first such
// policy.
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

func (g *policyGate) wait(ctx context.Context) {
	select {
	case <-g.opened:
	case <-ctx.Done():
	}
}
