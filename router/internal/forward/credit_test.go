package forward

import (
	"testing"

	"github.com/posthouse/posthouse/router/endpoint"
)

// The message has used one credit already, so it must not also absorb the credit that another message returns.
func TestPacedMessageWithoutAnOutcomeWithholdsNoFurtherCredit(t *testing.T) {
	withClients(t, func(t *testing.T, f *Forwarder) {
		newSender(t, f, "news", nil)
		p := f.publishers.List()[0]
		d := newDelivery(noOrigin{}, &endpoint.Delivery{Message: endpoint.NewMessage(nil, nil)}, 0)
		d.routing.onEnqueue = true
		d.pace(&p.pacer)
		d.AddPending() // a copy that another router has not answered
		d.Distributed(nil)
		defer d.done(accepted, nil, nil)

		before := p.link.Credit()
		p.link.Grant(1, nil)
		if got := p.link.Credit(); got != before+1 {
			t.Errorf("the credit is %d after a grant, want %d", got, before+1)
		}
	})
}
