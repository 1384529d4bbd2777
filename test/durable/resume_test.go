package durable

import (
	"bytes"
	"testing"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/test/actor"
)

// A subscriber resumes at another node with its unsettled map (AMQP 2.6.13). Its outcomes apply, a delivery without one
// resumes under its tag, and the others are redelivered.
func TestG04SubscriberComesBackWithItsUnsettledMap(t *testing.T) {
	t.Parallel()
	s := begin(t)
	nodes := s.Cluster.Nodes
	orders, container := s.Name("orders"), s.Name("client")
	name := container + "/billing"
	failed := amqp.Modified{DeliveryFailed: true}

	c := dialRaw(t, nodes[0], container)
	c.durable("billing", orders, 10, func(src *amqp.Source) { src.DefaultOutcome = failed })
	c.wantAttached()
	s.Publish("shop", nodes[1], orders, actor.Load{Count: 6}).Wait()
	had := c.take("shop/0", "shop/1", "shop/2", "shop/3", "shop/4", "shop/5")
	c.socket.Close()
	// Taking over a link that is still attached would raise the delivery-count as well.
	s.Eventually(func() bool { return s.MustShow(nodes[2], name).InFlight == 0 }, func() string { return "deliveries are still in flight" })

	c = dialRaw(t, nodes[2], container)
	l := c.attach(amqp.Attach{
		Name: "billing", Source: &amqp.Source{Address: orders, Durable: amqp.DurabilityUnsettledState, ExpiryPolicy: amqp.ExpireNever}, Target: &amqp.Target{},
		Unsettled: []amqp.UnsettledDelivery{{Tag: had[0].tag, State: amqp.Accepted{}}, {Tag: had[1].tag, State: amqp.Accepted{}},
			{Tag: had[2].tag, State: amqp.Rejected{}}, {Tag: had[3].tag}, {Tag: had[4].tag, State: failed}},
	}, 10)
	if u := c.wantAttached().Unsettled; len(u) != 1 || !bytes.Equal(u[0].Tag, had[3].tag) || u[0].State != nil {
		t.Errorf("the node's map is %v", u)
	}
	for _, m := range c.take("shop/4", "shop/5") {
		if m.Header.FirstAcquirer || m.Header.DeliveryCount > 1 {
			t.Errorf("%v comes again with %+v", m.Properties.MessageID, *m.Header)
		}
		l.Settle(m.ref, amqp.Accepted{}, nil)
	}
	if tag := within(t, c.resumed, "resumed delivery"); !bytes.Equal(tag, had[3].tag) {
		t.Errorf("resumed %x, want %x", tag, had[3].tag)
	}
	c.detach(l, false, nil)
	wantCounts(t, s.MustShow(nodes[1], name), 6, 5, 1, 0, map[string]uint64{"rejected": 1})
}
