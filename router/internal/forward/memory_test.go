package forward_test

import (
	"net"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router"
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/amqp/selector"
	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/internal/anycast"
	. "github.com/posthouse/posthouse/router/internal/routertest"
)

// Mallory's subscribers take one message each and then stall. Alice sends them twice the memory, and is never held up.
func TestG15StalledSubscriberPaysForWhatItHolds(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		const memory = 8 << 20
		r := StartWithMemory(t, memory, nil)
		alice, mallory := LoggedInSession(t, r, "alice"), LoggedInSession(t, r, "mallory")
		for i := range 80 {
			address := "topic" + strconv.Itoa(i)
			stalled, err := mallory.NewReceiver(Background(t), address, &goamqp.ReceiverOptions{Credit: -1})
			if err != nil || stalled.IssueCredit(1) != nil {
				t.Fatal("cannot subscribe:", err)
			}
			s := SenderIn(t, alice, address)
			Send(t, s, "taken")
			if !r.Forwarder.Budget.For("mallory").UnderPressure() {
				Receive(t, stalled)
			}
			if state := Send(t, s, strings.Repeat("x", 200_000)); !Is[*goamqp.StateAccepted](state) {
				t.Fatalf("message %d: %+v", i, state)
			}
		}
		mallorysBudget := r.Forwarder.Budget.For("mallory") // kept, so that a charge that is never released stays visible
		if held := mallorysBudget.Held(); held < memory*4/10 || held > memory*9/10 {
			t.Errorf("mallory holds %d of %d bytes", held, memory)
		}
		Eventually(t, "alice holds no messages", func() bool { return r.Forwarder.Budget.For("alice").Held() < 100_000 })
		if err := mallory.Close(Background(t)); err != nil {
			t.Fatal(err)
		}
		Eventually(t, "mallory holds no messages", func() bool { return mallorysBudget.Held() < 100_000 })
	})
}

// A burst that exceeds the memory waits for a busy store. Another user's message is read meanwhile, and passes the burst.
func TestG15BurstWaitsAndLetsOthersPass(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		const memory, connections = 8 << 20, 40
		var passed atomic.Bool
		// Readers publish concurrently. The lock keeps a late one from making the store busy after the test has opened it.
		var mu sync.Mutex
		var room int // in messages
		st := &FakeStore{Admission: store.Admission{Kind: store.Wait}}
		st.OnPublish = func(p store.Publish) {
			if p.Address == "bystander" {
				passed.Store(true)
			}
			mu.Lock()
			room--
			if room == 0 {
				st.SetAdmission(store.Admission{Kind: store.Wait})
			}
			mu.Unlock()
			p.Receipt.Done(store.Result{Kind: store.Committed})
		}
		makeRoom := func(messages int) {
			mu.Lock()
			defer mu.Unlock()
			room = messages
			st.SetAdmission(store.Admission{Kind: store.Durable})
		}
		r := StartWithMemory(t, memory, st)
		var sends sync.WaitGroup
		publish := func(s *goamqp.Sender, size int) {
			sends.Go(func() {
				if err := s.Send(Background(t), goamqp.NewMessage(make([]byte, size)), nil); err != nil {
					t.Error(err)
				}
			})
		}
		for range connections {
			publish(SenderIn(t, LoggedInSession(t, r, "mallory"), "burst"), 250_000)
		}
		Eventually(t, "mallory has used up her share", func() bool { return !r.Forwarder.Budget.For("mallory").HasRoom(4) })
		publish(SenderIn(t, LoggedInSession(t, r, "alice"), "bystander"), 260_000)
		Eventually(t, "alice's message is read", func() bool { return r.Forwarder.Publishers.BlockedAddresses()["bystander"] })
		for range 6 {
			makeRoom(2)
			Eventually(t, "the store is busy again", func() bool { return st.Admit("burst").Kind == store.Wait })
		}
		if !passed.Load() {
			t.Error("alice's message waits behind the burst")
		}
		makeRoom(connections + 1)
		sends.Wait()
	})
}

