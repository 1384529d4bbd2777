package sim

import (
	"bytes"
	"fmt"
	"io"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/test/harness/testenv"
	"github.com/posthouse/posthouse/waypoint"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// tokenCluster moves tokens between two queues in different shards. Each move is a transaction that acknowledges the
// token, publishes it to the other queue with the next hop number, and writes it to a journal queue in the third shard.
type tokenCluster struct {
	*Cluster
	queues  []string
	journal string
	tokens  int

	stop      chan struct{}
	once      sync.Once
	movers    sync.WaitGroup
	last      atomic.Int64 // the last transaction number
	committed atomic.Int64
	started   chan string // receives the node of a commit that begins, if the test is waiting

	mu      sync.Mutex
	results map[int64]store.ResultKind // by transaction number
	metrics map[string]*prometheus.Registry
}

// commitTime is about the duration of a commit: three Raft round trips.
const commitTime = 7 * delay

// token is the content of a message. txn is the transaction that published it.
type token struct {
	id, hop int
	txn     int64
}

func (k token) encode(padding int) []byte {
	return append(fmt.Appendf(nil, "%d %d %d\n", k.id, k.hop, k.txn), make([]byte, padding)...)
}

func decodeToken(payload []byte) (k token) {
	line, _, _ := bytes.Cut(payload, []byte("\n"))
	if _, err := fmt.Sscan(string(line), &k.id, &k.hop, &k.txn); err != nil {
		panic(fmt.Sprintf("invalid token %q: %v", line, err))
	}
	return k
}

func startTokenCluster(t *testing.T, tokens int) *tokenCluster {
	c := &tokenCluster{
		queues: shardAddresses[:2], journal: shardAddresses[2], tokens: tokens, stop: make(chan struct{}), started: make(chan string),
		results: map[int64]store.ResultKind{}, metrics: map[string]*prometheus.Registry{},
	}
	c.Cluster = startLowOnSpace(t, Options{Waypoint: true, TuneWaypoint: func(node string, wc *waypoint.Config) {
		for _, address := range shardAddresses {
			wc.Policy.Rules = append(wc.Policy.Rules, model.Rule{Pattern: address, Type: model.Queue})
		}
		c.mu.Lock()
		defer c.mu.Unlock()
		c.metrics[node] = prometheus.NewRegistry()
		wc.Registerer = c.metrics[node]
	}})
	c.loads = append(c.loads, c)
	for _, name := range c.Names() {
		for _, address := range shardAddresses {
			c.Await(name+" admits "+address, func() bool { return admitsDurably(c.Node(name).Waypoint().Store(), address) })
		}
	}
	var tx store.Transaction
	for id := range tokens {
		tx.Publishes = append(tx.Publishes, store.Publish{Address: c.queues[0], Payload: token{id: id}.encode(0)})
	}
	if r := c.commit("a", tx); r.Kind != store.Committed {
		t.Fatalf("cannot publish the tokens: %v, %v", r.Kind, r.Err)
	}
	return c
}

func (c *tokenCluster) commit(node string, tx store.Transaction) store.Result {
	c.T.Helper()
	result := make(resultChan, 1)
	c.Node(node).Waypoint().Store().Commit(tx, result.Done)
	return await(c.T, "the result of a transaction", result)
}

// queueLink is a consumer that passes its deliveries to a channel.
type queueLink struct {
	attachProbe
	sub        store.Subscription
	deliveries chan store.Delivery
	seen       uint64
}

func attachQueue(w *waypoint.Waypoint, address string, credit int) *queueLink {
	l := &queueLink{result: make(chan bool, 1), deliveries: make(chan store.Delivery, credit)}
	l.sub = w.Store().Subscribe(store.SubscribeRequest{Queue: true, Source: &amqp.Source{Address: address}}, l)
	return l
}

func (l *queueLink) Deliver(d store.Delivery) { l.deliveries <- d }

// receive returns up to n deliveries. It waits at most timeout for each.
func (l *queueLink) receive(n int, timeout time.Duration) (list []store.Delivery) {
	l.sub.Credit(l.seen, uint32(n), false)
	for range n {
		select {
		case d := <-l.deliveries:
			l.seen++
			d.Buffer.Release()
			list = append(list, d)
		case <-time.After(timeout):
			return list
		}
	}
	return list
}

func (l *queueLink) detach() { l.sub.Detach(store.DetachInfo{Event: store.ConnectionClose}, nil) }

// move returns the transaction that moves deliveries from one of c.queues to the other, and its number. The padding
// decides which shard is the decider.
func (c *tokenCluster) move(l *queueLink, from int, list []store.Delivery, padding, journalPadding int) (tx store.Transaction, n int64) {
	n = c.last.Add(1)
	for _, d := range list {
		k := decodeToken(d.Payload)
		k.hop, k.txn = k.hop+1, n
		tx.Outcomes = append(tx.Outcomes, store.TransactionOutcome{Subscription: l.sub, Handle: d.Handle, State: amqp.Accepted{}})
		tx.Publishes = append(tx.Publishes,
			store.Publish{Address: c.queues[1-from], Payload: k.encode(padding)},
			store.Publish{Address: c.journal, Payload: k.encode(journalPadding)})
	}
	return tx, n
}

// completeTail is the store.Tail of a transaction's message.
type completeTail struct{ *bytes.Reader }

// Read returns io.EOF with the last bytes, because the store takes a short read to mean that more is to come.
func (t completeTail) Read(b []byte) (int, error) {
	n, err := t.Reader.Read(b)
	if t.Len() == 0 {
		err = io.EOF
	}
	return n, err
}

func (completeTail) OnReadable(func()) {}
func (completeTail) Close()            {}

func (c *tokenCluster) record(txn int64, kind store.ResultKind) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.results[txn] = kind; kind == store.Committed {
		c.committed.Add(1)
	}
}

