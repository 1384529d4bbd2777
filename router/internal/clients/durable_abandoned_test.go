package clients_test

import (
	"fmt"
	"testing"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/internal/clients"
	. "github.com/posthouse/posthouse/router/internal/routertest"
)

// onInteriorAndEdge runs test with a client of the store's own router, and with a client of an edge. attach changes the
// link's attach frame.
func onInteriorAndEdge(t *testing.T, attach func(*amqp.Attach), test func(*testing.T, StoredLink)) {
	for _, role := range []string{"interior", "edge"} {
		SimulateSubtest(t, role, func(t *testing.T) {
			st, sub := DurableStore()
			r := Start(t, WithStore(st))[0]
			if role == "edge" {
				r = StartEdge(t, "e", NewCutter(), r)
			}
			test(t, attachStored(t, r, sub, attach))
		})
	}
}

// attachStored attaches a raw client of r to sub, with a credit of 10.
func attachStored(t *testing.T, r *Router, sub *FakeSubscription, attach func(*amqp.Attach)) StoredLink {
	w := DialRaw(t, r, amqp.RoleReceiver, "other", 1<<20)
	a := &amqp.Attach{Name: "stored", Handle: 1, Role: amqp.RoleReceiver, Target: &amqp.Target{},
		Source: &amqp.Source{Address: "a", ExpiryPolicy: amqp.ExpireNever}}
	attach(a)
	w.Write(a)
	w.Write(DurableFlow(false))
	sub.Has(t, "credit", "10", func() string { return fmt.Sprint(sub.LinkCredit) })
	return StoredLink{RawConn: w, Sub: sub, Router: r}
}

// Only the oldest unsettled delivery can fail, and only if the client ends or loses the link. A link that the server ends
// does not apply the default outcome, which might remove the messages.
func TestG06LinkEndFailsOnlyTheOldestDelivery(t *testing.T) {
	drop := func(l StoredLink) { l.Nc.Close() }
	detach := func(l StoredLink) { l.Write(&amqp.Detach{Handle: 1}) }
	failFirstAndDetach := func(l StoredLink) {
		l.Write(&amqp.Disposition{Role: amqp.RoleReceiver, Settled: true, State: amqp.Modified{DeliveryFailed: true}})
		detach(l)
	}
	shutDown := func(l StoredLink) {
		l.Router.Clients.Testing().StopAtOnce()
		NextFrame[*amqp.Close](l.RawConn)
		l.Nc.Close()
	}
	jms := amqp.Modified{DeliveryFailed: true}
	for _, test := range []struct {
		name           string
		defaultOutcome amqp.DeliveryState
		end            func(StoredLink)
		want           string
	}{
		{"connection lost", nil, drop, "[1 abandoned]"},
		{"detach, default modified", jms, detach, "[1 abandoned 2 <nil>]"},
		{"detach after a failure", jms, failFirstAndDetach, "[1 amqp.Modified 2 <nil>]"},
		{"detach, default accepted", amqp.Accepted{}, detach, "[1 <nil> 2 <nil>]"},
		{"shutdown, default modified", jms, shutDown, "[]"},
		{"shutdown, default accepted", amqp.Accepted{}, shutDown, "[]"},
	} {
		t.Run(test.name, func(t *testing.T) {
			attach := func(a *amqp.Attach) { a.Source.DefaultOutcome = test.defaultOutcome }
			onInteriorAndEdge(t, attach, func(t *testing.T, l StoredLink) {
				l.Deliver("1", "2")
				NextFrame[*amqp.Transfer](l.RawConn)
				NextFrame[*amqp.Transfer](l.RawConn)
				test.end(l)
				l.WantOutcomes(t, test.want)
			})
		})
	}
}

// If the link still had credit, the store could send it the returned message again and raise the delivery-count twice.
func TestG04EndedLinkWithdrawsCreditBeforeItsOutcomes(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		st, sub := DurableStore()
		l := attachStored(t, Start(t, WithStore(st))[0], sub, func(*amqp.Attach) {})
		l.Deliver("1")
		NextFrame[*amqp.Transfer](l.RawConn)
		l.Nc.Close()
		l.WantOutcomes(t, "[1 abandoned]")
		if credit := sub.Get(func() string { return fmt.Sprint(sub.CreditAtOutcome) }); credit != "0" {
			t.Errorf("the link had credit %s when it returned the message", credit)
		}
	})
}

// A pre-settled delivery that never left the router is not acknowledged.
func TestG01UnsentPresettledMessagesStayStored(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		st, sub := DurableStore()
		w := DialRaw(t, Start(t, WithStore(st))[0], amqp.RoleReceiver, "other", 1<<20)
		AttachDurable(w, sub, amqp.SenderSettled, 0)
		narrow := DurableFlow(false)
		narrow.IncomingWindow, narrow.LinkCredit = 1, amqp.Some(uint32(9))
		w.Write(narrow)
		sub.Has(t, "credit", "9", func() string { return fmt.Sprint(sub.LinkCredit) })
		l := StoredLink{RawConn: w, Sub: sub}
		l.Deliver("1", "2", "3")
		NextFrame[*amqp.Transfer](w)
		w.Nc.Close()
		l.WantOutcomes(t, "[1 amqp.Accepted 2 amqp.Released 3 amqp.Released]")
	})
}

func TestG16OrderlyEndAfterASuccessExemptsThePrefetch(t *testing.T) {
	for _, test := range []struct {
		name  string
		count uint32
		end   func(StoredLink)
		want  string
	}{
		{"detach", 0, func(l StoredLink) { l.Write(&amqp.Detach{Handle: 1}) }, "[1 amqp.Accepted]"},
		{"close", 0, func(l StoredLink) { l.Write(&amqp.Close{}) }, "[1 amqp.Accepted]"},
		{"close yet again", clients.DoubtEvery - 1, func(l StoredLink) { l.Write(&amqp.Close{}) }, "[1 amqp.Accepted 2 abandoned]"},
		{"crash", 0, func(l StoredLink) { l.Nc.Close() }, "[1 amqp.Accepted 2 abandoned]"},
	} {
		t.Run(test.name, func(t *testing.T) {
			onInteriorAndEdge(t, func(*amqp.Attach) {}, func(t *testing.T, l StoredLink) {
				l.Deliver("1")
				h := store.Handle{Seq: 2, Count: test.count}
				l.Sub.Consumer.Deliver(store.Delivery{Handle: h, DeliveryCount: test.count, Payload: Payload("2")})
				NextFrame[*amqp.Transfer](l.RawConn)
				NextFrame[*amqp.Transfer](l.RawConn)
				l.Write(&amqp.Disposition{Role: amqp.RoleReceiver, Settled: true, State: amqp.Accepted{}})
				test.end(l)
				l.WantOutcomes(t, test.want)
			})
		})
	}
}
