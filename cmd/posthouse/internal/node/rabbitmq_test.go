package node

import (
	"net/url"
	"reflect"
	"strings"
	"testing"

	goamqp "github.com/Azure/go-amqp"
)

// connectAsRabbitMQ connects like one of RabbitMQ's clients, without a login.
func connectAsRabbitMQ(t *testing.T, n *testNode) amqpClient {
	t.Helper()
	c := connect(t, n)
	conn, err := goamqp.Dial(c.ctx, "amqp://"+n.clientListener.Addr().String(), &goamqp.ConnOptions{HostName: "vhost:/"})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { conn.Close() })
	c.conn = conn
	return c.newSession()
}

// startWithEdge starts a member with the arguments, and an edge router that is connected to it.
func startWithEdge(t *testing.T, args ...string) (member *testNode, nodes map[string]*testNode) {
	t.Helper()
	member = start(t, append(args, "--listeners", "address=127.0.0.1:0,role=edge")...)
	edge := start(t, "--node", "edge", "--waypoint=false", "--connectors", "role=edge,address="+member.edgeListeners[0].Addr().String())
	return member, map[string]*testNode{"member": member, "edge": edge}
}

func (c amqpClient) next(r *goamqp.Receiver) *goamqp.Message {
	c.t.Helper()
	m, err := r.Receive(c.ctx, nil)
	if err != nil {
		c.t.Fatal(err)
	}
	return m
}

func TestRabbitMQsClientsGetTheExchangeAndTheRoutingKey(t *testing.T) {
	t.Parallel()
	member, nodes := startWithEdge(t)
	m := newManager(connect(t, member))
	for name, n := range nodes {
		c := connectAsRabbitMQ(t, n)
		// check sends a message to an address, and checks its first delivery and a redelivery.
		check := func(r *goamqp.Receiver, address string, sent *goamqp.Message, exchange, key string) {
			t.Helper()
			m.send(m.sender(address), sent)
			for _, settle := range []func(*goamqp.Message) error{
				func(got *goamqp.Message) error { return r.ReleaseMessage(c.ctx, got) },
				func(got *goamqp.Message) error { return r.AcceptMessage(c.ctx, got) },
			} {
				got := c.next(r)
				if got.Annotations["x-exchange"] != exchange || got.Annotations["x-routing-key"] != key {
					t.Errorf("%s, from %s: got %v, want the exchange %q and the key %q", name, address, got.Annotations, exchange, key)
				}
				if string(got.GetData()) != string(sent.GetData()) {
					t.Errorf("%s, from %s: the body has changed", name, address)
				}
				if err := settle(got); err != nil {
					t.Fatal(err)
				}
			}
		}
		small := goamqp.NewMessage([]byte("small"))
		large := goamqp.NewMessage([]byte(strings.Repeat("large", 500_000)))
		annotated := goamqp.NewMessage([]byte("annotated"))
		annotated.Annotations = goamqp.Annotations{"x-exchange": "earlier", "x-routing-key": "earlier.key"}

		const oddKey = "a/b,*#$2F"
		exchange, queue := "logs$"+name, "bound-"+name
		path := "/exchanges/" + exchange
		m.declareExchange(exchange, "direct")
		m.bindNew(exchange, queue, oddKey)
		bound := c.receiver("/queues/" + queue)
		check(bound, path+"/"+url.PathEscape(oddKey), small, exchange, oddKey)
		check(bound, path+"/"+url.PathEscape(oddKey), large, exchange, oddKey)
		m.want("POST /bindings", binding(exchange, queue, ""), "204", "")
		check(bound, path, annotated, exchange, "")

		queue = "plain," + name
		m.want("PUT /queues/"+queue, plainQueue, "201", "")
		plain := c.receiver("/queues/" + queue)
		check(plain, "/queues/"+queue, small, "", queue)
		check(plain, "/queues/"+queue, annotated, "earlier", "earlier.key")
	}

	m.bindNew("amq.fanout", "other", "")
	m.route("amq.fanout", "key", true)
	if got := m.next(m.receiver("/queues/other")).Annotations; got["x-routing-key"] != nil {
		t.Errorf("a client that is not RabbitMQ's got %v", got)
	}
}

