package leader

import (
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/test/harness/testenv"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// The links of two routers compete over real sessions on a lossy network, while links come and go, the leadership moves
// and a router restarts. Every message is acknowledged, none is with two links at once, and every redelivery is
// flagged.
func TestG04SharedLinksSettleEveryMessageOnAFlakyNetwork(t *testing.T) {
	for seed := range testenv.Seeds(*seeds) {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			g := &fakeMeta{}
			withShard(t, func(c *Config) { c.Meta = g }, func(t *testing.T, ts *testShard) { runCompetingLinks(t, ts, g, seed) })
		})
	}
}

func runCompetingLinks(t *testing.T, ts *testShard, g *fakeMeta, seed uint64) {
	const messages = 1500
	sub := ts.subscribeShared("news", model.Limits{MaxInFlight: 60})
	u := newFlakyNetwork(t, ts, seed)
	defer u.close()
	p := &publisher{router: "r1", total: messages}
	p.dialer = u.hubs["r1"].Dial(1, p)
	defer p.dialer.Close()
	all := &ledger{t: t, sub: sub, rnd: rand.New(rand.NewPCG(seed, 5)), with: map[uint64]*sharedLink{},
		got: map[uint64]bool{}, done: map[uint64]bool{}}
	routers := map[string]*sharedRouter{}
	start := func(name string, incarnation uint64) {
		c := &sharedRouter{ledger: all, router: name, incarnation: incarnation, links: map[uint64]*sharedLink{}}
		c.dialer = u.hubs[name].Dial(1, c)
		routers[name] = c
	}
	start("r2", 1)
	start("r3", 1)
	defer func() {
		for _, c := range routers {
			c.dialer.Close()
		}
	}()
	for round := 0; ts.cursor(sub).Acknowledged.Messages < messages; round++ {
		if round > 8000 {
			t.Fatalf("%+v", ts.cursor(sub))
		}
		u.injectFault()
		p.more(u.rnd.IntN(30))
		for _, name := range []string{"r2", "r3"} {
			routers[name].act()
		}
		if u.rnd.IntN(150) == 0 {
			old := routers["r3"]
			old.die()
			if u.rnd.IntN(2) == 0 { // the restart is slow, so the lease expires
				g.mu.Lock()
				g.dead = append(g.dead, &pb.RouterIncarnation{Router: "r3", Incarnation: old.incarnation})
				g.mu.Unlock()
				time.Sleep(time.Duration(u.rnd.IntN(2000)) * time.Millisecond)
			}
			start("r3", old.incarnation+1)
		}
	}
}

// ledger records what all links together have seen.
type ledger struct {
	t   *testing.T
	sub uint64
	rnd *rand.Rand

	mu   sync.Mutex
	with map[uint64]*sharedLink
	got  map[uint64]bool
	done map[uint64]bool
}

// sharedRouter is a router with several links to one shared subscription.
type sharedRouter struct {
	*ledger
	router      string
	incarnation uint64
	dialer      *rpc.Dialer

	// Guarded by ledger.mu.
	dead    bool
	session *rpc.Session
	stream  uint64
	gen     uint64
	links   map[uint64]*sharedLink
}

// sharedLink is a link of a sharedRouter.
type sharedLink struct {
	c        *sharedRouter
	gen      uint64
	used     uint64
	held     map[uint64]*heldDelivery
	leaving  bool
	attached bool // in the current session
}

func (c *sharedRouter) Hello() *pb.Hello {
	c.mu.Lock()
	defer c.mu.Unlock()
	return &pb.Hello{Router: c.router, Incarnation: c.incarnation, Stream: c.stream}
}

func (c *sharedRouter) Opened(s *rpc.Session, w *pb.Welcome) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.session, c.stream = s, w.Stream
	s.Send(&pb.DeliveryWindow{Bytes: 1 << 40})
	for _, k := range c.links {
		k.attach()
	}
	s.Send(&pb.ReattachDone{})
	s.Flush()
}

func (k *sharedLink) attach() {
	k.used, k.attached = 0, true
	a := &pb.Attach{Sub: k.c.sub, Gen: k.gen, Credit: 20}
	outcomes := &rpc.Outcome{Sub: k.c.sub, Gen: k.gen}
	for _, seq := range slices.Sorted(maps.Keys(k.held)) {
		h := k.held[seq]
		a.Unacked = append(a.Unacked, &pb.UnackedDelivery{Seq: seq, Attempts: h.count})
		if h.outcome != 0 {
			outcomes.Items = append(outcomes.Items, rpc.OutcomeItem{Seq: seq, Attempts: h.count, State: h.outcome})
		}
	}
	k.c.session.Send(a)
	k.c.session.Send(outcomes)
	if k.leaving {
		k.c.session.Send(&pb.Detach{Sub: k.c.sub, Gen: k.gen})
	}
}

