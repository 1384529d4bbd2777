package forward_test

import (
	"errors"
	"fmt"
	"testing"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/internal/content"
	. "github.com/posthouse/posthouse/router/internal/routertest"
)

func annotated(size int) *goamqp.Message {
	return &goamqp.Message{Annotations: goamqp.Annotations{"x-padding": make([]byte, size)}, Value: "x"}
}

func TestG07OversizedAnnotationsAreRejected(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		isTooLarge := func(err error) bool {
			e, ok := errors.AsType[*goamqp.Error](err)
			return ok && e.Condition == goamqp.ErrCondMessageSizeExceeded
		}
		interior := Start(t, Plain)[0]
		acceptAll(t, Receiver(t, interior, "topic", 100))
		for _, r := range []*Router{interior, StartEdge(t, "edge", NewCutter(), interior)} {
			s := Sender(t, r, "topic", nil)
			if err := s.Send(Background(t), annotated(content.MaxHeadSize), nil); !isTooLarge(err) {
				t.Errorf("at %s: got %v, want amqp:link:message-size-exceeded", r.Config.Node, err)
			}
			mustSend(t, s, annotated(content.MaxHeadSize-30))
			Eventually(t, "a presettled message ends its link", func() bool {
				return isTooLarge(s.Send(Background(t), annotated(content.MaxHeadSize), &goamqp.SendOptions{Settled: true}))
			})
		}
	})
}

// The subscribers have credit but no session window, so their copies stay in the links' queues.
func TestG07SubscribersShareRewrittenAnnotations(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		for _, address := range []string{"topic.a", "topic.*"} {
			r := Start(t, Plain)[0]
			c := ConnectJMS(t, r, "", "subscriber")
			for handle := range uint32(10) {
				c.Write(&amqp.Attach{Name: fmt.Sprint(handle), Handle: handle, Role: amqp.RoleReceiver, Source: &amqp.Source{Address: address}})
				NextFrame[*amqp.Attach](c)
				c.Write(&amqp.Flow{Handle: amqp.Some(handle), LinkCredit: amqp.Some[uint32](10), Echo: true})
				NextFrame[*amqp.Flow](c)
			}
			s := Sender(t, r, "topic.a", nil)
			m := annotated(60_000)
			m.DeliveryAnnotations = goamqp.Annotations{"x-removed": true}
			for range 10 {
				mustSend(t, s, m)
			}
			if used := r.Forwarder.Budget.Used(); used > 4<<20 {
				t.Errorf("%s: ten messages take %d KiB, so each link has a copy", address, used>>10)
			}
		}
	})
}
