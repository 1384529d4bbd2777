//go:build e2e

package broker

import (
	"bytes"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint/endpointtest"
	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/test/harness/testenv"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// addFake starts a broker, and adds it under the given name.
func (l *lab) addFake(name string, options ...func(*fake)) *fake {
	f := newFake(l.t, options...)
	l.run(withBroker(name, f.url()))
	return f
}

// Publishers and consumers at every kind of node meet only through the broker.
func TestWaypointRoutesEveryMessageThroughTheBroker(t *testing.T) {
	l := begin(t)
	nodes := append(slices.Clone(l.Nodes[:3]), l.Named("edge"))
	early := []*goamqp.Receiver{l.receiver(nodes[1], "jobs%", 10), l.receiver(nodes[3], "jobs%", 10)}
	f := l.addFake("b%")
	l.run(withRule("name: r%, broker: b%, mode: waypoint, address: /jobs%, broker-address: /queue/jobs"))
	wantDetached := func(r *goamqp.Receiver) {
		t.Helper()
		if _, err := r.Receive(l.ctx, nil); err == nil || !strings.Contains(err.Error(), "attach again") {
			t.Fatalf("a receiver from before the change: got %v, want a forced detach", err)
		}
	}
	for _, r := range early {
		wantDetached(r)
	}
	l.await("r%", "out", inState("active"))
	l.refused("queue create jobs%", "a broker rule passes its messages directly to a broker")

	var sent []string
	for i, n := range nodes {
		batch := ids(n.Name, 5)
		l.publish(l.sender(n, "jobs%"), batch...)
		if waiting, _ := f.depth("/queue/jobs"); waiting != len(batch) {
			t.Fatalf("the broker has %d messages, want %d", waiting, len(batch))
		}
		r := l.receiver(nodes[(i+1)%len(nodes)], "jobs%", 10)
		l.equal("consumed", sorted(l.consume(r, len(batch))), batch)
		l.await("r%", "in", func(b admin.Bridge) bool { return b.Accepted == uint64(5*(i+1)) })
		l.check(r.Close(l.ctx))
		l.await("r%", "in", inState("no-consumers"))
		sent = append(sent, batch...)
	}
	l.equal("messages at the broker", f.ids(), sent)

	// A message that is streamed arrives intact, and its consumer may publish it again.
	s, r := l.sender(nodes[0], "jobs%"), l.receiver(nodes[2], "jobs%", 10)
	m := message("large", 5<<20)
	m.Data[0][len(m.Data[0])-1] = 1
	for range 2 {
		l.check(s.Send(l.ctx, m, nil))
		got := must(r.Receive(l.ctx, nil))(t)
		l.check(r.AcceptMessage(l.ctx, got))
		if !bytes.Equal(got.GetData(), m.GetData()) || !got.Header.Durable {
			t.Fatalf("got %d bytes with the header %+v", len(got.GetData()), got.Header)
		}
		m = got
	}

	if out, err := l.command("delete broker-rule r% --yes"); err != nil || !strings.Contains(out, "a topic, which discards") {
		t.Errorf("delete: got %v, %q; want a warning", err, out)
	} else if !strings.Contains(out, "keeps filling at the broker") {
		t.Errorf("delete: got %q; want it to name the backlog at the broker", out)
	}
	wantDetached(r)
}

// RabbitMQ turns the app_id of AMQP 0-9-1 into a group-id, so every job of one application has the same group-id.
func TestWorkersShareTheJobsOfOneApplicationAtRabbitMQ(t *testing.T) {
	l := begin(t)
	f := l.addFake("b%", func(f *fake) { f.product = "RabbitMQ" })
	f.with(func() {
		for _, id := range ids("job", 2) {
			job := amqp.Message{Properties: &amqp.Properties{MessageID: id, GroupID: "shop"}, Value: id}
			f.queues["jobs"] = append(f.queues["jobs"], job.Append(nil))
		}
	})
	l.run(withRule("name: r%, broker: b%, mode: in, address: queue.jobs%, broker-address: jobs"))

	// The first worker does not finish its job. That would hold back the rest of a message group.
	for _, want := range ids("job", 2) {
		worker := l.receiver(l.via, "queue.jobs%", -1)
		l.check(worker.IssueCredit(1))
		job := must(worker.Receive(l.ctx, nil))(t)
		if idOf(job) != want || *job.Properties.GroupID != "shop" {
			t.Errorf("got %s with the group-id %q, want %s with its group-id unchanged", idOf(job), *job.Properties.GroupID, want)
		}
	}
}

// RabbitMQ 3 would accept and discard the messages for such a queue.
func TestG01NothingIsSentToAMissingQueue(t *testing.T) {
	l := begin(t)
	f := l.addFake("b%", func(f *fake) { f.missing = "/amq/queue/q" })
	l.run(withRule("name: r%, broker: b%, mode: out, address: jobs%, broker-address: /amq/queue/q"))
	l.await("r%", "out", withError("no such queue"))
	f.with(func() { f.missing = "" })
	l.publish(l.sender(l.via, "jobs%"), "m")
}

func TestPublisherGetsTheBrokersOutcome(t *testing.T) {
	l := begin(t)
	held := make(chan struct{}, 4)
	f := l.addFake("b%", func(f *fake) {
		f.outcome = func(id string) amqp.DeliveryState {
			if id == "held" {
				held <- struct{}{}
			}
			return map[string]amqp.DeliveryState{
				"accepted": amqp.Accepted{}, "released": amqp.Released{}, "modified": amqp.Modified{UndeliverableHere: true},
				"rejected": amqp.Rejected{Error: amqp.Errorf("fake:full", "no space")},
			}[id]
		}
	})
	l.run(withRule("name: r%, broker: b%, mode: out, address: events%"))
	l.await("r%", "out", inState("active"))
	var senders []*goamqp.Sender
	var pending []goamqp.SendReceipt
	for _, n := range append(slices.Clone(l.Nodes[:3]), l.Named("edge")) {
		s := l.sender(n, "events%")
		l.publish(s, "accepted")
		if state, ok := l.send(s, "released").(*goamqp.StateReleased); !ok {
			t.Errorf("at %s: got %v, want released", n.Name, state)
		}
		if state, ok := l.send(s, "modified").(*goamqp.StateModified); !ok || !state.UndeliverableHere {
			t.Errorf("at %s: got %v, want modified with undeliverable-here", n.Name, state)
		}
		if state, ok := l.send(s, "rejected").(*goamqp.StateRejected); !ok || state.Error.Condition != "fake:full" {
			t.Errorf("at %s: got %v, want the broker's rejection", n.Name, state)
		}
		senders, pending = append(senders, s), append(pending, must(s.SendWithReceipt(l.ctx, message("held", 1), nil))(t))
		<-held
	}

	// Without an outcome from the broker, a publisher must get one that no client takes for success.
	f.stop()
	for _, receipt := range pending {
		state, ok := must(receipt.Wait(l.ctx))(t).(*goamqp.StateRejected)
		if !ok || state.Error.Info["reason"] != "broker" || state.Error.Info["outcome-unknown"] == nil {
			t.Errorf("in flight when the broker died: got %v, want a rejection with an unknown outcome", state)
		}
	}
	status := l.await("r%", "out", inState("down"))
	for _, s := range senders[:3] {
		if e, ok := errors.AsType[*goamqp.Error](s.Send(l.ctx, message("accepted", 1), nil)); !ok || e.Info["reason"] != "broker" {
			t.Errorf("while the broker is down: got %v, want a rejection", e)
		}
	}
	labels := l.name(`{broker="b%",direction="out",`)
	for series, want := range map[string]float64{
		"posthouse_broker_state" + labels + l.name(`rule="r%",state="down"}`): 1,
		"posthouse_broker_messages_total" + labels + `result="accepted"`:      4,
		"posthouse_broker_messages_total" + labels + `result="refused"`:       12,
	} {
		if got, _ := l.Named(status.Node).Metric(series); got != want {
			t.Errorf("%s is %v, want %v", series, got, want)
		}
	}
}

// The broker keeps a message until a consumer has accepted it, whatever the policy says about settlement.
func TestInFollowsConsumers(t *testing.T) {
	l := begin(t)
	f := l.addFake("b%")
	all := ids("m", 30)
	f.put("q", all...)
	l.run(withRule("name: r%, broker: b%, mode: in, address: topic.in%, broker-address: q, prefetch: 8, discard-unmatched: true", "--yes"))
	status := l.await("r%", "in", inState("no-consumers"))
	if waiting, _ := f.depth("q"); waiting != len(all) {
		t.Fatalf("without a consumer, %d of %d messages wait at the broker", waiting, len(all))
	}

	r := l.receiver(l.Others(l.Named(status.Node))[0], "topic.in%", 3)
	var got []*goamqp.Message
	for range 3 {
		got = append(got, must(r.Receive(l.ctx, nil))(t))
	}
	l.await("r%", "in", func(b admin.Bridge) bool { return b.Unsettled == 8 })
	if waiting, inFlight := f.depth("q"); waiting != 22 || inFlight != 8 {
		t.Fatalf("%d messages wait and %d are in flight, want 22 and the prefetch of 8", waiting, inFlight)
	}
	l.check(r.AcceptMessage(l.ctx, got[0]))
	l.check(r.RejectMessage(l.ctx, got[1], &goamqp.Error{Condition: goamqp.ErrCondResourceLimitExceeded}))
	l.await("r%", "in", func(b admin.Bridge) bool { return b.Accepted == 1 && b.Refused == 1 })
	l.check(r.Close(l.ctx))
	l.until("the rest is back at the broker", func() bool { waiting, _ := f.depth("q"); return waiting == 28 })
	l.await("r%", "in", inState("no-consumers"))
	l.equal(all[0], f.outcomesOf(all[0]), []string{"accepted"})
	l.equal(all[1], f.outcomesOf(all[1]), []string{"rejected"})
	l.equal("the outcomes of a message that its consumer held", slices.Compact(f.outcomesOf(all[2])), []string{"returned"})

	// With discard-unmatched, a message that no selector matches must not block the others.
	l.run("subscription create s% topic.in% --selector JMSType='m-029'")
	l.until("the broker is empty", func() bool { waiting, inFlight := f.depth("q"); return waiting+inFlight == 0 })
	if s := l.subscription("s%"); s.Messages != 1 {
		t.Errorf("the subscription has %d messages, want 1", s.Messages)
	}
}

// No application has rejected a message that exceeds its link's max-message-size, so the broker must not discard it.
func TestG01InKeepsAMessageThatIsTooLargeForItsReceiver(t *testing.T) {
	l := begin(t)
	f := l.addFake("b%")
	id := strings.Repeat("large", 100)
	f.put("q", id)
	l.run(withRule("name: r%, broker: b%, mode: in, address: topic.in%, broker-address: q"))
	status := l.await("r%", "in", inState("no-consumers"))

	session := l.session(l.Others(l.Named(status.Node))[0])
	must(session.NewReceiver(l.ctx, l.name("topic.in%"), &goamqp.ReceiverOptions{MaxMessageSize: 100}))(t)
	l.await("r%", "in", func(b admin.Bridge) bool { return b.Refused > 0 && strings.Contains(b.LastError, "max-message-size") })
	l.equal("the outcomes at the broker", f.outcomesOf(id), nil)
}

// Each return may count against the broker's delivery limit, so a rule takes little more than its consumers do.
func TestG01ShortLivedConsumersReturnFewMessages(t *testing.T) {
	l := begin(t)
	f := l.addFake("b%")
	all := ids("m", 50)
	f.put("q", all...)
	l.run(withRule("name: r%, broker: b%, mode: waypoint, address: jobs%, broker-address: q"))
	for i := range 6 {
		r := l.receiver(l.Nodes[i%3], "jobs%", -1)
		l.check(r.IssueCredit(1))
		m := must(r.Receive(l.ctx, nil))(t)
		l.await("r%", "in", func(b admin.Bridge) bool { return b.Unsettled > 1 }) // the window has had time to grow
		l.check(r.AcceptMessage(l.ctx, m))
		l.check(r.Close(l.ctx))
		l.await("r%", "in", func(b admin.Bridge) bool { return b.State == "no-consumers" && b.Unsettled == 0 })
	}
	for _, id := range all[25:] {
		l.equal("the outcomes of "+id, f.outcomesOf(id), nil)
	}
}

// A full queue must neither reject messages to the broker nor use up the broker's delivery limit.
func TestG01InWaitsForAFullQueue(t *testing.T) {
	l := begin(t)
	f := l.addFake("b%")
	l.run(withRule("name: r%, broker: b%, mode: in, address: full.%, broker-address: q, prefetch: 4"))
	all := ids("m", 20)
	f.put("q", all...)
	l.await("r%", "in", func(b admin.Bridge) bool {
		return b.State == "blocked" && strings.Contains(b.LastError, "Posthouse rejected")
	})
	l.run("subscription set full.% --max-messages 100")
	l.equal("consumed", sorted(l.consume(l.receiver(l.via, "full.%", 10), len(all))), all)
	l.await("r%", "in", func(b admin.Bridge) bool { return b.Unsettled == 0 })
	for _, id := range all {
		l.until(id+" is settled", func() bool { return len(f.outcomesOf(id)) > 0 })
		l.equal(id, f.outcomesOf(id), []string{"accepted"})
	}
}

// The broker might discard a message that Posthouse rejects.
func TestG01UnacceptableMessageStaysAtTheBroker(t *testing.T) {
	l := begin(t)
	f := l.addFake("b%")
	l.run(withRule("name: r%, broker: b%, mode: in, address: queue.bad%, broker-address: q"))
	l.await("r%", "in", inState("active"))
	f.with(func() { f.queues["q"] = [][]byte{malformed} })
	f.put("q", "good")
	l.equal("consumed", l.consume(l.receiver(l.via, "queue.bad%", 1), 1), []string{"good"})
	l.await("r%", "in", func(b admin.Bridge) bool { return b.State == "blocked" && strings.Contains(b.LastError, "malformed") })
	l.run("delete broker-rule r% --yes")
	l.until("the broker has it back", func() bool { waiting, _ := f.depth("q"); return waiting == 1 })
}

// A commit could not wait for the broker's outcome, so a transaction cannot send to a direct rule.
func TestTransactionsCanConsumeFromABrokerButNotSend(t *testing.T) {
	l := begin(t)
	f := l.addFake("b%")
	l.run(withRule("name: r%, broker: b%, mode: waypoint, address: tx%"))
	c := must(endpointtest.DialTransacted(l.ctx, l.Nodes[1].AMQP, nil))(t)
	defer c.Abort()
	tx, s := must(c.Declare(l.ctx))(t), must(c.Sender(l.ctx, l.name("tx%")))(t)
	if err := tx.Send(l.ctx, s, &amqp.Message{Data: [][]byte{{1}}}); err == nil || !strings.Contains(err.Error(), "directly to a broker") {
		t.Errorf("a send in a transaction: got %v, want a rejection", err)
	}

	// A consumer's transaction works: the broker gets the outcome at the commit.
	f.put(l.name("tx%"), "m")
	r := must(c.Receiver(l.ctx, endpointtest.Queue(l.name("tx%")), 10))(t)
	tx = must(c.Declare(l.ctx))(t)
	tx.Accept(must(r.Receive(l.ctx))(t))
	l.check(tx.Rollback(l.ctx))
	tx = must(c.Declare(l.ctx))(t)
	tx.Accept(must(r.Receive(l.ctx))(t))
	if slices.Contains(f.outcomesOf("m"), "accepted") {
		t.Error("the broker has got accepted before the commit")
	}
	l.check(tx.Commit(l.ctx))
	l.until("the broker gets accepted", func() bool { return slices.Contains(f.outcomesOf("m"), "accepted") })
}

// An outage fills the backlog up to its limit, and the broker then gets the newest messages in order.
func TestSubscriptionFeedsOut(t *testing.T) {
	l := begin(t)
	f := l.addFake("b%")
	f.stop()
	l.run("subscription create s% topic.out%.* --max-messages 10 --selector JMSType<>'other'",
		withRule("name: r%, broker: b%, mode: out, subscription: s%, broker-address: q"))
	l.await("r%", "out", withError("connection refused"))
	all, s := ids("m", 25), l.sender(l.Named("edge"), "topic.out%.eu")
	l.publish(s, all...)
	l.publish(s, "other")
	l.until("the limit is applied", func() bool { return l.subscription("s%").Dropped == 15 })
	f.start()
	l.until("the backlog is empty", func() bool { return l.subscription("s%").Acknowledged == 10 })
	l.equal("messages at the broker", f.ids(), all[15:])

	l.run("delete broker-rule r% --yes")
	l.until("the bridge has left", func() bool { return l.subscription("s%").IdleSince != nil })
	l.publish(s, "later")
	if s := l.subscription("s%"); s.Messages != 1 || s.Limits.MaxMessages != 10 {
		t.Errorf("after the rule's removal, the subscription is %+v", s)
	}
}

// A stored message that the broker rejects stays stored, until max-deliveries says otherwise.
func TestG01BrokerRejectionDropsNothing(t *testing.T) {
	l := begin(t)
	attempts := map[string]int{}
	f := l.addFake("b%", func(f *fake) {
		f.outcome = func(id string) amqp.DeliveryState {
			switch attempts[id]++; {
			case id == "poison", id == "twice" && attempts[id] <= 2:
				return amqp.Rejected{}
			case id == "busy" && attempts[id] <= 3:
				return amqp.Rejected{Error: amqp.Errorf(amqp.ErrCondResourceLimitExceeded, "full")}
			}
			return amqp.Accepted{}
		}
	})
	l.publish(l.sender(l.via, "poison.%"), "poison", "twice", "busy", "plain")
	l.run(withRule("name: r%, broker: b%, mode: out, address: poison.%"))
	l.until("the queue is empty", func() bool { s := l.subscription("poison.%"); return s.Acknowledged+s.Dropped == 4 })
	l.equal("messages at the broker", sorted(f.ids()), []string{"busy", "plain", "twice"})
	l.equal("dead letters", l.consume(l.receiver(l.via, "queue.dead", 1), 1), []string{"poison"})
}

func TestBrokersShareAnAddress(t *testing.T) {
	l := begin(t)
	one, two := l.addFake("one%"), l.addFake("two%")
	l.run(withRule("name: one%, broker: one%, mode: waypoint, address: jobs%"),
		withRule("name: two%, broker: two%, mode: waypoint, address: jobs%"))
	x := l.startLoad(l.Nodes[1], "jobs%", "jobs%")
	l.until("both brokers get messages", func() bool { return len(one.ids()) > 50 && len(two.ids()) > 50 })
	one.stop()
	x.progress(100)
	one.start()
	x.finish()
}

func TestBridgeFailsOverToTheNextURL(t *testing.T) {
	l := begin(t)
	one, two := newFake(t), newFake(t)
	l.run(applying(fmt.Sprintf("brokers: [{name: b%%, urls: ['amqp://%s', %q, %q]}]", testenv.FreeAddress(t), one.url(), two.url())),
		withRule("name: r%, broker: b%, mode: out, address: queue.urls%"))
	l.await("r%", "out", func(b admin.Bridge) bool { return b.URL == one.url() })
	one.stop()
	l.publish(l.sender(l.via, "queue.urls%"), "m")
	l.until("the next URL has the message", func() bool { return len(two.ids()) > 0 })
}

// With a topic bridged both ways, each side gets every message once.
func TestG05TopicBridgedBothWaysDeliversEachMessageOnce(t *testing.T) {
	l := begin(t)
	f := l.addFake("b%", func(f *fake) { f.bindings = map[string][]string{"exchange": {"for-posthouse"}} })
	l.run("subscription create feed% topic.both%.#", "subscription create reader% topic.both%.x",
		withRule("name: out%, broker: b%, mode: out, subscription: feed%, broker-address: exchange"),
		withRule("name: in%, broker: b%, mode: in, address: topic.both%.x, broker-address: for-posthouse", "--yes"))
	l.publish(l.sender(l.via, "topic.both%.x"), "ours")
	f.put("for-posthouse", "theirs")
	l.until("all is settled", func() bool {
		return len(f.outcomesOf("ours")) > 0 && len(f.outcomesOf("theirs")) > 0 && l.subscription("feed%").Acknowledged >= 2
	})
	l.equal("messages sent to the broker", f.ids(), []string{"ours"})
	if n := l.subscription("reader%").Enqueued; n != 2 {
		t.Errorf("the topic got %d messages, want 2", n)
	}

	// The annotation of another message has no effect.
	reader := &goamqp.ReceiverOptions{Credit: 2, Properties: map[string]any{"posthouse:subscription": l.name("reader%")}}
	r, m := must(l.session(l.via).NewReceiver(l.ctx, l.name("topic.both%.x"), reader))(t), message("new", 1)
	for m.Annotations["x-opt-bridge-trace"] == nil {
		m.Annotations = must(r.Receive(l.ctx, nil))(t).Annotations
	}
	l.check(l.sender(l.via, "topic.both%.x").Send(l.ctx, m, nil))
	l.until("the broker has the new message", func() bool { return slices.Contains(f.ids(), "new") })
}

// A binding at the broker closes a loop that the rules do not show. The message passes once, and is not lost.
func TestHiddenLoopStops(t *testing.T) {
	l := begin(t)
	f := l.addFake("b%", func(f *fake) { f.bindings = map[string][]string{"exchange": {"back"}} })
	l.run(withRule("name: out%, broker: b%, mode: out, address: queue.loop%, broker-address: exchange"),
		withRule("name: in%, broker: b%, mode: in, address: queue.loop%, broker-address: back"))
	l.publish(l.sender(l.via, "queue.loop%"), "m")
	l.await("out%", "out", withError("has returned"))
	l.equal("consumed", l.consume(l.receiver(l.via, "queue.loop%", 1), 1), []string{"m"})
	l.equal("messages at the broker", f.ids(), []string{"m"})

	l.run(withBroker("self%", "amqp://"+disguise(t, l.Nodes[1].AMQP)),
		withRule("name: self%, broker: self%, mode: out, address: self%"),
		"subscription create echo% topic.self%", withRule("name: topic%, broker: self%, mode: in, address: topic.self%"),
		withRule("name: queue%, broker: self%, mode: in, address: queue.self%"))
	l.await("topic%", "in", inState("active"))
	s := l.sender(l.via, "topic.self%")
	l.until("the echo is discarded", func() bool { // the other node may not know yet that the rule subscribes
		l.publish(s, "m")
		return l.await("topic%", "in", inState("active")).Looped > 0
	})
	l.publish(l.sender(l.via, "queue.self%"), "m")
	l.await("queue%", "in", func(b admin.Bridge) bool { return b.State == "blocked" && b.Accepted == 8 && b.Looped == 1 })
	state, ok := l.send(l.sender(l.via, "self%"), "m").(*goamqp.StateRejected)
	if !ok || !strings.Contains(state.Error.Description, "has returned") {
		t.Errorf("with the cluster as its own broker: got %v, want a rejection", state)
	}
}

func TestInvalidRulesAreRefusedWithAReason(t *testing.T) {
	l := begin(t)
	l.addFake("b%")
	l.run("subscription create beside% lossy.% --max-messages 1000 --overflow drop-newest", "subscription create s% stored%.#",
		withRule("name: r%, broker: b%, mode: out, address: a%"),
		withRule("name: s%, broker: b%, mode: out, subscription: s%, broker-address: q"))
	for line, want := range map[string]string{
		withBroker("x%", "amqp://user:secret@host"):                                          "must not contain credentials",
		withRule("name: x%, broker: b%, mode: in, address: lossy.%"):                         "drop messages of " + l.name("lossy.%"),
		"broker rule disable none%":                                                          "not found",
		"subscription rm s%":                                                                 "feeds the broker rule",
		"delete broker b% --yes":                                                             "uses it",
		withRule("name: x%, broker: nobody, mode: in, address: x"):                           "not found",
		withRule("name: x%, broker: b%, mode: sideways, address: x"):                         "not one of out, in, waypoint",
		withRule("name: x%, broker: b%, mode: in, address: a%"):                              "would form a loop",
		withRule("name: x%, broker: b%, mode: waypoint, address: queue.x%"):                  "is a queue",
		withRule("name: x%, broker: b%, mode: waypoint, address: stored%.eu"):                "would get none",
		withRule("name: x%, broker: b%, mode: out, address: topic.x%"):                       "makes it a topic",
		withRule("name: x%, broker: b%, mode: out, subscription: none%"):                     "subscription create",
		withRule("name: x%, broker: b%, mode: out, subscription: s%, address: x"):            "is not the address of",
		withRule("name: x%, broker: b%, mode: in, subscription: s%, address: x"):             "only a rule with the mode out",
		applying("broker-rules: [{name: x%, broker: b%, mode: in, address: x}, {name: x%}]"): "is also on line",
		withRule("name: x%, broker: b%, mode: out, subscription: s%, broker-address: z"):     "only a shared subscription",
	} {
		l.refused(line, want)
	}
	l.run(withRule("name: lossy%, broker: b%, mode: in, address: lossy.%", "--yes"))
	if strings.Contains(l.via.Log(), "user:secret") {
		t.Error("the audit log has the password from a URL")
	}
	if _, err := l.session(l.via).NewSender(l.ctx, l.name("$waypoint/a%"), nil); err == nil {
		t.Error("a client has attached to the internal half of a waypoint address")
	}
}

// A rule survives the death of its node, a new policy and a restart, and a direct one works without a quorum.
func TestG08RuleMovesToAnotherNode(t *testing.T) {
	t.Parallel()
	l := newLab(t, cluster.Start(t, cluster.Options{Config: policy, ShortTimeouts: true}))
	l.run("cluster rebalance")
	l.WaitBalanced(timeout)
	l.addFake("b")
	l.run(withRule("name: r, broker: b, mode: waypoint, address: jobs"))
	file := filepath.Join(t.TempDir(), "policy.yaml")
	l.check(os.WriteFile(file, []byte(policy+"  - {pattern: jobs, type: queue}\n"), 0o600))
	l.run("apply --yes -f "+file, withRule("name: stored, broker: b, mode: out, address: queue.stored"))
	l.check(os.WriteFile(file, []byte("policies: []\n"), 0o600))
	l.refused("apply --yes -f "+file, "must remain a queue")
	first := l.Named(l.await("r", "out", inState("active")).Node)
	l.via = l.Others(first)[0]
	x := l.startLoad(l.via, "jobs", "jobs")
	x.progress(100)

	first.Kill()
	killed := time.Now()
	l.await("r", "out", func(b admin.Bridge) bool { return b.Accepted > 0 && b.Node != first.Name })
	t.Logf("another node forwards after %v", time.Since(killed))
	x.progress(100)

	l.Others(first, l.via)[0].Kill()
	x.progress(100)
	x.finish()

	l.via.Kill()
	l.via.Start()
	l.await("r", "out", inState("active"))
	l.publish(l.sender(l.via, "jobs"), "after a restart without a quorum")
}
