package router

import (
	"context"
	"fmt"
	"net"
	"testing"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/wire"
	"github.com/posthouse/posthouse/router/store"
)

// A resumingReceiver attaches with an unsettled map and reports each delivery on a channel.
type resumingReceiver struct {
	endpoint.BaseHandler
	attach     amqp.Attach
	credit     uint32
	attached   chan *amqp.Attach
	deliveries chan string
}

func (x *resumingReceiver) Opened(c *endpoint.Conn, _ *amqp.Open) {
	if s, err := c.Begin(); err == nil {
		_, _ = s.NewReceiver(x.attach, x.credit, nil)
	}
}
func (x *resumingReceiver) Attached(l endpoint.Link) { x.attached <- l.Remote() }
func (x *resumingReceiver) Delivered(r *endpoint.Receiver, d *endpoint.Delivery) {
	h, _ := wire.ParseDeliveryTag(d.Tag)
	x.deliveries <- fmt.Sprintf("new %d", h.Seq)
	r.Settle(d.Ref, amqp.Accepted{}, nil)
}
func (x *resumingReceiver) Resumed(r *endpoint.Receiver, d *endpoint.Delivery) {
	h, _ := wire.ParseDeliveryTag(d.Tag)
	x.deliveries <- fmt.Sprintf("resumed %d aborted %v", h.Seq, d.Aborted)
	r.Settle(d.Ref, amqp.Accepted{}, nil)
}

func startResumingReceiver(t *testing.T, r *Router, a amqp.Attach, credit uint32) *resumingReceiver {
	t.Helper()
	socket, err := net.Dial("tcp", r.cfg.Clients.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	x := &resumingReceiver{attach: a, credit: credit, attached: make(chan *amqp.Attach, 1), deliveries: make(chan string, 100)}
	ctx, cancel := context.WithCancel(context.Background())
	ended := make(chan struct{})
	go func() {
		defer close(ended)
		_ = endpoint.Client(socket, endpoint.Config{ContainerID: "reader"}, x).Run(ctx)
	}()
	t.Cleanup(func() { cancel(); <-ended })
	return x
}

// On link resumption (AMQP 1.0 §2.6.13) the store gets the client's outcomes. Undecided deliveries resume with their
// old
// tags, or are aborted if the store has dropped them.
func TestDurableSubscriberResumes(t *testing.T) {
	requests := make(chan store.SubscribeRequest, 1)
	consumers := make(chan store.Consumer, 1)
	hold := &fakeSubscription{}
	st := &fakeStore{subscribe: func(r store.SubscribeRequest, c store.Consumer) store.Subscription {
		requests <- r
		consumers <- c
		return hold
	}}
	r := start(t, withStore(st))[0]
	tag := func(seq uint64) []byte { return wire.AppendDeliveryTag(nil, store.Handle{Shard: 1, Seq: seq}, seq) }
	x := startResumingReceiver(t, r, amqp.Attach{
		Name: "l", Source: &amqp.Source{Address: "a", Durable: amqp.DurabilityUnsettledState, ExpiryPolicy: amqp.ExpireNever},
		Target: &amqp.Target{},
		Unsettled: []amqp.UnsettledDelivery{{Tag: tag(1), State: amqp.Accepted{}}, {Tag: tag(2)}, {Tag: tag(3),
			State: amqp.Received{SectionNumber: 1}}, {Tag: tag(4)}, {Tag: tag(5)}, {Tag: []byte("foreign")}, {Tag: tag(9)}},
	}, 20)
	const unsettled = "[{{1 0 1 0} {}} {{1 0 2 0} <nil>} {{1 0 4 0} <nil>} {{1 0 5 0} <nil>} {{1 0 9 0} <nil>}]"
	if got := fmt.Sprint(waitFor(t, requests, "the subscribe request").Unsettled); got != unsettled {
		t.Errorf("unexpected unsettled map in the request: %s", got)
	}
	c := waitFor(t, consumers, "the consumer")
	c.Attached(store.SubscriptionInfo{Source: *x.attach.Source,
		Undecided: []store.Handle{{Shard: 1, Seq: 2, Count: 0}, {Shard: 1, Seq: 4, Count: 0}, {Shard: 1, Seq: 5, Count: 0}}})
	response := waitFor(t, x.attached, "the attach response")
	if u := response.Unsettled; len(u) != 3 || string(u[0].Tag) != string(tag(2)) || u[0].State != nil || response.IncompleteUnsettled {
		t.Errorf("unexpected unsettled map in the response: %v", u)
	}
	payload := (&amqp.Message{Data: [][]byte{[]byte("x")}}).Append(nil)
	for _, h := range []store.Handle{{Shard: 1, Seq: 7, Count: 1}, {Shard: 1, Seq: 2, Count: 3}, {Shard: 1, Seq: 3, Count: 0},
		{Shard: 1, Seq: 5, Count: 0}, {Shard: 1, Seq: 6, Count: 0}, {Shard: 1, Seq: 2, Count: 3}} {
		c.Deliver(store.Delivery{Handle: h, Payload: payload, Redelivered: true})
	}
	for _, want := range []string{"new 7", "resumed 2 aborted false", "new 3", "resumed 4 aborted true",
		"resumed 5 aborted false", "new 6", "new 2"} {
		if got := waitFor(t, x.deliveries, want); got != want {
			t.Errorf("got %q, want %q", got, want)
		}
	}
}