// startMovers starts one consumer for each queue at each node.
func (c *tokenCluster) startMovers(rng *rand.Rand) {
	for _, name := range c.Names() {
		for from := range c.queues {
			rng := rand.New(rand.NewPCG(rng.Uint64(), 3))
			c.movers.Go(func() {
				for wait(c.stop, 50*time.Millisecond) {
					if w := c.Node(name).Waypoint(); w != nil && admitsDurably(w.Store(), c.journal) {
						c.moveOnOneLink(rng, c.Node(name), w, from)
					}
				}
			})
		}
	}
}

// moveOnOneLink moves tokens until a transaction fails, or at random. Sometimes it detaches during a commit.
func (c *tokenCluster) moveOnOneLink(rng *rand.Rand, node *Node, w *waypoint.Waypoint, from int) {
	l := attachQueue(w, c.queues[from], 64)
	defer l.detach()
	for i := 0; i < 20 && node.Waypoint() == w && wait(c.stop, time.Duration(rng.IntN(1000))*time.Millisecond); i++ {
		list := l.receive(1+rng.IntN(3), 100*time.Millisecond)
		if len(list) == 0 {
			continue
		}
		tx, n := c.move(l, from, list, rng.IntN(300), rng.IntN(300))
		if rng.IntN(3) == 0 {
			for i := range tx.Publishes {
				tx.Publishes[i].Tail = completeTail{bytes.NewReader(make([]byte, 1+rng.IntN(300)))}
			}
		}
		result := make(resultChan, 1)
		w.Store().Commit(tx, result.Done)
		select {
		case c.started <- node.Name:
		default:
		}
		if rng.IntN(10) == 0 {
			sleepRandom(rng, commitTime)
			l.detach()
			i = 20
		}
		r := <-result
		if c.record(n, r.Kind); r.Kind != store.Committed {
			return
		}
	}
}

