//go:build e2e

package conformance

import (
	"bytes"
	"testing"

	"github.com/posthouse/posthouse/router/amqp"
)

// durableLink is a receiver whose messages the target stores until they have an outcome, together with a sender to its
// address.
type durableLink struct {
	*link
	snd       *link
	container string
}

// attachDurable attaches a durableLink. change, if not nil, modifies the receiver's attach.
func attachDurable(t testing.TB, change func(*amqp.Attach)) *durableLink {
	t.Helper()
	k := &durableLink{container: unique("container")}
	s := connect(t, k.sameContainer).begin(nil)
	durability := amqp.DurabilityUnsettledState
	k.link = s.attach(amqp.RoleReceiver, freshAddress(), func(a *amqp.Attach) {
		a.Source.Durable, a.Source.ExpiryPolicy = durability, amqp.ExpireNever
		if change != nil {
			change(a)
			durability = a.Source.Durable
		}
	})
	k.snd = connect(t, nil).begin(nil).attach(amqp.RoleSender, k.remote.Source.Address, func(a *amqp.Attach) {
		a.Target.Durable = durability // both termini must agree on durability
	})
	k.p.t.Cleanup(k.unsubscribe)
	return k
}

func (k *durableLink) sameContainer(o *amqp.Open) { o.ContainerID = k.container }

// unsubscribe closes the link if the connection is still open. At other brokers, that deletes the subscription.
func (k *durableLink) unsubscribe() {
	k.p.tryWrite(frameBytes(k.s.channel, &amqp.Detach{Handle: k.handle, Closed: true}))
}

// first sends a message and receives its first delivery.
func (k *durableLink) first(message ...[]byte) received {
	t := k.p.t
	t.Helper()
	k.snd.wantAccepted(k.snd.send(message...))
	k.grant(1)
	g := k.receive()
	if h := headerOf(t, g.payload); h.DeliveryCount != 0 {
		t.Fatalf("3.2.1: a new message with delivery-count %d", h.DeliveryCount)
	}
	return g
}

func headerOf(t testing.TB, payload []byte) amqp.Header {
	t.Helper()
	m, err := amqp.DecodeMessage(payload)
	switch {
	case err != nil:
		t.Fatalf("%v: %x", err, payload)
	case m.Header != nil:
		return *m.Header
	}
	return amqp.DefaultHeader()
}

// redelivered grants credit and checks that the same message arrives again.
func (k *durableLink) redelivered(before received) (received, amqp.Header) {
	t := k.p.t
	t.Helper()
	k.grant(1)
	g := k.receive()
	if !bytes.Equal(bare(t, g.payload), bare(t, before.payload)) {
		t.Fatalf("3.2: %x was redelivered as %x", before.payload, g.payload)
	}
	h := headerOf(t, g.payload)
	if h.FirstAcquirer {
		t.Fatal("3.2.1: a redelivered message has first-acquirer set")
	}
	return g, h
}

// wantEmpty drains the link and checks that no message arrives.
func (k *durableLink) wantEmpty() {
	t := k.p.t
	t.Helper()
	before := k.arrived
	k.drain(5)
	if k.arrived != before {
		t.Fatalf("got %d deliveries, want none", k.arrived-before)
	}
}

// 3.4.4, 3.4.5, 3.3.1: released and modified make the message available again. Its delivery-count increases only with
// delivery-failed.
func TestS3_4_Redelivery(t *testing.T) {
	for name, c := range map[string]struct {
		state amqp.DeliveryState
		count uint32
	}{
		"released":        {amqp.Released{}, 0},
		"modified":        {amqp.Modified{}, 0},
		"delivery failed": {amqp.Modified{DeliveryFailed: true}, 1},
	} {
		t.Run(name, func(t *testing.T) {
			k := attachDurable(t, nil)
			g := k.first(described(ulong1(0x70), list8(yes)), text("again"))
			for i := range uint32(3) {
				k.dispose(g.id, g.id, true, c.state)
				var h amqp.Header
				if g, h = k.redelivered(g); h.DeliveryCount != (i+1)*c.count {
					t.Fatalf("delivery-count %d, want %d", h.DeliveryCount, (i+1)*c.count)
				}
			}
			k.accept(g)
		})
	}
}

// 3.4.2, 3.4.3, 3.5.2: an accepted or rejected message is not redelivered.
func TestS3_4_NoRedelivery(t *testing.T) {
	for name, state := range map[string]amqp.DeliveryState{
		"accepted": amqp.Accepted{},
		"rejected": amqp.Rejected{},
		"rejected with error": amqp.Rejected{Error: &amqp.Error{Condition: "test:condition",
			Description: "a test", Info: map[amqp.Symbol]any{"k": uint32(1)}}},
	} {
		t.Run(name, func(t *testing.T) {
			k := attachDurable(t, secondAndUnsettled)
			g := k.first(text("not again"))
			k.applyOutcome(g, state)
			k.wantEmpty()
		})
	}
}

