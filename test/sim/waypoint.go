package sim

import (
	"bytes"
	"context"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"testing/synctest"
	"time"

	"github.com/posthouse/posthouse/raft"
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/store"
	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/test/check"
	"github.com/posthouse/posthouse/waypoint"
)

// waypointGroups are the groups of Options.Waypoint: meta and the shards.
var waypointGroups = []uint32{0, 1, 2, 3}

// undeleteWindow is how long a removed subscription can be restored.
const undeleteWindow = time.Hour

// openWaypoint starts a node's waypoint, whose router goes by the bubble's time.
func (c *Cluster) openWaypoint(name string, store *storage.Store, node *raft.Node, logger *slog.Logger, fatal func(string, error)) (*waypoint.Waypoint, error) {
	start := time.Now()
	cfg := waypoint.Config{
		Store: store, Raft: node, Network: c.Peers.Node(name), Shards: uint32(len(waypointGroups) - 1), Logger: logger, Fatal: fatal,
		Clock: func() time.Duration { return time.Since(start) }, Undelete: undeleteWindow,
	}
	if c.opts.TuneWaypoint != nil {
		c.opts.TuneWaypoint(name, &cfg)
	}
	return waypoint.Open(cfg)
}

// wait lets the bubble's time pass. False: stop is closed.
func wait(stop <-chan struct{}, d time.Duration) bool {
	select {
	case <-stop:
		return false
	case <-time.After(d):
		return true
	}
}

func pick(rng *rand.Rand, names []string) string { return names[rng.IntN(len(names))] }

// PublisherLoad publishes at one node, some at a time, as long as the node is up and until it is stopped. Each life of the node is a
// publisher in the ledger.
type PublisherLoad struct {
	c      *Cluster
	node   string
	topic  string
	stop   chan struct{}
	once   sync.Once
	done   chan struct{}
	window chan struct{} // what is unanswered
	kept   atomic.Int64
}

// StartPublisher begins to publish to a topic that has a subscription.
func (c *Cluster) StartPublisher(node, topic string) *PublisherLoad {
	p := &PublisherLoad{c: c, node: node, topic: topic, stop: make(chan struct{}), done: make(chan struct{}), window: make(chan struct{}, 8)}
	c.loads = append(c.loads, p)
	go p.run()
	return p
}

func (p *PublisherLoad) run() {
	defer close(p.done)
	var at *waypoint.Waypoint
	var page *check.Publisher
	for life := 0; wait(p.stop, p.c.opts.Think); {
		w := p.c.Node(p.node).Waypoint()
		if w == nil || w.Store().Admit(p.topic).Kind != store.Durable {
			// Direct is possible, too: a router that knows no captures yet, and gets no lease.
			continue
		}
		if w != at {
			at, page = w, p.c.Ledger.Publisher(fmt.Sprintf("%s to %s, life %d", p.node, p.topic, life), p.topic)
			life++
		}
		select {
		case p.window <- struct{}{}:
		case <-p.stop:
			return
		}
		n, id := page.Send()
		w.Store().Publish(store.Publish{Address: p.topic, Payload: command(id, 300), Receipt: &receipt{p, page, n}})
	}
}

// Stop ends the load and waits until all is answered. A second Stop does nothing.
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
	load *PublisherLoad
	page *check.Publisher
	n    int
}

func (r *receipt) Done(a store.Result) {
	switch a.Kind {
	case store.Committed:
		r.page.Settle(r.n, check.Accepted)
		r.load.kept.Add(1)
	case store.Rejected:
		r.page.Settle(r.n, check.Refused)
	case store.Unknown:
		r.page.Settle(r.n, check.Unknown)
	default:
		r.load.c.T.Errorf("%s to %s: message %d: %s, though there is a subscription", r.load.node, r.load.topic, r.n, a.Kind)
	}
	<-r.load.window
}

// SubscriberLoad is a durable subscription that is read at one node or another, as long as there is one.
type SubscriberLoad struct {
	c     *Cluster
	name  string
	topic string
	rng   *rand.Rand
	page  *check.Subscriber
	made  chan struct{} // closed when it exists
	stop  chan struct{}
	once  sync.Once
	done  chan struct{}
}

// StartSubscriber makes a subscription and reads it until it is stopped. It returns when the subscription is there.
func (c *Cluster) StartSubscriber(name, topic string, rng *rand.Rand) *SubscriberLoad {
	s := &SubscriberLoad{c: c, name: name, topic: topic, rng: rand.New(rand.NewPCG(rng.Uint64(), 1)), made: make(chan struct{}),
		stop: make(chan struct{}), done: make(chan struct{}), page: c.Ledger.Subscriber(name, topic)}
	s.page.MayRepeat() // the router's memory of what it has handed out is lost with it
	c.loads = append(c.loads, s)
	go s.run()
	await(c.T, "the subscription "+name, s.made)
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
		case <-time.After(time.Duration(s.rng.Int64N(int64(5 * time.Second)))): // then elsewhere, or here again
		}
		l.sub.Detach(store.DetachInfo{Event: store.ConnectionClose}, nil)
	}
}

// Stop ends the load. The subscription stays.
func (s *SubscriberLoad) Stop() {
	s.once.Do(func() { close(s.stop) })
	await(s.c.T, "the end of "+s.name, s.done)
}

// link is one attach of a SubscriberLoad. It accepts all that it gets.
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
		Owner: "o", ContainerID: "c", LinkName: l.load.name,
		Source: &amqp.Source{Address: l.load.topic, Durable: amqp.DurabilityUnsettledState, ExpiryPolicy: amqp.ExpireNever},
	}, l)
	l.sub.Credit(0, linkCredit, false)
}

