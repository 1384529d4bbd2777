package clients_test

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router"
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/endpoint/endpointtest"
	"github.com/posthouse/posthouse/router/internal/clients"
	. "github.com/posthouse/posthouse/router/internal/routertest"
	"github.com/posthouse/posthouse/router/internal/txn"
)

// txnStore is a FakeStore whose commits the test completes. Addresses that begin with "q" are stored.
type txnStore struct {
	*FakeStore
	sub     *FakeSubscription
	commits chan storeCommit
}

type storeCommit struct {
	store.Transaction
	done func(store.Result)
}

func (s *txnStore) Admit(address string) store.Admission {
	if strings.HasPrefix(address, "q") {
		return s.FakeStore.Admit(address)
	}
	return store.Admission{}
}

func (s *txnStore) Commit(t store.Transaction, done func(store.Result)) {
	s.commits <- storeCommit{t, done}
}

// String lists the transaction's publishes and outcomes.
func (c storeCommit) String() string {
	var parts []string
	for _, p := range c.Publishes {
		m, _ := amqp.DecodeMessage(p.Payload)
		parts = append(parts, p.Address+":"+string(m.Data[0]))
	}
	for _, o := range c.Outcomes {
		parts = append(parts, fmt.Sprintf("%d %T", o.Handle.Seq, o.State))
	}
	return strings.Join(parts, ", ")
}

// failureLog is a subscription that also records whether an outcome counts toward max-deliveries.
type failureLog struct {
	*FakeSubscription
	mu  sync.Mutex
	log []string
}

func (l *failureLog) Outcome(h store.Handle, state amqp.DeliveryState) {
	l.mu.Lock()
	defer l.mu.Unlock()
	name := fmt.Sprintf("%T", state)
	if m, _ := state.(amqp.Modified); store.IsAbandoned(m) {
		name = "abandoned"
	} else if m.DeliveryFailed {
		name = "failed"
	} else if state == nil {
		name = "default"
	}
	l.log = append(l.log, fmt.Sprint(h.Seq, " ", name))
}

func (l *failureLog) String() string {
	l.mu.Lock()
	defer l.mu.Unlock()
	return strings.Join(l.log, ", ")
}

// txnFixture is a router with a txnStore, and a client.
type txnFixture struct {
	*testing.T
	router   *Router
	store    *txnStore
	outcomes *failureLog
	client   *endpointtest.Client
}

func newTxnFixture(t *testing.T, change func(*router.Config)) *txnFixture {
	fake, sub := DurableStore()
	fake.Admission = store.Admission{Kind: store.Durable}
	fake.Distributions = map[string]store.Distribution{"balanced": store.Balanced}
	f := &txnFixture{T: t, store: &txnStore{fake, sub, make(chan storeCommit, 8)}, outcomes: &failureLog{FakeSubscription: sub}}
	subscribe := fake.OnSubscribe
	fake.OnSubscribe = func(r store.SubscribeRequest, c store.Consumer) store.Subscription {
		subscribe(r, c)
		return f.outcomes
	}
	f.router = Start(t, func(c *router.Config) { c.Store = f.store; change(c) })[0]
	f.client = f.dial()
	return f
}

func (f *txnFixture) ok(err error) {
	f.Helper()
	if err != nil {
		f.Fatal(err)
	}
}

func (f *txnFixture) wantError(err error, condition amqp.Symbol, text string) {
	f.Helper()
	if e := new(amqp.Error); !errors.As(err, &e) || e.Condition != condition || !strings.Contains(e.Description, text) {
		f.Fatalf("got %v, want %s with %q", err, condition, text)
	}
}

func (f *txnFixture) dial() *endpointtest.Client {
	nc, err := DialListener(Background(f), f.router.Config.Clients.Addr().String())
	f.ok(err)
	c, err := endpointtest.New(Background(f), nc, endpoint.Config{SASL: &endpoint.Credentials{}})
	f.ok(err)
	f.Cleanup(c.Abort)
	f.ok(c.AttachCoordinator(Background(f)))
	return c
}

func (f *txnFixture) declare() *endpointtest.Transaction {
	f.Helper()
	t, err := f.client.Declare(Background(f))
	f.ok(err)
	return t
}

func (f *txnFixture) sender(address string) *endpointtest.Sender {
	f.Helper()
	s, err := f.client.Sender(Background(f), address)
	f.ok(err)
	return s
}

