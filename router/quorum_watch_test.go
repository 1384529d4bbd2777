package router

import (
	"errors"
	"testing"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router/common/store"
)

func TestQuorumWatchEndsAndIsRefusedWithoutAQuorum(t *testing.T) {
	simulate(t, func(t *testing.T) {
		store := &fakeStore{}
		r := start(t, func(c *Config) { c.Store = store })[0]
		ctx, client := background(t), session(t, r)

		watch, err := client.NewReceiver(ctx, quorumAddress, nil)
		if err != nil {
			t.Fatal(err)
		}
		store.partitioned.Store(true)
		_, err = watch.Receive(ctx, nil)
		wantReason(t, "an attached link", err, "no-quorum")
		_, err = client.NewReceiver(ctx, quorumAddress, nil)
		wantReason(t, "a new link", err, "no-quorum")

		store.partitioned.Store(false)
		watch, err = client.NewReceiver(ctx, quorumAddress, nil)
		if err != nil {
			t.Fatalf("on the same connection, after the partition: %v", err)
		}
		if err := watch.Close(ctx); err != nil {
			t.Fatal(err)
		}
		eventually(t, "the router forgets the links", func() bool { return len(r.quorum.links.List()) == 0 })
	})
}

func TestG12QuorumWatchReportsADrain(t *testing.T) {
	simulate(t, func(t *testing.T) {
		st, sub := durableStore()
		r := start(t, patient(withStore(st)))[0]
		client, consumer := durableReceiver(t, r, 10)
		sub.hasCredit(t, "10")
		sub.consumer.Deliver(store.Delivery{Handle: store.Handle{Seq: 1}, Payload: payload("job")})
		receive(t, consumer) // the unsettled job keeps the connection open
		ctx := background(t)
		watch, err := client.NewReceiver(ctx, quorumAddress, nil)
		if err != nil {
			t.Fatal(err)
		}

		r.SetDrained(true)
		_, err = watch.Receive(ctx, nil)
		wantReason(t, "an attached link", err, "draining")
		_, err = client.NewReceiver(ctx, quorumAddress, nil)
		wantReason(t, "a new link", err, "draining")
		staysOpen(t, r, 1)

		r.SetDrained(false)
		sub.hasCredit(t, "9")
		if _, err := client.NewReceiver(ctx, quorumAddress, nil); err != nil {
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
