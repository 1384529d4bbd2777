package management

import (
	"context"
	"maps"
	"slices"
	"sync"
	"sync/atomic"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/account"
	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/router/common/store"
)

// Claim is a connection's ownership of an exclusive queue, from which only that connection may consume. The queue is deleted when
// the claim ends. The methods accept a nil Claim, which stands for a queue that is not exclusive.
type Claim struct {
	id         uint64
	address    string
	autoDelete bool        // the claim ends when the queue's last consumer detaches
	deleting   atomic.Bool // the connection has asked to delete the queue
	ended      atomic.Bool

	// Owned by the connection's reader goroutine.
	consumers   int  // includes the consumers that are still attaching
	hadConsumer bool // at least one consumer attached successfully
}

// claimMemory is the number of bytes that a user is charged for a claim, including the goroutine that deletes the queue.
const claimMemory = 8 << 10

// ID returns the number that identifies the claim to the store, or 0 for a nil Claim.
func (c *Claim) ID() uint64 {
	if c == nil {
		return 0
	}
	return c.id
}

// IsHeld reports whether the connection still expects the queue to exist. It may be called on any goroutine.
func (c *Claim) IsHeld() bool { return c != nil && !c.deleting.Load() && !c.ended.Load() }

// claims holds the claims of one connection. It is safe for concurrent use.
type claims struct {
	service  *Service
	actor    auth.Actor
	account  *account.Account
	requests sync.WaitGroup // the connection's running requests

	mu        sync.Mutex
	byAddress map[string]*Claim
}

func (cs *claims) find(address string) *Claim {
	cs.mu.Lock()
	defer cs.mu.Unlock()
	return cs.byAddress[address]
}

// add returns the claim on an address, creating the claim if necessary.
func (cs *claims) add(address string, autoDelete bool) (c *Claim, isNew bool, err *amqp.Error) {
	cs.mu.Lock()
	defer cs.mu.Unlock()
	if c := cs.byAddress[address]; c != nil {
		return c, false, nil
	}
	if err := cs.account.Take(account.ConnectionMemory, claimMemory); err != nil {
		return nil, false, amqp.Errorf(amqp.ErrCondResourceLimitExceeded, "%v", err)
	}
	c = &Claim{id: cs.service.lastClaim.Add(1), address: address, autoDelete: autoDelete}
	cs.byAddress[address] = c
	return c, true, nil
}

// end ends a claim, and deletes the claim's queue, if any, in the background. The deletion is retried for as long as an outage
// lasts.
func (cs *claims) end(c *Claim) {
	if c.ended.Swap(true) {
		return
	}
	cs.mu.Lock()
	delete(cs.byAddress, c.address)
	cs.mu.Unlock()
	cfg := &cs.service.cfg
	go func() {
		defer cs.account.Release(account.ConnectionMemory, claimMemory)
		// Queues.Release deletes the queue. It retries internally, and fails only when this node stops. In that case the cluster
		// deletes the queue.
		ctx := context.Background()
		backlog, err := cfg.Queues.Release(ctx, store.QueueRequest{Address: c.address, User: cs.actor.User, Claim: c.id})
		if err != nil {
			cfg.Logger.Debug("cannot delete an exclusive queue", "address", c.address, "error", err)
		}
		if backlog.Messages > 0 || backlog.Unknown {
			cfg.Guard.AuditDeletion(ctx, cs.actor, "an exclusive queue has ended", "queue", model.QueueName(c.address),
				"messages", backlog.AuditValue())
		}
	}()
}

// AddConsumer records a link that receives from the queue at an address. It returns the connection's claim on the queue, or nil.
func (c *Conn) AddConsumer(address string) *Claim {
	if c.claims == nil {
		return nil
	}
	claim := c.claims.find(address)
	if claim != nil {
		claim.consumers++
	}
	return claim
}

// RemoveConsumer undoes AddConsumer. wasAttached is false if the link was refused.
func (c *Conn) RemoveConsumer(claim *Claim, wasAttached bool) {
	if claim == nil {
		return
	}
	claim.consumers--
	claim.hadConsumer = claim.hadConsumer || wasAttached
	if claim.autoDelete && claim.hadConsumer && claim.consumers == 0 {
		c.claims.end(claim)
	}
}

// Close deletes the connection's exclusive queues in the background. Call Close when the connection has ended.
func (c *Conn) Close() {
	cs := c.claims
	if cs == nil {
		return
	}
	go func() {
		cs.requests.Wait() // a running request may still create a queue
		cs.mu.Lock()
		all := slices.Collect(maps.Values(cs.byAddress))
		cs.mu.Unlock()
		for _, claim := range all {
			cs.end(claim)
		}
	}()
}
