package clients_test

import (
	"errors"
	"slices"
	"testing"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/internal/clients"
	. "github.com/posthouse/posthouse/router/internal/routertest"
)

func TestQuorumWatchEndsAndIsRefusedWithoutAQuorum(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		store := &FakeStore{}
		r := Start(t, func(c *router.Config) { c.Store = store })[0]
		ctx, client := Background(t), Session(t, r)

		watch, err := client.NewReceiver(ctx, clients.QuorumAddress, nil)
		if err != nil {
			t.Fatal(err)
		}
		store.Partitioned.Store(true)
		_, err = watch.Receive(ctx, nil)
		wantReason(t, "an attached link", err, "no-quorum")
		_, err = client.NewReceiver(ctx, clients.QuorumAddress, nil)
		wantReason(t, "a new link", err, "no-quorum")

		store.Partitioned.Store(false)
		watch, err = client.NewReceiver(ctx, clients.QuorumAddress, nil)
		if err != nil {
			t.Fatalf("on the same connection, after the partition: %v", err)
		}
		if err := watch.Close(ctx); err != nil {
			t.Fatal(err)
		}
		Eventually(t, "the router forgets the links", func() bool { return r.Clients.Testing().QuorumLinks() == 0 })
	})
}

func TestG12QuorumWatchReportsADrain(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		st, sub := DurableStore()
		r := Start(t, patient(WithStore(st)))[0]
		client, consumer := DurableReceiver(t, r, 10)
		sub.HasCredit(t, "10")
		sub.Consumer.Deliver(store.Delivery{Handle: store.Handle{Seq: 1}, Payload: Payload("job")})
		Receive(t, consumer) // the unsettled job keeps the connection open
		ctx := Background(t)
		watch, err := client.NewReceiver(ctx, clients.QuorumAddress, nil)
		if err != nil {
			t.Fatal(err)
		}

		r.SetDrained(true)
		_, err = watch.Receive(ctx, nil)
		wantReason(t, "an attached link", err, "draining")
		_, err = client.NewReceiver(ctx, clients.QuorumAddress, nil)
		wantReason(t, "a new link", err, "draining")
		staysOpen(t, r, 1)

		r.SetDrained(false)
		sub.HasCredit(t, "9")
		if _, err := client.NewReceiver(ctx, clients.QuorumAddress, nil); err != nil {
			t.Fatalf("after the drain was undone: %v", err)
		}
	})
}

func TestQuorumAddressIsListedOnlyOnRequest(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		r := Start(t, WithStore(&FakeStore{}))[0]
		client := Session(t, r)
		for _, address := range []string{clients.QuorumAddress, "orders"} {
			if _, err := client.NewReceiver(Background(t), address, nil); err != nil {
				t.Fatal(err)
			}
		}
		for filter, want := range map[string]string{"": "orders", clients.QuorumAddress: clients.QuorumAddress} {
			links, _, _ := r.Links(router.Filter{Address: filter}, 0, router.LinkPosition{}, 10)
			if len(links) != 1 || links[0].Address != want {
				t.Errorf("the links with the filter %q are %+v, want only %s", filter, links, want)
			}
		}
		if uses := slices.Collect(r.AddressUses); len(uses) != 1 || uses[0].Address != "orders" {
			t.Errorf("the addresses are %+v, want only orders", uses)
		}
		if traffic := r.Traffic(10).Addresses; len(traffic) != 1 || traffic[0].Address != "orders" {
			t.Errorf("the traffic is %+v, want only orders", traffic)
		}
	})
}

func wantReason(t *testing.T, what string, err error, want string) {
	t.Helper()
	var refusal *goamqp.Error
	if !errors.As(err, &refusal) || refusal.Info["reason"] != want {
		t.Fatalf("%s: %v, want the reason %s", what, err, want)
	}
}