// applyOutcome sends an outcome and, if the target supports mode second, waits until it is settled.
func (k *durableLink) applyOutcome(g received, state amqp.DeliveryState) {
	k.p.t.Helper()
	if k.remote.RcvSettleMode != amqp.ReceiverSecond && foreign() {
		k.dispose(g.id, g.id, true, state)
		return
	}
	k.dispose(g.id, g.id, false, state)
	if d := k.disposition(amqp.RoleSender, g.id); !d.Settled {
		k.p.t.Fatalf("2.6.12: the outcome got the response %+v", d)
	}
}

// 3.4.5 undeliverable-here: the message is not redelivered to this link, but others still arrive.
func TestS3_4_5_UndeliverableHere(t *testing.T) {
	k := attachDurable(t, secondAndUnsettled)
	g := k.first(text("not here"))
	k.applyOutcome(g, amqp.Modified{UndeliverableHere: true})
	k.wantEmpty()
	k.accept(k.first(text("here")))
}

// 3.4.5 message-annotations: they are merged into the message's annotations, replacing equal keys.
func TestS3_4_5_ModifiedAnnotations(t *testing.T) {
	k := attachDurable(t, nil)
	g := k.first(described(ulong1(0x72), map8(sym8("x-opt-stays"), uint1(1), sym8("x-opt-changes"), uint1(2))), text("annotated"))
	k.dispose(g.id, g.id, true, amqp.Modified{MessageAnnotations: map[amqp.Symbol]any{"x-opt-changes": "new", "x-opt-comes": uint32(3)}})
	g, _ = k.redelivered(g)
	m, err := amqp.DecodeMessage(g.payload)
	if err != nil {
		t.Fatal(err)
	}
	for key, want := range map[string]any{"x-opt-stays": uint32(1), "x-opt-changes": "new", "x-opt-comes": uint32(3)} {
		if got, _ := m.MessageAnnotations.Get(key); got != want {
			t.Errorf("%s is %v, want %v", key, got, want)
		}
	}
	k.accept(g)
}

// 3.5.3 default-outcome: it applies to a delivery that is settled without an outcome.
func TestS3_5_3_DefaultOutcome(t *testing.T) {
	for name, c := range map[string]struct {
		outcome amqp.DeliveryState
		count   uint32
	}{"released": {amqp.Released{}, 0}, "modified": {amqp.Modified{DeliveryFailed: true}, 1}} {
		t.Run(name, func(t *testing.T) {
			k := attachDurable(t, func(a *amqp.Attach) { a.Source.DefaultOutcome = c.outcome })
			g := k.first(text("settled without an outcome"))
			k.dispose(g.id, g.id, true, nil)
			g, h := k.redelivered(g)
			if h.DeliveryCount != c.count {
				t.Fatalf("delivery-count %d, want %d", h.DeliveryCount, c.count)
			}
			k.accept(g)
		})
	}
}

// 2.6.12, 3.3.1: unsettled deliveries are redelivered when the same container reattaches the link by name (2.6.1).
func TestS3_3_1_UnsettledWhenTheConnectionIsLost(t *testing.T) {
	k := attachDurable(t, nil)
	g := k.first(text("lost in transit"))
	k.p.nc.Close()
	k.link = connect(t, k.sameContainer).begin(nil).attach(amqp.RoleReceiver, k.remote.Source.Address, func(a *amqp.Attach) {
		a.Name, a.Source.Durable, a.Source.ExpiryPolicy = k.name, amqp.DurabilityUnsettledState, amqp.ExpireNever
	})
	t.Cleanup(k.unsubscribe)
	g, _ = k.redelivered(g)
	k.accept(g)
}

// 3.2.10: a receiver must refuse unknown annotations whose keys do not start with "x-opt-".
func TestS3_2_10_UnknownAnnotations(t *testing.T) {
	deviation(t, "an intermediary propagates annotations (3.2.3) and need not understand them; no known broker refuses them",
		"no detach", func(t testing.TB) {
			s := newSession(t)
			snd := s.sender(freshAddress())
			snd.send(described(ulong1(0x72), map8(sym8("conformance-unknown"), uint1(1))), text("body"))
			for _, f := range s.sync() {
				if d, ok := f.body.(*amqp.Detach); ok && d.Error != nil && d.Error.Condition == amqp.ErrCondNotImplemented {
					return
				}
			}
			t.Fatal("no detach with not-implemented")
		})
}
