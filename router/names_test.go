package router

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"sync"
	"testing"
	"time"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router/amqp"
)

// as connects as a container.
func as(t *testing.T, r *Router, container string) *goamqp.Session {
	t.Helper()
	conn, err := goamqp.Dial(background(t), r.url(), &goamqp.ConnOptions{ContainerID: container})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { conn.Close() })
	s, err := conn.NewSession(background(t), nil)
	if err != nil {
		t.Fatal(err)
	}
	return s
}

func subscribe(t *testing.T, s *goamqp.Session, address, name string) *goamqp.Receiver {
	t.Helper()
	rcv, err := s.NewReceiver(background(t), address, &goamqp.ReceiverOptions{Name: name, Credit: 10})
	if err != nil {
		t.Fatal(err)
	}
	return rcv
}

func isStolen(err error) bool {
	var e *goamqp.LinkError
	return errors.As(err, &e) && e.RemoteErr != nil && e.RemoteErr.Condition == goamqp.ErrCondStolen
}

// A client that attaches a link again, at the same node or another, has the messages there, and there alone.
func TestStealing(t *testing.T) {
	routers := start(t, plain, plain, plain)
	for _, test := range []struct{ from, to int }{{0, 0}, {0, 1}, {1, 2}, {2, 0}} {
		name, news := "link", fmt.Sprint("news ", test) // of its own: copies of the last message may still be on their way
		first := subscribe(t, as(t, routers[test.from], "c"), news, name)
		other := subscribe(t, as(t, routers[test.from], "d"), news, name)
		publisher, err := as(t, routers[test.from], "c").NewSender(background(t), news, &goamqp.SenderOptions{Name: name})
		if err != nil {
			t.Fatal(err)
		}
		n := routers[test.to].nodes.named(routers[test.from].cfg.Node)
		eventually(t, "the container is known", func() bool {
			if n == nil {
				return true
			}
			n.mu.Lock()
			defer n.mu.Unlock()
			return len(n.held) >= 2
		})
		second := subscribe(t, as(t, routers[test.to], "c"), news, name)
		if _, err := first.Receive(background(t), nil); !isStolen(err) {
			t.Fatalf("from %d to %d: the first link is told %v", test.from, test.to, err)
		}
		for i, r := range routers {
			want := 1 // the node that has both
			if i == test.from || test.from != test.to {
				want = 2
			}
			reaches(t, r, news, want)
		}
		accepts(t, second)
		accepts(t, other)
		if err := publisher.Send(background(t), goamqp.NewMessage([]byte("x")), nil); err != nil {
			t.Fatalf("a link of the same name in the other direction: %v", err)
		}
		for _, rcv := range []*goamqp.Receiver{second, other} {
			if err := rcv.Close(background(t)); err != nil {
				t.Fatal(err)
			}
		}
		if err := publisher.Close(background(t)); err != nil {
			t.Fatal(err)
		}
		for _, r := range routers {
			reaches(t, r, news, 0)
		}
	}
}

// A client whose socket is dead, though nobody has noticed, attaches its link again: the job that it had comes back at once, to its publisher, and the next
// goes to the new link.
func TestStealingFromADeadClient(t *testing.T) {
	routers := start(t, distributes(Balanced), distributes(Balanced), distributes(Balanced))
	for i, r := range routers {
		t.Run(r.cfg.Node, func(t *testing.T) {
			dead := dialWire(t, routers[0], amqp.RoleReceiver, "jobs", 1000) // it says nothing any more
			reaches(t, routers[1], "jobs", 1)
			s := sender(t, routers[1], "jobs", nil)
			lost := publishJobs(t, s, 0, 3)
			for range lost {
				next[*amqp.Transfer](dead)
			}
			again := as(t, r, fmt.Sprint("wire", dead.nc.LocalAddr()))
			rcv, err := again.NewReceiver(background(t), "jobs", &goamqp.ReceiverOptions{Name: "wire", Credit: 10})
			if err != nil {
				t.Fatal(err)
			}
			for _, receipt := range lost {
				if state, err := receipt.Wait(background(t)); err != nil || !is[*goamqp.StateModified](state) {
					t.Fatalf("the job that the dead client had is answered %T, %v", state, err)
				}
			}
			if n := counter(t, routers[0].metrics.stolen); n != float64(i+1) {
				t.Errorf("%v links are counted as stolen", n)
			}
			reaches(t, routers[1], "jobs", 1)
			w := work(t, rcv, 0)
			allAccepted(t, publishJobs(t, s, 3, 13))
			w.stop()
			<-w.done
			if err := rcv.Close(background(t)); err != nil {
				t.Fatal(err)
			}
			reaches(t, routers[1], "jobs", 0)
		})
	}
}