func TestG15RemovingAUserFreesItsDelayedCopies(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		const size = 200_000
		r := StartWithMemory(t, 8<<20, nil)
		Receiver(t, r, "later", 1)
		for _, user := range []string{"alice", "mallory"} {
			m := goamqp.NewMessage(make([]byte, size))
			m.Annotations = goamqp.Annotations{"x-opt-delivery-delay": int64(3_600_000)}
			if err := SenderIn(t, LoggedInSession(t, r, user), "later").Send(Background(t), m, nil); err != nil {
				t.Fatal(err)
			}
		}
		mallorysBudget := r.Forwarder.Budget.For("mallory") // kept, so that a charge that is never released stays visible
		before, state := r.Config.Guard.State(), auth.NewState()
		state.Version = before.Version + 1
		state.Users["alice"] = before.Users["alice"]
		if err := r.Config.Guard.Update(state.Encode(), false); err != nil {
			t.Fatal(err)
		}
		Eventually(t, "mallory holds nothing", func() bool { return mallorysBudget.Held() == 0 })
		if held := r.Forwarder.Budget.For("alice").Held(); held < size {
			t.Errorf("alice's message is gone too: she holds %d bytes", held)
		}
	})
}

// unreadConn is a socket that is not read while gate is locked.
type unreadConn struct {
	net.Conn
	gate sync.Mutex
}

func (c *unreadConn) Read(b []byte) (int, error) {
	n, err := c.Conn.Read(b)
	c.gate.Lock()
	defer c.gate.Unlock()
	return n, err
}

func TestG15EdgeWithdrawsCreditWhileAConsumerDoesNotRead(t *testing.T) {
	// Not simulated: the clock would stand still while a goroutine waits for the mutex.
	const total = 30
	routers, edge, _, joins := StartSubscriptionTest(t)
	nc, err := DialPort(t, edge.Config.Clients)
	if err != nil {
		t.Fatal(err)
	}
	socket := &unreadConn{Conn: nc}
	conn, err := goamqp.NewConn(Background(t), socket, nil)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { conn.Close() })
	s, err := conn.NewSession(Background(t), nil)
	if err != nil {
		t.Fatal(err)
	}
	var j PendingSub
	consumer := j.Attach(t, s, joins, goamqp.ReceiverOptions{Credit: 1000})
	hasCredit := func() bool {
		links, _, _ := routers[0].Links(router.Filter{Address: "a"}, 0, router.LinkPosition{}, 10)
		return slices.ContainsFunc(links, func(l router.LinkInfo) bool { return l.Credit > 0 })
	}
	Eventually(t, "the edge has given credit", hasCredit)

	socket.gate.Lock()
	resume := sync.OnceFunc(socket.gate.Unlock)
	defer resume()
	payload := amqp.AppendBinary([]byte{0, 0x53, 0x75}, make([]byte, 1_000_000)) // a data section
	for seq := range uint64(total) {
		j.Consumer.Deliver(store.Delivery{Handle: store.Handle{Seq: seq + 1}, Payload: payload})
	}
	Eventually(t, "the edge has withdrawn the credit", func() bool { return !hasCredit() })
	resume()
	for range total {
		Receive(t, consumer)
	}
}

// An edge that has no memory for a stored message gives it back. A rejection would delete it.
func TestG15EdgeWithoutMemoryLosesNoStoredMessage(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		routers, edge, _, joins := StartSubscriptionTest(t)
		var j PendingSub
		j.Attach(t, Session(t, edge), joins, goamqp.ReceiverOptions{Credit: 10})
		// With many unanswered publishes, the uplink does not wait for memory forever.
		st := routers[0].Config.Store.(*FakeStore)
		st.SetAdmission(store.Admission{Kind: store.Durable})
		s := Sender(t, edge, "b", nil)
		for range 100 {
			if _, err := s.SendWithReceipt(Background(t), goamqp.NewMessage(nil), nil); err != nil {
				t.Fatal(err)
			}
		}
		Eventually(t, "the store has the publishes", func() bool { return st.Len() == 100 })
		defer func() {
			for _, p := range st.Published {
				p.Receipt.Done(store.Result{Kind: store.Committed})
			}
		}()

		edge.Forwarder.Budget.Charge(edge.Config.Memory)
		defer edge.Forwarder.Budget.Release(edge.Config.Memory)
		j.Consumer.Deliver(store.Delivery{Handle: store.Handle{Seq: 1}, Payload: amqp.AppendBinary([]byte{0, 0x53, 0x75}, nil)})
		j.Sub.Has(t, "the outcome", "1 amqp.Released", func() string { return strings.Join(j.Sub.Outcomes, ", ") })
	})
}

// holdsUser is a store.Throttle for one user.
type holdsUser string

func (u holdsUser) Holds(user string, _ selector.ClientHash) bool { return user == string(u) }

