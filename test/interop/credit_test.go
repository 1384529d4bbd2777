//go:build external

package interop

import (
	"testing"

	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// drain drains link and waits for the drain to complete.
func (p *peer) drain(link string) {
	p.t.Helper()
	p.do("drain", "link="+link)
	if e := p.awaitLink("drained", link); e.Credit != 0 {
		p.t.Errorf("%s: credit after drain = %d, want 0", p.name, e.Credit)
	}
}

// TestDrainDeliversWhatIsAvailableAndUsesUpCredit checks that a drain delivers the available messages up to the credit and consumes the remaining credit
// (section 2.6.7).
func TestDrainDeliversWhatIsAvailableAndUsesUpCredit(t *testing.T) {
	a, b, c := sharedNodes(t)
	forEachLibrary(t, func(t *testing.T, l library) {
		t.Run("durable", func(t *testing.T) {
			container, address := unique("drain"), unique("drain.topic")
			p := l.start(t, container)
			drainAfter := func(from, last int) {
				if l.name != "go-amqp" {
					p.drain("sub")
					p.wantNew("sub", from, last)
					return
				}
				p.wantNew("sub", from, last) // go-amqp drains with a credit of 0, which revokes the credit it issued
				p.drain("sub")
			}
			p.connect("pub", b)
			p.sender("pub", "to", address)
			p.connect("1", a)
			p.receiver("1", "sub", address, "durable=1", "credit=0")
			p.credit("sub", 3)
			p.drain("sub") // no messages
			p.publish("to", 1, 3)
			p.credit("sub", 2)
			p.wantNew("sub", 1, 2)
			p.credit("sub", 10)
			drainAfter(3, 3) // fewer messages than credit; later ones must wait for new credit
			if l.name == "go-amqp" {
				// The router answers a drain without credit at once, so the leader may not know yet that the credit is
				// revoked. A later attach takes the same path, and is answered by the leader.
				p.receiver("1", "barrier", address, "durable=1", "credit=0")
				p.close("barrier")
			}
			p.publish("to", 4, 8)
			waitSubscription(t, c, container, "sub",
				"5 waiting", func(s admin.Subscription) bool { return s.Messages == 5 && s.Acknowledged == 3 && s.InFlight == 0 })
			p.credit("sub", 2)
			drainAfter(4, 5) // more messages than credit
			p.credit("sub", 10)
			p.wantNew("sub", 6, 8)
			p.drain("sub")
			waitSubscription(t, c, container, "sub", "8 acknowledged", allAcked(8))
			p.close("sub")
			p.disconnect("1")
			p.disconnect("pub")
			p.finish()
		})
		t.Run("direct", func(t *testing.T) {
			address := unique("drain.direct")
			p := l.start(t, unique("drain"))
			p.connect("1", a)
			p.sender("1", "to", address)
			p.receiver("1", "sub", address, "credit=0")
			p.credit("sub", 3)
			p.drain("sub")
			p.credit("sub", 3)
			p.publish("to", 1, 2)
			p.wantDirect("sub", 1, 2)
			p.drain("sub")
			p.credit("sub", 1)
			p.publish("to", 3, 3)
			p.wantDirect("sub", 3, 3)
			p.disconnect("1")
			p.finish()
		})
	})
}

// TestPresettledMessagesArriveInOrder checks that presettled messages all arrive, in order, when the cluster is healthy.
func TestPresettledMessagesArriveInOrder(t *testing.T) {
	a, b, c := sharedNodes(t)
	send := func(p *peer, link string, from, last int) {
		for i := from; i <= last; i++ {
			p.send(link, id(i), "size=100", "settled=1")
		}
	}
	settled := func(t *testing.T, l library, p *peer, from, last int) {
		t.Helper()
		for i, m := range p.messages("sub", last-from+1) {
			if m.ID != id(from+i) || m.Count != 0 || (!m.Settled && l.name != "go-amqp") { // go-amqp does not expose the flag
				t.Errorf("got %s (settled %v), want %s, settled", m.ID, m.Settled, id(from+i))
			}
		}
	}
	forEachLibrary(t, func(t *testing.T, l library) {
		t.Run("durable", func(t *testing.T) {
			container, address := unique("presettled"), unique("presettled.topic")
			p := l.start(t, container)
			p.connect("pub", b)
			p.sender("pub", "to", address, "settled=1")
			p.connect("1", a)
			p.receiver("1", "sub", address, "durable=1", "settled=1")
			send(p, "to", 1, 30)
			settled(t, l, p, 1, 30)
			waitSubscription(t, c, container, "sub", "30 acknowledged", allAcked(30)) // sending counts as acknowledgment
			p.detach("sub")
			send(p, "to", 31, 40)
			waitSubscription(t, c, container, "sub",
				"10 waiting", func(s admin.Subscription) bool { return s.Messages == 10 && s.Enqueued == 40 })
			p.connect("2", c)
			p.receiver("2", "sub", address, "durable=1", "settled=1")
			settled(t, l, p, 31, 40)
			waitSubscription(t, c, container, "sub", "40 acknowledged", allAcked(40))
			p.close("sub")
			p.disconnect("1")
			p.disconnect("2")
			p.disconnect("pub")
			p.finish()
		})
		t.Run("direct", func(t *testing.T) {
			address := unique("presettled.direct")
			p := l.start(t, unique("presettled"))
			p.connect("pub", b)
			p.sender("pub", "probe", address)
			p.sender("pub", "to", address, "settled=1")
			p.connect("1", a)
			p.receiver("1", "sub", address, "settled=1")
			p.probe("probe", p, "sub")
			send(p, "to", 1, 40)
			settled(t, l, p, 1, 40)
			p.disconnect("1")
			p.disconnect("pub")
			p.finish()
		})
	})
}

// TestLargeDirectMessagesReachEveryLibrary sends 10 MiB messages directly from each library to each library, across two nodes.
func TestLargeDirectMessagesReachEveryLibrary(t *testing.T) {
	a, b, c := sharedNodes(t)
	const size = 10 << 20
	address := unique("large.topic")
	at := map[string]*cluster.Node{"python": b, "c": c, "cpp": c, "go-amqp": b}
	var receivers []*peer
	var publishers []*peer
	for _, l := range installedLibraries(t) {
		r := l.start(t, unique("large"))
		r.connect("1", at[l.name])
		r.receiver("1", "sub", address)
		p := l.start(t, unique("large"))
		p.connect("pub", a)
		p.sender("pub", "to", address)
		p.probe("to", r, "sub")
		receivers, publishers = append(receivers, r), append(publishers, p)
	}
	for i, p := range publishers {
		p.send("to", id(i), "size="+itoa(size))
		if o := p.outcome("to", id(i)); o.State != "accepted" {
			t.Errorf("%s: %s", p.name, o)
		}
		for _, r := range receivers {
			if m := r.messages("sub", 1)[0]; m.ID != id(i) || m.Size != size {
				t.Errorf("%s: got %s with %d bytes from %s, want %s with %d", r.name, m.ID, m.Size, p.name, id(i), size)
			}
		}
	}
	for i := range receivers {
		receivers[i].disconnect("1")
		receivers[i].finish()
		publishers[i].disconnect("pub")
		publishers[i].finish()
	}
}

// TestLargeMessagesAreStoredAndDeliveredInOrder checks that messages at, just above and far above the size of one log entry are stored and delivered
// in order.
func TestLargeMessagesAreStoredAndDeliveredInOrder(t *testing.T) {
	a, b, c := sharedNodes(t)
	forEachLibrary(t, func(t *testing.T, l library) {
		const entry = 1 << 20
		sizes := []int{entry, entry + 1, 5*entry + 7, 100}
		container, address := unique("large"), unique("large.topic")
		p := l.start(t, container)
		p.connect("1", a)
		p.receiver("1", "sub", address, "durable=1")
		p.detach("sub")
		p.connect("pub", b)
		p.sender("pub", "to", address)
		for i, n := range sizes {
			if sent := p.send("to", id(i), "total="+itoa(n)); sent.Size != n {
				t.Fatalf("message size = %d, want %d", sent.Size, n)
			}
			if o := p.outcome("to", id(i)); o.State != "accepted" {
				t.Errorf("%d bytes: %s", n, o)
			}
		}
		p.connect("2", c)
		p.receiver("2", "sub", address, "durable=1")
		for i, m := range p.messages("sub", len(sizes)) {
			if m.ID != id(i) || !m.Intact || m.Count != 0 || !m.First || m.Gap != nil {
				t.Errorf("got %s (intact %v, delivery-count %d, first-acquirer %v, gap %v), want %s, new",
					m.ID, m.Intact, m.Count, m.First, m.Gap, id(i))
			}
		}
		waitSubscription(t, b, container, "sub", "all acknowledged", allAcked(uint64(len(sizes))))
		p.close("sub")
		p.disconnect("1")
		p.disconnect("2")
		p.disconnect("pub")
		p.finish()
	})
}
