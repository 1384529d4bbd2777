package forward_test

import (
	"io"
	"runtime"
	"testing"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/account"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/internal/anycast"
	. "github.com/posthouse/posthouse/router/internal/routertest"
	"github.com/posthouse/posthouse/test/harness/testenv"
)

// unchargedHeap returns the live heap of the process, less what the router has charged.
func unchargedHeap(r *Router) int64 {
	runtime.GC()
	runtime.GC() // empties the pools
	var stats runtime.MemStats
	runtime.ReadMemStats(&stats)
	return int64(stats.HeapAlloc) - r.Forwarder.Budget.Used() - int64(r.Ledger().Total(account.ConnectionMemory))
}

// publishAndLeave sends a tiny message on each of 200 connections, whose attach frames have 10 MB together.
func publishAndLeave(t *testing.T, r *Router, address string) {
	payload := (&amqp.Message{Value: "x"}).Append(nil)
	padding := map[amqp.Symbol]any{"padding": make([]byte, 50_000)}
	for range 200 {
		c := DialRawAttach(t, r, &amqp.Attach{Role: amqp.RoleSender, Target: &amqp.Target{Address: address}, Properties: padding}, 10)
		c.AwaitCredit()
		c.Begin(payload)
		c.Part(nil, false)
		c.Write(&amqp.Close{})
		NextFrame[*amqp.Close](c)
		c.Nc.Close()
	}
}

// Whatever a receiver can keep in memory by not taking or not settling messages is either freed or charged.
func TestG15MessagesKeepNothingUncharged(t *testing.T) {
	testenv.Slow(t)
	for name, attack := range map[string]func(*testing.T, *Router){
		"the publishers of buffered messages": func(t *testing.T, r *Router) {
			Receiver(t, r, "topic", -1)
			publishAndLeave(t, r, "topic")
			Eventually(t, "the publishers are not charged", func() bool { return r.Ledger().Total(account.ConnectionMemory) < 100_000 })
		},
		"the publishers of an anycast backlog": func(t *testing.T, r *Router) {
			Receiver(t, r, "jobs", -1)
			publishAndLeave(t, r, "jobs")
		},
		"payloads that a selector has scanned": func(t *testing.T, r *Router) {
			rcv := mustReceiver(t, Session(t, r), "topic", withSelector("colour IS NULL", 100))
			s := Sender(t, r, "topic", nil)
			for range 8 {
				mustSend(t, s, goamqp.NewMessage(make([]byte, 1_000_000)))
				if _, err := rcv.Receive(Background(t), nil); err != nil {
					t.Fatal(err)
				}
				runtime.GC() // or the next message would reuse the buffer
				runtime.GC()
			}
		},
		"unsettled deliveries": func(t *testing.T, r *Router) {
			const total = 16_000
			c := DialRaw(t, r, amqp.RoleReceiver, "topic", total)
			c.Write(&amqp.Flow{IncomingWindow: total, Handle: amqp.Some[uint32](0), LinkCredit: amqp.Some[uint32](total), Echo: true})
			c.AwaitCredit()
			go io.Copy(io.Discard, c.Nc)
			flood(t, Sender(t, r, "topic", nil), 0, total)()
		},
		"rewritten annotations": func(t *testing.T, r *Router) {
			Receiver(t, r, "topic.*", -1)
			s := Sender(t, r, "topic.a", nil)
			m := goamqp.NewMessage(nil)
			m.Annotations = goamqp.Annotations{"x-padding": make([]byte, 50_000)}
			m.DeliveryAnnotations = goamqp.Annotations{"x-removed": true}
			for range 200 {
				mustSend(t, s, m)
			}
		},
	} {
		t.Run(name, func(t *testing.T) {
			r := Start(t, WithJobs(store.Balanced))[0]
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
		SimulateSubtest(t, where, func(t *testing.T) {
			r := StartWithMemory(t, memory, &FakeStore{Distributions: map[string]store.Distribution{"jobs": store.Balanced}})
			at := r
			if where == "edge" {
				at = startEdgeWithUsers(t, r)
			}
			worker := mustReceiver(t, LoggedInSession(t, r, "mallory"), "jobs", &goamqp.ReceiverOptions{Credit: -1})
			jobs := SenderIn(t, LoggedInSession(t, at, "alice"), "jobs")
			other := SenderIn(t, LoggedInSession(t, at, "alice"), "topic")
			done := make(chan struct{})
			go func() {
				defer close(done)
				for range total {
					m := goamqp.NewMessage(make([]byte, size))
					if _, err := jobs.SendWithReceipt(Background(t), m, nil); err != nil {
						t.Error(err)
						return
					}
					// The round trip keeps few jobs on their way from the edge.
					if err := other.Send(Background(t), m, nil); err != nil {
						t.Error(err)
						return
					}
				}
			}()
			Eventually(t, "the backlog has half of the memory", r.Forwarder.Budget.For("alice").UnderPressure)
			for range total {
				mustSend(t, other, goamqp.NewMessage(make([]byte, size)))
			}
			if err := worker.IssueCredit(total); err != nil {
				t.Fatal(err)
			}
			for range total {
				Receive(t, worker)
			}
			<-done
		})
	}
}

// Consumers without credit are passed over once per tick, and not for each message.
func TestG15AnycastFindsTheReadyConsumer(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		routers := Start(t, WithJobs(store.Balanced), WithJobs(store.Balanced))
		idle := Session(t, routers[0])
		for range 300 {
			mustReceiver(t, idle, "jobs", &goamqp.ReceiverOptions{Credit: -1})
		}
		StartWorker(t, Receiver(t, routers[0], "jobs", 1), 0)
		for _, r := range routers {
			s := Sender(t, r, "jobs", nil)
			Eventually(t, "the idle consumers are left out", func() bool {
				for range 100 {
					mustSend(t, s, goamqp.NewMessage(nil))
				}
				return anycast.At(routers[0].Forwarder.Table.Find("jobs")).TestingState().Ready <= 1
			})
		}
	})
}
