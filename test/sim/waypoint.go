package sim

import (
	"bytes"
	"context"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"strings"
	"sync"
	"sync/atomic"
	"testing/synctest"
	"time"

	"github.com/posthouse/posthouse/raft"
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/test/harness/ledger"
	"github.com/posthouse/posthouse/waypoint"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// waypointGroups holds the IDs of meta and the shards.
var waypointGroups = []uint32{0, 1, 2, 3}

// undeleteWindow is how long a removed subscription can be restored.
const undeleteWindow = time.Hour

// openWaypoint starts a node's waypoint on the bubble's clock.
func (c *Cluster) openWaypoint(name string, store *storage.Store, node *raft.Node, logger *slog.Logger, fatal func(string, error)) (*waypoint.Waypoint, error) {
	start := time.Now()
	cfg := waypoint.Config{
		Store: store, Raft: node, Network: c.Peers.Node(name), Shards: uint32(len(waypointGroups) - 1), Logger: logger, Fatal: fatal,
		Clock: func() time.Duration { return time.Since(start) }, UndeleteWindow: undeleteWindow,
	}
	if c.opts.TuneWaypoint != nil {
		c.opts.TuneWaypoint(name, &cfg)
	}
	return waypoint.Open(cfg)
}

// wait sleeps for d. It returns false if stop is closed first.
func wait(stop <-chan struct{}, d time.Duration) bool {
	select {
	case <-stop:
		return false
	case <-time.After(d):
		return true
	}
}

func pick[T any](rng *rand.Rand, names []T) T { return names[rng.IntN(len(names))] }

// PublisherLoad publishes at one node while that node is up. Each run of the node is a separate publisher in the
// ledger.
type PublisherLoad struct {
	c        *Cluster
	node     string
	topic    string
	stop     chan struct{}
	once     sync.Once
	done     chan struct{}
	window   chan struct{} // one slot per pending publish
	accepted atomic.Int64
}

// StartPublisher starts publishing to a topic that has a subscription.
func (c *Cluster) StartPublisher(node, topic string) *PublisherLoad {
	p := &PublisherLoad{c: c, node: node, topic: topic, stop: make(chan struct{}), done: make(chan struct{}), window: make(chan struct{}, 8)}
	c.loads = append(c.loads, p)
	go p.run()
	return p
}

func (p *PublisherLoad) run() {
	defer close(p.done)
	var at *waypoint.Waypoint
	var record *ledger.Publisher
	for run := 0; wait(p.stop, p.c.opts.Think); {
		w := p.c.Node(p.node).Waypoint()
		if w == nil || w.Store().Admit(p.topic).Kind != store.Durable {
			// A router without a lease may not know of the subscription yet.
			continue
		}
		if w != at {
			at, record = w, p.c.Ledger.Publisher(fmt.Sprintf("%s to %s, run %d", p.node, p.topic, run), p.topic)
			run++
		}
		select {
		case p.window <- struct{}{}:
		case <-p.stop:
			return
		}
		n, id := record.Send()
		w.Store().Publish(store.Publish{Address: p.topic, Payload: command(id, 300), Receipt: &receipt{p, record, n}})
	}
}

// Stop stops the load and waits for all outcomes. It may be called repeatedly.
func (p *PublisherLoad) Stop() {
	p.once.Do(func() {
		close(p.stop)
		await(p.c.T, "the end of the publisher at "+p.node, p.done)
		for range cap(p.window) {
			p.window <- struct{}{}
		}
	})
}

type receipt struct {
	load   *PublisherLoad
	record *ledger.Publisher
	n      int
}

func (r *receipt) Done(a store.Result) {
	switch a.Kind {
	case store.Committed:
		r.record.Settle(r.n, ledger.Accepted)
		r.load.accepted.Add(1)
	case store.Rejected:
		r.record.Settle(r.n, ledger.Refused)
	case store.Unknown:
		r.record.Settle(r.n, ledger.Unknown)
	default:
		r.load.c.T.Errorf("%s to %s: message %d: got %v, although there is a subscription", r.load.node, r.load.topic, r.n, a.Kind)
	}
	<-r.load.window
}

// SubscriberLoad consumes a durable subscription at random nodes.
type SubscriberLoad struct {
	c       *Cluster
	name    string
	topic   string
	rng     *rand.Rand
	record  *ledger.Subscriber
	created chan struct{} // closed when the subscription exists
	stop    chan struct{}
	once    sync.Once
	done    chan struct{}
}

// StartSubscriber creates a subscription and starts consuming it. It returns once the subscription exists.
func (c *Cluster) StartSubscriber(name, topic string, rng *rand.Rand) *SubscriberLoad {
	s := &SubscriberLoad{c: c, name: name, topic: topic, rng: rand.New(rand.NewPCG(rng.Uint64(), 1)), created: make(chan struct{}),
		stop: make(chan struct{}), done: make(chan struct{}), record: c.Ledger.Subscriber(name, topic)}
	s.record.MayRepeat() // a crashed router forgets what it has delivered
	c.loads = append(c.loads, s)
	go s.run()
	await(c.T, "the subscription "+name, s.created)
	return s
}

func (s *SubscriberLoad) run() {
	defer close(s.done)
	for i := 0; wait(s.stop, 50*time.Millisecond); i++ {
		w := s.c.Node(pick(s.rng, s.c.Names())).Waypoint()
		if w == nil {
			continue
		}
		l := &link{load: s, number: i, ended: make(chan struct{}), ids: map[store.Handle]string{}}
		l.join(w.Store())
		select {
		case <-l.ended:
		case <-s.stop:
		case <-time.After(time.Duration(s.rng.Int64N(int64(5 * time.Second)))): // then move to a random node
		}
		l.sub.Detach(store.DetachInfo{Event: store.ConnectionClose}, nil)
	}
}

// Stop stops the load without deleting the subscription.
func (s *SubscriberLoad) Stop() {
	s.once.Do(func() { close(s.stop) })
	await(s.c.T, "the end of "+s.name, s.done)
}

// link is one attachment of a SubscriberLoad. It accepts every message.
type link struct {
	load   *SubscriberLoad
	number int
	ended  chan struct{}
	once   sync.Once

	mu  sync.Mutex
	sub store.Subscription
	got uint64
	ids map[store.Handle]string
}

const linkCredit = 20

func (l *link) join(a store.Store) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.sub = a.Subscribe(store.SubscribeRequest{
		Owner: "o", ContainerID: "c", LinkName: l.load.name, SettlesFirst: l.number%2 == 0,
		Source: &amqp.Source{Address: l.load.topic, Durable: amqp.DurabilityUnsettledState, ExpiryPolicy: amqp.ExpireNever},
	}, l)
	l.sub.Credit(0, linkCredit, false)
}