func (c *sharedRouter) Closed(*rpc.Session, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.session = nil
	for _, k := range c.links {
		k.attached = false
	}
}

func (c *sharedRouter) Received(_ *rpc.Session, list []rpc.Message) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, m := range list {
		switch m := m.(type) {
		case *rpc.Deliver:
			c.delivered(m)
		case *rpc.OutcomeAck:
			k := c.links[m.Gen]
			for _, x := range m.Items {
				if k == nil || k.held[x.Seq] == nil || k.held[x.Seq].count != x.Attempts || k.held[x.Seq].outcome == 0 {
					continue
				}
				if k.held[x.Seq].outcome == rpc.Accepted {
					c.done[x.Seq] = true
				}
				k.drop(x.Seq)
			}
		case *pb.Detached:
			k := c.links[m.Gen]
			for seq := range k.held {
				k.drop(seq)
			}
			delete(c.links, m.Gen)
		case *pb.LinkEnded:
			c.t.Errorf("the link ended: %+v", m)
		}
	}
}

func (k *sharedLink) drop(seq uint64) {
	delete(k.held, seq)
	if k.c.with[seq] == k {
		delete(k.c.with, seq)
	}
}

func (c *sharedRouter) delivered(d *rpc.Deliver) {
	k := c.links[d.Gen]
	if k == nil || c.dead {
		return
	}
	k.used++
	if k.leaving {
		return // the client never sees it
	}
	other := c.with[d.Seq]
	switch {
	case other != nil && !(other.held[d.Seq].outcome == rpc.Released || other.held[d.Seq].outcome == rpc.Modified):
		c.t.Errorf("message %d is held by link %s %d.%d and was delivered to %s %d.%d", d.Seq,
			other.c.router, other.c.incarnation, other.gen, c.router, c.incarnation, k.gen)
	case c.done[d.Seq]:
		c.t.Errorf("message %d was redelivered after its acknowledgement", d.Seq)
	case c.got[d.Seq] && !d.Redelivered:
		c.t.Errorf("message %d was redelivered without the flag", d.Seq)
	case string(d.Payload) != fmt.Sprintf("message %d", d.Seq):
		c.t.Errorf("message %d has payload %q", d.Seq, d.Payload)
	}
	c.got[d.Seq] = true
	c.with[d.Seq] = k
	k.held[d.Seq] = &heldDelivery{count: d.Attempts}
}

// act randomly attaches links, settles deliveries and detaches links.
func (c *sharedRouter) act() {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.session == nil {
		return
	}
	if len(c.links) < 4 && c.rnd.IntN(5) == 0 {
		c.gen++
		k := &sharedLink{c: c, gen: c.gen, held: map[uint64]*heldDelivery{}}
		c.links[k.gen] = k
		k.attach()
	}
	for _, gen := range slices.Sorted(maps.Keys(c.links)) {
		k := c.links[gen]
		if k.leaving || !k.attached {
			continue
		}
		k.leaving = c.rnd.IntN(60) == 0
		k.settle(c.rnd.IntN(20))
		if k.leaving {
			c.session.Send(&pb.Detach{Sub: c.sub, Gen: k.gen})
		}
	}
	c.session.Flush()
}

func (k *sharedLink) settle(n int) {
	m := &rpc.Outcome{Sub: k.c.sub, Gen: k.gen}
	for _, seq := range slices.Sorted(maps.Keys(k.held)) {
		h := k.held[seq]
		if h.outcome != 0 || (len(m.Items) >= n && !k.leaving) {
			continue
		}
		item := rpc.OutcomeItem{Seq: seq, Attempts: h.count, State: rpc.Accepted}
		switch k.c.rnd.IntN(20) {
		case 0:
			item.State = rpc.Released
		case 1:
			item.State, item.Flags = rpc.Modified, rpc.FlagFailed
		}
		h.outcome = item.State
		m.Items = append(m.Items, item)
	}
	k.c.session.Send(m)
	k.c.session.Send(&pb.Credit{Sub: k.c.sub, Gen: k.gen, Limit: k.used + 20})
}

// die kills the router's process, which loses its deliveries.
func (c *sharedRouter) die() {
	c.dialer.Close()
	c.mu.Lock()
	defer c.mu.Unlock()
	c.dead = true
	for _, k := range c.links {
		for seq := range k.held {
			k.drop(seq)
		}
	}
}
