package forward

import (
	"strconv"
	"testing"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router/auth"
)

func TestG15TemporaryQueueDispatchesInTheBackground(t *testing.T) {
	withClients(t, func(t *testing.T, f *Forwarder) {
		filters := []goamqp.LinkFilter{goamqp.NewSelectorFilter("colour IS NULL")}
		r := newReceiver(t, f, "", goamqp.ReceiverOptions{Credit: 10, DynamicAddress: true, Filters: filters})
		s := newSender(t, f, r.Address(), nil)
		const rounds, burst = 6, 50
		for i := range rounds {
			f.Testing().SetAllowanceSpent(auth.Anonymous, i%2 == 0)
			publish(t, s, i*burst, (i+1)*burst)
		}
		for i := range rounds * burst {
			m := receive(t, r)
			if got := string(m.GetData()); got != strconv.Itoa(i) {
				t.Fatalf("got message %s, want %d", got, i)
			}
			if err := r.AcceptMessage(limited(t), m); err != nil {
				t.Fatal(err)
			}
		}
	})
}
