package leader

import (
	"fmt"
	"log/slog"
	"math/rand/v2"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/posthouse/posthouse/raft"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/test/harness/testenv"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
	"github.com/posthouse/posthouse/waypoint/rpctest"
)

// A publisher and a consumer use real sessions on a lossy network while the leadership moves between two nodes. Every
// message is stored once and in order, and every redelivery is flagged.
func TestG04MessagesAreStoredOnceInOrderOnAFlakyNetwork(t *testing.T) {
	for seed := range testenv.Seeds(*seeds) {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			withShard(t, nil, func(t *testing.T, ts *testShard) { runFlakySessions(t, ts, seed) })
		})
	}
}

func runFlakySessions(t *testing.T, ts *testShard, seed uint64) {
	const messages = 2000
	sub := ts.subscribe("news", model.Limits{MaxInFlight: 100})
	u := newFlakyNetwork(t, ts, seed)
	defer u.close()
	p := &publisher{router: "r1", total: messages}
	p.dialer = u.hubs["r1"].Dial(1, p)
	defer p.dialer.Close()
	c := &consumer{t: t, router: "r2", sub: sub, gen: 1, rnd: rand.New(rand.NewPCG(seed, 4)),
		held: map[uint64]*heldDelivery{}, got: map[uint64]bool{}}
	c.dialer = u.hubs["r2"].Dial(1, c)
	defer c.dialer.Close()

	rnd := u.rnd
	for round := 0; c.acked() < messages; round++ {
		if round > 5000 {
			t.Fatalf("%d of %d messages are consumed and %d published: %+v", c.acked(), messages, p.ackedThrough(), ts.cursor(sub))
		}
		u.injectFault()
		p.more(rnd.IntN(30))
		c.settle(rnd.IntN(60))
	}
	cur := ts.cursor(sub)
	if cur.Acknowledged.Messages != messages || cur.Backlog.Messages != 0 || ts.machine.LastSeq() != messages {
		t.Fatalf("unexpected cursor %+v or last seq %d", cur, ts.machine.LastSeq())
	}
}

// flakyNetwork connects two Leaders of the same state machine, a and b, with routers r1 to r3 over a lossy network.
type flakyNetwork struct {
	ts      *testShard
	rnd     *rand.Rand
	fabric  *rpctest.Fabric
	hubs    map[string]*rpc.Hub
	leaders map[string]*Leader
}

func newFlakyNetwork(t *testing.T, ts *testShard, seed uint64) *flakyNetwork {
	t.Helper()
	u := &flakyNetwork{ts: ts, rnd: rand.New(rand.NewPCG(seed, 3)), fabric: rpctest.NewFabric(),
		hubs: map[string]*rpc.Hub{}, leaders: map[string]*Leader{}}
	for _, node := range []string{"a", "b", "r1", "r2", "r3"} {
		hub, err := rpc.Open(rpc.Config{Network: u.fabric.Node(node), Logger: slog.New(slog.DiscardHandler)})
		if err != nil {
			t.Fatal(err)
		}
		u.hubs[node] = hub
	}
	ts.depose()
	ts.raft.set(func(f *fakeRaft) { f.term = 10 })
	for _, node := range []string{"a", "b"} {
		cfg := ts.config
		cfg.Serve = func(term uint64, s rpc.Server) func() { return u.hubs[node].Serve(1, term, s).Stop }
		l, err := New(withStubs(cfg))
		if err != nil {
			t.Fatal(err)
		}
		u.leaders[node] = l
	}
	u.move("a")
	return u
}

func (u *flakyNetwork) close() {
	for _, l := range u.leaders {
		l.Close()
	}
	for _, hub := range u.hubs {
		hub.Close()
	}
	u.fabric.Close()
}

// move transfers the leadership to a node.
func (u *flakyNetwork) move(to string) {
	var lead raft.Leadership
	u.ts.raft.set(func(f *fakeRaft) {
		f.epoch++
		f.term++
		lead = raft.Leadership{Term: f.term, LeaderNode: to}
	})
	for node, l := range u.leaders {
		if node != to {
			l.Lead(lead)
		}
	}
	synctest.Wait()
	lead.Leader, lead.Epoch = true, u.ts.raft.epoch
	u.leaders[to].Lead(lead)
}

// injectFault lets some time pass, and sometimes moves the leadership, drops packets or partitions the network.
func (u *flakyNetwork) injectFault() {
	rnd := u.rnd
	router, node := []string{"r1", "r2"}[rnd.IntN(2)], []string{"a", "b"}[rnd.IntN(2)]
	switch k := rnd.IntN(40); {
	case k == 0:
		u.move(node)
	case k < 3:
		u.fabric.DropNext(router, node, 1+rnd.IntN(3))
	case k < 5:
		u.fabric.DropNext(node, router, 1+rnd.IntN(3))
	case k == 5:
		u.fabric.Partition(router, node)
		time.Sleep(time.Duration(rnd.IntN(500)) * time.Millisecond)
		u.fabric.Heal(router, node)
	}
	time.Sleep(time.Duration(rnd.IntN(20)) * time.Millisecond)
}

// publisher is a minimal implementation of a router's publish stream.
type publisher struct {
	router string
	dialer *rpc.Dialer
	total  uint64

	mu       sync.Mutex
	session  *rpc.Session
	stream   uint64
	numbered uint64 // the number of publishes created
	acked    uint64
	sent     uint64 // in the current session
}