func (f *txnFixture) send(t *endpointtest.Transaction, s *endpointtest.Sender, to, body string) error {
	return t.Send(Background(f), s, &amqp.Message{Properties: &amqp.Properties{To: to}, Data: [][]byte{[]byte(body)}})
}

// consume attaches a durable subscriber, and returns its first n messages, which have the positions 1 to n.
func (f *txnFixture) consume(n int) (r *endpointtest.Receiver, messages []*endpointtest.Message) {
	f.Helper()
	r, err := f.client.Receiver(Background(f), amqp.Attach{Source: &amqp.Source{
		Address: "q", ExpiryPolicy: amqp.ExpireNever, DefaultOutcome: amqp.Modified{DeliveryFailed: true}}}, n)
	f.ok(err)
	sub := f.store.sub
	Eventually(f, "the store has credit", func() bool { return sub.Get(func() string { return fmt.Sprint(sub.LinkCredit) }) != "0" })
	for i := range n {
		sub.Consumer.Deliver(store.Delivery{Handle: store.Handle{Seq: uint64(i + 1)}, Payload: Payload("x")})
		messages = append(messages, f.receive(r))
	}
	return r, messages
}

func (f *txnFixture) receive(r *endpointtest.Receiver) *endpointtest.Message {
	f.Helper()
	m, err := r.Receive(Background(f))
	f.ok(err)
	return m
}

// sync returns when the router has handled the client's earlier frames.
func (f *txnFixture) sync() { f.ok(f.declare().Rollback(Background(f))) }

// commit commits t. The store must be given want, and responds with result.
func (f *txnFixture) commit(t *endpointtest.Transaction, want string, result store.Result) error {
	f.Helper()
	ctx, done := Background(f), make(chan error, 1)
	go func() { done <- t.Commit(ctx) }()
	select {
	case c := <-f.store.commits:
		if c.String() != want {
			f.Errorf("the store got %q, want %q", c, want)
		}
		c.done(result)
	case err := <-done:
		f.Fatalf("the commit ended with %v and did not reach the store", err)
	}
	return <-done
}

func (f *txnFixture) wantOutcomes(want string) {
	f.Helper()
	Eventually(f, "the store has the outcomes "+want, func() bool { return len(f.outcomes.String()) >= len(want) })
	if got := f.outcomes.String(); got != want {
		f.Fatalf("got the outcomes %q, want %q", got, want)
	}
}

func (f *txnFixture) wantNoCommit() {
	f.Helper()
	if len(f.store.commits) > 0 || f.store.Len() > 0 {
		f.Fatal("the store was used")
	}
}

// wantNext publishes a marker outside of transactions, and checks what rcv gets before it.
func (f *txnFixture) wantNext(rcv *goamqp.Receiver, address string, want ...string) {
	f.Helper()
	_, err := f.sender(address).Transfer(Background(f), endpoint.Outgoing{Tail: Payload("marker")})
	f.ok(err)
	var got []string
	for body := Text(Receive(f, rcv)); body != "marker"; body = Text(Receive(f, rcv)) {
		got = append(got, body)
	}
	if !slices.Equal(got, want) {
		f.Fatalf("the subscriber got %q, want %q", got, want)
	}
}

func (f *txnFixture) subscriber(address string, credit int32) *goamqp.Receiver {
	rcv := Receiver(f, f.router, address, credit)
	Reaches(f, f.router, address, 1)
	return rcv
}

var committed = store.Result{Kind: store.Committed}

func TestTransactionCommitsAsOne(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		f := newTxnFixture(t, Plain)
		direct := f.subscriber("topic", 10)
		_, messages := f.consume(3)
		tx, fixed, relay := f.declare(), f.sender("q1"), f.sender("")
		presettled, err := f.client.AttachSender(Background(t),
			amqp.Attach{Target: &amqp.Target{Address: "q1"}, SndSettleMode: amqp.SenderSettled})
		f.ok(err)
		f.ok(errors.Join(f.send(tx, fixed, "", "a"), f.send(tx, presettled, "", "b"),
			f.send(tx, relay, "q2", "c"), f.send(tx, relay, "topic", "d")))
		tx.Accept(messages[0])
		tx.Settle(messages[1], amqp.Rejected{})
		tx.Settle(messages[2], amqp.Released{})
		fixed.Link.Detach(true, nil) // JMS closes producers before it commits
		f.wantNext(direct, "topic")
		f.wantNoCommit()
		f.wantOutcomes("")

		f.ok(f.commit(tx, "q1:a, q1:b, q2:c, 1 amqp.Accepted, 2 amqp.Rejected", committed))
		f.wantNext(direct, "topic", "d")
		f.wantOutcomes("3 amqp.Released")
		f.wantError(tx.Commit(Background(t)), amqp.ErrCondTransactionUnknownID, "not open")
	})
}

