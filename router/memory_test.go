package router

import (
	"net"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/amqp/selector"
	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/internal/anycast"
)

// startWithMemory starts a router with the users alice and mallory. st may be nil.
func startWithMemory(t *testing.T, memory int64, st store.Store) *Router {
	return start(t, func(c *Config) {
		neverIdle(c)
		c.Memory = memory
		c.Store = st
		c.Guard = guardWithUsers(t, "alice", "mallory")
		c.PlainWithoutTLS = true
	})[0]
}

func loggedInSession(t *testing.T, r *Router, user string) *goamqp.Session {
	t.Helper()
	conn, err := dialAMQP(t, r.cfg.Clients, &goamqp.ConnOptions{SASLType: goamqp.SASLTypePlain(user, testPassword)})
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

func senderIn(t *testing.T, s *goamqp.Session, address string) *goamqp.Sender {
	t.Helper()
	snd, err := s.NewSender(background(t), address, nil)
	if err != nil {
		t.Fatal(err)
	}
	return snd
}

// Mallory's subscribers take one message each and then stall. Alice sends them twice the memory, and is never held up.
func TestG15StalledSubscriberPaysForWhatItHolds(t *testing.T) {
	simulate(t, func(t *testing.T) {
		const memory = 8 << 20
		r := startWithMemory(t, memory, nil)
		alice, mallory := loggedInSession(t, r, "alice"), loggedInSession(t, r, "mallory")
		for i := range 80 {
			address := "topic" + strconv.Itoa(i)
			stalled, err := mallory.NewReceiver(background(t), address, &goamqp.ReceiverOptions{Credit: -1})
			if err != nil || stalled.IssueCredit(1) != nil {
				t.Fatal("cannot subscribe:", err)
			}
			s := senderIn(t, alice, address)
			send(t, s, "taken")
			if !r.fwd.Budget.For("mallory").Crowded() {
				receive(t, stalled)
			}
			if state := send(t, s, strings.Repeat("x", 200_000)); !is[*goamqp.StateAccepted](state) {
				t.Fatalf("message %d: %+v", i, state)
			}
		}
		mallorysBudget := r.fwd.Budget.For("mallory") // kept, so that a charge that is never released stays visible
		if held := mallorysBudget.Held(); held < memory*4/10 || held > memory*9/10 {
			t.Errorf("mallory holds %d of %d bytes", held, memory)
		}
		eventually(t, "alice holds no messages", func() bool { return r.fwd.Budget.For("alice").Held() < 100_000 })
		if err := mallory.Close(background(t)); err != nil {
			t.Fatal(err)
		}
		eventually(t, "mallory holds no messages", func() bool { return mallorysBudget.Held() < 100_000 })
	})
}

// A burst that exceeds the memory waits for a busy store. Another user's message is read meanwhile, and passes the burst.
func TestG15BurstWaitsAndLetsOthersPass(t *testing.T) {
	simulate(t, func(t *testing.T) {
		const memory, connections = 8 << 20, 40
		var passed atomic.Bool
		// Readers publish concurrently. The lock keeps a late one from making the store busy after the test has opened it.
		var mu sync.Mutex
		var room int // in messages
		st := &fakeStore{admission: store.Admission{Kind: store.Wait}}
		st.onPublish = func(p store.Publish) {
			if p.Address == "bystander" {
				passed.Store(true)
			}
			mu.Lock()
			room--
			if room == 0 {
				st.admit(store.Admission{Kind: store.Wait})
			}
			mu.Unlock()
			p.Receipt.Done(store.Result{Kind: store.Committed})
		}
		makeRoom := func(messages int) {
			mu.Lock()
			defer mu.Unlock()
			room = messages
			st.admit(store.Admission{Kind: store.Durable})
		}
		r := startWithMemory(t, memory, st)
		var sends sync.WaitGroup
		publish := func(s *goamqp.Sender, size int) {
			sends.Go(func() {
				if err := s.Send(background(t), goamqp.NewMessage(make([]byte, size)), nil); err != nil {
					t.Error(err)
				}
			})
		}
		for range connections {
			publish(senderIn(t, loggedInSession(t, r, "mallory"), "burst"), 250_000)
		}
		eventually(t, "mallory has used up her share", func() bool { return !r.fwd.Budget.For("mallory").HasRoom(4) })
		publish(senderIn(t, loggedInSession(t, r, "alice"), "bystander"), 260_000)
		eventually(t, "alice's message is read", func() bool { return r.fwd.Publishers.BlockedAddresses()["bystander"] })
		for range 6 {
			makeRoom(2)
			eventually(t, "the store is busy again", func() bool { return st.Admit("burst").Kind == store.Wait })
		}
		if !passed.Load() {
			t.Error("alice's message waits behind the burst")
		}
		makeRoom(connections + 1)
		sends.Wait()
	})
}

func TestG15RemovingAUserFreesItsDelayedCopies(t *testing.T) {
	simulate(t, func(t *testing.T) {
		const size = 200_000
		r := startWithMemory(t, 8<<20, nil)
		receiver(t, r, "later", 1)
		for _, user := range []string{"alice", "mallory"} {
			m := goamqp.NewMessage(make([]byte, size))
			m.Annotations = goamqp.Annotations{"x-opt-delivery-delay": int64(3_600_000)}
			if err := senderIn(t, loggedInSession(t, r, user), "later").Send(background(t), m, nil); err != nil {
				t.Fatal(err)
			}
		}
		mallorysBudget := r.fwd.Budget.For("mallory") // kept, so that a charge that is never released stays visible
		before, state := r.cfg.Guard.State(), auth.NewState()
		state.Version = before.Version + 1
		state.Users["alice"] = before.Users["alice"]
		if err := r.cfg.Guard.Update(state.Encode(), false); err != nil {
			t.Fatal(err)
		}
		eventually(t, "mallory holds nothing", func() bool { return mallorysBudget.Held() == 0 })
		if held := r.fwd.Budget.For("alice").Held(); held < size {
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
	routers, edge, _, joins := startSubscriptionTest(t)
	nc, err := dialPort(t, edge.cfg.Clients)
	if err != nil {
		t.Fatal(err)
	}
	socket := &unreadConn{Conn: nc}
	conn, err := goamqp.NewConn(background(t), socket, nil)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { conn.Close() })
	s, err := conn.NewSession(background(t), nil)
	if err != nil {
		t.Fatal(err)
	}
	var j pendingSub
	consumer := j.attach(t, s, joins, goamqp.ReceiverOptions{Credit: 1000})
	hasCredit := func() bool {
		links, _, _ := routers[0].Links(Filter{Address: "a"}, 0, LinkPosition{}, 10)
		return slices.ContainsFunc(links, func(l LinkInfo) bool { return l.Credit > 0 })
	}
	eventually(t, "the edge has given credit", hasCredit)

	socket.gate.Lock()
	resume := sync.OnceFunc(socket.gate.Unlock)
	defer resume()
	payload := amqp.AppendBinary([]byte{0, 0x53, 0x75}, make([]byte, 1_000_000)) // a data section
	for seq := range uint64(total) {
		j.consumer.Deliver(store.Delivery{Handle: store.Handle{Seq: seq + 1}, Payload: payload})
	}
	eventually(t, "the edge has withdrawn the credit", func() bool { return !hasCredit() })
	resume()
	for range total {
		receive(t, consumer)
	}
}

// An edge that has no memory for a stored message gives it back. A rejection would delete it.
func TestG15EdgeWithoutMemoryLosesNoStoredMessage(t *testing.T) {
	simulate(t, func(t *testing.T) {
		routers, edge, _, joins := startSubscriptionTest(t)
		var j pendingSub
		j.attach(t, session(t, edge), joins, goamqp.ReceiverOptions{Credit: 10})
		// With many unanswered publishes, the uplink does not wait for memory forever.
		st := routers[0].cfg.Store.(*fakeStore)
		st.admit(store.Admission{Kind: store.Durable})
		s := sender(t, edge, "b", nil)
		for range 100 {
			if _, err := s.SendWithReceipt(background(t), goamqp.NewMessage(nil), nil); err != nil {
				t.Fatal(err)
			}
		}
		eventually(t, "the store has the publishes", func() bool { return st.len() == 100 })
		defer func() {
			for _, p := range st.published {
				p.Receipt.Done(store.Result{Kind: store.Committed})
			}
		}()

		edge.fwd.Budget.Charge(edge.cfg.Memory)
		defer edge.fwd.Budget.Release(edge.cfg.Memory)
		j.consumer.Deliver(store.Delivery{Handle: store.Handle{Seq: 1}, Payload: amqp.AppendBinary([]byte{0, 0x53, 0x75}, nil)})
		j.sub.has(t, "the outcome", "1 amqp.Released", func() string { return strings.Join(j.sub.outcomes, ", ") })
	})
}

// holdsUser is a store.Throttle for one user.
type holdsUser string

func (u holdsUser) Holds(user string, _ selector.ClientHash) bool { return user == string(u) }

func startEdgeWithUsers(t *testing.T, r *Router) *Router {
	edge := buildEdgeWith(t, "e", nil, func(c *Config) {
		c.Guard = guardWithUsers(t, "alice", "mallory")
		c.PlainWithoutTLS = true
	}, r)
	runEdge(t, edge)
	return edge
}

// The store makes one user of an edge wait. Another user's messages to the same address pass.
func TestG15EdgeUsersDoNotShareALink(t *testing.T) {
	simulate(t, func(t *testing.T) {
		st := &fakeStore{admission: store.Admission{Kind: store.Durable, Throttle: holdsUser("mallory")}}
		st.onPublish = func(p store.Publish) { p.Receipt.Done(store.Result{Kind: store.Committed}) }
		edge := startEdgeWithUsers(t, startWithMemory(t, 16<<20, st))
		waiting, err := senderIn(t, loggedInSession(t, edge, "mallory"), "news").SendWithReceipt(background(t), goamqp.NewMessage(nil), nil)
		if err != nil {
			t.Fatal(err)
		}
		eventually(t, "the edge has mallory's message", func() bool { return edge.uplink.PublishesTo("news", "mallory") })
		send(t, senderIn(t, loggedInSession(t, edge, "alice"), "news"), "passes")

		st.admit(store.Admission{Kind: store.Durable})
		if state, err := waiting.Wait(background(t)); !is[*goamqp.StateAccepted](state) {
			t.Fatalf("mallory got %T, %v", state, err)
		}
		// With one producer, the store would refuse mallory's message because a later one is stored.
		if alice, mallory := st.published[0], st.published[1]; alice.Key.Producer == mallory.Key.Producer {
			t.Error("the two links have the same producer")
		}
	})
}

func TestG15EdgeBoundsEachUsersUnsettledDeliveries(t *testing.T) {
	simulate(t, func(t *testing.T) {
		bounds := make(chan *store.UnsettledBound, 1)
		st := &fakeStore{subscribe: func(r store.SubscribeRequest, c store.Consumer) store.Subscription {
			bounds <- r.UnsettledBound
			return store.NoStore{}.Subscribe(r, c)
		}}
		edge := startEdgeWithUsers(t, startWithMemory(t, 16<<20, st))
		boundOf := func(user string) *store.UnsettledBound {
			durable := &goamqp.ReceiverOptions{SourceDurability: goamqp.DurabilityUnsettledState, SourceExpiryPolicy: goamqp.ExpiryPolicyNever}
			loggedInSession(t, edge, user).NewReceiver(background(t), "news", durable) // the store refuses it
			return <-bounds
		}
		mallory := boundOf("mallory")
		if mallory == nil || mallory.Max == 0 || mallory.Max*512 > edge.cfg.Memory/2 {
			t.Fatalf("got the bound %+v for an edge with %d bytes", mallory, edge.cfg.Memory)
		}
		if boundOf("mallory") != mallory || boundOf("alice") == mallory {
			t.Error("want one bound for each user")
		}
	})
}

// An anycast consumer behind an edge that settles nothing gets only a part of the edge's memory.
func TestG15EdgeBoundsUnsettledAnycastDeliveries(t *testing.T) {
	simulate(t, func(t *testing.T) {
		const edgeMemory, bound, total = 1 << 20, 512, 700
		r := start(t, withJobs(store.Balanced))[0]
		edge := buildEdgeWith(t, "e", nil, func(c *Config) { c.Memory = edgeMemory }, r)
		runEdge(t, edge)
		eventually(t, "the edge has the policy", func() bool { return edge.uplink.IsAnycast("jobs") })
		worker := receiver(t, edge, "jobs", total)
		var held []*goamqp.Message
		for range total / 100 { // each publisher has credit for only some of the messages
			s := sender(t, r, "jobs", nil)
			for range 100 {
				if _, err := s.SendWithReceipt(background(t), goamqp.NewMessage(nil), nil); err != nil {
					t.Fatal(err)
				}
			}
		}
		for range bound {
			held = append(held, receive(t, worker))
		}
		eventually(t, "the other messages wait at the interior router", func() bool {
			waiting, _ := anycast.At(r.fwd.Table.Find("jobs")).Backlog()
			return waiting == total-bound
		})
		for _, m := range held {
			if err := worker.AcceptMessage(background(t), m); err != nil {
				t.Fatal(err)
			}
		}
		for range total - bound {
			receive(t, worker)
		}
	})
}
