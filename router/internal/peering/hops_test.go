package peering_test

import (
	"context"
	"fmt"
	"sync/atomic"
	"testing"
	"time"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router"
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/internal/forward/delivery"
	. "github.com/posthouse/posthouse/router/internal/routertest"
)

// Unsettled messages fail with the modified outcome if their consumer, two hops away, or a connection on the path is
// lost.
func TestMessagesLostOnThePathFail(t *testing.T) {
	for name, d := range map[string]store.Distribution{"multicast": store.Multicast, "closest": store.Closest, "balanced": store.Balanced} {
		for _, lost := range []string{"client", "first hop", "last hop"} {
			SimulateSubtest(t, name+", "+lost, func(t *testing.T) {
				routers, cuts := Network(t, 3, line(3), func(c *router.Config) {
					c.Store = &FakeStore{Distributions: map[string]store.Distribution{"jobs": d},
						Release: map[string]bool{"jobs": true}, IsEndToEnd: true}
				})
				conn, err := DialAMQP(t, routers[2].Config.Clients, nil)
				if err != nil {
					t.Fatal(err)
				}
				defer conn.Close()
				s, err := conn.NewSession(Background(t), nil)
				if err != nil {
					t.Fatal(err)
				}
				rcv, err := s.NewReceiver(Background(t), "jobs", &goamqp.ReceiverOptions{Credit: 10})
				if err != nil {
					t.Fatal(err)
				}
				Reaches(t, routers[0], "jobs", 1)
				const count = 5
				receipts := PublishJobs(t, Sender(t, routers[0], "jobs", nil), 0, count)
				for range count {
					Receive(t, rcv)
				}
				switch lost {
				case "client":
					conn.Close()
				case "first hop":
					cuts.Set(routers[1], routers[0], true)
				case "last hop":
					cuts.Set(routers[2], routers[1], true)
				}
				for i, r := range receipts {
					state, err := r.Wait(Background(t))
					if m, ok := state.(*goamqp.StateModified); err != nil || !ok || !m.DeliveryFailed {
						t.Errorf("message %d: got %T, %v, want modified with delivery-failed", i, state, err)
					}
				}
			})
		}
	}
}

// A consumer three hops away that does not settle blocks its publisher, and memory stays bounded on every node.
func TestG07DistantConsumerBlocksPublisher(t *testing.T) {
	for name, d := range map[string]store.Distribution{"closest": store.Closest, "balanced": store.Balanced} {
		SimulateSubtest(t, name, func(t *testing.T) {
			const window, most = 100, 1 << 20
			routers, _ := Network(t, 4, line(4), func(c *router.Config) { WithJobs(d)(c); c.LinkCredit = window })
			slow := Receiver(t, routers[3], "jobs", 5)
			Reaches(t, routers[0], "jobs", 1)
			s := Sender(t, routers[0], "jobs", nil)
			receipts := PublishJobs(t, s, 0, window)
			short, cancel := context.WithTimeout(t.Context(), 100*time.Millisecond)
			defer cancel()
			if _, err := s.SendWithReceipt(short, goamqp.NewMessage([]byte("x")), nil); err == nil || short.Err() == nil {
				t.Errorf("send beyond the window = %v, want a timeout", err)
			}
			for _, r := range routers {
				if used := r.Forwarder.Budget.Used(); used > most {
					t.Errorf("node %s holds %d bytes, want at most 1 MiB", r.Config.Node, used)
				}
			}
			StartWorker(t, slow, 0)
			WantAllAccepted(t, receipts)
		})
	}
}