// Nothing of a transaction that does not commit reaches a subscriber, and its deliveries return to the store.
func TestTransactionRollsBack(t *testing.T) {
	for name, test := range map[string]struct {
		end      func(*txnFixture, *endpointtest.Transaction)
		outcomes string
	}{
		"by the client": {func(f *txnFixture, tx *endpointtest.Transaction) { f.ok(tx.Rollback(Background(f))) }, "1 failed, 2 failed"},
		"with its coordinator link": {func(f *txnFixture, _ *endpointtest.Transaction) { f.client.Coordinator.Link.Detach(true, nil) },
			"1 abandoned, 2 default"},
		"with its connection": {func(f *txnFixture, _ *endpointtest.Transaction) { f.client.Abort(); f.client = f.dial() },
			"1 abandoned, 2 default, 3 default"},
		"by the store": {func(f *txnFixture, tx *endpointtest.Transaction) {
			full := store.Result{Kind: store.Rejected, Err: amqp.Errorf(amqp.ErrCondResourceLimitExceeded, "q is full")}
			f.wantError(f.commit(tx, "q:b, 1 amqp.Accepted, 2 amqp.Accepted", full), amqp.ErrCondTransactionRollback, "q is full")
		}, "1 default, 2 default"},
		"at admission": {func(f *txnFixture, tx *endpointtest.Transaction) {
			f.store.SetAdmission(store.Admission{Kind: store.Reject, Err: amqp.Errorf(amqp.ErrCondResourceLimitExceeded, "no quorum")})
			f.wantError(tx.Commit(Background(f)), amqp.ErrCondTransactionRollback, "no quorum")
		}, "1 default, 2 default"},
		"after a rejected publish": {func(f *txnFixture, tx *endpointtest.Transaction) {
			f.wantError(f.send(tx, f.sender(""), "$reserved", "c"), amqp.ErrCondNotFound, "reserved")
			f.wantError(tx.Commit(Background(f)), amqp.ErrCondTransactionRollback, "reserved")
		}, "1 default, 2 default"},
		"after a large message": {func(f *txnFixture, tx *endpointtest.Transaction) {
			f.ok(f.send(tx, f.sender("topic"), "", strings.Repeat("x", 3<<20)))
			f.wantError(f.send(tx, f.sender(""), "$reserved", "c"), amqp.ErrCondNotFound, "reserved")
			f.wantError(tx.Commit(Background(f)), amqp.ErrCondTransactionRollback, "reserved")
		}, "1 default, 2 default"},
		"beyond its size": {func(f *txnFixture, tx *endpointtest.Transaction) {
			s, body := f.sender("q"), strings.Repeat("x", 1_000_000)
			for range 8 {
				f.ok(f.send(tx, s, "", body))
			}
			f.wantError(f.send(tx, s, "", body), amqp.ErrCondResourceLimitExceeded, "8 MiB")
			f.wantError(tx.Commit(Background(f)), amqp.ErrCondTransactionRollback, "8 MiB")
		}, "1 default, 2 default"},
		"without a consumer for a balanced address": {func(f *txnFixture, tx *endpointtest.Transaction) {
			f.ok(f.send(tx, f.sender(""), "balanced", "c"))
			f.wantError(tx.Commit(Background(f)), amqp.ErrCondTransactionRollback, "no receiver")
		}, "1 default, 2 default"},
		"after the ack-timeout": {func(f *txnFixture, tx *endpointtest.Transaction) {
			f.store.sub.Consumer.Overdue([]store.Handle{{Seq: 1}})
			f.wantOutcomes("1 failed, 2 failed")
			f.wantError(tx.Commit(Background(f)), amqp.ErrCondTransactionTimeout, "ack-timeout")
		}, "1 failed, 2 failed"},
	} {
		SimulateSubtest(t, name, func(t *testing.T) {
			f := newTxnFixture(t, Plain)
			direct := f.subscriber("topic", 10)
			_, messages := f.consume(3) // the third is only prefetched
			tx, relay := f.declare(), f.sender("")
			tx.Accept(messages[0])
			tx.Accept(messages[1])
			f.ok(errors.Join(f.send(tx, relay, "topic", "a"), f.send(tx, relay, "q", "b")))
			test.end(f, tx)
			f.wantOutcomes(test.outcomes)
			f.wantNext(direct, "topic")
			f.wantNoCommit()
		})
	}
}

