package forward_test

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router"
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/endpoint"
	. "github.com/posthouse/posthouse/router/internal/routertest"
)

// The tests in this file sleep in virtual time.

var (
	admitDurable  = store.Admission{Kind: store.Durable}
	admitNoQuorum = store.Admission{Kind: store.Reject, Err: errTestNoQuorum}
	admitDiskFull = store.Admission{Kind: store.Reject, Err: &amqp.Error{
		Condition: amqp.ErrCondResourceLimitExceeded, Info: map[amqp.Symbol]any{"reason": "disk"},
	}}
)

// storeAdmitting returns a store that commits what it admits, and accepts subscribers.
func storeAdmitting(a store.Admission) (*FakeStore, *FakeSubscription) {
	st, sub := DurableStore()
	st.Admission = a
	st.OnPublish = func(p store.Publish) { p.Receipt.Done(store.Result{Kind: store.Committed}) }
	return st, sub
}

// atMemberAndEdge simulates a test twice. connect starts the routers, and returns the one that the clients use.
func atMemberAndEdge(t *testing.T, test func(t *testing.T, connect func(*FakeStore) *Router)) {
	for _, where := range []string{"member", "edge"} {
		t.Run(where, func(t *testing.T) {
			Simulate(t, func(t *testing.T) {
				test(t, func(st *FakeStore) *Router {
					r := Start(t, WithStore(st))[0]
					if where == "edge" {
						return StartEdge(t, "e", nil, r)
					}
					return r
				})
			})
		})
	}
}

// postMessages sends n numbered messages to "orders", without waiting for their outcomes.
func postMessages(t *testing.T, s *goamqp.Sender, n, padding int) (receipts []goamqp.SendReceipt) {
	t.Helper()
	for i := range n {
		receipt, err := s.SendWithReceipt(Background(t), messageTo("orders", fmt.Sprint(strings.Repeat(".", padding), "#", i)), nil)
		if err != nil {
			t.Fatal(err)
		}
		receipts = append(receipts, receipt)
	}
	return receipts
}

func wantReceiptsAccepted(t *testing.T, receipts []goamqp.SendReceipt) {
	t.Helper()
	for i, receipt := range receipts {
		if state, err := receipt.Wait(Background(t)); !Is[*goamqp.StateAccepted](state) {
			t.Fatalf("message %d was not accepted after the outage: %v, %v", i, state, err)
		}
	}
}

// sessionWithProperty opens a session on a connection that has a property.
func sessionWithProperty(t *testing.T, r *Router, key, value string) (*goamqp.Session, error) {
	nc, err := DialListener(Background(t), r.Config.Clients.Addr().String())
	if err != nil {
		return nil, err
	}
	conn, err := goamqp.NewConn(Background(t), nc, &goamqp.ConnOptions{Properties: map[string]any{key: value}})
	if err != nil {
		return nil, err
	}
	t.Cleanup(func() { conn.Close() })
	return conn.NewSession(Background(t), nil)
}

// subscribeInBackground attaches a durable receiver, and reports the result.
func subscribeInBackground(t *testing.T, r *Router) <-chan error {
	s, result := Session(t, r), make(chan error, 1)
	go func() {
		_, err := s.NewReceiver(t.Context(), "orders", &goamqp.ReceiverOptions{SourceExpiryPolicy: goamqp.ExpiryPolicyNever})
		result <- err
	}()
	return result
}

// refuseSubscribers makes the store refuse subscribers for lack of a quorum, until resume is called.
func refuseSubscribers(st *FakeStore) (resume func()) {
	var resumed atomic.Bool
	accept := st.OnSubscribe
	st.OnSubscribe = func(r store.SubscribeRequest, c store.Consumer) store.Subscription {
		if resumed.Load() {
			return accept(r, c)
		}
		go c.Refused(errTestNoQuorum)
		return store.NoSubscription{}
	}
	return func() { resumed.Store(true) }
}

