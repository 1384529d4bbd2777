package edge

import (
	"slices"
	"testing"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/wire"
	"github.com/posthouse/posthouse/router/store"
)

// A recordingConsumer records the deliveries reported as settled or overdue.
type recordingConsumer struct {
	store.Consumer
	settled, overdue []store.Handle
}

func (a *recordingConsumer) Settled(all []store.Handle) { a.settled = append(a.settled, all...) }

func (a *recordingConsumer) Overdue(all []store.Handle) { a.overdue = append(a.overdue, all...) }

// A delivery aborted during a failover is settled if the client gave an outcome, and withdrawn otherwise.
func TestAbortedResumeIsReported(t *testing.T) {
	decided, undecided := store.Handle{Seq: 1}, store.Handle{Seq: 2}
	consumer := &recordingConsumer{}
	x := &subscription{consumer: consumer, open: map[store.Handle]*openDelivery{decided: {state: amqp.Accepted{}}, undecided: {}}}
	for _, h := range []store.Handle{decided, undecided} {
		x.resumed(&endpoint.Delivery{Tag: wire.AppendDeliveryTag(nil, h, 0), Aborted: true})
	}
	if !slices.Equal(consumer.settled, []store.Handle{decided}) || !slices.Equal(consumer.overdue, []store.Handle{undecided}) {
		t.Errorf("got settled %v and overdue %v, want one each", consumer.settled, consumer.overdue)
	}
}

// A truncated unsettled map omits the newest undecided deliveries, so their redelivery keeps the order.
func TestUnsettledMapIsTruncatedAtTheEnd(t *testing.T) {
	x := &subscription{open: map[store.Handle]*openDelivery{}}
	const n = 10_000
	for i := range n {
		h := store.Handle{Shard: 2, Seq: uint64(i) + 1}
		x.open[h] = &openDelivery{tag: wire.AppendDeliveryTag(nil, h, uint64(i))}
		if i == n-1 {
			x.open[h].state = amqp.Accepted{}
		}
	}
	all := x.unsettledLocked(44 << 10)
	if len(all) < 1000 || len(all) == n || all[0].State == nil {
		t.Fatalf("got %d of %d entries with first state %v, want a truncated map that starts with the outcome", len(all), n, all[0].State)
	}
	for i, u := range all[1:] {
		if h, _ := wire.ParseDeliveryTag(u.Tag); h.Seq != uint64(i)+1 {
			t.Fatalf("entry %d has handle %v", i, h)
		}
	}
}

// A large message that is aborted before any of it reaches the client uses none of the client's credit.
func TestAbortedMessageUsesNoCredit(t *testing.T) {
	x := &subscription{allowed: 1}
	x.deliver(&endpoint.Delivery{Message: endpoint.NewMessage(nil, nil), Stream: &endpoint.Stream{}})
	if x.delivered != 0 {
		t.Error("the aborted message counts as delivered")
	}
}