func TestTransactionWithUnknownOutcomeIsNoRollback(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		f := newTxnFixture(t, Plain)
		r, messages := f.consume(1)
		tx := f.declare()
		tx.Accept(messages[0])
		// The connection ends, and not only the links, because clients would not attach those again (G16).
		commitErr := f.commit(tx, "1 amqp.Accepted", store.Result{Kind: store.Unknown})
		for _, err := range []error{commitErr, r.Ended(Background(t))} {
			if e, hasCondition := errors.AsType[*amqp.Error](err); hasCondition || err == nil {
				t.Fatalf("got %v, want amqp:connection:forced and no outcome or detach", e)
			}
		}
		f.wantError(f.client.Wait(), amqp.ErrCondConnectionForced, "unknown")
		sub := f.store.sub
		Eventually(t, "the store's link has ended", func() bool { return sub.Get(func() string { return sub.Detached }) != "" })
		f.wantOutcomes("")
	})
}

// Qpid JMS would not acknowledge a prefetched message that the router has settled, and would commit the rest.
func TestTransactionFailsWithOverduePrefetchedMessage(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		f := newTxnFixture(t, Plain)
		tx := f.declare()
		_, messages := f.consume(2)
		f.store.sub.Consumer.Overdue([]store.Handle{{Seq: 1}})
		f.wantOutcomes("1 failed")
		if out := clients.LinkOf(f.store.sub.Consumer).Conn().Stats().UnsettledOut; out != 2 {
			t.Fatalf("got %d unsettled deliveries, want 2", out)
		}
		f.ok(f.send(tx, f.sender("q"), "", "a"))
		tx.Accept(messages[0])
		f.wantError(tx.Commit(Background(t)), amqp.ErrCondTransactionTimeout, "prefetch")
		f.wantNoCommit()

		tx = f.declare()
		tx.Accept(messages[1])
		f.ok(f.commit(tx, "2 amqp.Accepted", committed))
	})
}

// The timeout starts with the first work, because a JMS session always has an open transaction.
func TestTransactionTimesOut(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		f := newTxnFixture(t, func(c *router.Config) { c.TransactionTimeout = 20 * time.Millisecond })
		_, messages := f.consume(1)
		idle, tx := f.declare(), f.declare()
		tx.Accept(messages[0])
		f.wantOutcomes("1 failed")
		f.wantError(f.send(tx, f.sender("q"), "", "a"), amqp.ErrCondTransactionTimeout, "amqp.transaction-timeout")
		f.wantError(tx.Commit(Background(t)), amqp.ErrCondTransactionTimeout, "amqp.transaction-timeout")
		f.ok(idle.Commit(Background(t)))
		f.wantNoCommit()
	})
}

// A transaction may exceed the publisher's credit and the subscriber's buffer.
func TestG09DirectTransactionUsesNoStore(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		f := newTxnFixture(t, func(c *router.Config) {
			c.LinkCredit, c.SubscriberWindow, c.Testing.ActiveTicks = 4, router.Window{Copies: 2, Bytes: 1 << 20, Timeout: time.Minute}, 1000
		})
		direct := f.subscriber("topic", 1)

		// A subscriber is idle until it has taken a message, and an idle one loses what exceeds its buffer. go-amqp sends
		// its first credit in the background, so the commit could otherwise arrive before it.
		Send(t, Sender(t, f.router, "topic", nil), "0")
		Consume(t, direct, 0, 1)

		tx, s := f.declare(), f.sender("topic")
		for i := range 20 {
			f.ok(f.send(tx, s, "", fmt.Sprint(i)))
		}
		f.ok(tx.Commit(Background(t)))
		Consume(t, direct, 0, 20)
		Eventually(t, "the publisher has credit again", func() bool { return s.Link.Credit() > 0 })
		f.wantNoCommit()
	})
}