func (l *link) Attached(store.SubscriptionInfo) {
	select {
	case <-l.load.created:
	default:
		close(l.load.created)
	}
}

func (l *link) Deliver(d store.Delivery) {
	l.mu.Lock()
	defer l.mu.Unlock()
	id, _, _ := bytes.Cut(d.Payload, []byte{0})
	l.load.record.Received(ledger.Delivery{ID: string(id), Count: d.DeliveryCount, Redelivered: d.Redelivered, Link: l.number})
	l.got++
	l.ids[d.Handle] = string(id)
	d.Buffer.Release()
	l.sub.Outcome(d.Handle, amqp.Accepted{})
	l.sub.Credit(l.got, linkCredit, false)
}

func (l *link) Settled(list []store.Handle) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, h := range list {
		l.load.record.AckCommitted(l.ids[h])
	}
}

func (l *link) Refused(*amqp.Error)           { l.end() }
func (l *link) Ended(*amqp.Error)             { l.end() }
func (l *link) Drained(uint64)                {}
func (l *link) Overdue([]store.Handle)        {}
func (l *link) Unconfirmed([]store.Handle)    {}
func (l *link) State(store.SubscriptionState) {}

func (l *link) end() { l.once.Do(func() { close(l.ended) }) }

// SettleWaypoints waits until all accepted messages are delivered and all replicas have committed the same log.
// Publishers must have stopped, and all nodes must be up.
func (c *Cluster) SettleWaypoints(subscribers ...*SubscriberLoad) {
	c.T.Helper()
	for _, s := range subscribers {
		c.Await(s.name+" has received every accepted message", func() bool {
			missing, pending := c.Ledger.Outstanding(s.record)
			return missing+pending == 0
		})
		s.Stop()
	}
	c.Await("all replicas are equal", func() bool {
		synctest.Wait()
		last := map[uint32]uint64{}
		for _, name := range c.Names() {
			for _, g := range c.Node(name).Waypoint().Groups() {
				if g.Dormant {
					continue
				}
				if first, ok := last[g.ID]; (ok && first != g.Status.LastIndex) || g.Status.CommitIndex != g.Status.LastIndex {
					return false
				}
				last[g.ID] = g.Status.LastIndex
			}
		}
		return true
	})
}

// CheckWaypoints verifies the ledger, and that all replicas are equal. Call SettleWaypoints first, on the same
// goroutine.
func (c *Cluster) CheckWaypoints() {
	c.T.Helper()
	for _, group := range waypointGroups {
		c.equal(group, func(n *Node) string { return c.dump(n, group, nil) })
	}
	v := c.Ledger.Verify()
	if !v.OK() {
		c.T.Error(v)
	}
	c.T.Log(v)
}

// MetaLoad creates and deletes subscriptions at random nodes. Meta must reflect every acknowledged operation.
type MetaLoad struct {
	c    *Cluster
	rng  *rand.Rand
	stop chan struct{}
	once sync.Once
	done chan struct{}

	mu     sync.Mutex
	exists map[string]bool // by link name; operations with an unknown outcome are omitted
}

