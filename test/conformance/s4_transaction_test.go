//go:build e2e

package conformance

import (
	"bytes"
	"slices"
	"testing"

	"github.com/posthouse/posthouse/router/amqp"
)

const localTransactions amqp.Symbol = "amqp:local-transactions"

var allOutcomes = []amqp.Symbol{amqp.OutcomeAccepted, amqp.OutcomeRejected, amqp.OutcomeReleased, amqp.OutcomeModified}

// coordinator attaches a control link as Qpid JMS does. change, if not nil, modifies the attach first.
func (s *session) coordinator(change func(*amqp.Attach)) *link {
	s.p.t.Helper()
	a := defaultAttach(amqp.RoleSender, unique("coordinator"), "")
	a.Handle, a.SndSettleMode, a.Source.Outcomes = s.newHandle(), amqp.SenderUnsettled, allOutcomes
	a.Target, a.Coordinator = nil, &amqp.Coordinator{Capabilities: []amqp.Symbol{localTransactions}}
	if change != nil {
		change(a)
	}
	s.write(a)
	return s.attached(a)
}

func declareMessage(fields ...enc) []byte { return described(ulong1(0x77), composite(0x31, fields...)) }

func dischargeMessage(id []byte, fail enc) []byte {
	return described(ulong1(0x77), composite(0x32, bin8(string(id)), fail))
}

func (l *link) declare() []byte {
	l.p.t.Helper()
	return l.declared(l.send(declareMessage()))
}

func (l *link) declared(delivery uint32) []byte {
	l.p.t.Helper()
	d := l.outcome(delivery)
	declared, ok := d.State.(amqp.Declared)
	if !ok || !d.Settled {
		l.p.t.Fatalf("4.2: the declare got %+v", d)
	}
	return declared.TxnID
}

// discharge commits or rolls back. Like Qpid JMS, it declares the next transaction without waiting, and returns its id.
func (l *link) discharge(id []byte, fail enc) (next []byte) {
	l.p.t.Helper()
	discharge, declare := l.send(dischargeMessage(id, fail)), l.send(declareMessage())
	l.wantAccepted(discharge)
	return l.declared(declare)
}

// wantRejected waits until a sent delivery is rejected with one of the conditions.
func (l *link) wantRejected(delivery uint32, conditions ...amqp.Symbol) {
	l.p.t.Helper()
	d := l.outcome(delivery)
	rejected, ok := d.State.(amqp.Rejected)
	if !ok {
		l.p.t.Fatalf("delivery %d got %+v, want it rejected", delivery, d)
	}
	l.p.checkCondition("rejected", rejected.Error, conditions)
}

// postFrame sends the first frame of a delivery within a transaction, and returns its delivery-id.
func (l *link) postFrame(id []byte, change func(*amqp.Transfer), payload []byte) uint32 {
	l.p.t.Helper()
	l.waitCredit()
	t := l.delivery()
	t.State = amqp.TransactionalState{TxnID: id}
	change(t)
	l.transfer(t, payload)
	return t.DeliveryID.Value
}

// post sends a message within a transaction, and checks its presumptive outcome.
func (l *link) post(id []byte, body string) {
	l.p.t.Helper()
	d := l.outcome(l.postFrame(id, func(*amqp.Transfer) {}, text(body)))
	if s, _ := d.State.(amqp.TransactionalState); !bytes.Equal(s.TxnID, id) || s.Outcome != (amqp.Accepted{}) {
		l.p.t.Fatalf("4.4.1: a posted message got %+v, want it accepted within the transaction", d)
	}
}

func (l *link) retire(id []byte, g received, settled bool) {
	l.p.t.Helper()
	l.dispose(g.id, g.id, settled, amqp.TransactionalState{TxnID: id, Outcome: amqp.Accepted{}})
}

// wantText receives a message and checks its body and delivery-count.
func (l *link) wantText(body string, count uint32) received {
	l.p.t.Helper()
	g := l.receive()
	m, err := amqp.DecodeMessage(g.payload)
	if err != nil {
		l.p.t.Fatal(err)
	}
	if m.Header == nil {
		m.Header = &amqp.Header{}
	}
	if got := string(bytes.Join(m.Data, nil)); got != body || m.Header.DeliveryCount != count {
		l.p.t.Fatalf("got %q with delivery-count %d, want %q with %d", got, m.Header.DeliveryCount, body, count)
	}
	return g
}