// Of two links that are attached at two nodes at once one is left, whether or not the nodes knew of each other's container.
func TestStealingEachOther(t *testing.T) {
	routers := start(t, plain, plain)
	for round := range 40 {
		container := fmt.Sprint("c", round)
		known := round%2 == 0
		sessions := make([]*goamqp.Session, 2)
		if known {
			for i, r := range routers {
				sessions[i] = as(t, r, container)
			}
			for i, r := range routers {
				knows(t, r, routers[1-i], container)
			}
		}
		links := make([]*goamqp.Receiver, 2)
		var wg sync.WaitGroup
		for i, r := range routers {
			wg.Go(func() {
				if !known {
					sessions[i] = as(t, r, container)
				}
				links[i] = subscribe(t, sessions[i], "news", "link")
			})
		}
		wg.Wait()
		over := make(chan int, 2)
		ctx, cancel := context.WithCancel(background(t))
		for i, rcv := range links {
			wg.Go(func() {
				if _, err := rcv.Receive(ctx, nil); isStolen(err) {
					over <- i
				}
			})
		}
		loser := <-over
		// What the nodes had to tell each other is told when they agree on who is there.
		reaches(t, routers[loser], "news", 1)
		reaches(t, routers[1-loser], "news", 1)
		if err := sender(t, routers[loser], "news", nil).Send(background(t), goamqp.NewMessage(nil), &goamqp.SendOptions{Settled: true}); err != nil {
			t.Error(err)
		}
		wg.Wait()
		cancel()
		if len(over) > 0 {
			t.Fatalf("round %d: no link is left", round)
		}
		if err := links[1-loser].Close(background(t)); err != nil {
			t.Fatal(err)
		}
		for _, r := range routers {
			reaches(t, r, "news", 0)
		}
	}
}

// Clients that have no container-id, as Proton's C library has none unless it is told one, have nothing in common: none takes the links of another.
func TestNamelessClients(t *testing.T) {
	routers := start(t, plain, plain)
	nameless := func(net.Addr) string { return "" }
	var clients []*wire
	for _, r := range []*Router{routers[0], routers[0], routers[1]} {
		clients = append(clients, dialWireFrom(t, r, nameless, &amqp.Attach{Role: amqp.RoleReceiver, Source: &amqp.Source{Address: "news"}, Target: &amqp.Target{}}, 1000))
		next[*amqp.Attach](clients[len(clients)-1])
	}
	reaches(t, routers[0], "news", 3) // two here, and the other node
	reaches(t, routers[1], "news", 2)
	settled := &goamqp.SenderOptions{SettlementMode: goamqp.SenderSettleModeSettled.Ptr()}
	if err := sender(t, routers[1], "news", settled).Send(background(t), goamqp.NewMessage([]byte("x")), nil); err != nil {
		t.Error(err)
	}
	for _, w := range clients { // which settle nothing
		next[*amqp.Transfer](w)
	}
}

// knows waits until a node knows that a container is connected to another.
func knows(t *testing.T, r, other *Router, container string) {
	t.Helper()
	n := r.nodes.named(other.cfg.Node)
	eventually(t, "the container is known", func() bool {
		n.mu.Lock()
		defer n.mu.Unlock()
		_, held := n.held[keyOf("", container)]
		return held
	})
}

