package clients_test

import (
	"errors"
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

func wantReason(t *testing.T, what string, err error, want string) {
	t.Helper()
	var refusal *goamqp.Error
	if !errors.As(err, &refusal) || refusal.Info["reason"] != want {
		t.Fatalf("%s: %v, want the reason %s", what, err, want)
	}
}
