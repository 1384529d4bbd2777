//go:build external

package interop

import (
	"testing"

	"github.com/posthouse/posthouse/waypoint/admin"
)

// wantRedelivered waits for message i and checks that it is a redelivery with the given delivery-count.
func (p *peer) wantRedelivered(link string, i int, count uint32) {
	p.t.Helper()
	m := p.messages(link, 1)[0]
	if m.ID != id(i) || m.Count != count || m.First {
		p.t.Errorf("%s: got %s (delivery-count %d, first-acquirer %v), want %s (%d, false)", p.name, m.ID, m.Count, m.First, id(i), count)
	}
}

// TestOutcomeDecidesWhetherAMessageIsRedelivered checks the effect of each outcome (section 3.4) on the message and on the header of its next delivery.
func TestOutcomeDecidesWhetherAMessageIsRedelivered(t *testing.T) {
	a, b, c := sharedNodes(t)
	forEachLibrary(t, func(t *testing.T, l library) {
		container, address := unique("outcomes"), unique("outcomes.topic")
		failed := uint32(1)
		if l.name == "cpp" {
			failed = 0 // Proton C++ sends modified without delivery-failed, which is not counted (section 3.4.5)
		}
		p := l.start(t, container)
		p.connect("pub", b)
		p.sender("pub", "to", address)
		p.connect("1", a)
		p.receiver("1", "sub", address, "durable=1", "manual=1", "credit=20")
		p.publish("to", 1, 5)
		p.wantNew("sub", 1, 5)

		p.settle("sub", id(1), "accepted")
		p.settle("sub", id(2), "released")
		p.wantRedelivered("sub", 2, 0) // same link, not counted as a failure
		p.settle("sub", id(3), "modified")
		p.wantRedelivered("sub", 3, failed)
		p.settle("sub", id(3), "modified")
		p.wantRedelivered("sub", 3, 2*failed)
		p.settle("sub", id(3), "released")
		p.wantRedelivered("sub", 3, 2*failed)
		p.settle("sub", id(4), "rejected") // not redelivered
		p.settle("sub", id(5), "accepted")
		p.settle("sub", id(3), "accepted")
		p.settle("sub", id(2), "accepted")
		waitSubscription(t, c, container, "sub", "4 acknowledged, 1 rejected", func(s admin.Subscription) bool {
			return s.Messages == 0 && s.Acknowledged == 4 && s.Dropped == 1 && s.Causes["rejected"] == 1
		})

		p.publish("to", 6, 8)
		got := p.messages("sub", 3)
		for i, m := range got {
			if m.ID != id(6+i) || !m.First || m.Count != 0 {
				t.Errorf("got %s (delivery-count %d, first-acquirer %v), want %s, new", m.ID, m.Count, m.First, id(6+i))
			}
		}
		for _, m := range got {
			p.settle("sub", m.ID, "accepted")
		}
		waitSubscription(t, c, container, "sub",
			"7 acknowledged", func(s admin.Subscription) bool { return s.Messages == 0 && s.Acknowledged == 7 })
		p.close("sub")
		p.disconnect("1")
		p.disconnect("pub")
		p.finish()
	})
}

// TestUndeliverableHereSkipsOnlyThatLink checks that a message marked undeliverable-here is redelivered to the next link but not to the
// same one.
func TestUndeliverableHereSkipsOnlyThatLink(t *testing.T) {
	a, b, c := sharedNodes(t)
	forEachLibrary(t, func(t *testing.T, l library) {
		container, address := unique("undeliverable"), unique("undeliverable.topic")
		p := l.start(t, container)
		p.connect("pub", b)
		p.sender("pub", "to", address)
		p.connect("1", a)
		p.receiver("1", "sub", address, "durable=1", "manual=1", "credit=20")
		p.publish("to", 1, 2)
		p.wantNew("sub", 1, 2)
		p.settle("sub", id(1), "undeliverable")
		p.settle("sub", id(2), "accepted")
		waitSubscription(t, c, container, "sub", "1 acknowledged, 1 waiting",
			func(s admin.Subscription) bool { return s.Messages == 1 && s.Acknowledged == 1 && s.InFlight == 0 })
		p.publish("to", 3, 3)
		p.wantNew("sub", 3, 3)
		p.settle("sub", id(3), "accepted")
		p.detach("sub")

		p.connect("2", c)
		p.receiver("2", "sub", address, "durable=1", "manual=1", "credit=20")
		p.wantRedelivered("sub", 1, 1)
		p.settle("sub", id(1), "accepted")
		waitSubscription(t, c, container, "sub", "3 acknowledged", allAcked(3))
		p.disconnect("1")
		p.disconnect("2")
		p.disconnect("pub")
		p.finish()
	}, "cpp") // Proton C++ cannot set undeliverable-here
}

// TestUnsettledRedeliveredAfterDetach checks that unsettled messages, and only those, are redelivered on the next link
// at any node. They come before newer messages and are marked as redelivered.
func TestUnsettledRedeliveredAfterDetach(t *testing.T) {
	a, b, c := sharedNodes(t)
	forEachLibrary(t, func(t *testing.T, l library) {
		container, address := unique("unsettled"), unique("unsettled.topic")
		p := l.start(t, container)
		p.connect("pub", b)
		p.sender("pub", "to", address)
		p.connect("1", a)
		p.receiver("1", "sub", address, "durable=1", "manual=1", "credit=20")
		p.publish("to", 1, 5)
		p.wantNew("sub", 1, 5)
		p.settle("sub", id(1), "accepted")
		p.settle("sub", id(3), "accepted")
		p.detach("sub")
		p.publish("to", 6, 6)

		p.connect("2", c)
		p.receiver("2", "sub", address, "durable=1", "manual=1", "credit=20")
		for _, i := range []int{2, 4, 5} {
			p.wantRedelivered("sub", i, 1)
		}
		p.wantNew("sub", 6, 6)
		p.settle("sub", id(2), "accepted")
		if l.name == "go-amqp" {
			p.detach("sub") // Conn.Close does not wait for the server, so the next attach could overtake the outcome
		}
		p.disconnect("2")

		p.receiver("1", "sub", address, "durable=1", "manual=1", "credit=20")
		for _, x := range [][2]int{{4, 2}, {5, 2}, {6, 1}} {
			i, count := x[0], uint32(x[1])
			p.wantRedelivered("sub", i, count)
			p.settle("sub", id(i), "accepted")
		}
		waitSubscription(t, b, container, "sub", "6 acknowledged", allAcked(6))
		p.close("sub")
		p.disconnect("1")
		p.disconnect("pub")
		p.finish()
	})
}
