package router

import (
	"testing"
	"time"

	goamqp "github.com/Azure/go-amqp"
)

// A disconnected edge cannot store a queue's message. It must not accept it, nor give it to its own topic receivers.
func TestG01DisconnectedEdgeRefusesQueueMessages(t *testing.T) {
	simulate(t, func(t *testing.T) {
		a := start(t, withStore(&fakeStore{}))[0]
		c := newCutter()
		e := buildEdge(t, "e", c, a)
		e.uplink.Testing().SetDisconnectTimeout(time.Second)
		runEdge(t, e)
		c.set(e, a, true)
		eventually(t, "the edge is disconnected", e.uplink.Testing().Disconnected)
		r, to := receiver(t, e, "work", 10), "work"
		m := goamqp.NewMessage([]byte("for the queue"))
		m.Properties, m.Annotations = &goamqp.MessageProperties{To: &to}, goamqp.Annotations{"x-opt-jms-dest": int8(0)}
		receipt, err := sender(t, e, "", nil).SendWithReceipt(background(t), m, nil)
		if err != nil {
			t.Fatal(err)
		}
		eventually(t, "the message is withheld", func() bool { return e.fwd.Publishers.BlockedRoutes() == 1 })

		c.set(e, a, false) // the interior router cannot create queues, so it refuses the message
		if state, err := receipt.Wait(background(t)); err != nil || !is[*goamqp.StateRejected](state) {
			t.Errorf("got %T, %v, want rejected", state, err)
		}
		if _, err := sender(t, e, "work", nil).SendWithReceipt(background(t), goamqp.NewMessage([]byte("topic")), nil); err != nil {
			t.Fatal(err)
		}
		if got := text(receive(t, r)); got != "topic" {
			t.Errorf("the topic receiver got %q", got)
		}
	})
}
