package router

import (
	"fmt"
	"testing"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/router/common/store"
)

// An exclusive subscriber gets and settles what precedes an oversized message, and then loses its link.
func TestG01OversizedMessageEndsAnExclusiveLink(t *testing.T) {
	onInteriorAndEdge(t, func(a *amqp.Attach) { a.MaxMessageSize = 100 }, func(t *testing.T, l storedLink) {
		l.deliver("1", fmt.Sprintf("%200d", 2), "3")
		first, _ := next[*amqp.Transfer](l.rawConn)
		l.write(&amqp.Disposition{Role: amqp.RoleReceiver, First: first.DeliveryID.Value, Settled: true, State: amqp.Accepted{}})
		d, _ := next[*amqp.Detach](l.rawConn)
		if d.Error == nil || d.Error.Condition != amqp.ErrCondMessageSizeExceeded {
			t.Errorf("the link ends with %v", d.Error)
		}
		l.write(&amqp.Detach{Handle: 1, Closed: true})
		l.wantOutcomes(t, "[2 exceeds 100 1 amqp.Accepted 3 amqp.Released]")
		if got := l.sub.get(func() string { return l.sub.detached }); got != "{Closed:false Abnormal:true Event:1}" {
			t.Errorf("the ending %s may delete the subscription", got)
		}
	})
}

// The size includes what the router adds. A queue's consumer keeps its link and its credit.
func TestG01OversizedMessageIsReturnedToTheQueue(t *testing.T) {
	simulate(t, func(t *testing.T) {
		st, sub := durableStore()
		st.distribution = map[string]store.Distribution{"jobs": store.Queue}
		w := dialRaw(t, start(t, withStore(st))[0], amqp.RoleReceiver, "other", 1<<20)
		w.write(&amqp.Attach{Name: "worker", Handle: 1, Role: amqp.RoleReceiver, Source: &amqp.Source{Address: "jobs"},
			Target: &amqp.Target{}, MaxMessageSize: 100})
		w.write(durableFlow(false))
		credit := func() string { return fmt.Sprint(sub.credit, " after ", sub.seen) }
		sub.has(t, "credit", "10 after 0", credit)
		sub.consumer.Deliver(store.Delivery{Handle: store.Handle{Seq: 1}, Payload: payload("1"),
			Gap: &store.GapReport{Gap: model.Gap{Messages: 1}, Address: "jobs"}})
		if got := sub.get(func() string { return fmt.Sprint(sub.outcomes) }); got != "[1 exceeds 100]" {
			t.Fatalf("outcomes %s, want the message returned", got)
		}
		sub.has(t, "credit", "10 after 1", credit)
		sub.consumer.Deliver(store.Delivery{Handle: store.Handle{Seq: 2}, Payload: payload("2")})
		next[*amqp.Transfer](w)
	})
}