// wantOnlyNew publishes a message outside of transactions, and checks that it is the next one for rcv.
func wantOnlyNew(snd, rcv *link) {
	snd.p.t.Helper()
	snd.wantAccepted(snd.send(text("new")))
	rcv.accept(rcv.wantText("new", 0))
}

// jmsConsumer attaches a receiver without credit, as Qpid JMS does. kind is "queue", "topic" or "durable".
func (s *session) jmsConsumer(kind amqp.Symbol, address string) *link {
	s.p.t.Helper()
	return s.attach(amqp.RoleReceiver, address, func(a *amqp.Attach) {
		a.SndSettleMode, a.Source.Capabilities = amqp.SenderUnsettled, []amqp.Symbol{kind}
		a.Source.Outcomes, a.Source.DefaultOutcome = allOutcomes, amqp.Modified{DeliveryFailed: true}
		if kind == "durable" {
			a.Source.Capabilities, a.Source.DistributionMode = []amqp.Symbol{"topic"}, amqp.DistributionCopy
			a.Source.Durable, a.Source.ExpiryPolicy = amqp.DurabilityUnsettledState, amqp.ExpireNever
		}
	})
}

// jmsPair attaches a producer and a consumer with a credit of 10 to a fresh address.
func jmsPair(s *session, kind amqp.Symbol) (snd, rcv *link) {
	s.p.t.Helper()
	address := freshAddress()
	rcv = s.jmsConsumer(kind, address)
	rcv.grant(10)
	return s.attach(amqp.RoleSender, address, func(a *amqp.Attach) { a.Target.Capabilities = rcv.remote.Source.Capabilities }), rcv
}

// stop drains a receiver that will get no more messages.
func (l *link) stop() {
	l.p.t.Helper()
	f := l.flow()
	f.Drain = true
	l.s.write(f)
	for l.lastFlow == nil || !l.lastFlow.Drain || l.lastFlow.DeliveryCount.Value != l.limit {
		want[*amqp.Flow](l.p)
	}
	l.count = l.limit
}

func forEachConsumer(t *testing.T, test func(t *testing.T, kind amqp.Symbol)) {
	for _, kind := range []amqp.Symbol{"queue", "topic", "durable"} {
		t.Run(string(kind), func(t *testing.T) { test(t, kind) })
	}
}

// 4.5.1: the response lists the coordinator's actual capabilities, and not the desired ones.
func TestS4_2_Capabilities(t *testing.T) {
	c := newSession(t).coordinator(func(a *amqp.Attach) {
		a.Coordinator.Capabilities = []amqp.Symbol{localTransactions, "amqp:distributed-transactions", "amqp:promotable-transactions"}
	})
	got := c.remote.Coordinator.Capabilities
	if !slices.Contains(got, localTransactions) ||
		(!foreign() && !slices.Equal(got, []amqp.Symbol{localTransactions, "amqp:multi-txns-per-ssn", "amqp:multi-ssns-per-txn"})) {
		t.Errorf("got the capabilities %v", got)
	}
}

// 4.2, 4.3: an error is a rejection if the source supports that outcome, and ends the link otherwise.
func TestS4_2_Errors(t *testing.T) {
	s := newSession(t)
	c := s.coordinator(nil)
	c.wantRejected(c.send(dischargeMessage([]byte("none"), no)), amqp.ErrCondTransactionUnknownID)
	c.wantRejected(c.send(declareMessage(bin8("xid"))), ifPosthouse(amqp.ErrCondNotImplemented)...)
	c.wantRejected(c.send(text("hello")), ifPosthouse(amqp.ErrCondDecodeError)...)
	c.declared(c.send(described(ulong1(0x77), described(sym8("amqp:declare:list"), list8(null))))) // as Proton encodes it

	c = s.coordinator(func(a *amqp.Attach) { a.Source.Outcomes = []amqp.Symbol{amqp.OutcomeAccepted} })
	c.send(dischargeMessage([]byte("none"), no))
	c.wantDetach(amqp.ErrCondTransactionUnknownID)

	c = newSession(t).coordinator(func(a *amqp.Attach) { a.SndSettleMode = amqp.SenderMixed })
	c.sendSettled(declareMessage())
	c.wantDetach(ifPosthouse(amqp.ErrCondNotAllowed)...)
}

