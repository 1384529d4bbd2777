package edge_test

import (
	"testing"
	"time"

	goamqp "github.com/Azure/go-amqp"

	. "github.com/posthouse/posthouse/router/internal/routertest"
)

// A disconnected edge cannot store a queue's message. It must not accept it, nor give it to its own topic receivers.
func TestG01DisconnectedEdgeRefusesQueueMessages(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		a := Start(t, WithStore(&FakeStore{}))[0]
		c := NewCutter()
		e := BuildEdge(t, "e", c, a)
		e.Uplink.Testing().SetDisconnectTimeout(time.Second)
		RunEdge(t, e)
		c.Set(e, a, true)
		Eventually(t, "the edge is disconnected", e.Uplink.Testing().Disconnected)
		r, to := Receiver(t, e, "work", 10), "work"
		m := goamqp.NewMessage([]byte("for the queue"))
		m.Properties, m.Annotations = &goamqp.MessageProperties{To: &to}, goamqp.Annotations{"x-opt-jms-dest": int8(0)}
		receipt, err := Sender(t, e, "", nil).SendWithReceipt(Background(t), m, nil)
		if err != nil {
			t.Fatal(err)
		}
		Eventually(t, "the message is withheld", func() bool { return e.Forwarder.Publishers.BlockedRoutes() == 1 })

		c.Set(e, a, false) // the interior router cannot create queues, so it refuses the message
		if state, err := receipt.Wait(Background(t)); err != nil || !Is[*goamqp.StateRejected](state) {
			t.Errorf("got %T, %v, want rejected", state, err)
		}
		if _, err := Sender(t, e, "work", nil).SendWithReceipt(Background(t), goamqp.NewMessage([]byte("topic")), nil); err != nil {
			t.Fatal(err)
		}
		if got := Text(Receive(t, r)); got != "topic" {
			t.Errorf("the topic receiver got %q", got)
		}
	})
}
