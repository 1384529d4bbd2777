package endpoint

import (
	"fmt"
	"testing"
	"time"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router/amqp"
)

// Conn.Links reports each link's counters and when it ran out of credit.
func TestLinksReportTheirCountersAndWhenCreditRanOut(t *testing.T) {
	h := &recorder{}
	var sender *Sender
	h.onAttached = func(l Link) {
		switch l := l.(type) {
		case *Sender:
			sender = l
			l.SetData("subscriber")
			l.Accept(l.AttachResponse())
		case *Receiver:
			if l.Name() != "slow" {
				l.SetData("publisher")
				l.Accept(l.AttachResponse(), 2)
			}
		}
	}
	runScript(t, testConfig(), false, h, func(peer *testPeer) {
		peer.helloSession()
		began := time.Now()
		peer.write(0, &amqp.Attach{Name: "in", Handle: 0, Role: amqp.RoleReceiver, Source: &amqp.Source{Address: "orders"}})
		peer.write(0, &amqp.Attach{Name: "out", Handle: 1, Role: amqp.RoleSender,
			Target: &amqp.Target{Address: "orders"}, InitialDeliveryCount: amqp.Some(uint32(0))})
		peer.write(0, &amqp.Attach{Name: "slow", Handle: 2, Role: amqp.RoleSender,
			Target: &amqp.Target{Address: "later"}, InitialDeliveryCount: amqp.Some(uint32(0))})
		peer.skip()
		peer.write(0, &amqp.Flow{NextIncomingID: amqp.Some(uint32(0)), IncomingWindow: 1000,
			OutgoingWindow: 1000, Handle: amqp.Some(uint32(0)), DeliveryCount: amqp.Some(uint32(0)), LinkCredit: amqp.Some(uint32(3))})
		peer.skip()
		time.Sleep(time.Second)
		for range 3 {
			if _, err := sender.Send(&Outgoing{Tail: []byte("x")}, nil); err != nil {
				t.Fatal(err)
			}
		}
		peer.skip()
		noCredit := time.Now()
		time.Sleep(time.Second)
		for id := range uint32(2) {
			peer.write(0, &amqp.Transfer{Handle: 1, DeliveryID: amqp.Some(id), DeliveryTag: []byte{byte(id)}}, 'x')
		}
		peer.skip()
		spent := time.Now()
		time.Sleep(time.Second)

		infos, _, more := peer.c.Links(LinkPosition{})
		if len(infos) != 3 || more {
			t.Fatalf("%d links, more %v", len(infos), more)
		}
		in, out, slow := infos[0], infos[1], infos[2]
		if in.Name != "in" || in.Role != amqp.RoleSender || in.Data != "subscriber" ||
			in.Source.Address != "orders" || in.Credit != 0 || in.Deliveries != 3 || in.Unsettled != 3 ||
			!in.NoCreditSince.Equal(noCredit) || !in.Since.Equal(began) || in.Window != 997 {
			t.Errorf("subscriber: %+v", in)
		}
		if out.Name != "out" || out.Data != "publisher" || out.Target.Address != "orders" ||
			out.Credit != 0 || out.Deliveries != 2 || out.Unsettled != 2 || !out.NoCreditSince.Equal(spent) {
			t.Errorf("publisher: %+v", out)
		}
		if !slow.Pending || slow.Data != nil || slow.Target.Address != "later" || !slow.NoCreditSince.Equal(began) {
			t.Errorf("pending link: %+v", slow)
		}
		peer.write(0, &amqp.Flow{NextIncomingID: amqp.Some(uint32(3)), IncomingWindow: 1000,
			OutgoingWindow: 1000, Handle: amqp.Some(uint32(0)), DeliveryCount: amqp.Some(uint32(3)), LinkCredit: amqp.Some(uint32(5))})
		peer.write(0, &amqp.Disposition{Role: amqp.RoleReceiver, First: 0, Last: 1, Settled: true, State: amqp.Accepted{}})
		peer.write(0, &amqp.Detach{Handle: 1, Closed: true})
		peer.skip()
		infos, _, _ = peer.c.Links(LinkPosition{})
		if len(infos) != 2 || infos[0].Credit != 5 || !infos[0].NoCreditSince.IsZero() || infos[0].Unsettled != 1 {
			t.Errorf("with credit: %+v", infos)
		}
	})
}

// connBroker is a broker that exposes its connection.
type connBroker struct {
	*broker
	conn chan *Conn
}

func (s *connBroker) Opened(c *Conn, remote *amqp.Open) { s.conn <- c }

// Conn.Links returns many links in pages.
func TestManyLinksAreListedInPages(t *testing.T) {
	seen := &connBroker{broker: newBroker(), conn: make(chan *Conn, 1)}
	s := dialGo(t, serve(t, testConfig(), func() Handler { return seen }), nil)
	const links = maxLinksPerPage + 10
	for i := range links {
		newGoSender(t, s, &goamqp.SenderOptions{Name: fmt.Sprint("link ", i)})
	}
	c := <-seen.conn
	names := map[string]bool{}
	parts := 0
	for from, more := (LinkPosition{}), true; more; parts++ {
		var infos []LinkInfo
		infos, from, more = c.Links(from)
		for _, i := range infos {
			names[i.Name] = true
		}
	}
	if len(names) != links || parts != 2 {
		t.Errorf("got %d links in %d pages, want %d in 2", len(names), parts, links)
	}
}
