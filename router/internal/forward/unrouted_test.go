package forward_test

import (
	"strings"
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/endpoint/endpointtest"
	. "github.com/posthouse/posthouse/router/internal/routertest"
)

// startWithoutTopics starts two interior routers and an edge of the first, under a policy that declares no topics.
func startWithoutTopics(t *testing.T) map[string]*Router {
	withStore := func() *FakeStore { return &FakeStore{WhenUnrouted: store.UnroutedRejectDurable} }
	routers := Start(t, WithStore(withStore()), WithStore(withStore()))
	return map[string]*Router{"a": routers[0], "b": routers[1], "edge": StartEdge(t, "edge", nil, routers[0])}
}

func durableTo(address string) *amqp.Message {
	return &amqp.Message{Header: &amqp.Header{Durable: true}, Properties: &amqp.Properties{To: address}, Value: "job"}
}

func wantUnrouted(t *testing.T, what string, state amqp.DeliveryState) {
	t.Helper()
	rejection, _ := state.(amqp.Rejected)
	if e := rejection.Error; e == nil || e.Condition != amqp.ErrCondNotFound || !strings.Contains(e.Description, "topic://") {
		t.Errorf("%s: got %#v, want a rejection with the remedy", what, state)
	}
}

func wantStateAccepted(t *testing.T, what string, state amqp.DeliveryState) {
	t.Helper()
	if state != (amqp.Accepted{}) {
		t.Errorf("%s: got %v, want accepted", what, state)
	}
}

func TestG19DurableMessageForNoOneIsRejected(t *testing.T) {
	for _, node := range []string{"a", "edge"} {
		SimulateSubtest(t, node, func(t *testing.T) {
			c := DialClient(t, startWithoutTopics(t)[node])
			fixed, anonymous := RawSender(t, c, "jbos", amqp.SenderMixed), RawSender(t, c, "", amqp.SenderMixed)
			job := durableTo("jbos").Append(nil)
			wantUnrouted(t, "on a link to the address", OutcomeOf(t, fixed, job))
			wantUnrouted(t, "on an anonymous link", OutcomeOf(t, anonymous, job))
			large := durableTo("jbos")
			large.Value = strings.Repeat("x", 2<<20)
			wantUnrouted(t, "a large message", OutcomeOf(t, fixed, large.Append(nil)))

			// The rejection of a presettled message would end the anonymous link.
			if _, err := anonymous.Send(Background(t), &endpoint.Outgoing{Tail: job, Settled: true}); err != nil {
				t.Fatal(err)
			}
			wantStateAccepted(t, "not durable", OutcomeOf(t, fixed, (&amqp.Message{Value: "news"}).Append(nil)))
			wantStateAccepted(t, "with a prefix", OutcomeOf(t, anonymous, durableTo("topic://jbos").Append(nil)))
			jms := durableTo("jbos")
			jms.MessageAnnotations = amqp.Map{{Key: amqp.Symbol("x-opt-jms-dest"), Value: int8(1)}}
			wantStateAccepted(t, "with the JMS annotation", OutcomeOf(t, anonymous, jms.Append(nil)))
			topic, err := c.Sender(Background(t), "jbos", "topic")
			if err != nil {
				t.Fatal(err)
			}
			wantStateAccepted(t, "with the capability", OutcomeOf(t, topic, job))
		})
	}
}

func TestG19AddressIsATopicForTenMinutesAfterItsLastSubscriber(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		routers := startWithoutTopics(t)
		subscribers := []struct{ node, source, address string }{
			{"a", "near", "near"}, {"b", "far", "far"}, {"edge", "remote", "remote"}, {"b", "news.*", "news.eu"},
		}
		publishAll := func(check func(*testing.T, string, amqp.DeliveryState), when string) {
			for node, r := range routers {
				out := RawSender(t, DialClient(t, r), "", amqp.SenderMixed)
				for _, s := range subscribers {
					check(t, when+", to "+s.address+" at "+node, OutcomeOf(t, out, durableTo(s.address).Append(nil)))
				}
			}
		}
		var clients []*endpointtest.Client
		for _, s := range subscribers {
			c := DialClient(t, routers[s.node])
			attach := endpointtest.WithSelector(amqp.Attach{Source: &amqp.Source{Address: s.source}}, "color = 'red'")
			if _, err := c.Receiver(Background(t), attach, 1); err != nil {
				t.Fatal(err)
			}
			clients = append(clients, c)
		}
		time.Sleep(time.Second)
		publishAll(wantStateAccepted, "with a selector that does not match")

		for _, c := range clients {
			c.Abort()
		}
		time.Sleep(10*time.Minute - time.Second)
		publishAll(wantStateAccepted, "within ten minutes")
		time.Sleep(5 * time.Second)
		publishAll(wantUnrouted, "after ten minutes")
	})
}

func TestG19UnmatchedSelectorOfASubscriptionIsNoRejection(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		st := &FakeStore{WhenUnrouted: store.UnroutedRejectDurable, Admission: store.Admission{Kind: store.Durable}}
		st.OnPublish = func(p store.Publish) { p.Receipt.Done(store.Result{Kind: store.Unmatched}) }
		interior := Start(t, WithStore(st))[0]
		for _, r := range []*Router{interior, StartEdge(t, "edge", nil, interior)} {
			out := RawSender(t, DialClient(t, r), "orders", amqp.SenderMixed)
			wantStateAccepted(t, r.Config.Node, OutcomeOf(t, out, durableTo("orders").Append(nil)))
		}
	})
}

func TestG19TransactionWithAMessageForNoOneIsRolledBack(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		c := DialClient(t, startWithoutTopics(t)["a"])
		out := RawSender(t, c, "", amqp.SenderMixed)
		if err := c.AttachCoordinator(Background(t)); err != nil {
			t.Fatal(err)
		}
		commit := func(address string) error {
			open, err := c.Declare(Background(t))
			if err == nil {
				err = open.Send(Background(t), out, durableTo(address))
			}
			if err != nil {
				t.Fatal(err)
			}
			return open.Commit(Background(t))
		}
		if err := commit("jbos"); !endpointtest.RolledBack(err) || !strings.Contains(err.Error(), "check the spelling") {
			t.Errorf("got %v, want a rollback with the remedy", err)
		}
		if err := commit("topic://jbos"); err != nil {
			t.Errorf("to a topic: %v", err)
		}
	})
}