func TestG16PublishesWaitThroughAnOutageInOrder(t *testing.T) {
	for name, outage := range map[string]store.Admission{"stopped shard": admitNoQuorum, "full disk": admitDiskFull} {
		t.Run(name, func(t *testing.T) {
			atMemberAndEdge(t, func(t *testing.T, connect func(*FakeStore) *Router) {
				st, _ := storeAdmitting(admitDurable)
				s := Sender(t, connect(st), "orders", nil)
				wantReceiptsAccepted(t, postMessages(t, s, 1, 0))

				st.SetAdmission(outage)
				receipts := postMessages(t, s, 20, 0)
				time.Sleep(2 * time.Minute)
				st.SetAdmission(admitDurable)

				wantReceiptsAccepted(t, receipts)
				for i, p := range st.Published[1:] {
					if !strings.HasSuffix(string(p.Payload), fmt.Sprint("#", i)) {
						t.Errorf("message %d in the store is %q", i, p.Payload)
					}
				}
			})
		})
	}
}

func TestG16PublishesAndAttachesWaitForAnUplink(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		st, _ := storeAdmitting(admitDurable)
		a, network := Start(t, WithStore(st))[0], NewCutter()
		e := BuildEdge(t, "e", network, a)
		if err := e.SetEdgeState(NewFakeEdgeState()); err != nil {
			t.Fatal(err)
		}
		RunEdge(t, e)
		s := Sender(t, e, "orders", nil)
		time.Sleep(time.Second) // the link sends nothing before the outage

		network.Set(e, a, true)
		time.Sleep(time.Second)
		receipts, attached := postMessages(t, s, 20, 0), subscribeInBackground(t, e)
		time.Sleep(2 * time.Minute)
		network.Set(e, a, false)

		wantReceiptsAccepted(t, receipts)
		if err := <-attached; err != nil {
			t.Error(err)
		}
	})
}

// startCuttableEdge starts an edge whose interior router stores every address. cut breaks or restores its uplink.
func startCuttableEdge(t *testing.T) (e *Router, cut func(bool)) {
	st, _ := storeAdmitting(admitDurable)
	return startCuttableEdgeOf(t, st)
}

// startCuttableEdgeOf is like startCuttableEdge, for an interior router with the given store.
func startCuttableEdgeOf(t *testing.T, st *FakeStore, changes ...func(*router.Config)) (e *Router, cut func(bool)) {
	configure := func(c *router.Config) {
		c.Store = st
		for _, change := range changes {
			change(c)
		}
	}
	a, network := Start(t, configure)[0], NewCutter()
	e = BuildEdge(t, "e", network, a)
	if err := e.SetEdgeState(NewFakeEdgeState()); err != nil {
		t.Fatal(err)
	}
	RunEdge(t, e)
	return e, func(isCut bool) { network.Set(e, a, isCut) }
}

func TestG16NewAddressWaitsAtADisconnectedEdge(t *testing.T) {
	for _, end := range []string{"uplink", "local subscriber"} {
		Simulate(t, func(t *testing.T) {
			e, cut := startCuttableEdge(t)
			cut(true)
			time.Sleep(5 * time.Second)
			receipts := postMessages(t, Sender(t, e, "orders", nil), 20, 0)

			// Those who do not wait are still rejected.
			impatient, err := sessionWithProperty(t, e, string("posthouse:outage"), "reject")
			if err != nil {
				t.Fatal(err)
			}
			s, err := impatient.NewSender(Background(t), "orders", nil)
			if err != nil {
				t.Fatal(err)
			}
			wantNoQuorum(t, Send(t, s, "x"))
			anonymous := postMessages(t, Sender(t, e, "", nil), 1, 0)[0]
			state, _ := anonymous.Wait(Background(t))
			wantNoQuorum(t, state)

			time.Sleep(2 * time.Minute)
			if end == "uplink" {
				cut(false)
			} else {
				Receive(t, Receiver(t, e, "orders", 20))
			}
			wantReceiptsAccepted(t, receipts)
		})
	}
}

