package clients_test

import (
	"fmt"
	"strings"
	"testing"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/store"
	. "github.com/posthouse/posthouse/router/internal/routertest"
	"github.com/posthouse/posthouse/test/harness/testenv"
)

// An exclusive subscriber gets and settles what precedes an oversized message, and then loses its link.
func TestG01OversizedMessageEndsAnExclusiveLink(t *testing.T) {
	testenv.Slow(t)
	onInteriorAndEdge(t, func(a *amqp.Attach) { a.MaxMessageSize = 100 }, func(t *testing.T, l StoredLink) {
		l.Deliver("1", fmt.Sprintf("%200d", 2), "3")
		first, _ := NextFrame[*amqp.Transfer](l.RawConn)
		l.Write(&amqp.Disposition{Role: amqp.RoleReceiver, First: first.DeliveryID.Value, Settled: true, State: amqp.Accepted{}})
		d, _ := NextFrame[*amqp.Detach](l.RawConn)
		if d.Error == nil || d.Error.Condition != amqp.ErrCondMessageSizeExceeded {
			t.Errorf("the link ends with %v", d.Error)
		}
		l.Write(&amqp.Detach{Handle: 1, Closed: true})
		l.WantOutcomes(t, "[2 exceeds 100 1 amqp.Accepted 3 amqp.Released]")
		if got := l.Sub.Get(func() string { return l.Sub.Detached }); got != "{Closed:false Abnormal:true Event:1}" {
			t.Errorf("the ending %s may delete the subscription", got)
		}
	})
}

// The size includes what the router adds. A queue's consumer keeps its link and its credit.
func TestG01OversizedMessageIsReturnedToTheQueue(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		st, sub := DurableStore()
		st.Distributions = map[string]store.Distribution{"jobs": store.Queue}
		w := DialRaw(t, Start(t, WithStore(st))[0], amqp.RoleReceiver, "other", 1<<20)
		w.Write(&amqp.Attach{Name: "worker", Handle: 1, Role: amqp.RoleReceiver, Source: &amqp.Source{Address: "jobs"},
			Target: &amqp.Target{}, MaxMessageSize: 100})
		w.Write(DurableFlow(false))
		credit := func() string { return fmt.Sprint(sub.LinkCredit, " after ", sub.DeliveryCount) }
		sub.Has(t, "credit", "10 after 0", credit)
		sub.Consumer.Deliver(store.Delivery{Handle: store.Handle{Seq: 1}, Payload: Payload("1"), Address: strings.Repeat("a", 100)})
		if got := sub.Get(func() string { return fmt.Sprint(sub.Outcomes) }); got != "[1 exceeds 100]" {
			t.Fatalf("outcomes %s, want the message returned", got)
		}
		sub.Has(t, "credit", "10 after 1", credit)
		sub.Consumer.Deliver(store.Delivery{Handle: store.Handle{Seq: 2}, Payload: Payload("2")})
		NextFrame[*amqp.Transfer](w)
	})
}

func TestG06GapIsOmittedIfTheMessageCannotCarryIt(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		st, sub := DurableStore()
		st.Distributions = map[string]store.Distribution{"jobs": store.Queue}
		w := DialRaw(t, Start(t, WithStore(st))[0], amqp.RoleReceiver, "other", 1<<20)
		w.Write(&amqp.Attach{Name: "worker", Handle: 1, Role: amqp.RoleReceiver, Source: &amqp.Source{Address: "jobs"},
			Target: &amqp.Target{}, MaxMessageSize: 300})
		w.Write(DurableFlow(false))
		sub.Has(t, "credit", "10", func() string { return fmt.Sprint(sub.LinkCredit) })

		gap := &store.GapReport{Messages: 1, Address: "jobs"}
		sub.Consumer.Deliver(store.Delivery{Handle: store.Handle{Seq: 1}, Gap: gap, Payload: Payload("small")})
		sub.Consumer.Deliver(store.Delivery{Handle: store.Handle{Seq: 2}, Gap: gap, Payload: Payload(strings.Repeat("x", 250))})
		sub.Consumer.Deliver(store.Delivery{Handle: store.Handle{Seq: 3}, Gap: gap, Payload: []byte("batch"), Encoded: true, Format: 7})
		for range 3 {
			NextFrame[*amqp.Transfer](w)
		}
		if got := sub.Get(func() string { return fmt.Sprint(sub.Outcomes) }); got != "[2 omits its gap 3 omits its gap]" {
			t.Errorf("the store got %s, want only the large message and the other format to omit their gaps", got)
		}
	})
}
