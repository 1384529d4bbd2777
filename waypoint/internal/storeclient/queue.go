package storeclient

import (
	"context"
	"errors"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/account"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/storage/tick"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// queueOpener asks meta (the Raft group that holds the subscriptions and the policy) to open queues, and caches the responses.
// Meta creates a queue on first use. Publishers and receivers use a successful response differently:
//   - A publisher ignores the response, and waits until the queue appears in the address table, which is the router's copy of
//     the durable addresses. The publish then has the same guarantee as a publish to any other durable address.
//   - A receiver takes the ID of the queue's subscription from the response.
type queueOpener struct {
	mu      sync.Mutex
	calls   map[store.QueueRequest]*queueCall
	pending uint64 // number of calls that have not completed

	workers  *userWorkers // the goroutines that send the calls to meta
	awaiting *userWorkers // the goroutines that wait for a call on behalf of a link; see createQueue

	onQueue atomic.Pointer[func(address string)]
}

// queueCall is one request to open a queue, pending or completed.
type queueCall struct {
	request   store.QueueRequest
	done      chan struct{} // closed once the fields below are set
	response  *pb.OpenQueueResponse
	err       *amqp.Error // why the queue could not be opened
	errExpiry time.Time   // when the cached err expires
}

const (
	// maxQueueWorkers bounds one user's concurrent requests to meta.
	maxQueueWorkers = 32
	// maxQueueCalls bounds the pending and cached calls together, because a publisher can name a new address in every message.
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

// openQueue returns the pending or cached call for a request, or starts a new call. If fresh is set, a cached success is ignored.
func (c *Client) openQueue(request store.QueueRequest, fresh bool) *queueCall {
	r := &c.queues
	r.mu.Lock()
	defer r.mu.Unlock()
	call := r.calls[request]
	if call != nil {
		// Share a pending call. call.response and call.err may be read only after the call has completed.
		if !call.completed() {
			return call
		}
		// A cached refusal keeps a publisher from causing a request to meta with every message.
		recentlyRefused := call.err != nil && time.Now().Before(call.errExpiry)
		reusableSuccess := call.err == nil && !fresh
		if recentlyRefused || reusableSuccess {
			return call
		}
	}
	call = &queueCall{request: request, done: make(chan struct{})}
	// Refuse the request if maxQueueCalls calls are pending. To leave room for other users, a user who already has more than half
	// of that number is refused earlier, when only the last tenth is left.
	pending := account.Claim{
		User: request.User, Amount: 1, Held: uint64(r.workers.count(request.User)), Total: r.pending, Bound: maxQueueCalls,
	}
	if pending.Verdict() != account.Granted {
		// The refusal is not cached, so the request succeeds as soon as there is room.
		call.err = errTooManyQueueCalls
		close(call.done)
		return call
	}
	if len(r.calls) >= maxQueueCalls {
		r.evict()
	}
	if r.calls == nil {
		r.calls = map[store.QueueRequest]*queueCall{}
	}
	r.calls[request] = call
	r.pending++
	r.workers.add(request.User, func() { c.runQueueCall(call) })
	return call
}

var errTooManyQueueCalls = func() *amqp.Error {
	err := localRefusal(0, model.ReasonStreamFull, retryAfter)
	err.Description = "too many queues are being opened at this node; try again later"
	return err
}()

// evict removes completed calls until the cache has shrunk by half, or no completed call is left. The caller holds r.mu.
func (r *queueOpener) evict() {
	before := len(r.calls)
	for request, call := range r.calls {
		if call.completed() {
			delete(r.calls, request)
		}
		if len(r.calls) <= before/2 {
			break
		}
	}
}

// runQueueCall performs a pending call.
func (c *Client) runQueueCall(call *queueCall) {
	call.err = c.requestQueue(call)
	call.errExpiry = time.Now().Add(queueErrorTTL)
	close(call.done)
	c.queues.mu.Lock()
	c.queues.pending--
	c.queues.mu.Unlock()
	c.onAdmission.call()
}

// requestQueue asks meta to open the queue, and retries until meta responds or the router is partitioned (has no lease from
// meta). Publishers wait meanwhile.
func (c *Client) requestQueue(call *queueCall) *amqp.Error {
	for {
		ctx, cancel := context.WithTimeout(c.ctx, c.cfg.OpenTimeout)
		var err error
		call.response, err = queryMeta[*pb.OpenQueueResponse](ctx, c,
			&pb.OpenQueueRequest{
				Address: call.request.Address, AutoCreate: call.request.AutoCreate, User: call.request.User, FeatureLevel: storage.FeatureLevel,
			})
		cancel()
		if err == nil {
			c.awaitQueueInTable(call.request.Address)
			return nil
		}
		// Only a timeout is worth retrying, and only while the client is open and meta may be reachable.
		if !errors.As(err, new(timeoutError)) || c.ctx.Err() != nil || c.lease.currentMode() == partitioned {
			return toAMQP(err)
		}
	}
}

// awaitQueueInTable waits up to a second for the address table to list the queue. The table already lists the queue when meta
// responds, unless the router is still acquiring its lease.
func (c *Client) awaitQueueInTable(address string) {
	for range 50 {
		if in := c.lease.table.Load().interest(address); in == queueInterest || in == boundInterest {
			return
		}
		if !tick.Sleep(c.ctx, 20*time.Millisecond) {
			return
		}
	}
}

// admitMissingQueue handles a publish to a queue that is not in the address table. It asks meta to open the queue, and tells the
// publisher to wait meanwhile. The publish is rejected if the request has recently failed, or if too many calls are pending.
func (c *Client) admitMissingQueue(request store.QueueRequest) store.Admission {
	if call := c.openQueue(request, true); call.completed() && call.err != nil {
		return store.Admission{Kind: store.Reject, Err: call.err}
	}
	return store.Admission{Kind: store.Wait, Err: errNoQuorum, Timeout: c.createTimeout()}
}

// createTimeout returns how long a publish or an attach waits for a queue to be created.
func (c *Client) createTimeout() time.Duration {
	if c.lease.currentMode() == partitioned {
		return c.cfg.LeaderTimeout
	}
	return c.cfg.OpenTimeout
}

// isQueue reports whether an address is a queue, declared by the policy or auto-created, as far as this router knows.
func (c *Client) isQueue(address string) bool { return c.lease.table.Load().isQueue(address) }

// AdmitQueue implements store.Store.
func (c *Client) AdmitQueue(request store.QueueRequest) store.Admission {
	if c.isQueue(request.Address) {
		switch admission := c.Admit(request.Address); {
		case admission.MissingQueue:
			// The policy declares the queue, so AutoCreate is unnecessary. Clearing the flag makes the requests of all the user's
			// links equal, so that they share one call.
			request.AutoCreate = false
		case admission.Queue, admission.Kind == store.Wait, admission.Kind == store.Reject:
			return admission
		}
	}
	// Either the queue does not exist yet, or the address table changed after isQueue, and no longer lists the queue.
	return c.admitMissingQueue(request)
}

// ResolveQueue implements store.Store. Without AutoCreate there is nothing to ask meta, because the address table already lists
// every queue. ResolveQueue then returns false, and does not call done.
func (c *Client) ResolveQueue(request store.QueueRequest, done func(bool, *amqp.Error)) bool {
	if request.AutoCreate {
		c.createQueue(request, func(err *amqp.Error) { done(err == nil, err) })
	}
	return request.AutoCreate
}

// createQueue auto-creates the queue at an address, and calls done on another goroutine within Config.OpenTimeout. If done is
// called with a nil error, every router with a lease stores publishes to the address.
func (c *Client) createQueue(request store.QueueRequest, done func(*amqp.Error)) {
	if c.queues.awaiting.count(request.User) >= maxQueueCalls {
		// Each createQueue adds a job to queues.awaiting, which waits for meta's response. The limit on a user's links does not
		// bound these jobs, because a job keeps waiting after its link has detached. So they need a bound of their own.
		go done(errTooManyQueueCalls)
		return
	}
	call := c.openQueue(request, true)
	deadline := time.Now().Add(c.createTimeout())
	_, started := c.queues.awaiting.add(request.User, func() {
		ctx, cancel := context.WithDeadline(c.ctx, deadline)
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

// openQueueLink attaches a receiver to the subscription that all receivers of a queue share. Meta does not track such links, so
// the router assigns the link's generation, the number that distinguishes the links of one subscription.
func (s *subscription) openQueueLink(ctx context.Context) error {
	if s.options.limits != (model.Limits{}) {
		return amqp.Errorf(amqp.ErrCondNotAllowed, "%q is a queue, and one consumer cannot set its limits; "+
			"remove the posthouse: link properties, and use a policy or `posthouse subscription set`", s.req.Source.Address)
	}
	if s.options.start != "" {
		return propertyError(amqp.ErrCondNotAllowed, PropertyStart, "one consumer cannot move a queue; "+
			"use `posthouse subscription seek`, or read its history without the source capability queue")
	}
	request := store.QueueRequest{Address: s.req.Source.Address, User: s.req.Owner}
	// Try a cached response first. If the queue has been removed since, the shard's leader refuses the attach, and the link is
	// opened again with a new response (reopenLocked).
	call := s.client.openQueue(request, false)
	if call.completed() && call.err == nil && !s.mayReuse(call.response) {
		call = s.client.openQueue(request, true)
	}
	select {
	case <-call.done:
	case <-ctx.Done():
		return timeoutError{unavailable()}
	}
	if call.err != nil {
		return call.err
	}
	if err := s.checkClaim(call.response); err != nil {
		return err
	}
	if call.response.Bound {
		return s.openBoundLink(ctx, call.response.Name)
	}
	if err := s.checkSameShard(call.response.Shard); err != nil {
		return err
	}
	s.info = store.SubscriptionInfo{Name: call.response.Name, Source: *s.req.Source}
	// Loss counts the messages that routers without a lease did not store for the queue. In a cached response the count may be
	// outdated, but s.join applies the latest update that meta has sent (applyEarlyLoss).
	s.gaps.loss = rpc.PartitionLossFromProto(call.response.Loss)
	s.gaps.ackedLoss = rpc.PartitionLossFromProto(call.response.AckedLoss)
	s.link = linkID{call.response.Sub, s.client.queueLinks.Add(1)}
	s.join(s.client.shardOf(call.response.Shard))
	return nil
}

// mayReuse reports whether a new link may use a cached response. The queue must be neither bound to exchanges (see openBoundLink)
// nor exclusive to one connection (see checkClaim), and must still be in the same shard. mayReuse does not check that the queue
// still exists, because the shard's leader refuses an attach to a removed queue.
func (s *subscription) mayReuse(cached *pb.OpenQueueResponse) bool {
	t := s.client.lease.table.Load()
	address := s.req.Source.Address
	// The shard differs if the cached queue was removed, and the address has since been assigned to another namespace.
	hasMoved := cached.Shard != t.shardOf(address).id
	isPlain := !cached.Bound && t.interest(address) != boundInterest && cached.Claim == nil
	return isPlain && !hasMoved
}

// checkClaim refuses a link to an exclusive queue that another connection has claimed.
func (s *subscription) checkClaim(queue *pb.OpenQueueResponse) error {
	own := &pb.QueueClaim{Router: s.client.cfg.Router, Incarnation: s.client.cfg.Incarnation, Id: s.req.Claim}
	if queue.Claim == nil || proto.Equal(queue.Claim, own) {
		return nil
	}
	return s.client.amqpError(nil, rpc.ErrClaimed(queue.Name))
}

// checkSameShard refuses a link that has started over (see reopenLocked) and finds its queue in another shard. A link cannot
// change shards, because the old shard's goroutine may still have work for the link.
func (s *subscription) checkSameShard(shard uint32) error {
	if s.shard == nil || s.shard.id == shard {
		return nil
	}
	return amqp.Errorf(amqp.ErrCondResourceDeleted, "queue %q was removed and has moved to another shard; attach again", s.req.Source.Address)
}

// openBoundLink attaches a receiver to a bound queue, which is a queue that a client has bound to exchanges, as in RabbitMQ. Such
// a queue is opened by name, like a shared subscription. The user must also be allowed to receive from the addresses of the
// bindings (G13).
func (s *subscription) openBoundLink(ctx context.Context, name string) error {
	if s.shard != nil {
		// The link has started over, and already belongs to a shard. The bound queue may be in another shard, to which the link
		// cannot move, so a new link must replace this one.
		return amqp.Errorf(store.CondQueueBound, "the queue %q is now bound; attach again", name)
	}
	r, err := s.requestOpen(ctx, &pb.OpenRequest{
		Identity: &pb.Identity{Owner: s.req.Owner, Name: name, Bound: true}, KeepSelector: true,
		Router: s.client.cfg.Router, Incarnation: s.client.cfg.Incarnation,
	})
	if err != nil {
		return err
	}
	s.info = store.SubscriptionInfo{Name: r.Name, Address: r.Address, Source: *s.req.Source}
	s.gaps.loss = rpc.PartitionLossFromProto(r.Loss)
	s.gaps.ackedLoss = rpc.PartitionLossFromProto(r.AckedLoss)
	s.link = linkID{r.Sub, r.Gen}
	s.join(s.client.shardOf(r.Shards[0]))
	return nil
}

// maxReopens bounds how often one link is reopened.
const maxReopens = 3

// reopenLocked is called when the shard's leader refuses an attach because the queue or subscription was deleted, or was about to
// be removed as unused, after meta had opened it. reopenLocked returns the link to the phase opening, so that the caller can ask
// meta again. The result is false if the link cannot be reopened.
func (s *subscription) reopenLocked() bool {
	// Only a link that still waits for the shard's attach response (phase joining) can start over without the consumer noticing.
	// In any later phase, the consumer's attach is already being answered.
	if s.phase != joining || s.attach.reopens == maxReopens || s.ending.detached {
		return false
	}
	s.attach.reopens++
	s.phase = opening
	s.attach.sent = false
	s.leader.session = nil
	r := &s.client.queues
	r.mu.Lock()
	defer r.mu.Unlock()
	// Evict the cached response that named the ended subscription, so that the next attempt asks meta. A cached response that
	// names another subscription is newer, and stays.
	if call := r.calls[store.QueueRequest{Address: s.req.Source.Address, User: s.req.Owner}]; call != nil && call.completed() &&
		call.response.GetSub() == s.link.sub {
		delete(r.calls, call.request)
	}
	return true
}