// receiveAlarms attaches a subscriber that selects only the messages with the property alarm.
func receiveAlarms(t *testing.T, r *Router, address string) *goamqp.Receiver {
	filter := []goamqp.LinkFilter{goamqp.NewSelectorFilter("alarm")}
	alarms, err := Session(t, r).NewReceiver(Background(t), address, &goamqp.ReceiverOptions{Filters: filter})
	if err != nil {
		t.Fatal(err)
	}
	return alarms
}

func newAlarm() *goamqp.Message {
	alarm := goamqp.NewMessage([]byte("x"))
	alarm.ApplicationProperties = map[string]any{"alarm": true}
	return alarm
}

func sendAlarm(t *testing.T, s *goamqp.Sender) {
	if err := s.Send(Background(t), newAlarm(), nil); err != nil {
		t.Fatal(err)
	}
}

func TestG09UnselectedMessageHoldsUpNoLocalSubscriberAtADisconnectedEdge(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		st, _ := storeAdmitting(store.Admission{Kind: store.Direct})
		e, cut := startCuttableEdgeOf(t, st)
		alarms := receiveAlarms(t, e, "readings")
		s := Sender(t, e, "readings", nil)
		wantReceiptsAccepted(t, postMessages(t, s, 1, 0))

		cut(true)
		time.Sleep(2 * time.Minute)
		ordinary := postMessages(t, s, 1, 0)
		sendAlarm(t, s)
		Receive(t, alarms)
		wantReceiptsAccepted(t, ordinary)
	})
}

// The uplink has taken the second message, as it does while its interior router is frozen.
func TestG09UnselectedMessageInTheUplinkEndsNoConnection(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		st, _ := storeAdmitting(store.Admission{Kind: store.Direct})
		e, cut := startCuttableEdgeOf(t, st, func(c *router.Config) { c.LinkCredit = 1 })
		receiveAlarms(t, e, "readings")
		s := Sender(t, e, "readings", nil)
		wantReceiptsAccepted(t, postMessages(t, s, 1, 0))

		st.SetAdmission(store.Admission{Kind: store.Wait})
		receipts := postMessages(t, s, 2, 0)
		time.Sleep(time.Second)
		cut(true)
		time.Sleep(5 * time.Second)
		wantReceiptsAccepted(t, receipts[1:])
	})
}

func TestG01MessageInTheUplinkIsNotAcceptedForADurableTopic(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		st, _ := storeAdmitting(admitDurable)
		e, cut := startCuttableEdgeOf(t, st, func(c *router.Config) { c.LinkCredit = 1 })
		receiveAlarms(t, e, "readings")
		s := Sender(t, e, "readings", &goamqp.SenderOptions{TargetCapabilities: []string{"topic"}})
		wantReceiptsAccepted(t, postMessages(t, s, 1, 0))

		// Another publisher uses up the uplink's credit.
		st.SetAdmission(store.Admission{Kind: store.Wait})
		postMessages(t, Sender(t, e, "readings", nil), 1, 0)
		time.Sleep(time.Second)
		stranded := postMessages(t, s, 1, 0)[0]
		time.Sleep(time.Second)
		cut(true)
		time.Sleep(time.Minute)
		if state, err := stranded.Wait(Background(t)); err == nil {
			t.Errorf("a message that no one has stored got the outcome %T", state)
		}
	})
}