func TestOnlyRabbitMQsClientsDiscardWithUndeliverableHere(t *testing.T) {
	t.Parallel()
	member, nodes := startWithEdge(t,
		"--policies", "pattern=dead,type=queue", "--policies", "pattern=jobs,type=queue,dead-letter-address=dead")
	other := connect(t, member)
	dead := other.receiver("/queues/dead")
	discard := func(c amqpClient, reason string) {
		t.Helper()
		r := c.receiver("/queues/jobs")
		annotations := goamqp.Annotations{"x-reason": reason, "x-opt-posthouse-copy-of": "forged"}
		options := &goamqp.ModifyMessageOptions{DeliveryFailed: true, UndeliverableHere: true, Annotations: annotations}
		if err := r.ModifyMessage(c.ctx, c.next(r), options); err != nil {
			t.Fatal(err)
		}
		if err := r.Close(c.ctx); err != nil {
			t.Fatal(err)
		}
	}
	for name, n := range nodes {
		other.send(other.sender("/queues/jobs"), message("job"))
		discard(other, "the message stays for another link")
		discard(connectAsRabbitMQ(t, n), name)
		letter := other.next(dead)
		if got := letter.Annotations; got["x-reason"] != name || got["x-opt-posthouse-copy-of"] != nil {
			t.Errorf("%s: the dead letter has %v, want the consumer's reason and no forged annotation", name, got)
		}
		if err := dead.AcceptMessage(other.ctx, letter); err != nil {
			t.Fatal(err)
		}
	}
}

func TestArgumentsForRabbitMQsStorageAndPlacementAreIgnored(t *testing.T) {
	t.Parallel()
	arguments := map[string]any{
		"x-queue-version": 2, "x-queue-mode": "lazy", "x-max-in-memory-length": 0, "x-max-in-memory-bytes": 0,
		"x-queue-leader-locator": "balanced", "x-queue-master-locator": "min-masters",
		"x-quorum-initial-group-size": 3, "x-quorum-target-group-size": 5,
	}
	m := newManager(connect(t, start(t)))
	m.want("PUT /queues/tuned", map[string]any{"arguments": arguments}, "201", "")
	m.want("PUT /queues/tuned", plainQueue, "200", "")
}

// RabbitMQ's Go client retries a reply that is not accepted, and serves no other request meanwhile.
func TestG15ReplyToARequesterThatIsGoneIsAccepted(t *testing.T) {
	t.Parallel()
	member, nodes := startWithEdge(t)
	requester := connectAsRabbitMQ(t, member)
	options := &goamqp.ReceiverOptions{DynamicAddress: true, SourceCapabilities: []string{"rabbitmq:volatile-queue"}}
	replies, err := requester.NewReceiver(requester.ctx, "", options)
	if err != nil {
		t.Fatal(err)
	}
	if err := replies.Close(requester.ctx); err != nil {
		t.Fatal(err)
	}
	outcome := func(responder amqpClient, address string) goamqp.DeliveryState {
		reply := message("reply")
		reply.Properties = &goamqp.MessageProperties{To: &address}
		receipt, err := responder.sender("").SendWithReceipt(responder.ctx, reply, nil)
		if err != nil {
			t.Fatal(err)
		}
		state, err := receipt.Wait(responder.ctx)
		if err != nil {
			t.Fatal(err)
		}
		return state
	}
	for name, n := range nodes {
		for _, address := range []string{replies.Address(), "/queues/_temp%2Fdead-node%2F1"} {
			if got := outcome(connectAsRabbitMQ(t, n), address); !reflect.DeepEqual(got, &goamqp.StateAccepted{}) {
				t.Errorf("at the %s, a reply to %s has the outcome %#v, want accepted", name, address, got)
			}
			if got := outcome(connect(t, n), address); !reflect.DeepEqual(got, &goamqp.StateReleased{}) {
				t.Errorf("at the %s, another client's reply to %s has the outcome %#v, want released", name, address, got)
			}
		}
	}
}