// StartMetaLoad starts a MetaLoad.
func (c *Cluster) StartMetaLoad(rng *rand.Rand) *MetaLoad {
	m := &MetaLoad{c: c, rng: rand.New(rand.NewPCG(rng.Uint64(), 2)), stop: make(chan struct{}), done: make(chan struct{}), exists: map[string]bool{}}
	c.loads = append(c.loads, m)
	go m.run()
	return m
}

func (m *MetaLoad) run() {
	defer close(m.done)
	for i := 0; wait(m.stop, time.Duration(m.rng.Int64N(int64(500*time.Millisecond)))); i++ {
		node := m.c.Node(pick(m.rng, m.c.Names()))
		w := node.Waypoint()
		if w == nil {
			continue
		}
		name := fmt.Sprint("passing-", i)
		k := &attachProbe{result: make(chan bool, 1)}
		sub := w.Store().Subscribe(store.SubscribeRequest{
			Owner: "o", ContainerID: "c", LinkName: name,
			Source: &amqp.Source{Address: fmt.Sprint("nobody-", i), Durable: amqp.DurabilityUnsettledState, ExpiryPolicy: amqp.ExpireNever},
		}, k)
		made, _ := awaitResponse(k.result, node, w)
		remove := m.rng.IntN(2) == 0
		if made && !remove {
			m.set(name, true)
		}
		gone := make(chan *amqp.Error, 1)
		sub.Detach(store.DetachInfo{Closed: remove, Event: store.ConnectionClose}, func(err *amqp.Error) { gone <- err })
		if _, alive := awaitResponse(gone, node, w); !made || !remove || !alive {
			continue
		}
		// Closing the link has kept the subscription (G19), so an operator deletes it.
		ctx, cancel := context.WithTimeout(context.Background(), 5*time.Second)
		_, err := waypoint.NewAdmin(w, noRouters{}).DeleteSubscription(ctx, admin.DeleteSubscriptionRequest{Name: "c/" + name, Owner: "o"})
		cancel()
		if err == nil && node.Waypoint() == w {
			m.set(name, false)
		}
	}
}

// awaitResponse waits for a response. It returns false if the waypoint has stopped, which makes the response
// meaningless.
func awaitResponse[T any](result <-chan T, node *Node, w *waypoint.Waypoint) (t T, alive bool) {
	for {
		select {
		case t = <-result:
			return t, node.Waypoint() == w
		case <-time.After(50 * time.Millisecond):
			if node.Waypoint() != w {
				return t, false
			}
		}
	}
}

func (m *MetaLoad) set(name string, exists bool) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.exists[name] = exists
}

// Stop stops the load.
func (m *MetaLoad) Stop() {
	m.once.Do(func() { close(m.stop) })
	await(m.c.T, "the end of the load on meta", m.done)
}

// Check compares the acknowledged operations with meta's state.
func (m *MetaLoad) Check(ctx context.Context) {
	m.c.T.Helper()
	list, err := m.c.Node(m.c.Names()[0]).Admin().Subscriptions(ctx, admin.ListSubscriptionsRequest{})
	if err != nil {
		m.c.T.Fatal(err)
	}
	has := map[string]bool{}
	for _, s := range list {
		_, link, _ := strings.Cut(s.Name, "/")
		has[link] = has[link] || s.State != "removing"
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	for name, exists := range m.exists {
		if has[name] != exists {
			m.c.T.Errorf("subscription %s exists: %t, want %t", name, has[name], exists)
		}
	}
}

// attachProbe is a consumer that only reports whether its attach succeeded.
type attachProbe struct {
	once   sync.Once
	result chan bool
}

func (p *attachProbe) Attached(store.SubscriptionInfo) { p.once.Do(func() { p.result <- true }) }
func (p *attachProbe) Refused(*amqp.Error)             { p.once.Do(func() { p.result <- false }) }
func (p *attachProbe) Ended(*amqp.Error)               { p.once.Do(func() { p.result <- false }) }
func (p *attachProbe) Deliver(store.Delivery)          {}
func (p *attachProbe) Unconfirmed([]store.Handle)      {}
func (p *attachProbe) Settled([]store.Handle)          {}
func (p *attachProbe) Drained(uint64)                  {}
func (p *attachProbe) Overdue([]store.Handle)          {}
func (p *attachProbe) State(store.SubscriptionState)   {}

// Admin returns the admin operations of the node's waypoint.
func (n *Node) Admin() *waypoint.Admin { return waypoint.NewAdmin(n.Waypoint(), noRouters{}) }

// noRouters is the waypoint.NodeView of a simulated node, which has no router.
type noRouters struct{}

func (noRouters) Cluster(context.Context) (admin.Cluster, error)    { return admin.Cluster{}, nil }
func (noRouters) Brokers(context.Context) (admin.BrokerList, error) { return admin.BrokerList{}, nil }

func (noRouters) Subscriber(context.Context, *admin.Subscription) *admin.ClientInfo { return nil }
func (noRouters) Refusals(context.Context, string) []admin.Refusal                  { return nil }
func (noRouters) CheckNewQueue(string) error                                        { return nil }
func (noRouters) CachedPolicy() (*model.Policy, *time.Time, error)                  { return nil, nil, nil }