// The interior router's notice that moves the receiver to the queue is late.
func TestG04ReceiverThatAttachedInAnOutageGetsNoCopyOfAQueuesMessage(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		st, _ := storeAdmitting(store.Admission{Kind: store.Durable, Queue: true})
		e, cut := startCuttableEdgeOf(t, st)
		cut(true)
		time.Sleep(5 * time.Second)
		alarms := receiveAlarms(t, e, "orders")
		s := Sender(t, e, "orders", nil)
		postMessages(t, s, 1, 0)
		if _, err := s.SendWithReceipt(Background(t), newAlarm(), nil); err != nil {
			t.Fatal(err)
		}

		cut(false)
		for e.Parent() == "" {
			time.Sleep(10 * time.Millisecond)
		}
		time.Sleep(500 * time.Millisecond)
		if alarms.Prefetched() != nil {
			t.Error("the receiver has got a direct copy")
		}
	})
}

func TestG09UnselectedMessageToANewTopicHoldsUpNoLocalSubscriber(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		e, cut := startCuttableEdge(t)
		cut(true)
		time.Sleep(5 * time.Second)
		alarms := receiveAlarms(t, e, "readings")
		s := Sender(t, e, "readings", &goamqp.SenderOptions{TargetCapabilities: []string{"topic"}})

		wantReceiptsAccepted(t, postMessages(t, s, 3, 0))
		sendAlarm(t, s)
		Receive(t, alarms)
	})
}

func TestG01UnselectedMessageToANewAddressWaitsAtADisconnectedEdge(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		st, _ := storeAdmitting(admitDurable)
		e, cut := startCuttableEdgeOf(t, st)
		cut(true)
		time.Sleep(5 * time.Second)
		receiveAlarms(t, e, "orders")
		receipts := postMessages(t, Sender(t, e, "orders", nil), 3, 0)
		time.Sleep(2 * time.Minute)
		cut(false)

		wantReceiptsAccepted(t, receipts)
		if len(st.Published) != 3 {
			t.Errorf("the store has %d of 3 accepted messages", len(st.Published))
		}
	})
}

// To the publisher of an exchange, released means that no queue is bound to the key.
func TestG16DisconnectedEdgeReleasesNoMessageToANewTopic(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		st, _ := storeAdmitting(admitDurable)
		st.Release = map[string]bool{"readings": true}
		e, cut := startCuttableEdgeOf(t, st)
		cut(true)
		time.Sleep(5 * time.Second)
		receiveAlarms(t, e, "readings")
		s := Sender(t, e, "readings", &goamqp.SenderOptions{TargetCapabilities: []string{"topic"}})
		receipts := postMessages(t, s, 3, 0)
		time.Sleep(2 * time.Minute)
		cut(false)

		wantReceiptsAccepted(t, receipts)
		if len(st.Published) != 3 {
			t.Errorf("the store has %d of 3 accepted messages", len(st.Published))
		}
	})
}

// For three seconds after it has lost its uplink, an edge expects another.
func TestG16UnselectedMessageWaitsWhileAnEdgeReconnects(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		e, cut := startCuttableEdge(t)
		receiveAlarms(t, e, "orders")
		cut(true)
		time.Sleep(time.Second)
		receipts := postMessages(t, Sender(t, e, "orders", nil), 3, 0)
		time.Sleep(time.Minute)
		cut(false)
		wantReceiptsAccepted(t, receipts)
	})
}

// A router without a lease may not know a queue. It must not tell a user who cannot create one that there is none.
func TestG16UnknownQueueIsNotDeniedWithoutALease(t *testing.T) {
	for _, where := range []string{"member", "edge"} {
		SimulateSubtest(t, where, func(t *testing.T) {
			st, _ := storeAdmitting(admitDurable)
			st.Partitioned.Store(true)
			withWorker := func(c *router.Config) { c.Guard, c.PlainWithoutTLS = guardWithWorker(t), true }
			r := Start(t, func(c *router.Config) {
				withWorker(c)
				c.Store = unknownQueueStore{st}
			})[0]
			if where == "edge" {
				r = BuildEdgeWith(t, "e", nil, withWorker, r)
				RunEdge(t, r)
			}
			job := goamqp.NewMessage([]byte("x"))
			job.Properties = &goamqp.MessageProperties{To: new("jobs")}
			job.Annotations = goamqp.Annotations{"x-opt-jms-dest": int8(0)} // a queue
			receipt, err := senderAs(t, r, "worker", "c", "", nil).SendWithReceipt(Background(t), job, nil)
			if err != nil {
				t.Fatal(err)
			}
			time.Sleep(time.Second)
			st.Partitioned.Store(false)
			st.SetAdmission(admitDurable)
			wantReceiptsAccepted(t, []goamqp.SendReceipt{receipt})
		})
	}
}

