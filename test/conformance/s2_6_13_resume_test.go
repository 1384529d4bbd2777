//go:build e2e

package conformance

import (
	"bytes"
	"io"
	"slices"
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
)

const noResumption = "links are not resumed: unsettled messages are delivered again, flagged, and publishers deduplicate by key"

// reconnect drops l's connection, connects again as the same container, and reattaches the link with the given
// unsettled map.
func reconnect(l *link, container, address string, change func(*amqp.Attach), unsettled ...amqp.UnsettledDelivery) *link {
	t := l.p.t
	t.Helper()
	// Wait until the target has noticed, so that it has saved the state of the link.
	if half, ok := l.p.nc.(interface{ CloseWrite() error }); ok && half.CloseWrite() == nil {
		_ = l.p.nc.SetReadDeadline(time.Now().Add(*frameTimeout))
		_, _ = io.Copy(io.Discard, l.p.nc)
	}
	l.p.nc.Close()
	s := connect(t, func(o *amqp.Open) { o.ContainerID = container }).begin(nil)
	return s.attach(l.role, address, func(a *amqp.Attach) {
		a.Name, a.Unsettled = l.name, unsettled
		if change != nil {
			change(a)
		}
	})
}

func undecided(tag []byte) amqp.UnsettledDelivery { return amqp.UnsettledDelivery{Tag: tag} }

// resume resumes a delivery of the previous link and returns its new delivery-id.
func (l *link) resume(tag []byte, message ...[]byte) uint32 {
	l.p.t.Helper()
	l.waitCredit()
	t := l.delivery()
	t.DeliveryTag, t.Resume = tag, true
	l.transfer(t, message...)
	return t.DeliveryID.Value
}

func inMap(unsettled []amqp.UnsettledDelivery, tag []byte) bool {
	return slices.ContainsFunc(unsettled, func(u amqp.UnsettledDelivery) bool { return bytes.Equal(u.Tag, tag) })
}

// 2.6.13, 3.4.6: an accepted delivery is never resent. One that is in both unsettled maps is resumed under its tag. One
// that is missing from the target's map is resent as new, if at all.
func TestS2_6_13_TheTargetAsSender(t *testing.T) {
	deviation(t, noResumption, "an unsettled map in the response", func(t testing.TB) {
		k := attachDurable(t, nil)
		var had []received
		for _, m := range []string{"accepted", "undecided", "partial", "unknown"} {
			had = append(had, k.first(text(m)))
		}
		foreign := []byte("stale tag")
		l := reconnect(k.link, k.container, k.remote.Source.Address, func(a *amqp.Attach) {
			a.Source.Durable, a.Source.ExpiryPolicy = amqp.DurabilityUnsettledState, amqp.ExpireNever
		}, amqp.UnsettledDelivery{Tag: had[0].tag, State: amqp.Accepted{}}, undecided(had[1].tag),
			amqp.UnsettledDelivery{Tag: had[2].tag, State: amqp.Received{}}, amqp.UnsettledDelivery{Tag: foreign, State: amqp.Accepted{}})
		ours := l.remote.Unsettled
		if ours == nil {
			unsupported(t, "an unsettled map in the response to a resuming attach")
		}
		if inMap(ours, foreign) {
			t.Fatal("2.6.13: the target's unsettled map lists a delivery that it never saw")
		}
		l.grant(10)
		come := map[string]bool{}
		for range 3 {
			g := l.receive()
			if g.first.Resume != inMap(ours, g.tag) {
				t.Fatalf("2.6.13: delivery %x has resume=%t, but the target's map is %v", g.tag, g.first.Resume, ours)
			}
			if g.first.Resume && !bytes.Equal(g.tag, had[1].tag) && !bytes.Equal(g.tag, had[2].tag) {
				t.Fatalf("2.7.5: delivery %x is resumed, but is not in the receiver's map", g.tag)
			}
			come[string(bare(t, g.payload))] = true
			l.accept(g)
		}
		for _, g := range had[1:] {
			if !come[string(bare(t, g.payload))] {
				t.Fatalf("%x was not redelivered", g.payload)
			}
		}
		(&durableLink{link: l}).wantEmpty()
		l.detach(true)
	})
}