// 4.4.1, with the frames of Qpid JMS for send and commit, and for send and rollback.
func TestS4_4_1_Posting(t *testing.T) {
	forEachConsumer(t, func(t *testing.T, kind amqp.Symbol) {
		s := newSession(t)
		c := s.coordinator(nil)
		id := c.declare()
		snd, rcv := jmsPair(s, kind)
		snd.post(id, "rolled back")
		id = c.discharge(id, yes)
		snd.post(id, "a")
		snd.postFrame(id, func(t *amqp.Transfer) { t.Settled = amqp.Some(true) }, text("b"))
		wantOnlyNew(snd, rcv)
		c.discharge(id, no)
		rcv.wantText("a", 0)
		rcv.wantText("b", 0)
		snd.wantRejected(snd.postFrame(id, func(*amqp.Transfer) {}, text("late")), amqp.ErrCondTransactionUnknownID)
	})
}

// 4.5.7: a session has several transactions, and a transaction several sessions.
func TestS4_5_7_SeveralTransactionsAndSessions(t *testing.T) {
	s := newSession(t)
	c := s.coordinator(nil)
	first, second := c.declare(), c.declare()
	snd, rcv := jmsPair(s.p.begin(nil), "topic")
	snd.post(first, "first")
	snd.post(second, "second")
	c.discharge(second, no)
	rcv.wantText("second", 0)
	c.discharge(first, no)
	rcv.wantText("first", 0)
}

// 4.1: closing the control link rolls back its transactions.
func TestS4_1_ClosingTheControlLink(t *testing.T) {
	s := newSession(t)
	c := s.coordinator(nil)
	id := c.declare()
	snd, rcv := jmsPair(s, "queue")
	snd.post(id, "a")
	c.detach(true)
	c = s.coordinator(nil)
	c.wantRejected(c.send(dischargeMessage(id, no)), amqp.ErrCondTransactionUnknownID)
	wantOnlyNew(snd, rcv)
}

// 4.4.1: discharging a transaction with a partial delivery ends the control link.
func TestS4_4_1_PartialDelivery(t *testing.T) {
	s := newSession(t)
	c := s.coordinator(nil)
	id := c.declare()
	snd, _ := jmsPair(s, "topic")
	snd.postFrame(id, func(t *amqp.Transfer) { t.More = true }, text("partial")[:4])
	c.send(dischargeMessage(id, no))
	c.wantDetach(amqp.ErrCondTransactionRollback)
}

// 4.4.4.1: a presettled message that cannot be processed fails the commit.
func TestS4_4_4_1_FailedPosting(t *testing.T) {
	s := newSession(t)
	c := s.coordinator(nil)
	id := c.declare()
	snd, rcv := jmsPair(s, "queue")
	snd.post(id, "a")
	snd.postFrame(id, func(t *amqp.Transfer) { t.Settled = amqp.Some(true) }, []byte("not a message"))
	c.wantRejected(c.send(dischargeMessage(id, no)), amqp.ErrCondTransactionRollback)
	wantOnlyNew(snd, rcv)
}

// Qpid JMS reports a commit that is rejected with amqp:transaction:rollback as in doubt, and any other as rolled back.
func TestS4_3_RollbackErrorForQpidJMS(t *testing.T) {
	if foreign() {
		t.Skip("a deviation of Posthouse")
	}
	s := connect(t, func(o *amqp.Open) { o.Properties = map[amqp.Symbol]any{"product": "QpidJMS"} }).begin(nil)
	c := s.coordinator(nil)
	id := c.declare()
	s.sender(freshAddress()).postFrame(id, func(*amqp.Transfer) {}, []byte("not a message"))
	c.wantRejected(c.send(dischargeMessage(id, no)), amqp.ErrCondPreconditionFailed)
}

// 4.4.4.2, with the frames of Qpid JMS for receive and rollback: it settles with the outcome, drains the link, rolls
// back, releases what it has prefetched, and grants credit again.
func TestS4_4_4_2_SettledAndRolledBack(t *testing.T) {
	forEachConsumer(t, func(t *testing.T, kind amqp.Symbol) {
		s := newSession(t)
		c := s.coordinator(nil)
		id := c.declare()
		snd, rcv := jmsPair(s, kind)
		snd.wantAccepted(snd.send(text("a")))
		snd.wantAccepted(snd.send(text("prefetched")))
		for count := range uint32(3) {
			rcv.retire(id, rcv.wantText("a", count), true)
			prefetched := rcv.wantText("prefetched", 0)
			rcv.stop()
			id = c.discharge(id, yes)
			rcv.dispose(prefetched.id, prefetched.id, true, amqp.Released{})
			rcv.grant(10)
		}
	})
}

