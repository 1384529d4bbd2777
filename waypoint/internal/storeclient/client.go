package storeclient

import (
	"context"
	"errors"
	"log/slog"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// Client is the store.Store through which a node's router uses the replicated store. It talks to the leaders of the shards, which
// store the messages, and to the leader of meta, the Raft group that keeps the subscriptions and the policy. All methods are safe
// for concurrent use, and only Drain and Close block.
type Client struct {
	cfg           Config
	log           *slog.Logger
	ctx           context.Context // canceled by Close
	cancel        context.CancelFunc
	lease         *lease
	counters      counters
	memory        deliveryMemory
	detachReports detachReports
	queues        queueOpener
	linkWorkers   *userWorkers
	// queueLinks numbers this router's links to queues. The number serves as the link's generation, which distinguishes the links
	// of one subscription.
	queueLinks   atomic.Uint64
	uploadBudget uploadBudget
	notices      noticeSlots
	browsers     *browserSlots
	transactions transactionCounters
	pressured    atomic.Int32 // number of shards whose leader reports a shortage of disk space or memory

	onAdmission, onPressure, onPolicy callback
	onTopic                           atomic.Pointer[func(address string)]

	mu     sync.Mutex // lock order: no other lock may be acquired while mu is held
	closed bool
	shards map[uint32]*shard
	// earlyLoss holds meta's latest count of the messages that each subscription has missed during partitions. A count may arrive
	// before the link that needs it has attached; see updateLoss.
	earlyLoss map[uint64]*pb.PartitionLossUpdate
	wg        sync.WaitGroup
}

var _ store.Store = (*Client)(nil)

// callback is a function that the router may register at any time.
type callback struct{ atomic.Pointer[func()] }

func (c *callback) call() {
	if f := c.Load(); f != nil {
		(*f)()
	}
}

// New starts a client, which immediately dials the leaders of meta and the shards. Close the client before closing cfg.Hub, which
// carries the client's connections.
func New(cfg Config) (*Client, error) {
	if err := cfg.Validate(); err != nil {
		return nil, err
	}
	cfg.setDefaults()
	c := &Client{cfg: cfg, log: cfg.Logger, shards: map[uint32]*shard{}}
	c.ctx, c.cancel = context.WithCancel(context.Background())
	c.lease = newLease(c)
	c.linkWorkers = newUserWorkers(maxLinkWorkers, c.spawn)
	c.queues.workers = newUserWorkers(maxQueueWorkers, c.spawn)
	c.queues.awaiting = newUserWorkers(maxLinkWorkers, c.spawn)
	c.browsers = newBrowserSlots()
	c.memory.total = cfg.DeliveryBytes
	c.memory.onChange = c.wakeShards
	c.uploadBudget.total = cfg.UploadBytes / rpc.MaxPartBytes
	c.uploadBudget.onAvailable = c.wakeShards
	policy := cfg.Policy
	policy.Prepare()
	first := &addressTable{shards: new([rpc.Slots]*shard)}
	first.setPolicy(&policy)
	c.lease.restore(first)
	// Guess the shard map (which shard stores which addresses) until meta sends the real map. The guess lets the client connect
	// to the shards' leaders without waiting for meta.
	for i := range first.shards {
		first.shards[i] = c.shardOf(1 + uint32(i)%cfg.Shards)
	}
	c.lease.table.Store(first)
	if cfg.Registerer != nil {
		if err := cfg.Registerer.Register(collector{c}); err != nil {
			c.Close()
			return nil, err
		}
	}
	c.spawn(c.lease.run)
	c.spawn(c.watchMemory)
	c.lease.dialer = cfg.Hub.Dial(rpc.MetaGroup, c.lease)
	return c, nil
}

// Close stops the client. Publishes that were sent but not answered complete as store.Unknown, unsent publishes are rejected, and
// pending detaches complete. Uncommitted outcomes are lost, so call Drain first.
func (c *Client) Close() {
	c.mu.Lock()
	wasClosed := c.closed
	c.closed = true
	c.mu.Unlock()
	if wasClosed {
		c.wg.Wait()
		return
	}
	shards := c.shardList()
	// The dialer is nil if New has failed.
	if c.lease.dialer != nil {
		c.lease.dialer.Close()
	}
	for _, s := range shards {
		s.dialer.Close()
	}
	c.cancel()
	c.wg.Wait()
	c.lease.file.close()
	c.lease.loss.close()
	// The shards' goroutines have exited, so complete their pending publishes and detaches on this goroutine.
	for _, s := range shards {
		s.close()
	}
	if c.cfg.Registerer != nil {
		c.cfg.Registerer.Unregister(collector{c})
	}
}

// Drain waits until every publish and transaction is answered and every detach is committed, or until ctx is done. It does not
// wait for a stopped shard, which is a shard that has stayed without a leader although another group has one. If such a shard has
// work left, Drain returns an *rpc.StoppedError.
func (c *Client) Drain(ctx context.Context) error {
	t := time.NewTicker(20 * time.Millisecond)
	defer t.Stop()
	mayFinish := func(s *shard) bool { return s.busy() && !s.stopped.Load() }
	for c.transactions.active.Load() > 0 || slices.ContainsFunc(c.shardList(), mayFinish) {
		select {
		case <-t.C:
		case <-ctx.Done():
			return ctx.Err()
		}
	}
	for _, s := range c.shardList() {
		if s.stopped.Load() && s.busy() {
			return &rpc.StoppedError{Shard: s.id}
		}
	}
	return nil
}

// OnAdmissionChange implements store.Store.
func (c *Client) OnAdmissionChange(f func()) { c.onAdmission.Store(&f) }

// Admit implements store.Store. It decides whether a publish is direct (delivered without being stored), is stored, must wait or
// is rejected.
//
// Admit decides locally from the address table, the router's copy of the policy and of the durable addresses. An address's
// interest says why the table lists the address, for example because it has a queue. Meta sends the table, and grants a lease: a
// promise, for a limited time, that the table lacks no durable address.
//
// Admit takes no lock, except a read lock while the shard's leader refuses publishes to some addresses.
func (c *Client) Admit(address string) store.Admission {
	l := c.lease
	t := l.table.Load()
	in := t.interest(address)
	if in == noInterest && t.matchesPattern(address) {
		in = subscriptionInterest
	}
	// needsQueue means that the policy declares a queue at this address, but the table does not list the queue, because the queue
	// has not been created yet or was removed.
	needsQueue := in != queueInterest && t.declaresQueue(address)
	// Until meta sends a table, the router uses one from the configuration or from disk. A table from the configuration lists no
	// addresses, so any address may be durable. A table from disk lists the durable addresses.
	mayBeDurable := t.origin == fromConfig || in != noInterest || needsQueue
	if t.origin != fromMeta && mayBeDurable {
		// The address is or may be durable, but meta has not sent the shard map yet, so the publish must wait. If the router
		// cannot reach meta, the wait ends with an error after LeaderTimeout.
		if l.currentMode() == partitioned {
			return store.Admission{Kind: store.Wait, Err: errNoQuorum, Timeout: c.cfg.LeaderTimeout}
		}
		return store.Admission{Kind: store.Wait}
	}
	if in == boundInterest {
		// The address names a queue that is bound to an exchange. Such a queue takes messages only through the exchange.
		return store.Admission{Kind: store.Reject, Err: errQueueBound}
	}
	// A removed queue rejects publishes, unless the policy declares the queue, in which case the queue is created again.
	if in == tombstoneInterest && !needsQueue {
		return store.Admission{Kind: store.Reject, Err: errQueueRemoved}
	}
	// An address that the table lists needs no lease. Even if the table is outdated, the publish goes to the shard, which knows
	// the current subscriptions.
	if in != noInterest && !needsQueue {
		return t.admit(address)
	}
	// The table does not list the address, or does not list the queue that the policy declares there. Act on that absence only
	// under a valid lease. An outdated table could lack a new subscription or queue, which must get every message that is
	// published after its creation (guarantee G2).
	if int64(c.cfg.Clock()) < l.expiry.Load() {
		if l.table.Load() != t {
			// The table was replaced after t was loaded. The lease's promise may hold only for the newer table, so start over.
			return c.Admit(address)
		}
		if needsQueue {
			return store.Admission{Kind: store.Wait, MissingQueue: true}
		}
		return store.Admission{Kind: store.Direct}
	}
	// There is no valid lease, but the router does not count as partitioned yet, so wait for a lease. The process has just
	// started or resumed from a suspension, or lease.tick has not noticed the expiry yet.
	if l.currentMode() != partitioned {
		return store.Admission{Kind: store.Wait}
	}
	if needsQueue {
		return t.admit(address) // meta is unreachable, but the shard knows whether the queue exists
	}
	// The router is partitioned, and the address may have gained a subscription that the router does not know about. The
	// address's policy decides whether to deliver or to reject such a publish. Either way, the publish first waits until the
	// grace period ends, in case meta is only electing a new leader.
	grace := max(time.Duration(l.graceEnd.Load())-c.cfg.Clock(), 0)
	switch {
	case t.policy.For(address).Isolated != model.IsolatedRefuse:
		// Only the connected subscribers get the message. CountPartitioned counts the message, so that a durable subscription
		// that missed it later gets a gap report.
		return store.Admission{Kind: store.Direct, Partitioned: true, Err: errNoSubscriber, Timeout: grace}
	case grace > 0:
		return store.Admission{Kind: store.Wait}
	}
	return store.Admission{Kind: store.Reject, Err: l.errIsolated}
}

// CountPartitioned implements store.Store.
func (c *Client) CountPartitioned(address string) bool { return c.lease.loss.pass(address) }

// admit admits a publish to a durable address.
func (t *addressTable) admit(address string) store.Admission {
	a := t.shardOf(address).admit(address)
	a.Queue = a.Kind == store.Durable && t.isQueue(address)
	return a
}

// admit decides on a publish to this shard. The publish is rejected if the leader has announced that it refuses the address, and
// waits if the publish stream (the router's queue of unanswered publishes to the shard) is full.
func (s *shard) admit(address string) store.Admission {
	if s.stopped.Load() {
		return store.Admission{Kind: store.Reject, Err: s.errStopped}
	}
	var selected refusedViews
	if r := s.refusals.Load(); r != nil {
		var err *amqp.Error
		if selected, err = r.lookUp(address); err != nil {
			return store.Admission{Kind: store.Reject, Err: err}
		}
	}
	if !s.full.Load() {
		a := store.Admission{Kind: store.Durable}
		if len(selected) > 0 {
			// Some subscriptions with a selector are at their limit, so the leader refuses the messages that match those
			// selectors. admit does not have the message, so the caller must run the check.
			a.Check = selected.check
		}
		if full := s.blockedPublishers.Load(); full != nil {
			a.Throttle = *full
		}
		if s.disconnected.Load() {
			// The client has no connection to a leader, so the publish may end up rejected. Partitioned tells the router not to
			// give the message to non-durable subscribers yet.
			a.Partitioned = true
			a.Err = s.errNoLeader
			a.Timeout = s.client.cfg.LeaderTimeout
		}
		return a
	}
	if s.leaderless.Load() {
		// The stream is full, and the shard has had no leader for Config.LeaderTimeout. Reject the publish, because without a
		// leader the stream may never have room again. See checkLeaderless.
		return store.Admission{Kind: store.Reject, Err: s.errNoLeader}
	}
	return store.Admission{Kind: store.Wait}
}

// Publish implements store.Store.
func (c *Client) Publish(p store.Publish) {
	if p.Origin != nil && p.Origin.IsNotice() {
		c.publishNotice(p)
		return
	}
	s, noLease := c.route(&p)
	s.publish(&p, noLease)
}

// route returns the shard for a publish. noLease is true if the router has no valid lease, so that the address table that chose
// the shard may be outdated. route sets p.Type if the address is a queue.
func (c *Client) route(p *store.Publish) (s *shard, noLease bool) {
	// Check the lease before loading the table. In the opposite order, a new table and lease could arrive in between, and the new
	// lease would seem to vouch for the old table.
	noLease = int64(c.cfg.Clock()) >= c.lease.expiry.Load()
	t := c.lease.table.Load()
	if t.isQueue(p.Address) {
		p.Type = store.QueueType
	}
	return t.shardOf(p.Address), noLease
}

// shardOf returns the shard with the given ID, and starts the shard on first use.
func (c *Client) shardOf(id uint32) *shard {
	c.mu.Lock()
	defer c.mu.Unlock()
	s := c.shards[id]
	if s == nil {
		s = newShard(c, id)
		c.shards[id] = s
		if c.closed {
			// The client is closed, so the shard is never started and only rejects publishes.
			s.closed = true
			return s
		}
		c.wg.Go(s.run)
		s.dialer = c.cfg.Hub.Dial(id, s)
	}
	return s
}

// wakeShards makes every shard's goroutine run a round of sending and callbacks (shard.step).
func (c *Client) wakeShards() {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, s := range c.shards {
		s.wakeUp()
	}
}

// shardList returns the started shards.
func (c *Client) shardList() []*shard {
	c.mu.Lock()
	defer c.mu.Unlock()
	list := make([]*shard, 0, len(c.shards))
	for _, s := range c.shards {
		if s.dialer != nil {
			list = append(list, s)
		}
	}
	return list
}

// spawn runs f on a goroutine that Close waits for. It returns false if the client is closed.
func (c *Client) spawn(f func()) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.closed {
		return false
	}
	c.wg.Go(f)
	return true
}

// handleNotice ends the links that meta reports as ended, because another link has taken the subscription over or because the
// subscription was deleted.
func (c *Client) handleNotice(n *pb.LinkEnded) {
	for _, s := range c.shardList() {
		for _, sub := range s.linksOf(n.Sub, n.Gen) {
			sub.terminate(n.Condition, n.Description)
		}
	}
}

// timeoutError marks an error caused by a missing response, as opposed to a refusal.
type timeoutError struct{ err *amqp.Error }

func (n timeoutError) Error() string { return n.err.Error() }
func (n timeoutError) Unwrap() error { return n.err }

// unavailable returns the error for a subscriber whose request the cluster did not answer.
func unavailable() *amqp.Error {
	e := localRefusal(0, model.ReasonNoQuorum, retryAfter)
	e.Description = "the waypoint cluster is not responding"
	return e
}

// toAMQP returns the AMQP error that err wraps, or else converts err to an internal error. It returns nil if err is nil.
func toAMQP(err error) (e *amqp.Error) {
	if err != nil && !errors.As(err, &e) {
		e = amqp.Errorf(amqp.ErrCondInternalError, "%v", err)
	}
	return e
}
