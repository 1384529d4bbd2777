package client

import (
	"context"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/store"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/model"
	"github.com/posthouse/posthouse/waypoint/rpc"
)

// Client is one node's. All methods may be called on any goroutine; none blocks but Drain and Close.
type Client struct {
	cfg      Config
	log      *slog.Logger
	ctx      context.Context // ends with Close
	cancel   context.CancelFunc
	lease    *lease
	counters counters
	held     held
	leaves   leaves
	keeper   keeper
	links    atomic.Uint64 // on kept addresses, ever
	parts    partBudget
	onChange atomic.Pointer[func()]
	pressure pressureWatch
	policy   atomic.Pointer[func()] // OnPolicy

	mu     sync.Mutex // taken last of all locks
	closed bool
	shards map[uint32]*shard
	early  map[uint64]*pb.PartitionLossUpdate // the last of each subscription
	wg     sync.WaitGroup
}

var _ store.Store = (*Client)(nil)

// New starts an agent: it looks for the leaders of meta and of the shards at once. Close it before its hub.
func New(cfg Config) (*Client, error) {
	if err := cfg.Validate(); err != nil {
		return nil, err
	}
	cfg.setDefaults()
	a := &Client{cfg: cfg, log: cfg.Logger, shards: map[uint32]*shard{}}
	a.ctx, a.cancel = context.WithCancel(context.Background())
	a.lease = newLease(a)
	a.held.total, a.held.opened = cfg.HeldTotal, a.kickShards
	a.parts.total, a.parts.opened = cfg.UploadBytes/rpc.MaxPartBytes, a.kickShards
	policy := cfg.Policy
	policy.Prepare()
	first := &table{shards: new([rpc.Slots]*shard)}
	first.setPolicy(&policy)
	a.lease.restore(first)
	for i := range first.shards {
		first.shards[i] = a.shardOf(1 + uint32(i)%cfg.Shards)
	}
	a.lease.table.Store(first)
	if cfg.Registerer != nil {
		if err := cfg.Registerer.Register(collector{a}); err != nil {
			a.Close()
			return nil, err
		}
	}
	a.begin(a.lease.run)
	a.begin(a.watchHeld)
	a.lease.dialer = cfg.Hub.Dial(rpc.MetaGroup, a.lease)
	return a, nil
}

// Close ends everything: what is unanswered in a lane is answered as unknown, what has no number yet is refused, detaches are answered. Outcomes
// that are not committed are lost, so Drain first.
func (a *Client) Close() {
	a.mu.Lock()
	if a.closed {
		a.mu.Unlock()
		a.wg.Wait()
		return
	}
	a.closed = true
	shards := a.shardList()
	a.mu.Unlock()
	if a.lease.dialer != nil {
		a.lease.dialer.Close()
	}
	for _, s := range shards {
		s.dialer.Close()
	}
	a.cancel()
	a.wg.Wait()
	a.lease.file.close()
	a.lease.loss.close()
	for _, s := range shards {
		s.close()
	}
	if a.cfg.Registerer != nil {
		a.cfg.Registerer.Unregister(collector{a})
	}
}