// 4.4.2, with the frames of Qpid JMS for receive, send and commit.
func TestS4_4_2_ReceiveAndSend(t *testing.T) {
	s := newSession(t)
	c := s.coordinator(nil)
	id := c.declare()
	requests, in := jmsPair(s, "queue")
	out, replies := jmsPair(s, "queue")
	requests.wantAccepted(requests.send(text("request")))
	in.retire(id, in.wantText("request", 0), true)
	out.post(id, "reply")
	c.discharge(id, no)
	replies.wantText("reply", 0)
	in.detach(true)
	in = s.jmsConsumer("queue", in.remote.Source.Address)
	in.grant(1)
	wantOnlyNew(requests, in)
}

// 4.4.4.2: an unsettled delivery stays acquired after a rollback, and is settled by the commit of a later transaction.
func TestS4_4_4_2_Unsettled(t *testing.T) {
	forEachConsumer(t, func(t *testing.T, kind amqp.Symbol) {
		s := newSession(t)
		c := s.coordinator(nil)
		id := c.declare()
		snd, rcv := jmsPair(s, kind)
		snd.wantAccepted(snd.send(text("a")))
		g := rcv.wantText("a", 0)
		rcv.retire(id, g, false)
		id = c.discharge(id, yes)
		wantOnlyNew(snd, rcv)
		rcv.retire(id, g, false)
		c.discharge(id, no)
		if d := rcv.disposition(amqp.RoleSender, g.id); !d.Settled {
			t.Errorf("after the commit: got %+v, want the delivery settled", d)
		}
		wantOnlyNew(snd, rcv)
	})
}

// 3.5.2: a link with the distribution-mode copy leaves its messages in the queue, also within a transaction.
func TestS4_4_2_Browser(t *testing.T) {
	s := newSession(t)
	c := s.coordinator(nil)
	id := c.declare()
	snd, rcv := jmsPair(s, "queue")
	rcv.detach(true)
	snd.wantAccepted(snd.send(text("a")))
	address := rcv.remote.Source.Address
	browser := s.attach(amqp.RoleReceiver, address, func(a *amqp.Attach) {
		a.SndSettleMode, a.Source.DistributionMode = amqp.SenderUnsettled, amqp.DistributionCopy
	})
	browser.grant(1)
	browser.retire(id, browser.wantText("a", 0), true)
	c.discharge(id, no)
	rcv = s.jmsConsumer("queue", address)
	rcv.grant(1)
	rcv.wantText("a", 0)
}

// 4.4.2: a delivery with outcomes in two transactions ends the control link.
func TestS4_4_2_TwoTransactions(t *testing.T) {
	s := newSession(t)
	c := s.coordinator(nil)
	snd, rcv := jmsPair(s, "topic")
	snd.wantAccepted(snd.send(text("a")))
	g := rcv.wantText("a", 0)
	first, second := c.declare(), c.declare()
	rcv.retire(first, g, false)
	rcv.retire(second, g, false)
	c.wantDetach(amqp.ErrCondTransactionRollback)
}

// An outcome for a delivery that is already settled cannot take effect, so the rest of its transaction must not. A
// client sends one when its outcome crosses with an ack timeout or with the end of the link.
func TestS4_4_2_OutcomeWithoutDelivery(t *testing.T) {
	if foreign() {
		t.Skip("the specification leaves this open")
	}
	s := newSession(t)
	c := s.coordinator(nil)
	id := c.declare()
	snd, rcv := jmsPair(s, "topic")
	snd.wantAccepted(snd.send(text("a")))
	g := rcv.wantText("a", 0)
	rcv.accept(g)
	rcv.retire(id, g, true)
	snd.post(id, "b")
	c.send(dischargeMessage(id, no))
	c.wantDetach(amqp.ErrCondTransactionRollback)
	wantOnlyNew(snd, rcv)
}

// 4.4.3: a link that does not support transactional acquisition ends with not-implemented.
func TestS4_4_3_Acquisition(t *testing.T) {
	if foreign() {
		t.Skip("transactional acquisition is optional")
	}
	s := newSession(t)
	id := s.coordinator(nil).declare()
	rcv := s.receiver(freshAddress(), 0)
	f := rcv.flow()
	f.Properties = map[amqp.Symbol]any{"txn-id": id}
	s.write(f)
	rcv.wantDetach(amqp.ErrCondNotImplemented)
}
