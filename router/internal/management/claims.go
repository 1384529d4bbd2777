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

// Claim makes a queue exclusive to a connection. The queue ends when the claim does. The methods accept a nil Claim, which
// stands for a queue that is not exclusive.
type Claim struct {
	id         uint64
	address    string
	autoDelete bool        // the claim ends with the queue's last consumer
	deleting   atomic.Bool // the connection has asked to delete the queue
	ended      atomic.Bool

	// Owned by the connection's reader goroutine.
	consumers   int  // including those that are still attaching
	hadConsumer bool // one that was not refused
}

// claimMemory is what a claim costs its user, including the goroutine that deletes its queue.
const claimMemory = 8 << 10

// ID returns the value for store.SubscribeRequest.Claim.
func (c *Claim) ID() uint64 {
	if c == nil {
		return 0
	}
	return c.id
}

// IsHeld reports whether the connection still expects its queue to exist. It may be called on any goroutine.
func (c *Claim) IsHeld() bool { return c != nil && !c.deleting.Load() && !c.ended.Load() }

// claims holds the claims of one connection. It is safe for concurrent use.
type claims struct {
	service  *Service
	actor    auth.Actor
	account  *account.Account
	requests sync.WaitGroup // those of the connection that are running

	mu        sync.Mutex
	byAddress map[string]*Claim
}

func (cs *claims) find(address string) *Claim {
	cs.mu.Lock()
	defer cs.mu.Unlock()
	return cs.byAddress[address]
}

// add returns the claim on an address, and whether it is new.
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

// end ends a claim, and deletes its queue in the background, if that exists. It outlasts any outage.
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
		// The call retries by itself, and fails only when the node stops. The cluster then deletes the queue.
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

// AddConsumer records a link that receives from the queue at an address. It returns the connection's claim on that, or nil.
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

// Close deletes the exclusive queues in the background, because the connection has ended.
func (c *Conn) Close() {
	cs := c.claims
	if cs == nil {
		return
	}
	go func() {
		cs.requests.Wait() // one may still create a queue
		cs.mu.Lock()
		all := slices.Collect(maps.Values(cs.byAddress))
		cs.mu.Unlock()
		for _, claim := range all {
			cs.end(claim)
		}
	}()
}