// An address that gains a durable subscription before the commit stores the message, even if the store must wait.
func TestG02TransactionIsAdmittedAtCommit(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		f := newTxnFixture(t, Plain)
		f.store.SetAdmission(store.Admission{})
		tx := f.declare()
		f.ok(f.send(tx, f.sender("q"), "", "a"))
		f.store.SetAdmission(store.Admission{Kind: store.Wait})
		time.AfterFunc(10*time.Millisecond, func() { f.store.SetAdmission(store.Admission{Kind: store.Durable}) })
		f.ok(f.commit(tx, "q:a", committed))
	})
}

func TestTransactionOutlivesDetachedConsumer(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		f := newTxnFixture(t, Plain)
		r, messages := f.consume(1)
		tx := f.declare()
		tx.Accept(messages[0])
		r.Link.Detach(false, nil)
		if err := r.Ended(Background(t)); !errors.Is(err, endpointtest.ErrLinkLost) {
			t.Fatal(err)
		}
		sub := f.store.sub
		detached := func() bool { return sub.Get(func() string { return sub.Detached }) != "" }
		if detached() {
			t.Fatal("the subscription was detached before the commit")
		}
		f.ok(f.commit(tx, "1 amqp.Accepted", committed))
		if !detached() {
			t.Error("the subscription is still attached")
		}
	})
}

func TestTransactionFailsWithEndedConsumer(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		f := newTxnFixture(t, Plain)
		r, messages := f.consume(1)
		tx := f.declare()
		tx.Accept(messages[0])
		f.ok(f.send(tx, f.sender("q"), "", "a"))
		f.store.sub.Consumer.Ended(amqp.Errorf(amqp.ErrCondStolen, "stolen"))
		f.wantError(r.Ended(Background(t)), amqp.ErrCondStolen, "")
		f.sync() // the router has the response to its detach
		f.wantError(tx.Commit(Background(t)), amqp.ErrCondTransactionRollback, "has ended")
		f.wantNoCommit()
	})
}

// A non-durable subscriber gets what it rolls back or releases again, before newer messages, and not forever.
func TestTransactionRedeliversToTopicSubscriber(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		f := newTxnFixture(t, Plain)
		r, err := f.client.Receiver(Background(t), amqp.Attach{Source: &amqp.Source{Address: "topic"}}, 1)
		f.ok(err)
		next := func(body string, count uint32) *endpointtest.Message {
			t.Helper()
			m := f.receive(r)
			if string(m.Data[0]) != body || m.Header.DeliveryCount != count {
				t.Fatalf("got %q with header %+v, want %q with delivery-count %d", m.Data, m.Header, body, count)
			}
			return m
		}
		s := f.sender("topic")
		publish := func(body string) {
			_, err := s.Transfer(Background(t), endpoint.Outgoing{Tail: Payload(body)})
			f.ok(err)
		}
		publish("a")
		publish("b")
		a, b := next("a", 0), next("b", 0)
		r.Link.SetCredit(0, nil)
		publish("c")
		b.Settle(amqp.Released{})
		tx := f.declare()
		tx.Accept(a)
		f.ok(tx.Rollback(Background(t)))
		r.Link.SetCredit(1, nil)
		a = next("a", 1)
		next("b", 0).Settle(amqp.Accepted{})
		next("c", 0)
		for failures := uint32(2); failures <= 10; failures++ {
			tx = f.declare()
			tx.Accept(a)
			f.ok(tx.Rollback(Background(t)))
			if failures < 10 {
				a = next("a", failures)
			}
		}
		publish("d")
		next("d", 0)
	})
}

// JMS request/reply: a reply to a temporary queue is sent and received in transactions.
func TestTemporaryQueueSupportsCommitAndRollback(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		f := newTxnFixture(t, Plain)
		r, err := f.client.Receiver(Background(t), amqp.Attach{Source: &amqp.Source{Dynamic: true}}, 10)
		f.ok(err)
		tx := f.declare()
		f.ok(f.send(tx, f.sender(r.Link.Remote().Source.Address), "", "reply"))
		f.ok(tx.Commit(Background(t)))

		tx = f.declare()
		tx.Accept(f.receive(r))
		f.ok(tx.Rollback(Background(t)))
		if m := f.receive(r); string(m.Data[0]) != "reply" || m.Header.DeliveryCount != 1 {
			t.Errorf("after the rollback: got %q with header %+v", m.Data, m.Header)
		}
		f.wantNoCommit()
	})
}

