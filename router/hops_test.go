package router

import (
	"context"
	"fmt"
	"testing"
	"time"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/internal/forward/delivery"
)

// Unsettled messages fail with the modified outcome if their consumer, two hops away, or a connection on the path is
// lost.
func TestMessagesLostOnThePathFail(t *testing.T) {
	for name, d := range map[string]store.Distribution{"multicast": store.Multicast, "closest": store.Closest, "balanced": store.Balanced} {
		for _, lost := range []string{"client", "first hop", "last hop"} {
			simulateSubtest(t, name+", "+lost, func(t *testing.T) {
				routers, cuts := network(t, 3, line(3), func(c *Config) {
					c.Store = &fakeStore{distribution: map[string]store.Distribution{"jobs": d},
						release: map[string]bool{"jobs": true}, endToEnd: true}
				})
				conn, err := dialAMQP(t, routers[2].cfg.Clients, nil)
				if err != nil {
					t.Fatal(err)
				}
				defer conn.Close()
				s, err := conn.NewSession(background(t), nil)
				if err != nil {
					t.Fatal(err)
				}
				rcv, err := s.NewReceiver(background(t), "jobs", &goamqp.ReceiverOptions{Credit: 10})
				if err != nil {
					t.Fatal(err)
				}
				reaches(t, routers[0], "jobs", 1)
				const count = 5
				receipts := publishJobs(t, sender(t, routers[0], "jobs", nil), 0, count)
				for range count {
					receive(t, rcv)
				}
				switch lost {
				case "client":
					conn.Close()
				case "first hop":
					cuts.set(routers[1], routers[0], true)
				case "last hop":
					cuts.set(routers[2], routers[1], true)
				}
				for i, r := range receipts {
					state, err := r.Wait(background(t))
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
		simulateSubtest(t, name, func(t *testing.T) {
			const window, most = 100, 1 << 20
			routers, _ := network(t, 4, line(4), func(c *Config) { withJobs(d)(c); c.LinkCredit = window })
			slow := receiver(t, routers[3], "jobs", 5)
			reaches(t, routers[0], "jobs", 1)
			s := sender(t, routers[0], "jobs", nil)
			receipts := publishJobs(t, s, 0, window)
			short, cancel := context.WithTimeout(t.Context(), 100*time.Millisecond)
			defer cancel()
			if _, err := s.SendWithReceipt(short, goamqp.NewMessage([]byte("x")), nil); err == nil || short.Err() == nil {
				t.Errorf("send beyond the window = %v, want a timeout", err)
			}
			for _, r := range routers {
				if used := r.fwd.Budget.Used(); used > most {
					t.Errorf("node %s holds %d bytes, want at most 1 MiB", r.cfg.Node, used)
				}
			}
			startWorker(t, slow, 0)
			wantAllAccepted(t, receipts)
		})
	}
}

// A large message streams through a chain of nodes, and small messages overtake it on every hop.
func TestLargeMessageDoesNotBlockAnyHop(t *testing.T) {
	simulate(t, func(t *testing.T) {
		routers, _ := network(t, 3, line(3), plain)
		film, news := dialRaw(t, routers[2], amqp.RoleReceiver, "films", 1<<20), receiver(t, routers[2], "news", 10)
		reaches(t, routers[0], "films", 1)
		reaches(t, routers[0], "news", 1)
		pub, small := dialRaw(t, routers[0], amqp.RoleSender, "films", 1<<20), sender(t, routers[0], "news", nil)
		pub.awaitCredit()
		message := large(5 << 20)
		rest := pub.sendAllBut(message, 100)
		got := 0
		for got < delivery.MaxInline { // the start arrives before the end has been sent
			tr, payload := next[*amqp.Transfer](film)
			if got += len(payload); !tr.More {
				t.Fatalf("the message ended after %d bytes", got)
			}
		}
		for i := range 10 {
			if err := sendAsync(small, fmt.Sprint(i), true); err != nil {
				t.Fatal(err)
			}
			if m := receive(t, news); text(m) != fmt.Sprint(i) {
				t.Errorf("got %s, want %d", text(m), i)
			}
		}
		pub.part(rest, false)
		for more := true; more; {
			tr, payload := next[*amqp.Transfer](film)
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
		simulateSubtest(t, fmt.Sprint("edge=", viaEdge), func(t *testing.T) {
			var stored []string
			// called from one goroutine
			st := &fakeStore{admission: store.Admission{Kind: store.Durable}, onPublish: func(p store.Publish) {
				var m goamqp.Message
				if err := m.UnmarshalBinary(p.Payload); err != nil {
					t.Error(err)
				}
				stored = append(stored, text(&m))
				p.Receipt.Done(store.Result{Kind: store.Committed})
			}}
			at := start(t, withStore(st))[0]
			if viaEdge {
				at = startEdge(t, "e", nil, at)
			}
			s := sender(t, at, "orders", nil)
			const count = 200
			var receipts []goamqp.SendReceipt
			for i := range count {
				m := goamqp.NewMessage([]byte(fmt.Sprint(i)))
				m.Header = &goamqp.MessageHeader{Priority: uint8(i * 7 % 10)}
				r, err := s.SendWithReceipt(background(t), m, nil)
				if err != nil {
					t.Fatal(err)
				}
				receipts = append(receipts, r)
			}
			wantAllAccepted(t, receipts)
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
	simulate(t, func(t *testing.T) {
		routers, _ := network(t, 2, line(2), plain)
		e := startEdge(t, "e", nil, routers[1])
		const clients = 1000
		var receivers []*goamqp.Receiver
		for range clients {
			receivers = append(receivers, receiver(t, e, "news", 1))
		}
		reaches(t, routers[1], "news", 1)
		reaches(t, routers[0], "news", 1)
		if n := len(routers[1].connections.from(0)); n != 1 {
			t.Errorf("the node above has %d connections", n)
		}
		if nodes := routers[0].Nodes(); len(nodes) != 2 {
			t.Errorf("Nodes() = %+v, want the two interior routers", nodes)
		}
		if err := sendAsync(sender(t, routers[0], "news", nil), "x", true); err != nil {
			t.Fatal(err)
		}
		for _, r := range receivers {
			if m := receive(t, r); text(m) != "x" {
				t.Errorf("got %s", text(m))
			}
		}
		if n := copiesSent(t, 1, routers[1]); n != 1 {
			t.Errorf("the parent sent %v copies, want 1", n)
		}
	})
}
