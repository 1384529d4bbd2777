package router

import (
	"errors"
	"testing"

	goamqp "github.com/Azure/go-amqp"
)

func TestQuorumWatch(t *testing.T) {
	store := &fakeStore{}
	r := start(t, func(c *Config) { c.Store = store })[0]
	ctx, client := background(t), session(t, r)
	wantNoQuorum := func(what string, err error) {
		t.Helper()
		var reason *goamqp.Error
		if !errors.As(err, &reason) || reason.Info["reason"] != "no-quorum" {
			t.Fatalf("%s: %v, want the reason no-quorum", what, err)
		}
	}

	watch, err := client.NewReceiver(ctx, quorumAddress, nil)
	if err != nil {
		t.Fatal(err)
	}
	store.partitioned.Store(true)
	_, err = watch.Receive(ctx, nil)
	wantNoQuorum("an attached link", err)
	_, err = client.NewReceiver(ctx, quorumAddress, nil)
	wantNoQuorum("a new link", err)

	store.partitioned.Store(false)
	watch, err = client.NewReceiver(ctx, quorumAddress, nil)
	if err != nil {
		t.Fatalf("on the same connection, after the partition: %v", err)
	}
	if err := watch.Close(ctx); err != nil {
		t.Fatal(err)
	}
	eventually(t, "the router forgets the links", func() bool { return len(r.quorum.links.List()) == 0 })
}