// A large message streams through a chain of nodes, and small messages overtake it on every hop.
func TestLargeMessageDoesNotBlockAnyHop(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		routers, _ := Network(t, 3, line(3), Plain)
		film, news := DialRaw(t, routers[2], amqp.RoleReceiver, "films", 1<<20), Receiver(t, routers[2], "news", 10)
		Reaches(t, routers[0], "films", 1)
		Reaches(t, routers[0], "news", 1)
		pub, small := DialRaw(t, routers[0], amqp.RoleSender, "films", 1<<20), Sender(t, routers[0], "news", nil)
		pub.AwaitCredit()
		message := Large(5 << 20)
		rest := pub.SendAllBut(message, 100)
		got := 0
		for got < delivery.MaxInline { // the start arrives before the end has been sent
			tr, payload := NextFrame[*amqp.Transfer](film)
			if got += len(payload); !tr.More {
				t.Fatalf("the message ended after %d bytes", got)
			}
		}
		for i := range 10 {
			if err := SendAsync(small, fmt.Sprint(i), true); err != nil {
				t.Fatal(err)
			}
			if m := Receive(t, news); Text(m) != fmt.Sprint(i) {
				t.Errorf("got %s, want %d", Text(m), i)
			}
		}
		pub.Part(rest, false)
		for more := true; more; {
			tr, payload := NextFrame[*amqp.Transfer](film)
			got, more = got+len(payload), tr.More
		}
		if got != len(message) {
			t.Errorf("got %d bytes, want %d", got, len(message))
		}
	})
}

// Messages are stored in publish order regardless of priority, including through an edge.
func TestG03StoredOrderIgnoresPriority(t *testing.T) {
	for _, viaEdge := range []bool{false, true} {
		SimulateSubtest(t, fmt.Sprint("edge=", viaEdge), func(t *testing.T) {
			var stored []string
			// called from one goroutine
			st := &FakeStore{Admission: store.Admission{Kind: store.Durable}, OnPublish: func(p store.Publish) {
				var m goamqp.Message
				if err := m.UnmarshalBinary(p.Payload); err != nil {
					t.Error(err)
				}
				stored = append(stored, Text(&m))
				p.Receipt.Done(store.Result{Kind: store.Committed})
			}}
			at := Start(t, WithStore(st))[0]
			if viaEdge {
				at = StartEdge(t, "e", nil, at)
			}
			s := Sender(t, at, "orders", nil)
			const count = 200
			var receipts []goamqp.SendReceipt
			for i := range count {
				m := goamqp.NewMessage([]byte(fmt.Sprint(i)))
				m.Header = &goamqp.MessageHeader{Priority: uint8(i * 7 % 10)}
				r, err := s.SendWithReceipt(Background(t), m, nil)
				if err != nil {
					t.Fatal(err)
				}
				receipts = append(receipts, r)
			}
			WantAllAccepted(t, receipts)
			if len(stored) != count {
				t.Fatalf("stored %d messages, want %d", len(stored), count)
			}
			for i, body := range stored {
				if body != fmt.Sprint(i) {
					t.Fatalf("message %s is at position %d", body, i)
				}
			}
		})
	}
}

// A thousand clients of an edge cost its parent one connection and one copy per message. Other nodes do not see the
// edge.
func TestEdgeClientsShareOneConnection(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		routers, _ := Network(t, 2, line(2), Plain)
		e := StartEdge(t, "e", nil, routers[1])
		const clients = 1000
		var receivers []*goamqp.Receiver
		for range clients {
			receivers = append(receivers, Receiver(t, e, "news", 1))
		}
		Reaches(t, routers[1], "news", 1)
		Reaches(t, routers[0], "news", 1)
		if n := ConnectionCount(routers[1]); n != 1 {
			t.Errorf("the node above has %d connections", n)
		}
		if nodes := routers[0].Nodes(); len(nodes) != 2 {
			t.Errorf("Nodes() = %+v, want the two interior routers", nodes)
		}
		if err := SendAsync(Sender(t, routers[0], "news", nil), "x", true); err != nil {
			t.Fatal(err)
		}
		for _, r := range receivers {
			if m := Receive(t, r); Text(m) != "x" {
				t.Errorf("got %s", Text(m))
			}
		}
		if n := CopiesSent(t, 1, routers[1]); n != 1 {
			t.Errorf("the parent sent %v copies, want 1", n)
		}
	})
}

// The clients' max-message-size does not apply to packets between waypoints.
func TestPacketsIgnoreMaxMessageSize(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		var got atomic.Int64
		routers := Build(t, Plain, func(c *router.Config) { c.MaxMessageSize = 64 << 10 })
		routers[1].Network().Receive(func(string, []byte) { got.Add(1) })
		Run(t, routers)
		for _, size := range []int{1000, 1 << 20, 4 << 20, 1000} {
			if !routers[0].Network().Send("b", 1, make([]byte, size)) {
				t.Fatal("no route")
			}
		}
		Eventually(t, "all packets have arrived", func() bool { return got.Load() == 4 })
	})
}