// 2.7.3 incomplete-unsettled: a sender sends nothing new until the receiver reattaches with a complete map.
func TestS2_7_3_IncompleteMapOfAReceiver(t *testing.T) {
	deviation(t, noResumption, "an unsettled map in the response", func(t testing.TB) {
		k := attachDurable(t, nil)
		first, second := k.first(text("first")), k.first(text("second"))
		k.snd.wantAccepted(k.snd.send(text("new")))
		durable := func(a *amqp.Attach) {
			a.Source.Durable, a.Source.ExpiryPolicy = amqp.DurabilityUnsettledState, amqp.ExpireNever
		}
		accepted := func(g received) amqp.UnsettledDelivery {
			return amqp.UnsettledDelivery{Tag: g.tag, State: amqp.Accepted{}}
		}
		l := reconnect(k.link, k.container, k.remote.Source.Address,
			func(a *amqp.Attach) { durable(a); a.IncompleteUnsettled = true }, accepted(first))
		if l.remote.Unsettled == nil {
			unsupported(t, "an unsettled map in the response to a resuming attach")
		}
		l.grant(10)
		if got := transfersAmong(l.s.sync()); len(got) > 0 {
			t.Fatalf("2.7.3: %s", got[0])
		}
		l.detach(false)
		l = reconnect(l, k.container, k.remote.Source.Address, durable, accepted(second))
		l.grant(10)
		if g := l.receive(); !sameText(g.payload, text("new")) {
			t.Fatalf("got %x", g.payload)
		}
		l.detach(true)
	})
}

// 2.6.13, 3.4.6: an unsettled message that the target has is resumed and gets its outcome, without being delivered
// twice. The target's map omits unknown deliveries.
func TestS2_6_13_TheTargetAsReceiver(t *testing.T) {
	deviation(t, noResumption, "state for the deliveries of a lost link", func(t testing.TB) {
		s := newSession(t)
		address, container := endToEndAddress(), unique("container")
		rcv := s.receiver(address, 5)
		snd := connect(t, func(o *amqp.Open) { o.ContainerID = container }).begin(nil).sender(address)
		snd.send(text("once"))
		tag := be32(snd.tags)
		g := rcv.receive()
		snd = reconnect(snd, container, address, nil, undecided(tag), undecided([]byte("lost")))
		if !inMap(snd.remote.Unsettled, tag) {
			unsupported(t, "state for the deliveries of a lost link")
		}
		if inMap(snd.remote.Unsettled, []byte("lost")) {
			t.Fatal("2.6.13: the target's unsettled map lists a delivery that it never saw")
		}
		id := snd.resume(tag, text("once"))
		s.wantQuiet()
		rcv.accept(g)
		snd.wantAccepted(id)
		snd.tags = 100
		snd.send(text("new"))
		if g := rcv.receive(); !sameText(g.payload, text("new")) {
			t.Fatalf("got %x", g.payload)
		}
	})
}

// 3.4.6, delivery-tags 11 and 14: a sender may abort a resumed delivery. The target discards it, and the link stays
// usable.
func TestS3_4_6_AbortedResume(t *testing.T) {
	s := newSession(t)
	address, container := endToEndAddress(), unique("container")
	rcv := s.receiver(address, 5)
	snd := connect(t, func(o *amqp.Open) { o.ContainerID = container }).begin(nil).sender(address)
	snd.send(text("aborted"))
	tag := be32(snd.tags)
	rcv.receive()
	snd = reconnect(snd, container, address, nil, undecided(tag))
	snd.waitCredit()
	d := snd.delivery()
	d.DeliveryTag, d.Resume, d.Aborted = tag, true, true
	snd.transfer(d)
	snd.tags = 100
	id := snd.send(text("new"))
	g := rcv.receive()
	if !sameText(g.payload, text("new")) {
		t.Fatalf("got %x", g.payload)
	}
	rcv.accept(g)
	snd.wantAccepted(id)
	snd.s.wantQuiet()
}
