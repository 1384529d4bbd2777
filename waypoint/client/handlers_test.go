package client

import (
	"fmt"
	"slices"
	"testing"
	"time"

	goamqp "github.com/Azure/go-amqp"
)

func TestGapOfADeadLinkGoesToTheNextHandler(t *testing.T) {
	c := connectToIdleScript(t)
	var handled []string
	p := newHandlerPool(&Consumer{}, func(d *Delivery) error {
		handled = append(handled, fmt.Sprint(d.Sequence, ": ", d.Gap))
		return nil
	})
	for _, seq := range []uint64{1, 2} {
		consumer, err := c.Subscribe(t.Context(), Subscription{Address: "a"})
		if err != nil {
			t.Fatal(err)
		}
		d := newDelivery(c, consumer.reading, goamqp.NewMessage(nil), "a")
		d.Group = "g"
		d.Sequence = seq
		d.Gap = &Gap{Messages: 3, Causes: map[Cause]uint64{CauseMaxBytes: 3}}
		d.settled.Store(true) // the peer does not know it
		p.groups[groupKey{name: "g"}] = append(p.groups[groupKey{name: "g"}], d)
	}
	p.groups[groupKey{name: "g"}][0].link.end(ErrClosed)
	p.finish(t.Context(), groupKey{name: "g"}, time.Now())
	p.handlers.Wait()
	if want := []string{"2: 6 messages lost (max-bytes)"}; !slices.Equal(handled, want) {
		t.Errorf("handled %q, want %q", handled, want)
	}
}