// Rolled-back messages come before newer ones, five times. After that they no longer block the queue.
func TestRollbackKeepsTheOrderOfATemporaryQueue(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		f := newTxnFixture(t, Plain)
		dynamic := amqp.Attach{Source: &amqp.Source{Dynamic: true}, Target: &amqp.Target{}}
		r, err := f.client.StartReceiver(dynamic, endpointtest.ReceiverOptions{}) // without a prefetch
		f.ok(err)
		_, err = r.Attached(Background(t))
		f.ok(err)
		s := Sender(t, f.router, r.Link.Remote().Source.Address, nil)
		for _, body := range []string{"first", "second", "third"} {
			f.ok(s.Send(Background(t), goamqp.NewMessage([]byte(body)), nil))
		}

		for rollbacks := range 6 {
			tx := f.declare()
			for _, want := range []string{"first", "second"} {
				r.Link.Grant(1, nil)
				m := f.receive(r)
				if string(m.Data[0]) != want {
					t.Fatalf("after %d rollbacks: got %q, want %q", rollbacks, m.Data[0], want)
				}
				if rollbacks > 0 && int(m.Header.DeliveryCount) != rollbacks {
					t.Errorf("after %d rollbacks: %q has the delivery-count %d", rollbacks, want, m.Header.DeliveryCount)
				}
				tx.Accept(m)
			}
			f.ok(tx.Rollback(Background(t)))
		}

		f.router.Forwarder.Tick(time.Now()) // a slow consumer must get past them too
		r.Link.Grant(3, nil)
		for _, want := range []string{"third", "first", "second"} {
			if m := f.receive(r); string(m.Data[0]) != want {
				t.Fatalf("after the last rollback: got %q, want %q", m.Data[0], want)
			}
		}
	})
}

// The publisher to a balanced address gets its consumer's outcome when that commits.
func TestBalancedMessageIsAcceptedOnlyIfItsConsumerCommits(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		f := newTxnFixture(t, Plain)
		r, err := f.client.Receiver(Background(t), amqp.Attach{Source: &amqp.Source{Address: "balanced"}}, 10)
		f.ok(err)
		s := Sender(t, f.router, "balanced", nil)
		for _, commit := range []bool{false, true} {
			receipt, err := s.SendWithReceipt(Background(t), goamqp.NewMessage([]byte("x")), nil)
			f.ok(err)
			tx := f.declare()
			tx.Accept(f.receive(r))
			if commit {
				f.ok(f.send(tx, f.sender("balanced"), "", "next"))
				f.ok(tx.Commit(Background(t)))
			} else {
				f.ok(tx.Rollback(Background(t)))
			}
			if state, err := receipt.Wait(Background(t)); Is[*goamqp.StateAccepted](state) != commit || err != nil {
				t.Errorf("commit=%v: the publisher got %T, %v", commit, state, err)
			}
		}
		if m := f.receive(r); string(m.Data[0]) != "next" {
			t.Errorf("got %q", m.Data)
		}
	})
}

// A message in a transaction is deduplicated and delayed like any other.
func TestTransactionKeepsKeyAndDelay(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		f := newTxnFixture(t, Plain)
		direct := f.subscriber("q", 10)
		s, err := f.client.AttachSender(Background(t), amqp.Attach{
			Target: &amqp.Target{Address: "q"}, Properties: map[amqp.Symbol]any{"posthouse:producer": "p"}})
		f.ok(err)
		tx := f.declare()
		for id, delay := range []int64{3_600_000, 0} {
			f.ok(tx.Send(Background(t), s, &amqp.Message{Properties: &amqp.Properties{MessageID: uint64(id)},
				MessageAnnotations: amqp.Map{{Key: amqp.AnnotationDeliveryDelay, Value: delay}}, Data: [][]byte{fmt.Append(nil, delay)}}))
		}
		go func() {
			c := <-f.store.commits
			if len(c.Publishes) != 2 || c.Publishes[0].Key == nil || *c.Publishes[0].Key == *c.Publishes[1].Key {
				t.Errorf("the store got %+v, want two messages with different keys", c.Publishes)
			}
			c.done(committed)
		}()
		f.ok(tx.Commit(Background(t)))
		if got := Text(Receive(t, direct)); got != "0" {
			t.Errorf("the subscriber got the message with a delay of %s ms", got)
		}
	})
}

