package edge

import (
	"slices"
	"testing"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/wire"
	"github.com/posthouse/posthouse/router/store"
)

// answers are what a client's link is told of deliveries.
type answers struct {
	store.Consumer
	settled, overdue []store.Handle
}

func (a *answers) Settled(all []store.Handle) { a.settled = append(a.settled, all...) }

func (a *answers) Overdue(all []store.Handle) { a.overdue = append(a.overdue, all...) }

// A delivery that is given up while an edge moves is taken back from the client, or settled if he has decided about it: he may wait for that.
func TestWhatCannotGoOnIsAnswered(t *testing.T) {
	decided, undecided := store.Handle{Seq: 1}, store.Handle{Seq: 2}
	told := &answers{}
	x := &subscription{consumer: told, open: map[store.Handle]*openDelivery{decided: {state: amqp.Accepted{}}, undecided: {}}}
	for _, h := range []store.Handle{decided, undecided} {
		x.resumed(&endpoint.Delivery{Tag: wire.AppendDeliveryTag(nil, h, 0), Aborted: true})
	}
	if !slices.Equal(told.settled, []store.Handle{decided}) || !slices.Equal(told.overdue, []store.Handle{undecided}) {
		t.Errorf("settled %v, taken back %v", told.settled, told.overdue)
	}
}

// Of what does not fit into an attach the last that is undecided is missing: it comes again, and nothing that is behind it is to go on before it.
func TestTheLastDoesNotFit(t *testing.T) {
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
		t.Fatalf("%d of %d, first %v", len(all), n, all[0].State)
	}
	for i, u := range all[1:] {
		if h, _ := wire.ParseDeliveryTag(u.Tag); h.Seq != uint64(i)+1 {
			t.Fatalf("%d is %v", i, h)
		}
	}
}

// A large message that is aborted before the client was given any of it takes none of his credit.
func TestAnAbortedMessageTakesNoCredit(t *testing.T) {
	x := &subscription{allowed: 1}
	x.deliver(&endpoint.Delivery{Message: endpoint.NewMessage(nil, nil), Stream: &endpoint.Stream{}})
	if x.delivered != 0 {
		t.Error("it counts as delivered")
	}
}
