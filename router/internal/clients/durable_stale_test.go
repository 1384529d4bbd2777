package clients_test

import (
	"bytes"
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/store"
	. "github.com/posthouse/posthouse/router/internal/routertest"
)

func TestG04DeliveryThatWaitedThroughAFreezeIsMarked(t *testing.T) {
	onInteriorAndEdge(t, func(*amqp.Attach) {}, func(t *testing.T, l StoredLink) {
		nextHeader := func() amqp.Header {
			_, message := NextFrame[*amqp.Transfer](l.RawConn)
			var sections amqp.Sections
			l.Check(sections.Scan(message))
			if !bytes.HasSuffix(message, []byte("job")) {
				t.Errorf("the message %q has lost its body", message)
			}
			header, err := sections.Header()
			l.Check(err)
			return header
		}
		const credit = 10
		for seq := range uint64(credit + 1) {
			l.Sub.Consumer.Deliver(store.Delivery{Handle: store.Handle{Seq: seq + 1}, Payload: Payload("job"), ArrivedAt: time.Now()})
		}
		for range credit {
			if h := nextHeader(); !h.FirstAcquirer || h.DeliveryCount != 0 {
				t.Fatalf("the header before the freeze is %+v, want a first delivery", h)
			}
		}

		l.Router.Clients.Testing().Freeze()
		flow := DurableFlow(false)
		flow.LinkCredit.Value++
		l.Write(flow)
		if h := nextHeader(); h.FirstAcquirer || h.DeliveryCount != 1 {
			t.Errorf("the header after the freeze is %+v, want a redelivery", h)
		}
	})
}