// Of two nodes that were apart and find that they have the same container, each link stays where it was attached last, wherever the container came first.
func TestStealingAfterASplit(t *testing.T) {
	gate := make(chan struct{})
	apart := func(c *Config) {
		c.DialNode = func(ctx context.Context, p Peer) (net.Conn, error) {
			select {
			case <-gate:
			case <-ctx.Done():
				return nil, ctx.Err()
			}
			var d net.Dialer
			return d.DialContext(ctx, "tcp", p.Address)
		}
	}
	routers := build(t, apart, apart)
	ctx, cancel := context.WithCancel(context.Background())
	var wg sync.WaitGroup
	for _, r := range routers {
		wg.Go(func() { r.Run(ctx) })
	}
	t.Cleanup(func() { cancel(); wg.Wait() })
	at := []*goamqp.Session{as(t, routers[0], "c"), as(t, routers[1], "c")}
	first := []*goamqp.Receiver{subscribe(t, at[0], "news", "one"), subscribe(t, at[1], "news", "two")}
	time.Sleep(5 * time.Millisecond) // by the nodes' clocks
	second := []*goamqp.Receiver{subscribe(t, at[1], "news", "one"), subscribe(t, at[0], "news", "two")}
	close(gate)
	for i, rcv := range first {
		if _, err := rcv.Receive(background(t), nil); !isStolen(err) {
			t.Errorf("%d: the earlier link is told %v", i, err)
		}
	}
	for _, r := range routers {
		reaches(t, r, "news", 2) // the one here, and the other node
	}
	for _, rcv := range second {
		accepts(t, rcv)
	}
	if err := sender(t, routers[0], "news", nil).Send(background(t), goamqp.NewMessage([]byte("x")), nil); err != nil {
		t.Error(err)
	}
}

func TestNamesInJSON(t *testing.T) {
	in := control{Hold: []hold{{keyOf("a"), true}}, Leave: []key{keyOf("b")}, Took: []theft{{keyOf("c"), keyOf("d"), 5, true}}}
	b, err := json.Marshal(&in)
	if err != nil {
		t.Fatal(err)
	}
	var out control
	if err := json.Unmarshal(b, &out); err != nil || out.Hold[0] != in.Hold[0] || out.Leave[0] != in.Leave[0] || out.Took[0] != in.Took[0] {
		t.Errorf("%s is read as %+v: %v", b, out, err)
	}
	for _, bad := range []string{`{"leave":["AA"]}`, `{"leave":["!"]}`, `{"leave":[1]}`} {
		if json.Unmarshal([]byte(bad), &out) == nil {
			t.Errorf("%s is read", bad)
		}
	}
}

// Two nodes find the same of two links, unless their clocks are far apart and the links' ages just so far that this might matter.
func TestWhichLinkIsLater(t *testing.T) {
	const second = 1_000_000
	for _, test := range []struct {
		name      string
		skew      int64 // of b's clock
		a, b, now int64 // when it was attached, and it is, in truth
		want      string
	}{
		{"b's", 0, 10, 20, 30, "b"},
		{"a's", 0, 20, 10, 30, "a"},
		{"at once", 0, 10, 10, 30, "b"},
		{"by a slow clock, long after", -60 * second, 0, 100 * second, 100*second + 5, "b"},
		{"by a fast clock, long before", 60 * second, 0, 100 * second, 100*second + 5, "b"},
		{"by a fast clock, long before, the other way", 60 * second, 100 * second, 0, 100*second + 5, "a"},
	} {
		atA := attachedLater(test.b+test.skew, test.now+test.skew, test.a, test.now, "b", "a")
		atB := attachedLater(test.a, test.now, test.b+test.skew, test.now+test.skew, "a", "b")
		if atA == atB || atA != (test.want == "b") {
			t.Errorf("%s: a finds the other's later: %v, b: %v", test.name, atA, atB)
		}
	}
}

// A link that the store lets in late may be attached when its container is gone.
func TestALinkOfAContainerThatIsGone(t *testing.T) {
	n := names{containers: map[key]*container{}}
	if at, before := n.attach(key{1}, key{2}, nil); at == 0 || before != nil {
		t.Errorf("attached at %d, in place of %v", at, before)
	}
}