// unknownQueueStore has every queue, but can tell that only while it has a lease.
type unknownQueueStore struct{ *FakeStore }

func (s unknownQueueStore) AdmitQueue(store.QueueRequest) store.Admission {
	if s.Partitioned.Load() {
		return store.Admission{Kind: store.Wait}
	}
	return store.Admission{Kind: store.Durable, Queue: true}
}

// guardWithWorker has the user worker, who may use every address but create no queue.
func guardWithWorker(t *testing.T) *auth.Guard {
	guard := GuardWithUsers(t, "worker")
	state := auth.NewState()
	state.Roles["worker"] = &auth.Role{Send: []string{"#"}, Receive: []string{"#"}}
	state.Users["worker"] = &auth.User{Password: guard.State().Users["worker"].Password, Roles: []string{"worker"}}
	if err := guard.Update(state.Encode(), false); err != nil {
		t.Fatal(err)
	}
	return guard
}

// The uplink has taken a message, but has had no credit to send it. A silent loss of the uplink has the same effect.
func TestG16NewAddressIsNotRejectedOnceTheUplinkHasTakenItsMessage(t *testing.T) {
	for _, outage := range []time.Duration{10 * time.Second, time.Minute} {
		Simulate(t, func(t *testing.T) {
			st, _ := storeAdmitting(store.Admission{Kind: store.Wait})
			e, cut := startCuttableEdgeOf(t, st, func(c *router.Config) { c.LinkCredit = 1 })
			receipts := postMessages(t, Sender(t, e, "orders", nil), 2, 0)[1:]
			time.Sleep(time.Second)
			cut(true)
			st.SetAdmission(admitDurable)
			time.Sleep(outage)
			cut(false)

			if outage < time.Minute {
				wantReceiptsAccepted(t, receipts)
			} else {
				_, err := receipts[0].Wait(Background(t))
				WantForcedClose(t, err)
			}
		})
	}
}

func TestG16AttachWaitsForItsShard(t *testing.T) {
	atMemberAndEdge(t, func(t *testing.T, connect func(*FakeStore) *Router) {
		st, _ := storeAdmitting(admitDurable)
		resume := refuseSubscribers(st)
		attached := subscribeInBackground(t, connect(st))
		time.Sleep(40 * time.Second)
		resume()
		if err := <-attached; err != nil {
			t.Error(err)
		}
	})
}

func TestG16LongPartitionClosesOnlyTheConnectionsThatWait(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		st, sub := storeAdmitting(admitNoQuorum)
		r := Start(t, WithStore(st))[0]
		worker, err := Session(t, r).NewReceiver(Background(t), "orders", &goamqp.ReceiverOptions{
			SourceExpiryPolicy: goamqp.ExpiryPolicyNever, SettlementMode: goamqp.ReceiverSettleModeSecond.Ptr(),
		})
		if err != nil {
			t.Fatal(err)
		}
		sub.Consumer.Deliver(store.Delivery{Handle: store.Handle{Seq: 1}, Payload: Payload("job")})
		job := Receive(t, worker)
		refuseSubscribers(st)
		attached := subscribeInBackground(t, r)
		idle := Sender(t, r, "orders", nil)
		waiting := postMessages(t, Sender(t, r, "orders", nil), 1, 0)[0]

		st.Partitioned.Store(true)
		WantForcedClose(t, worker.AcceptMessage(Background(t), job))
		WantForcedClose(t, <-attached)
		_, err = waiting.Wait(Background(t))
		WantForcedClose(t, err)

		time.Sleep(time.Minute)
		st.SetAdmission(admitDurable)
		wantReceiptsAccepted(t, postMessages(t, idle, 1, 0))
		if n := st.Len(); n != 1 {
			t.Errorf("the store has %d messages, want only that of the connection that stayed", n)
		}
	})
}