// Drain waits until all publishes are answered and all links that have left are gone, or ctx ends.
func (a *Client) Drain(ctx context.Context) error {
	t := time.NewTicker(20 * time.Millisecond)
	defer t.Stop()
	for {
		if a.idle() {
			return nil
		}
		select {
		case <-t.C:
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}

func (a *Client) idle() bool {
	a.mu.Lock()
	shards := a.shardList()
	a.mu.Unlock()
	for _, s := range shards {
		if !s.idle() {
			return false
		}
	}
	return true
}

// OnAdmissionChange sets the function that is called when an address for which Admit said Withhold or Refuse may be admitted now, or the other way
// round. It must not block. Set it before the first Admit.
func (a *Client) OnAdmissionChange(f func()) { a.onChange.Store(&f) }

func (a *Client) changed() {
	if f := a.onChange.Load(); f != nil {
		(*f)()
	}
}

// Admit says what to do with a publish that begins now. It is to be asked once for each publish, and again for one withheld.
func (a *Client) Admit(address string) store.Admission {
	l := a.lease
	t := l.table.Load()
	is := t.capture(address)
	keeps := is != kept && t.toKeep(address)
	if t.origin == fromConfig || t.origin == fromDisk && (is != free || keeps) {
		// The address is or may be durable, and meta has not sent the shard map yet.
		if l.is() == isolated {
			return store.Admission{Kind: store.Wait, Err: errNoQuorum, Timeout: a.cfg.WaitForLeader}
		}
		return store.Admission{Kind: store.Wait}
	}
	if is != free && !keeps {
		return t.admit(address)
	}
	// The table was looked at before the clock: if it is out of date, so is the lease.
	if int64(a.cfg.Clock()) < l.expiry.Load() {
		if keeps {
			return a.admitKept(rpc.OpenQueueRequest{Address: address})
		}
		return store.Admission{Kind: store.Direct}
	}
	if l.is() != isolated {
		return store.Admission{Kind: store.Wait}
	}
	if keeps {
		return t.admit(address) // nobody is left to ask: the shard knows whether it is kept
	}
	grace := max(time.Duration(l.strict.Load())-a.cfg.Clock(), 0)
	switch {
	case t.policy.For(address).Isolated != model.IsolatedRefuse:
		return store.Admission{Kind: store.Direct, Partitioned: true, Err: errNoSubscriber, Timeout: grace}
	case grace > 0:
		return store.Admission{Kind: store.Wait}
	}
	return store.Admission{Kind: store.Reject, Err: l.refused}
}

// CountPartitioned counts a publish that Admit has called Direct and Partitioned and that goes to live subscribers. If it returns
// false, the publish must be withheld and admitted again.
func (a *Client) CountPartitioned(address string) bool { return a.lease.loss.pass(address) }

// admit asks the shard of a captured address.
func (t *table) admit(address string) store.Admission {
	a := t.shardOf(address).admit(address)
	a.Queue = a.Kind == store.Durable && t.isQueue(address)
	return a
}

// admit says whether there is room for a captured publish.
func (s *shard) admit(address string) store.Admission {
	var selected refusedSelectors
	if r := s.refusing.Load(); r != nil {
		if err := r.refuses(address); err != nil {
			return store.Admission{Kind: store.Reject, Err: err}
		}
		selected = r.selected[address]
	}
	if !s.full.Load() {
		a := store.Admission{Kind: store.Durable}
		if len(selected) > 0 {
			a.Check = selected.check
		}
		if s.disconnected.Load() {
			a.Partitioned, a.Err, a.Timeout = true, s.noLeader, s.agent.cfg.WaitForLeader
		}
		return a
	}
	if s.leaderless.Load() {
		return store.Admission{Kind: store.Reject, Err: s.noLeader}
	}
	return store.Admission{Kind: store.Wait}
}

// Publish hands a captured publish to its shard. The receipt hears what became of it.
func (a *Client) Publish(p store.Publish) {
	t := a.lease.table.Load()
	if t.isQueue(p.Address) {
		p.Type = store.QueueType
	}
	t.shardOf(p.Address).publish(&p)
}

// shardOf gives the agent's end of a shard, making it when it is asked for first.
func (a *Client) shardOf(id uint32) *shard {
	a.mu.Lock()
	defer a.mu.Unlock()
	s := a.shards[id]
	if s == nil {
		s = newShard(a, id)
		a.shards[id] = s
		if a.closed {
			s.closed = true
			return s
		}
		a.wg.Go(s.run)
		s.dialer = a.cfg.Hub.Dial(id, s)
	}
	return s
}

// kickShards has every shard take a turn.
func (a *Client) kickShards() {
	a.mu.Lock()
	defer a.mu.Unlock()
	for _, s := range a.shards {
		s.kick()
	}
}

// shardList lists the shards that have been started. The lock is held.
func (a *Client) shardList() []*shard {
	list := make([]*shard, 0, len(a.shards))
	for _, s := range a.shards {
		if s.dialer != nil {
			list = append(list, s)
		}
	}
	return list
}

// begin runs f on a goroutine that Close waits for. False: closing.
func (a *Client) begin(f func()) bool {
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.closed {
		return false
	}
	a.wg.Go(f)
	return true
}

// noticed passes on meta's word that links are no more.
func (a *Client) noticed(n *pb.LinkEnded) {
	a.mu.Lock()
	shards := a.shardList()
	a.mu.Unlock()
	for _, s := range shards {
		for _, sub := range s.linksOf(n.Sub, n.Gen) {
			sub.noticed(n.Condition, n.Description)
		}
	}
}

// noAnswer is an error for want of an answer, and no refusal.
type noAnswer struct{ err *amqp.Error }

func (n noAnswer) Error() string { return n.err.Error() }
func (n noAnswer) Unwrap() error { return n.err }

// unavailable is what a client is told when the cluster gives no answer.
func unavailable() *amqp.Error {
	e := localRefusal(0, model.ReasonNoQuorum, retryAfter)
	e.Description = "the waypoint cluster does not answer"
	return e
}