func startEdgeWithUsers(t *testing.T, r *Router) *Router {
	edge := BuildEdgeWith(t, "e", nil, func(c *router.Config) {
		c.Guard = GuardWithUsers(t, "alice", "mallory")
		c.PlainWithoutTLS = true
	}, r)
	RunEdge(t, edge)
	return edge
}

// The store makes one user of an edge wait. Another user's messages to the same address pass.
func TestG15EdgeUsersDoNotShareALink(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		st := &FakeStore{Admission: store.Admission{Kind: store.Durable, Throttle: holdsUser("mallory")}}
		st.OnPublish = func(p store.Publish) { p.Receipt.Done(store.Result{Kind: store.Committed}) }
		edge := startEdgeWithUsers(t, StartWithMemory(t, 16<<20, st))
		waiting, err := SenderIn(t, LoggedInSession(t, edge, "mallory"), "news").SendWithReceipt(Background(t), goamqp.NewMessage(nil), nil)
		if err != nil {
			t.Fatal(err)
		}
		Eventually(t, "the edge has mallory's message", func() bool { return edge.Uplink.PublishesTo("news", "mallory") })
		Send(t, SenderIn(t, LoggedInSession(t, edge, "alice"), "news"), "passes")

		st.SetAdmission(store.Admission{Kind: store.Durable})
		if state, err := waiting.Wait(Background(t)); !Is[*goamqp.StateAccepted](state) {
			t.Fatalf("mallory got %T, %v", state, err)
		}
		// With one producer, the store would refuse mallory's message because a later one is stored.
		if alice, mallory := st.Published[0], st.Published[1]; alice.Key.Producer == mallory.Key.Producer {
			t.Error("the two links have the same producer")
		}
	})
}

func TestG15EdgeBoundsEachUsersUnsettledDeliveries(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		bounds := make(chan *store.UnsettledBound, 1)
		st := &FakeStore{OnSubscribe: func(r store.SubscribeRequest, c store.Consumer) store.Subscription {
			bounds <- r.UnsettledBound
			return store.NoStore{}.Subscribe(r, c)
		}}
		edge := startEdgeWithUsers(t, StartWithMemory(t, 16<<20, st))
		boundOf := func(user string) *store.UnsettledBound {
			durable := &goamqp.ReceiverOptions{SourceDurability: goamqp.DurabilityUnsettledState, SourceExpiryPolicy: goamqp.ExpiryPolicyNever}
			LoggedInSession(t, edge, user).NewReceiver(Background(t), "news", durable) // the store refuses it
			return <-bounds
		}
		mallory := boundOf("mallory")
		if mallory == nil || mallory.Max == 0 || mallory.Max*512 > edge.Config.Memory/2 {
			t.Fatalf("got the bound %+v for an edge with %d bytes", mallory, edge.Config.Memory)
		}
		if boundOf("mallory") != mallory || boundOf("alice") == mallory {
			t.Error("want one bound for each user")
		}
	})
}

// An anycast consumer behind an edge that settles nothing gets only a part of the edge's memory.
func TestG15EdgeBoundsUnsettledAnycastDeliveries(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		const edgeMemory, bound, total = 1 << 20, 512, 700
		r := Start(t, WithJobs(store.Balanced))[0]
		edge := BuildEdgeWith(t, "e", nil, func(c *router.Config) { c.Memory = edgeMemory }, r)
		RunEdge(t, edge)
		Eventually(t, "the edge has the policy", func() bool { return edge.Uplink.IsAnycast("jobs") })
		worker := Receiver(t, edge, "jobs", total)
		var held []*goamqp.Message
		for range total / 100 { // each publisher has credit for only some of the messages
			s := Sender(t, r, "jobs", nil)
			for range 100 {
				if _, err := s.SendWithReceipt(Background(t), goamqp.NewMessage(nil), nil); err != nil {
					t.Fatal(err)
				}
			}
		}
		for range bound {
			held = append(held, Receive(t, worker))
		}
		Eventually(t, "the other messages wait at the interior router", func() bool {
			waiting, _ := anycast.At(r.Forwarder.Table.Find("jobs")).Backlog()
			return waiting == total-bound
		})
		for _, m := range held {
			if err := worker.AcceptMessage(Background(t), m); err != nil {
				t.Fatal(err)
			}
		}
		for range total - bound {
			Receive(t, worker)
		}
	})
}
