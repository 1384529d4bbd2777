package router

import (
	"fmt"
	"testing"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/store"
)

// Local subscribers get each presettled message once and in order, whether or not they have credit when it arrives.
func TestG05PresettledReachesLocalSubscribersOnce(t *testing.T) {
	simulate(t, func(t *testing.T) {
		const n = 20
		r := start(t, plain)[0]
		receivers := []*goamqp.Receiver{receiver(t, r, "a", 100), receiver(t, r, "a", 2), receiver(t, r, "a", 100)}
		reaches(t, r, "a", len(receivers))
		s := sender(t, r, "a", &goamqp.SenderOptions{SettlementMode: goamqp.SenderSettleModeSettled.Ptr()})
		for i := range n {
			if err := s.Send(background(t), goamqp.NewMessage([]byte(fmt.Sprint(i))), nil); err != nil {
				t.Fatal(err)
			}
		}
		eventually(t, "each message is accepted", func() bool { return metric(t, r, "outcomes_total", "accepted") == n })
		for _, rcv := range receivers {
			for i := range n {
				if m := receive(t, rcv); text(m) != fmt.Sprint(i) {
					t.Fatalf("got %s, want %d", text(m), i)
				}
			}
		}
		if want := n * len(receivers); copiesSent(t, want, r) != want {
			t.Errorf("more than %d copies were sent", want)
		}
	})
}

// A presettled message is validated and edited like any other.
func TestG11PresettledMessagesAreChecked(t *testing.T) {
	simulate(t, func(t *testing.T) {
		r := start(t, plain)[0]
		rcv := receiver(t, r, "a", 100)
		reaches(t, r, "a", 1)
		s := rawSender(t, dialClient(t, r), "a", amqp.SenderSettled)
		body := [][]byte{[]byte("body")}
		valid := (&amqp.Message{Data: body}).Append(nil)
		reserved := amqp.Map{{Key: amqp.Symbol("x-opt-posthouse-gap"), Value: "forged"}}
		payloads := [][]byte{
			valid[:len(valid)-1], // dropped
			(&amqp.Message{DeliveryAnnotations: amqp.Map{{Key: amqp.Symbol("a"), Value: "b"}}, Data: body}).Append(nil),
			(&amqp.Message{MessageAnnotations: reserved, Data: body}).Append(nil),
			valid,
		}
		for _, payload := range payloads {
			sendRaw(t, s, payload)
		}
		for range payloads[1:] {
			if m := receive(t, rcv); text(m) != "body" || len(m.DeliveryAnnotations)+len(m.Annotations) > 0 {
				t.Errorf("got %+v, want only the body", m)
			}
		}
	})
}

// A presettled message to a local subscriber still waits for admission, and is stored if the store asks for it.
func TestPresettledMessagesAreAdmitted(t *testing.T) {
	simulate(t, func(t *testing.T) {
		st := &fakeStore{admission: store.Admission{Kind: store.Wait},
			onPublish: func(p store.Publish) { p.Receipt.Done(store.Result{Kind: store.Committed}) }}
		r := start(t, withStore(st))[0]
		rcv := receiver(t, r, "a", 100)
		reaches(t, r, "a", 1)
		s := sender(t, r, "a", &goamqp.SenderOptions{SettlementMode: goamqp.SenderSettleModeSettled.Ptr()})
		publish := func(body string) {
			if err := s.Send(background(t), goamqp.NewMessage([]byte(body)), nil); err != nil {
				t.Fatal(err)
			}
		}
		publish("waits")
		eventually(t, "the message waits", func() bool { return r.fwd.Publishers.BlockedRoutes() == 1 })
		st.admit(store.Admission{Kind: store.Durable})
		eventually(t, "the route is idle", func() bool { return r.fwd.Publishers.BlockedRoutes() == 0 })
		publish("stored")
		eventually(t, "both messages are stored", func() bool { return st.len() == 2 })
		for _, want := range []string{"waits", "stored"} {
			if got := text(receive(t, rcv)); got != want {
				t.Errorf("got %q, want %q", got, want)
			}
		}
	})
}