func (l *link) Attached(store.SubscriptionInfo) {
	select {
	case <-l.load.made:
	default:
		close(l.load.made)
	}
}

func (l *link) Deliver(d store.Delivery) {
	l.mu.Lock()
	defer l.mu.Unlock()
	id, _, _ := bytes.Cut(d.Payload, []byte{0})
	l.load.page.Received(check.Delivery{ID: string(id), Count: d.DeliveryCount, Redelivered: d.Redelivered, Link: l.number})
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
		l.load.page.AckCommitted(l.ids[h])
	}
}

func (l *link) Refused(*amqp.Error)           { l.end() }
func (l *link) Ended(*amqp.Error)             { l.end() }
func (l *link) Drained()                      {}
func (l *link) Overdue([]store.Handle)        {}
func (l *link) State(store.SubscriptionState) {}

func (l *link) end() { l.once.Do(func() { close(l.ended) }) }

// SettleWaypoints waits until all that was accepted is delivered, and all replicas of all groups have the same log and have applied it,
// and nothing moves any more at this moment. Publishers must have stopped, all nodes be up.
func (c *Cluster) SettleWaypoints(subscribers ...*SubscriberLoad) {
	c.T.Helper()
	for _, s := range subscribers {
		c.Await(s.name+" has all that it is owed", func() bool {
			missing, unanswered := c.Ledger.Outstanding(s.page)
			return missing+unanswered == 0
		})
		s.Stop()
	}
	c.Await("all replicas are equal", func() bool {
		synctest.Wait()
		last := map[uint32]uint64{}
		for _, name := range c.Names() {
			for _, g := range c.Node(name).Waypoint().Groups() {
				if first, ok := last[g.ID]; ok && first != g.Status.LastIndex || g.Status.CommitIndex != g.Status.LastIndex {
					return false
				}
				last[g.ID] = g.Status.LastIndex
			}
		}
		return true
	})
}

// CheckWaypoints wants that publishers and subscribers were told the truth, and that all replicas are equal. Call SettleWaypoints
// before, on the same goroutine.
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

// MetaLoad makes subscriptions, and removes some of them, at one node or another until it is stopped: what it was told is what meta must
// have.
type MetaLoad struct {
	c    *Cluster
	rng  *rand.Rand
	stop chan struct{}
	once sync.Once
	done chan struct{}

	mu    sync.Mutex
	there map[string]bool // by link name: made, or removed; those in doubt are not there
}

// StartMetaLoad begins it.
func (c *Cluster) StartMetaLoad(rng *rand.Rand) *MetaLoad {
	m := &MetaLoad{c: c, rng: rand.New(rand.NewPCG(rng.Uint64(), 2)), stop: make(chan struct{}), done: make(chan struct{}), there: map[string]bool{}}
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
		k := &passing{answer: make(chan bool, 1)}
		sub := w.Store().Subscribe(store.SubscribeRequest{
			Owner: "o", ContainerID: "c", LinkName: name,
			Source: &amqp.Source{Address: fmt.Sprint("nobody/", i), Durable: amqp.DurabilityUnsettledState, ExpiryPolicy: amqp.ExpireNever},
		}, k)
		made, _ := hear(k.answer, node, w)
		remove := m.rng.IntN(2) == 0
		if made && !remove {
			m.set(name, true)
		}
		gone := make(chan *amqp.Error, 1)
		sub.Detach(store.DetachInfo{Closed: remove, Event: store.ConnectionClose}, func(err *amqp.Error) { gone <- err })
		if err, alive := hear(gone, node, w); made && remove && alive && err == nil {
			m.set(name, false)
		}
	}
}

// hear waits for an answer, or for the end of the waypoint that owes it: what is said after that is worth nothing.
func hear[T any](answer <-chan T, node *Node, w *waypoint.Waypoint) (t T, alive bool) {
	for {
		select {
		case t = <-answer:
			return t, node.Waypoint() == w
		case <-time.After(50 * time.Millisecond):
			if node.Waypoint() != w {
				return t, false
			}
		}
	}
}

func (m *MetaLoad) set(name string, there bool) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.there[name] = there
}

// Stop ends the load.
func (m *MetaLoad) Stop() {
	m.once.Do(func() { close(m.stop) })
	await(m.c.T, "the end of the load on meta", m.done)
}

// Check compares what the load was told with what meta has.
func (m *MetaLoad) Check(ctx context.Context) {
	m.c.T.Helper()
	list, err := m.c.Node(m.c.Names()[0]).Waypoint().List(ctx)
	if err != nil {
		m.c.T.Fatal(err)
	}
	has := map[string]bool{}
	for _, s := range list {
		has[s.LinkName] = has[s.LinkName] || s.State != "removing"
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	for name, there := range m.there {
		if has[name] != there {
			m.c.T.Errorf("subscription %s: it is there: %t, was told: %t", name, has[name], there)
		}
	}
}

// passing is a link that wants to know only whether it came to be.
type passing struct {
	once   sync.Once
	answer chan bool
}

func (p *passing) Attached(store.SubscriptionInfo) { p.once.Do(func() { p.answer <- true }) }
func (p *passing) Refused(*amqp.Error)             { p.once.Do(func() { p.answer <- false }) }
func (p *passing) Ended(*amqp.Error)               { p.once.Do(func() { p.answer <- false }) }
func (p *passing) Deliver(store.Delivery)          {}
func (p *passing) Settled([]store.Handle)          {}
func (p *passing) Drained()                        {}
func (p *passing) Overdue([]store.Handle)          {}
func (p *passing) State(store.SubscriptionState)   {}
