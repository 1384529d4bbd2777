package router

import (
	"context"
	"fmt"
	"testing"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/store"
)

// storedLink is a raw client's link on a fake subscription.
type storedLink struct {
	*rawConn
	sub    *fakeSubscription
	router *Router // the one that the client is connected to
}

// onInteriorAndEdge runs test with a client of the store's own router, and with a client of an edge. attach changes the
// link's attach frame.
func onInteriorAndEdge(t *testing.T, attach func(*amqp.Attach), test func(*testing.T, storedLink)) {
	for _, role := range []string{"interior", "edge"} {
		simulateSubtest(t, role, func(t *testing.T) {
			st, sub := durableStore()
			r := start(t, withStore(st))[0]
			if role == "edge" {
				r = startEdge(t, "e", newCutter(), r)
			}
			test(t, attachStored(t, r, sub, attach))
		})
	}
}

// attachStored attaches a raw client of r to sub, with a credit of 10.
func attachStored(t *testing.T, r *Router, sub *fakeSubscription, attach func(*amqp.Attach)) storedLink {
	w := dialRaw(t, r, amqp.RoleReceiver, "other", 1<<20)
	a := &amqp.Attach{Name: "stored", Handle: 1, Role: amqp.RoleReceiver, Target: &amqp.Target{},
		Source: &amqp.Source{Address: "a", ExpiryPolicy: amqp.ExpireNever}}
	attach(a)
	w.write(a)
	w.write(durableFlow(false))
	sub.has(t, "credit", "10", func() string { return fmt.Sprint(sub.credit) })
	return storedLink{w, sub, r}
}

// deliver has the store deliver a message for each body, numbered from 1.
func (l storedLink) deliver(bodies ...string) {
	for i, body := range bodies {
		l.sub.consumer.Deliver(store.Delivery{Handle: store.Handle{Seq: uint64(i + 1)}, Payload: payload(body)})
	}
}

// wantOutcomes waits for the link's end, and checks the outcomes that the store has got.
func (l storedLink) wantOutcomes(t *testing.T, want string) {
	t.Helper()
	eventually(t, "the link ends", func() bool { return l.sub.get(func() string { return l.sub.detached }) != "" })
	if got := l.sub.get(func() string { return fmt.Sprint(l.sub.outcomes) }); got != want {
		t.Errorf("outcomes %s, want %s", got, want)
	}
}

// Only the oldest unsettled delivery can fail, and only if the client ends or loses the link. A link that the server ends
// does not apply the default outcome, which might remove the messages.
func TestG06LinkEndFailsOnlyTheOldestDelivery(t *testing.T) {
	drop := func(l storedLink) { l.nc.Close() }
	detach := func(l storedLink) { l.write(&amqp.Detach{Handle: 1}) }
	failFirstAndDetach := func(l storedLink) {
		l.write(&amqp.Disposition{Role: amqp.RoleReceiver, Settled: true, State: amqp.Modified{DeliveryFailed: true}})
		detach(l)
	}
	shutDown := func(l storedLink) {
		<-l.router.drainer.stop(context.Background(), 0)
		next[*amqp.Close](l.rawConn)
		l.nc.Close()
	}
	jms := amqp.Modified{DeliveryFailed: true}
	for _, test := range []struct {
		name           string
		defaultOutcome amqp.DeliveryState
		end            func(storedLink)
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
			onInteriorAndEdge(t, attach, func(t *testing.T, l storedLink) {
				l.deliver("1", "2")
				next[*amqp.Transfer](l.rawConn)
				next[*amqp.Transfer](l.rawConn)
				test.end(l)
				l.wantOutcomes(t, test.want)
			})
		})
	}
}

// If the link still had credit, the store could send it the returned message again and raise the delivery-count twice.
func TestG04EndedLinkWithdrawsCreditBeforeItsOutcomes(t *testing.T) {
	simulate(t, func(t *testing.T) {
		st, sub := durableStore()
		l := attachStored(t, start(t, withStore(st))[0], sub, func(*amqp.Attach) {})
		l.deliver("1")
		next[*amqp.Transfer](l.rawConn)
		l.nc.Close()
		l.wantOutcomes(t, "[1 abandoned]")
		if credit := sub.get(func() string { return fmt.Sprint(sub.creditAtOutcome) }); credit != "0" {
			t.Errorf("the link had credit %s when it returned the message", credit)
		}
	})
}

// A pre-settled delivery that never left the router is not acknowledged.
func TestG01UnsentPresettledMessagesStayStored(t *testing.T) {
	simulate(t, func(t *testing.T) {
		st, sub := durableStore()
		w := dialRaw(t, start(t, withStore(st))[0], amqp.RoleReceiver, "other", 1<<20)
		attachDurable(w, sub, amqp.SenderSettled, 0)
		narrow := durableFlow(false)
		narrow.IncomingWindow, narrow.LinkCredit = 1, amqp.Some(uint32(9))
		w.write(narrow)
		sub.has(t, "credit", "9", func() string { return fmt.Sprint(sub.credit) })
		l := storedLink{rawConn: w, sub: sub}
		l.deliver("1", "2", "3")
		next[*amqp.Transfer](w)
		w.nc.Close()
		l.wantOutcomes(t, "[1 amqp.Accepted 2 amqp.Released 3 amqp.Released]")
	})
}

func TestG16OrderlyEndAfterASuccessExcusesThePrefetch(t *testing.T) {
	for _, test := range []struct {
		name  string
		count uint32
		end   func(storedLink)
		want  string
	}{
		{"detach", 0, func(l storedLink) { l.write(&amqp.Detach{Handle: 1}) }, "[1 amqp.Accepted]"},
		{"close", 0, func(l storedLink) { l.write(&amqp.Close{}) }, "[1 amqp.Accepted]"},
		{"close yet again", doubtEvery - 1, func(l storedLink) { l.write(&amqp.Close{}) }, "[1 amqp.Accepted 2 abandoned]"},
		{"crash", 0, func(l storedLink) { l.nc.Close() }, "[1 amqp.Accepted 2 abandoned]"},
	} {
		t.Run(test.name, func(t *testing.T) {
			onInteriorAndEdge(t, func(*amqp.Attach) {}, func(t *testing.T, l storedLink) {
				l.deliver("1")
				h := store.Handle{Seq: 2, Count: test.count}
				l.sub.consumer.Deliver(store.Delivery{Handle: h, DeliveryCount: test.count, Payload: payload("2")})
				next[*amqp.Transfer](l.rawConn)
				next[*amqp.Transfer](l.rawConn)
				l.write(&amqp.Disposition{Role: amqp.RoleReceiver, Settled: true, State: amqp.Accepted{}})
				test.end(l)
				l.wantOutcomes(t, test.want)
			})
		})
	}
}
