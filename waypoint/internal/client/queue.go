package client

import (
	"context"
	"errors"
	"sync"
	"sync/atomic"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/store"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
	"github.com/posthouse/posthouse/waypoint/model"
)

// queueOpener asks meta to create a queue when it is first used, and caches the responses. Publishers ignore the
// response and wait until the address table lists the queue, which gives them the same guarantee as for any durable
// address. Receivers need the subscription's ID from the response.
type queueOpener struct {
	mu      sync.Mutex
	calls   map[queueRequest]*queueCall
	waiting []*queueCall
	workers int

	onQueue atomic.Pointer[func(address string)]
}

// queueRequest identifies a request to open a queue.
type queueRequest struct {
	address    string
	autoCreate bool
}

// queueCall is one request to open a queue, pending or completed.
type queueCall struct {
	request   queueRequest
	done      chan struct{} // closed once the fields below are set
	response  *pb.OpenQueueResponse
	err       *amqp.Error // why the queue could not be opened
	errExpiry time.Time   // err is cached until then
}

const (
	// maxQueueWorkers bounds the concurrent requests to meta.
	maxQueueWorkers = 32
	// maxQueueCalls bounds pending and cached calls together. A publisher can name a new address in every message.
	maxQueueCalls = 4096
	// queueErrorTTL is how long a refusal is cached.
	queueErrorTTL = time.Second
)

func (call *queueCall) completed() bool {
	select {
	case <-call.done:
		return true
	default:
		return false
	}
}

// openQueue returns the pending or cached call for a request, or starts one. With fresh set, it ignores a cached
// success.
func (c *Client) openQueue(request queueRequest, fresh bool) *queueCall {
	r := &c.queues
	r.mu.Lock()
	defer r.mu.Unlock()
	call := r.calls[request]
	if call != nil && (!call.completed() || call.err != nil && time.Now().Before(call.errExpiry) || call.err == nil && !fresh) {
		return call
	}
	call = &queueCall{request: request, done: make(chan struct{})}
	if len(r.calls) >= maxQueueCalls && !r.evict() {
		call.err = localRefusal(0, model.ReasonStreamFull, retryAfter)
		close(call.done)
		return call
	}
	if r.calls == nil {
		r.calls = map[queueRequest]*queueCall{}
	}
	r.calls[request] = call
	r.waiting = append(r.waiting, call)
	if r.workers < maxQueueWorkers && c.spawn(c.runQueueWorker) {
		r.workers++
	}
	return call
}

// evict removes completed calls, up to half of all, and reports whether it removed any. The caller holds r.mu.
func (r *queueOpener) evict() bool {
	before := len(r.calls)
	for request, call := range r.calls {
		if call.completed() {
			delete(r.calls, request)
		}
		if len(r.calls) <= before/2 {
			break
		}
	}
	return len(r.calls) < before
}

func (r *queueOpener) next() *queueCall {
	r.mu.Lock()
	defer r.mu.Unlock()
	if len(r.waiting) == 0 {
		r.workers--
		return nil
	}
	call := r.waiting[0]
	r.waiting[0] = nil
	r.waiting = r.waiting[1:]
	return call
}

// runQueueWorker performs waiting calls until none is left.
func (c *Client) runQueueWorker() {
	for call := c.queues.next(); call != nil; call = c.queues.next() {
		err := c.requestQueue(call)
		if err != nil {
			call.err, call.errExpiry = err, time.Now().Add(queueErrorTTL)
		}
		close(call.done)
		c.onAdmission.call()
	}
}

// requestQueue retries until meta responds, and publishers wait meanwhile. It fails once the router is partitioned.
func (c *Client) requestQueue(call *queueCall) *amqp.Error {
	for {
		ctx, cancel := context.WithTimeout(c.ctx, c.cfg.OpenTimeout)
		var err error
		call.response, err = queryMeta[*pb.OpenQueueResponse](ctx, c,
			&pb.OpenQueueRequest{Address: call.request.address, AutoCreate: call.request.autoCreate})
		cancel()
		if err == nil {
			c.awaitQueueInTable(call.request.address)
			return nil
		}
		if !errors.As(err, new(timeoutError)) || c.ctx.Err() != nil || c.lease.currentMode() == partitioned {
			return toAMQP(err)
		}
	}
}

// awaitQueueInTable waits briefly until the address table lists the queue. It already does when meta responds, unless
// the router is still acquiring its lease.
func (c *Client) awaitQueueInTable(address string) {
	for range 50 {
		if c.lease.table.Load().interest(address) == queueInterest {
			return
		}
		select {
		case <-time.After(20 * time.Millisecond):
		case <-c.ctx.Done():
			return
		}
	}
}

// admitMissingQueue requests a queue that is not in the address table, and makes the publish wait for it.
func (c *Client) admitMissingQueue(request queueRequest) store.Admission {
	if call := c.openQueue(request, true); call.completed() && call.err != nil {
		return store.Admission{Kind: store.Reject, Err: call.err}
	}
	return store.Admission{Kind: store.Wait, Err: errNoQuorum, Timeout: c.createTimeout()}
}

