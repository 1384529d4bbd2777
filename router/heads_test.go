package router

import (
	"errors"
	"fmt"
	"testing"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/internal/content"
)

func annotated(size int) *goamqp.Message {
	return &goamqp.Message{Annotations: goamqp.Annotations{"x-padding": make([]byte, size)}, Value: "x"}
}

func TestG07OversizedAnnotationsAreRejected(t *testing.T) {
	simulate(t, func(t *testing.T) {
		isTooLarge := func(err error) bool {
			e, ok := errors.AsType[*goamqp.Error](err)
			return ok && e.Condition == goamqp.ErrCondMessageSizeExceeded
		}
		interior := start(t, plain)[0]
		acceptAll(t, receiver(t, interior, "topic", 100))
		for _, r := range []*Router{interior, startEdge(t, "edge", newCutter(), interior)} {
			s := sender(t, r, "topic", nil)
			if err := s.Send(background(t), annotated(content.MaxHeadSize), nil); !isTooLarge(err) {
				t.Errorf("at %s: got %v, want amqp:link:message-size-exceeded", r.cfg.Node, err)
			}
			mustSend(t, s, annotated(content.MaxHeadSize-30))
			eventually(t, "a presettled message ends its link", func() bool {
				return isTooLarge(s.Send(background(t), annotated(content.MaxHeadSize), &goamqp.SendOptions{Settled: true}))
			})
		}
	})
}

// The subscribers have credit but no session window, so their copies stay in the links' queues.
func TestG07SubscribersShareRewrittenAnnotations(t *testing.T) {
	simulate(t, func(t *testing.T) {
		for _, address := range []string{"topic.a", "topic.*"} {
			r := start(t, plain)[0]
			c := connectJMS(t, r, "", "subscriber")
			for handle := range uint32(10) {
				c.write(&amqp.Attach{Name: fmt.Sprint(handle), Handle: handle, Role: amqp.RoleReceiver, Source: &amqp.Source{Address: address}})
				next[*amqp.Attach](c)
				c.write(&amqp.Flow{Handle: amqp.Some(handle), LinkCredit: amqp.Some[uint32](10), Echo: true})
				next[*amqp.Flow](c)
			}
			s := sender(t, r, "topic.a", nil)
			m := annotated(60_000)
			m.DeliveryAnnotations = goamqp.Annotations{"x-removed": true}
			for range 10 {
				mustSend(t, s, m)
			}
			if used := r.fwd.Budget.Used(); used > 4<<20 {
				t.Errorf("%s: ten messages take %d KiB, so each link has a copy", address, used>>10)
			}
		}
	})
}
