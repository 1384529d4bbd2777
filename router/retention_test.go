package router

import (
	"io"
	"runtime"
	"testing"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/account"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/internal/anycast"
)

// unchargedHeap returns the live heap of the process, less what the router has charged.
func unchargedHeap(r *Router) int64 {
	runtime.GC()
	runtime.GC() // empties the pools
	var stats runtime.MemStats
	runtime.ReadMemStats(&stats)
	return int64(stats.HeapAlloc) - r.fwd.Budget.Used() - int64(r.ledger.Total(account.ConnectionMemory))
}

// publishAndLeave sends a tiny message on each of 200 connections, whose attach frames have 10 MB together.
func publishAndLeave(t *testing.T, r *Router, address string) {
	payload := (&amqp.Message{Value: "x"}).Append(nil)
	padding := map[amqp.Symbol]any{"padding": make([]byte, 50_000)}
	for range 200 {
		c := dialRawAttach(t, r, &amqp.Attach{Role: amqp.RoleSender, Target: &amqp.Target{Address: address}, Properties: padding}, 10)
		c.awaitCredit()
		c.begin(payload)
		c.part(nil, false)
		c.write(&amqp.Close{})
		next[*amqp.Close](c)
		c.nc.Close()
	}
}

// Whatever a receiver can keep in memory by not taking or not settling messages is either freed or charged.
func TestG15MessagesKeepNothingUncharged(t *testing.T) {
	for name, attack := range map[string]func(*testing.T, *Router){
		"the publishers of buffered messages": func(t *testing.T, r *Router) {
			receiver(t, r, "topic", -1)
			publishAndLeave(t, r, "topic")
			eventually(t, "the publishers are not charged", func() bool { return r.ledger.Total(account.ConnectionMemory) < 100_000 })
		},
		"the publishers of an anycast backlog": func(t *testing.T, r *Router) {
			receiver(t, r, "jobs", -1)
			publishAndLeave(t, r, "jobs")
		},
		"payloads that a selector has scanned": func(t *testing.T, r *Router) {
			rcv := mustReceiver(t, session(t, r), "topic", withSelector("colour IS NULL", 100))
			s := sender(t, r, "topic", nil)
			for range 8 {
				mustSend(t, s, goamqp.NewMessage(make([]byte, 1_000_000)))
				if _, err := rcv.Receive(background(t), nil); err != nil {
					t.Fatal(err)
				}
				runtime.GC() // or the next message would reuse the buffer
				runtime.GC()
			}
		},
		"unsettled deliveries": func(t *testing.T, r *Router) {
			const total = 16_000
			c := dialRaw(t, r, amqp.RoleReceiver, "topic", total)
			c.write(&amqp.Flow{IncomingWindow: total, Handle: amqp.Some[uint32](0), LinkCredit: amqp.Some[uint32](total), Echo: true})
			c.awaitCredit()
			go io.Copy(io.Discard, c.nc)
			flood(t, sender(t, r, "topic", nil), 0, total)()
		},
		"rewritten annotations": func(t *testing.T, r *Router) {
			receiver(t, r, "topic.*", -1)
			s := sender(t, r, "topic.a", nil)
			m := goamqp.NewMessage(nil)
			m.Annotations = goamqp.Annotations{"x-padding": make([]byte, 50_000)}
			m.DeliveryAnnotations = goamqp.Annotations{"x-removed": true}
			for range 200 {
				mustSend(t, s, m)
			}
		},
	} {
		t.Run(name, func(t *testing.T) {
			r := start(t, withJobs(store.Balanced))[0]
			before := unchargedHeap(r)
			attack(t, r)
			if growth := unchargedHeap(r) - before; growth > 5<<20 {
				t.Errorf("%d KiB are kept without a charge", growth>>10)
			}
		})
	}
}

// A burst to a stalled anycast address waits, and leaves memory for other traffic, also from the same user or edge.
func TestG15AnycastBacklogHoldsBackOnlyItsLink(t *testing.T) {
	const memory, size, total = 16 << 20, 120_000, 160
	for _, where := range []string{"interior", "edge"} {
		simulateSubtest(t, where, func(t *testing.T) {
			r := startWithMemory(t, memory, &fakeStore{distribution: map[string]store.Distribution{"jobs": store.Balanced}})
			at := r
			if where == "edge" {
				at = startEdgeWithUsers(t, r)
			}
			worker := mustReceiver(t, loggedInSession(t, r, "mallory"), "jobs", &goamqp.ReceiverOptions{Credit: -1})
			jobs := senderIn(t, loggedInSession(t, at, "alice"), "jobs")
			other := senderIn(t, loggedInSession(t, at, "alice"), "topic")
			done := make(chan struct{})
			go func() {
				defer close(done)
				for range total {
					m := goamqp.NewMessage(make([]byte, size))
					if _, err := jobs.SendWithReceipt(background(t), m, nil); err != nil {
						t.Error(err)
						return
					}
					// The round trip keeps few jobs on their way from the edge.
					if err := other.Send(background(t), m, nil); err != nil {
						t.Error(err)
						return
					}
				}
			}()
			eventually(t, "the backlog has half of the memory", r.fwd.Budget.For("alice").Crowded)
			for range total {
				mustSend(t, other, goamqp.NewMessage(make([]byte, size)))
			}
			if err := worker.IssueCredit(total); err != nil {
				t.Fatal(err)
			}
			for range total {
				receive(t, worker)
			}
			<-done
		})
	}
}

// Consumers without credit are passed over once per tick, and not for each message.
func TestG15AnycastFindsTheReadyConsumer(t *testing.T) {
	simulate(t, func(t *testing.T) {
		routers := start(t, withJobs(store.Balanced), withJobs(store.Balanced))
		idle := session(t, routers[0])
		for range 300 {
			mustReceiver(t, idle, "jobs", &goamqp.ReceiverOptions{Credit: -1})
		}
		startWorker(t, receiver(t, routers[0], "jobs", 1), 0)
		for _, r := range routers {
			s := sender(t, r, "jobs", nil)
			eventually(t, "the idle consumers are left out", func() bool {
				for range 100 {
					mustSend(t, s, goamqp.NewMessage(nil))
				}
				return anycast.At(routers[0].fwd.Table.Find("jobs")).TestingState().Ready <= 1
			})
		}
	})
}