// createTimeout is how long a client waits for a queue to be created.
func (c *Client) createTimeout() time.Duration {
	if c.lease.currentMode() == partitioned {
		return c.cfg.LeaderTimeout
	}
	return c.cfg.OpenTimeout
}

// isQueue reports whether an address is a queue, declared by the policy or auto-created, as far as this router knows.
func (c *Client) isQueue(address string) bool { return c.lease.table.Load().isQueue(address) }

// AdmitQueue implements store.Store.
func (c *Client) AdmitQueue(address string) store.Admission {
	if c.isQueue(address) {
		if admission := c.Admit(address); admission.Queue || admission.Kind == store.Wait || admission.Kind == store.Reject {
			return admission
		}
	}
	return c.admitMissingQueue(queueRequest{address: address, autoCreate: true})
}

// ResolveQueue implements store.Store. The address table already lists every queue, so only creation needs a request.
func (c *Client) ResolveQueue(address string, create bool, done func(bool, *amqp.Error)) bool {
	if create {
		c.createQueue(address, func(err *amqp.Error) { done(err == nil, err) })
	}
	return create
}

// createQueue auto-creates the queue at an address. It calls done on another goroutine, within Config.OpenTimeout. After
// a nil error, every router with a lease stores publishes to the address.
func (c *Client) createQueue(address string, done func(*amqp.Error)) {
	call := c.openQueue(queueRequest{address: address, autoCreate: true}, true)
	started := c.spawn(func() {
		ctx, cancel := context.WithTimeout(c.ctx, c.createTimeout())
		defer cancel()
		select {
		case <-call.done:
			done(call.err)
		case <-ctx.Done():
			done(errNoQuorum)
		}
	})
	if !started {
		go done(errNoQuorum)
	}
}

// OnQueue implements store.Store.
func (c *Client) OnQueue(f func(address string)) { c.queues.onQueue.Store(&f) }

// notifyQueues calls the OnQueue function for the queues that a change of the table added.
func (c *Client) notifyQueues(added []string) {
	if f := c.queues.onQueue.Load(); f != nil {
		for _, address := range added {
			if c.isQueue(address) {
				(*f)(address)
			}
		}
	}
}

// openQueueLink attaches a receiver to the subscription that all receivers of a queue share. Meta does not track such
// links, so the router numbers them itself.
func (s *subscription) openQueueLink(ctx context.Context) error {
	if s.options.limits != (model.Limits{}) {
		return amqp.Errorf(amqp.ErrCondNotAllowed, "%q is a queue, and one consumer cannot set its limits; "+
			"remove the posthouse: link properties, and use a policy or `posthouse subscription set`", s.req.Source.Address)
	}
	if s.options.start != "" {
		return propertyError(amqp.ErrCondNotAllowed, PropertyStart, "one consumer cannot move a queue; "+
			"use `posthouse subscription seek`, or read its history without the source capability queue")
	}
	request := queueRequest{address: s.req.Source.Address}
	call := s.client.openQueue(request, false)
	current := s.client.lease.table.Load().shardOf(request.address)
	if call.completed() && call.err == nil && call.response.Shard != current.id {
		call = s.client.openQueue(request, true) // the cached queue was removed, and its namespace has changed since
	}
	select {
	case <-call.done:
	case <-ctx.Done():
		return timeoutError{unavailable()}
	}
	if call.err != nil {
		return call.err
	}
	if s.shard != nil && s.shard.id != call.response.Shard {
		// A reopened link cannot change its shard, whose goroutine may still have work for it.
		return amqp.Errorf(amqp.ErrCondResourceDeleted,
			"queue %q was removed and has moved to another shard; attach again", request.address)
	}
	s.info = store.SubscriptionInfo{Name: call.response.Name, Source: *s.req.Source}
	// The response may be cached; join applies later updates.
	s.loss, s.ackedLoss = rpc.PartitionLossFromProto(call.response.Loss), rpc.PartitionLossFromProto(call.response.AckedLoss)
	s.link = linkID{call.response.Sub, s.client.queueLinks.Add(1)}
	s.join(s.client.shardOf(call.response.Shard))
	return nil
}

// maxReopens bounds how often one link is reopened.
const maxReopens = 3

// reopenLocked prepares to open a queue or a shared subscription again, after it was deleted or taken for unused before
// the link had reached the shard. It returns false if the link cannot be reopened.
func (s *subscription) reopenLocked() bool {
	if !s.req.Competes() || s.phase != joining || s.reopens == maxReopens || s.detached {
		return false
	}
	s.reopens++
	s.phase, s.attachSent, s.session = opening, false, nil
	r := &s.client.queues
	r.mu.Lock()
	defer r.mu.Unlock()
	if call := r.calls[queueRequest{address: s.req.Source.Address}]; call != nil && call.completed() &&
		call.response.GetSub() == s.link.sub {
		delete(r.calls, call.request)
	}
	return true
}