func (p *publisher) Hello() *pb.Hello {
	p.mu.Lock()
	defer p.mu.Unlock()
	return &pb.Hello{Router: p.router, Incarnation: 1, Stream: p.stream}
}

func (p *publisher) Opened(s *rpc.Session, w *pb.Welcome) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.session, p.stream, p.acked, p.sent = s, w.Stream, w.LastSeq, w.LastSeq
	p.sendLocked()
}

func (p *publisher) Received(_ *rpc.Session, list []rpc.Message) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, m := range list {
		if a, ok := m.(*rpc.PublishAck); ok {
			p.acked = max(p.acked, a.Through)
		}
	}
}

func (p *publisher) Closed(*rpc.Session, error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.session = nil
}

func (p *publisher) ackedThrough() uint64 {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.acked
}

func (p *publisher) more(n int) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.numbered = min(p.total, p.numbered+uint64(n))
	p.sendLocked()
}

// sendLocked sends the publishes that were not yet sent in this session.
func (p *publisher) sendLocked() {
	if p.session == nil {
		return
	}
	var m rpc.PublishBatch
	for p.sent < p.numbered {
		p.sent++
		m.Items = append(m.Items, rpc.PublishItem{StreamSeq: p.sent, Address: "news", Payload: fmt.Appendf(nil, "message %d", p.sent)})
	}
	if len(m.Items) > 0 {
		p.session.Send(&m)
		p.session.Flush()
	}
}

// consumer is a minimal implementation of a router's link. It settles only when settle is called.
type consumer struct {
	t      *testing.T
	router string
	dialer *rpc.Dialer
	sub    uint64
	gen    uint64
	rnd    *rand.Rand

	mu      sync.Mutex
	session *rpc.Session
	stream  uint64
	used    uint64 // in the current session
	held    map[uint64]*heldDelivery
	got     map[uint64]bool // delivered at least once
	next    uint64          // the highest seq delivered
	done    uint64
}

type heldDelivery struct {
	count   uint32
	outcome rpc.OutcomeState // 0 while it is unsettled
}

func (c *consumer) Hello() *pb.Hello {
	c.mu.Lock()
	defer c.mu.Unlock()
	return &pb.Hello{Router: c.router, Incarnation: 1, Stream: c.stream}
}

func (c *consumer) Opened(s *rpc.Session, w *pb.Welcome) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.session, c.stream, c.used = s, w.Stream, 0
	a := &pb.Attach{Sub: c.sub, Gen: c.gen, Credit: 50}
	var outcomes rpc.Outcome
	for seq, h := range c.held {
		a.Unacked = append(a.Unacked, &pb.UnackedDelivery{Seq: seq, Attempts: h.count})
		if h.outcome != 0 {
			outcomes.Items = append(outcomes.Items, rpc.OutcomeItem{Seq: seq, Attempts: h.count, State: h.outcome})
		}
	}
	s.Send(&pb.DeliveryWindow{Bytes: 1 << 40})
	s.Send(a)
	outcomes.Sub, outcomes.Gen = c.sub, c.gen
	s.Send(&outcomes)
	s.Flush()
}

func (c *consumer) Received(_ *rpc.Session, list []rpc.Message) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, m := range list {
		switch m := m.(type) {
		case *rpc.Deliver:
			c.delivered(m)
		case *rpc.OutcomeAck:
			for _, x := range m.Items {
				if h := c.held[x.Seq]; h != nil && h.count == x.Attempts && h.outcome != 0 {
					delete(c.held, x.Seq)
					if h.outcome == rpc.Accepted {
						c.done++
					}
				}
			}
		case *pb.LinkEnded:
			c.t.Errorf("the link ended: %+v", m)
		}
	}
}

func (c *consumer) delivered(d *rpc.Deliver) {
	c.used++
	switch {
	case c.held[d.Seq] != nil:
		c.t.Errorf("message %d was delivered while it was unacknowledged", d.Seq)
	case c.got[d.Seq] && !d.Redelivered:
		c.t.Errorf("message %d was redelivered without the flag", d.Seq)
	case !c.got[d.Seq] && d.Seq != c.next+1:
		c.t.Errorf("message %d was delivered after %d", d.Seq, c.next)
	case string(d.Payload) != fmt.Sprintf("message %d", d.Seq):
		c.t.Errorf("message %d has payload %q", d.Seq, d.Payload)
	}
	c.got[d.Seq] = true
	c.next = max(c.next, d.Seq)
	c.held[d.Seq] = &heldDelivery{count: d.Attempts}
}

func (c *consumer) Closed(*rpc.Session, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.session = nil
}

func (c *consumer) acked() uint64 {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.done
}

// settle accepts, or occasionally releases, up to n deliveries.
func (c *consumer) settle(n int) {
	c.mu.Lock()
	defer c.mu.Unlock()
	m := &rpc.Outcome{Sub: c.sub, Gen: c.gen}
	for seq, h := range c.held {
		if len(m.Items) >= n {
			break
		}
		if h.outcome != 0 {
			continue
		}
		h.outcome = rpc.Accepted
		if c.rnd.IntN(20) == 0 {
			h.outcome = rpc.Released
		}
		m.Items = append(m.Items, rpc.OutcomeItem{Seq: seq, Attempts: h.count, State: h.outcome})
	}
	if c.session != nil {
		c.session.Send(m)
		c.session.Send(&pb.Credit{Sub: c.sub, Gen: c.gen, Limit: c.used + 50})
		c.session.Flush()
	}
}