func TestG07TransactionCountsAreBounded(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		f := newTxnFixture(t, Plain)
		s, err := f.client.AttachSender(Background(t), amqp.Attach{Target: &amqp.Target{Address: "q"}, SndSettleMode: amqp.SenderSettled})
		f.ok(err)
		tx := f.declare()
		for range txn.MaxWork + 1 {
			f.ok(f.send(tx, s, "", "x"))
		}
		f.wantError(tx.Commit(Background(t)), amqp.ErrCondTransactionRollback, "10,000 messages")
		for range txn.MaxOpen {
			f.declare()
		}
		_, err = f.client.Declare(Background(t))
		f.wantError(err, amqp.ErrCondTransactionRollback, "open transactions")
	})
}

func TestG07TransactionsShareMemory(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		f := newTxnFixture(t, func(c *router.Config) { c.Memory = 8 << 20 })
		first, s, body := f.declare(), f.sender("q"), strings.Repeat("x", 1_000_000)
		f.ok(errors.Join(f.send(first, s, "", body), f.send(f.declare(), s, "", body)))
		f.wantError(f.send(f.declare(), s, "", body), amqp.ErrCondResourceLimitExceeded, "open transactions use")
		f.ok(first.Rollback(Background(t)))
		f.ok(f.send(f.declare(), s, "", body))
	})
}

func TestG07ConnectionHasAShareOfTransactionMemory(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		f := newTxnFixture(t, func(c *router.Config) { c.Memory = 64 << 20 })
		first, s, body := f.declare(), f.sender("q"), strings.Repeat("x", 1_000_000)
		for range 8 {
			f.ok(f.send(first, s, "", body))
		}
		f.wantError(f.send(f.declare(), s, "", body), amqp.ErrCondResourceLimitExceeded, "open transactions of this connection")
		hog := f.client
		f.client = f.dial()
		f.ok(f.send(f.declare(), f.sender("q"), "", body))
		f.client = hog
		f.ok(first.Rollback(Background(t)))
		f.ok(f.send(f.declare(), s, "", body))
	})
}

func TestG07LargeMessagesOfTransactionAreBounded(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		f := newTxnFixture(t, func(c *router.Config) { c.Memory = 64 << 20 })
		s, tx := f.sender("q"), f.declare()
		f.wantError(f.send(tx, s, "", strings.Repeat("x", 20<<20)), amqp.ErrCondMessageSizeExceeded, "at most 8 MiB")
		f.wantError(tx.Commit(Background(t)), amqp.ErrCondTransactionRollback, "at most 8 MiB")

		tx = f.declare()
		f.ok(f.send(tx, s, "", strings.Repeat("x", 5<<20)))
		f.wantError(f.send(tx, s, "", strings.Repeat("x", 5<<20)), amqp.ErrCondResourceLimitExceeded, "commit more often")
		f.wantError(tx.Commit(Background(t)), amqp.ErrCondTransactionRollback, "commit more often")
		f.wantNoCommit()
		Eventually(t, "the messages are freed", func() bool { return f.router.Forwarder.Budget.Used() < 1<<20 })
	})
}

func TestTransactionTimeoutAllowsSlowListener(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		if got := Start(t, Plain)[0].Config.TransactionTimeout; got != 5*time.Minute {
			t.Errorf("the default timeout is %v, want 5m", got)
		}
	})
}

func TestTransactionIDIsScopedToConnection(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		f := newTxnFixture(t, Plain)
		foreign := f.declare()
		f.client = f.dial()
		f.declare()
		f.wantError(f.send(foreign, f.sender("q"), "", "a"), amqp.ErrCondTransactionUnknownID, "not open")
		r, messages := f.consume(1)
		foreign.Accept(messages[0])
		f.wantError(r.Ended(Background(t)), amqp.ErrCondTransactionUnknownID, "not open")
		f.wantOutcomes("1 default")
	})
}

func TestG11EdgeRefusesTransactions(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		f := newTxnFixture(t, Plain)
		edge := StartEdge(t, "edge", nil, f.router)
		client := DialEndpoint(t, edge.Config.Clients.Addr(), endpoint.Config{SASL: &endpoint.Credentials{}})
		err := client.AttachCoordinator(Background(t))
		f.wantError(err, amqp.ErrCondNotImplemented, "edge router")
	})
}