func TestG16LongPartitionClosesAConsumerThatWaitsForItsBoundQueue(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		st, sub := storeAdmitting(admitDurable)
		session := Session(t, Start(t, WithStore(st))[0])
		worker, err := session.NewReceiver(Background(t), "orders", &goamqp.ReceiverOptions{SourceExpiryPolicy: goamqp.ExpiryPolicyNever})
		if err != nil {
			t.Fatal(err)
		}

		refuseSubscribers(st)
		sub.Consumer.Ended(&amqp.Error{Condition: store.CondQueueBound})
		st.Partitioned.Store(true)

		_, err = worker.Receive(Background(t), nil)
		WantForcedClose(t, err)
	})
}

func TestG16MessageThatTheStoreFailsClosesItsConnection(t *testing.T) {
	atMemberAndEdge(t, func(t *testing.T, connect func(*FakeStore) *Router) {
		st := &FakeStore{Admission: admitDurable, OnPublish: func(p store.Publish) {
			time.AfterFunc(time.Second, func() { p.Receipt.Done(store.Result{Kind: store.Rejected, Err: admitDiskFull.Err}) })
		}}
		WantForcedClose(t, Sender(t, connect(st), "orders", nil).Send(Background(t), messageTo("orders", "x"), nil))
	})
}

func TestG16AnonymousLinkWaitsOutAFailover(t *testing.T) {
	atMemberAndEdge(t, func(t *testing.T, connect func(*FakeStore) *Router) {
		st, _ := storeAdmitting(admitDurable)
		r := connect(st)
		s := Sender(t, r, "", nil)
		wantReceiptsAccepted(t, postMessages(t, s, 1, 0))

		// More than the share of a stuck address waits, and further messages follow late in the failover.
		st.SetAdmission(admitNoQuorum)
		receipts := postMessages(t, s, r.Config.LinkCredit/3, 0)
		time.Sleep(8 * time.Second)
		receipts = append(receipts, postMessages(t, s, 1, 0)...)
		st.SetAdmission(admitDurable)
		wantReceiptsAccepted(t, receipts)

		st.SetAdmission(admitNoQuorum)
		late := postMessages(t, s, 1, 0)[0]
		time.Sleep(store.FailoverTime)
		state, _ := late.Wait(Background(t))
		wantNoQuorum(t, state)
	})
}

func TestG07LongOutageClosesTheConnectionThatHoldsMostMemory(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		st, _ := storeAdmitting(admitNoQuorum)
		r := Start(t, func(c *router.Config) { c.Store, c.Memory = st, 4<<20 })[0]
		small := postMessages(t, Sender(t, r, "orders", nil), 2, 30<<10)
		large := postMessages(t, Sender(t, r, "orders", nil), 46, 30<<10)

		failover, cancel := context.WithTimeout(t.Context(), store.FailoverTime-time.Second)
		defer cancel()
		if state, err := large[0].Wait(failover); !errors.Is(err, context.DeadlineExceeded) {
			t.Fatalf("the message has not waited for a failover: %v, %v", state, err)
		}
		_, err := large[0].Wait(Background(t))
		WantForcedClose(t, err)

		time.Sleep(time.Minute)
		st.SetAdmission(admitDurable)
		wantReceiptsAccepted(t, small)
	})
}

