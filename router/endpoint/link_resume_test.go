package endpoint

import (
	"fmt"
	"testing"

	"github.com/posthouse/posthouse/router/amqp"
)

// The unsettled map of an attach is neither answered nor kept, and a resumed delivery is discarded.
func TestLinksAreNotResumed(t *testing.T) {
	h := &recorder{}
	h.onAttached = func(l Link) { l.(*Receiver).Accept(l.AttachResponse(), 10) }
	runScript(t, Config{Budget: NewBudget(1 << 30)}, false, h, func(peer *testPeer) {
		peer.helloSession()
		before := peer.c.charges.attachBytes
		a := attach(amqp.RoleSender, 0, "l")
		for i := range 1000 {
			a.Unsettled = append(a.Unsettled, amqp.UnsettledDelivery{Tag: fmt.Append(nil, i)})
		}
		peer.write(0, a)
		if response := next[*amqp.Attach](peer); response.Unsettled != nil {
			t.Errorf("got %s, want no unsettled map", show(response))
		}
		next[*amqp.Flow](peer)
		if used := peer.c.charges.attachBytes - before; used > 4<<10 || h.rcv[0].Remote().Unsettled != nil {
			t.Errorf("the unsettled map is kept, and %d bytes are charged", used)
		}
		h.clearCalls()

		resumed := transfer(0)
		resumed.DeliveryTag = []byte("0")
		resumed.Resume = true
		peer.write(0, resumed, 'x')
		h.wantCalls()
		peer.wantIdle()
	})
}