// Stop stops the movers.
func (c *tokenCluster) Stop() {
	c.once.Do(func() { close(c.stop) })
	c.movers.Wait()
}

func (c *tokenCluster) more(n int) {
	c.T.Helper()
	goal := c.committed.Load() + int64(n)
	c.Await(fmt.Sprint(n, " more transactions"), func() bool { return c.committed.Load() >= goal })
}

// gauge returns the sum of a leader metric over all nodes and shards.
func (c *tokenCluster) gauge(name string) (sum float64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, registry := range c.metrics {
		families, err := registry.Gather()
		if err != nil {
			c.T.Fatal(err)
		}
		for _, f := range families {
			if f.GetName() == "posthouse_leader_"+name {
				for _, m := range f.Metric {
					sum += m.GetGauge().GetValue()
				}
			}
		}
	}
	return sum
}

// drain consumes a queue's whole backlog.
func (c *tokenCluster) drain(address string) (tokens []token) {
	c.T.Helper()
	var backlog uint64
	c.Await("the backlog of "+address, func() bool {
		s, err := c.Node("a").Admin().Subscription(c.T.Context(), admin.SubscriptionRef{Name: address})
		backlog = s.Messages
		return err == nil && s.Error == ""
	})
	l := attachQueue(c.Node("a").Waypoint(), address, 64)
	defer l.detach()
	for uint64(len(tokens)) < backlog {
		list := l.receive(int(min(backlog-uint64(len(tokens)), 64)), time.Minute)
		if len(list) == 0 {
			c.T.Fatalf("%s has delivered only %d of its %d messages", address, len(tokens), backlog)
		}
		for _, d := range list {
			tokens = append(tokens, decodeToken(d.Payload))
			l.sub.Outcome(d.Handle, amqp.Accepted{})
		}
	}
	return tokens
}

// check waits until the shards have forgotten all transactions. Each token must then be in exactly one queue, the
// journal must have each of its hops once, and the results must be true. All nodes must be up.
func (c *tokenCluster) check() {
	c.T.Helper()
	c.Stop()
	c.Await("all transactions are finished", func() bool {
		return c.gauge("leading") == 3 && c.gauge("transactions_in_doubt")+c.gauge("transactions_finishing") == 0
	})
	hops, tookEffect := make([][]int, c.tokens), map[int64]bool{}
	for _, k := range c.drain(c.journal) {
		hops[k.id], tookEffect[k.txn] = append(hops[k.id], k.hop), true
	}
	copies := make([]int, c.tokens)
	for queue, address := range c.queues {
		for _, k := range c.drain(address) {
			copies[k.id]++
			slices.Sort(hops[k.id])
			if h := hops[k.id]; k.hop%2 != queue || len(h) != k.hop || len(slices.Compact(h)) != k.hop || (k.hop > 0 && h[k.hop-1] != k.hop) {
				c.T.Errorf("token %d is in queue %d after %d hops, and the journal has hops %v", k.id, queue, k.hop, h)
			}
		}
	}
	for id, n := range copies {
		if n != 1 {
			c.T.Errorf("there are %d copies of token %d", n, id)
		}
	}
	counts := map[store.ResultKind]int{}
	for txn, kind := range c.results {
		if counts[kind]++; kind != store.Unknown && tookEffect[txn] != (kind == store.Committed) {
			c.T.Errorf("transaction %d was reported as %v, but took effect: %t", txn, kind, tookEffect[txn])
		}
	}
	c.T.Logf("results: %v", counts)
	c.SettleWaypoints()
	c.CheckWaypoints()
}