func TestG16PublishesThatWaitForDiskDoNotStopReads(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		st, _ := storeAdmitting(admitDiskFull)
		r := Start(t, func(c *router.Config) { c.Store, c.Memory = st, 4<<20 })[0]
		crowding := endpoint.NewMessage(make([]byte, 2<<20), r.Forwarder.Budget)
		defer crowding.Release()
		s := Sender(t, r, "orders", nil)
		for sent := 1.0; sent <= 3; sent++ {
			postMessages(t, s, 1, 0)
			time.Sleep(time.Second)
			if read := Metric(t, r, "published_total"); read != sent {
				t.Fatalf("the router has read %v of %v messages", read, sent)
			}
		}
	})
}

func TestG03EdgeResendsTheMessageThatWasInFlightWhenTheQuorumWasLost(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		st, _ := storeAdmitting(admitDurable)
		commit := st.OnPublish
		st.OnPublish = func(p store.Publish) {
			if st.Len() > 1 {
				commit(p)
				return
			}
			st.SetAdmission(admitNoQuorum)
			time.AfterFunc(31*time.Second, func() { p.Receipt.Done(store.Result{Kind: store.Unknown}) })
		}
		e := StartEdge(t, "e", nil, Start(t, WithStore(st))[0])
		receipts := postMessages(t, Sender(t, e, "orders", nil), 3, 0)
		time.Sleep(time.Minute)
		st.SetAdmission(admitDurable)
		wantReceiptsAccepted(t, receipts)
	})
}

// Asynchronous JMS producers, among others, do not resend the messages that wait when their connection is closed.
func TestG16RouterTakesOnlyOneMessageInAnOutageIfItCan(t *testing.T) {
	for name, product := range map[string]string{"link attached without a quorum": "", "client that tolerates lost credit": "QpidJMS"} {
		t.Run(name, func(t *testing.T) {
			Simulate(t, func(t *testing.T) {
				st, _ := storeAdmitting(admitNoQuorum)
				st.Partitioned.Store(product == "")
				r := Start(t, func(c *router.Config) { c.Store, c.Testing.OutageTimeout = st, time.Hour })[0]
				s, err := sessionWithProperty(t, r, "product", product)
				if err != nil {
					t.Fatal(err)
				}
				link, err := s.NewSender(Background(t), "orders", nil)
				if err != nil {
					t.Fatal(err)
				}
				first := postMessages(t, link, 1, 0)
				time.Sleep(time.Second)
				if _, err := link.SendWithReceipt(Background(t), messageTo("orders", "second"), nil); err == nil {
					t.Error("the link has credit for a second message")
				}
				st.SetAdmission(admitDurable)
				wantReceiptsAccepted(t, append(first, postMessages(t, link, 5, 0)...))
			})
		})
	}
}

func TestClientCanAskForRejectionsInAnOutage(t *testing.T) {
	atMemberAndEdge(t, func(t *testing.T, connect func(*FakeStore) *Router) {
		st, _ := storeAdmitting(store.Admission{Kind: store.Wait, Err: errTestNoQuorum, Timeout: time.Second})
		r := connect(st)
		s, err := sessionWithProperty(t, r, "posthouse:outage", "reject")
		if err != nil {
			t.Fatal(err)
		}
		link, err := s.NewSender(Background(t), "orders", nil)
		if err != nil {
			t.Fatal(err)
		}
		// At an edge, the two clients share one link to the interior router.
		waiting := postMessages(t, Sender(t, r, "orders", nil), 1, 0)
		time.Sleep(time.Second)
		prompt := postMessages(t, link, 1, 0)[0]
		time.Sleep(store.FailoverTime)
		state, _ := prompt.Wait(Background(t))
		wantNoQuorum(t, state)

		st.SetAdmission(admitDurable)
		wantReceiptsAccepted(t, waiting)
	})
}

func TestG11InvalidOutagePropertyRefusesTheConnection(t *testing.T) {
	_, err := sessionWithProperty(t, Start(t, Plain)[0], "posthouse:outage", "fail")
	if err == nil || !strings.Contains(err.Error(), `posthouse:outage: fail is not valid; use "wait" or "reject"`) {
		t.Errorf("got %v", err)
	}
}
