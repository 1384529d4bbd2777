package forward_test

import (
	"fmt"
	"testing"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/store"
	. "github.com/posthouse/posthouse/router/internal/routertest"
)

// Local subscribers get each presettled message once and in order, whether or not they have credit when it arrives.
func TestG05PresettledReachesLocalSubscribersOnce(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		const n = 20
		r := Start(t, Plain)[0]
		receivers := []*goamqp.Receiver{Receiver(t, r, "a", 100), Receiver(t, r, "a", 2), Receiver(t, r, "a", 100)}
		Reaches(t, r, "a", len(receivers))
		s := Sender(t, r, "a", &goamqp.SenderOptions{SettlementMode: goamqp.SenderSettleModeSettled.Ptr()})
		for i := range n {
			if err := s.Send(Background(t), goamqp.NewMessage([]byte(fmt.Sprint(i))), nil); err != nil {
				t.Fatal(err)
			}
		}
		Eventually(t, "each message is accepted", func() bool { return Metric(t, r, "outcomes_total", "accepted") == n })
		for _, rcv := range receivers {
			for i := range n {
				if m := Receive(t, rcv); Text(m) != fmt.Sprint(i) {
					t.Fatalf("got %s, want %d", Text(m), i)
				}
			}
		}
		if want := n * len(receivers); CopiesSent(t, want, r) != want {
			t.Errorf("more than %d copies were sent", want)
		}
	})
}

// A presettled message is validated and edited like any other.
func TestG11PresettledMessagesAreChecked(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		r := Start(t, Plain)[0]
		rcv := Receiver(t, r, "a", 100)
		Reaches(t, r, "a", 1)
		s := RawSender(t, DialClient(t, r), "a", amqp.SenderSettled)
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
			if m := Receive(t, rcv); Text(m) != "body" || len(m.DeliveryAnnotations)+len(m.Annotations) > 0 {
				t.Errorf("got %+v, want only the body", m)
			}
		}
	})
}

// A presettled message to a local subscriber still waits for admission, and is stored if the store asks for it.
func TestPresettledMessagesAreAdmitted(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		st := &FakeStore{Admission: store.Admission{Kind: store.Wait},
			OnPublish: func(p store.Publish) { p.Receipt.Done(store.Result{Kind: store.Committed}) }}
		r := Start(t, WithStore(st))[0]
		rcv := Receiver(t, r, "a", 100)
		Reaches(t, r, "a", 1)
		s := Sender(t, r, "a", &goamqp.SenderOptions{SettlementMode: goamqp.SenderSettleModeSettled.Ptr()})
		publish := func(body string) {
			if err := s.Send(Background(t), goamqp.NewMessage([]byte(body)), nil); err != nil {
				t.Fatal(err)
			}
		}
		publish("waits")
		Eventually(t, "the message waits", func() bool { return r.Forwarder.Publishers.BlockedRoutes() == 1 })
		st.SetAdmission(store.Admission{Kind: store.Durable})
		Eventually(t, "the route is idle", func() bool { return r.Forwarder.Publishers.BlockedRoutes() == 0 })
		publish("stored")
		Eventually(t, "both messages are stored", func() bool { return st.Len() == 2 })
		for _, want := range []string{"waits", "stored"} {
			if got := Text(Receive(t, rcv)); got != want {
				t.Errorf("got %q, want %q", got, want)
			}
		}
	})
}