// Transactions move tokens while nodes crash, all lose power, and either network is partitioned. Each fault
// strikes during a commit.
func TestTransactionsStayAtomicUnderFaults(t *testing.T) {
	seeds(t, testenv.Size(1, 20), func(t *testing.T, seed uint64) {
		rng := random(seed)
		c := startTokenCluster(t, 24)
		c.startMovers(rng)
		for fault := range testenv.Size(5, 10) {
			c.more(5)
			name, other := await(t, "a commit", c.started), pick(rng, c.Names())
			if sleepRandom(rng, commitTime); rng.IntN(2) == 0 {
				name, other = other, name
			}
			switch (fault + int(seed%5)) % 5 {
			case 0:
				c.Crash(name, survivingPercent(rng), rng.Uint64())
			case 1:
				c.PowerLoss(survivingPercent(rng), rng.Uint64(), c.Names()...)
			case 2:
				c.Net.Partition(name, c.Names()...)
			case 3:
				for _, other := range slices.DeleteFunc(c.Names(), func(n string) bool { return n == name }) {
					c.Peers.Blackhole(name, other)
				}
			case 4:
				c.Peers.Block(name, other, uint32(1+rng.IntN(3)))
			}
			sleepRandom(rng, time.Duration(testenv.Size(4, 1+rng.IntN(40)))*time.Second)
			c.heal()
			for _, name := range c.Names() {
				for _, other := range c.Names() {
					c.Peers.Heal(name, other)
				}
				if c.Node(name).Raft() == nil {
					c.Up(name)
				}
			}
		}
		c.more(5)
		c.check()
	})
}

// The leader of one of the shards crashes during each commit, at a later step each time. The router does not notice.
func TestTransactionsSurviveLeaderCrashes(t *testing.T) {
	bubble(t, func(t *testing.T) {
		tokens := testenv.Size(3, 24)
		c := startTokenCluster(t, tokens)
		for i := range tokens {
			var victim string
			c.Await("the shard has a leader", func() bool {
				for _, name := range c.Names() {
					if c.Node(name).Waypoint().Groups()[1+i%3].Status.Leader {
						victim = name
					}
				}
				return victim != ""
			})
			w := c.Node(c.Names()[(slices.Index(c.Names(), victim)+1)%3]).Waypoint()
			c.Await("the router has a lease", func() bool { return admitsDurably(w.Store(), c.journal) })
			l := attachQueue(w, c.queues[0], 1)
			tx, n := c.move(l, 0, l.receive(1, time.Minute), 1, 0)
			result := make(resultChan, 1)
			w.Store().Commit(tx, result.Done)
			time.Sleep(time.Duration(i) * commitTime / time.Duration(tokens))
			c.Crash(victim, 100, uint64(i))
			r := await(t, "the result", result)
			if c.record(n, r.Kind); r.Kind != store.Committed || len(tx.Outcomes) != 1 {
				t.Fatalf("transaction %d: got %v (%v) for %d messages, want one committed", i, r.Kind, r.Err, len(tx.Outcomes))
			}
			l.detach()
			c.Up(victim)
		}
		c.check()
	})
}

// Each of two parts is larger than a packet, and one of them is prepared first.
func TestTransactionLargerThanAPacketCommits(t *testing.T) {
	testenv.SoakOnly(t)
	bubble(t, func(t *testing.T) {
		c := startTokenCluster(t, 5)
		l := attachQueue(c.Node("a").Waypoint(), c.queues[0], 5)
		tx, n := c.move(l, 0, l.receive(5, time.Minute), 900<<10, 900<<10)
		r := c.commit("a", tx)
		if c.record(n, r.Kind); r.Kind != store.Committed || len(tx.Outcomes) != 5 {
			t.Fatalf("got %v (%v) for %d messages, want 5 committed", r.Kind, r.Err, len(tx.Outcomes))
		}
		l.detach()
		c.check()
	})
}

// admitsDurably reports whether a publish to address would be stored now. Like a router, it requests a missing queue.
func admitsDurably(s store.Store, address string) bool {
	admission := s.Admit(address)
	if admission.MissingQueue {
		admission = s.AdmitQueue(store.QueueRequest{Address: address})
	}
	return admission.Kind == store.Durable
}
