package node

import (
	"context"
	"errors"
	"strings"
	"testing"
	"time"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/waypoint/admin"
)

// A node enforces the configured caps on connections, links and subscriptions, and each refusal names the setting.
func TestG07ConfiguredCapsAreEnforcedAndNamed(t *testing.T) {
	t.Parallel()
	n := start(t, "--amqp.max-connections", "1", "--amqp.max-node-links", "2", "--limits.max-subscriptions", "1")
	ctx, cancel := context.WithTimeout(context.Background(), 30*time.Second)
	defer cancel()
	url := "amqp://" + n.clientListener.Addr().String()
	conn, err := goamqp.Dial(ctx, url, nil)
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	session, err := conn.NewSession(ctx, nil)
	if err != nil {
		t.Fatal(err)
	}
	subscribe := func(name string) error {
		_, err := session.NewReceiver(ctx, "orders",
			&goamqp.ReceiverOptions{Name: name,
				SourceDurability:   goamqp.DurabilityUnsettledState,
				SourceExpiryPolicy: goamqp.ExpiryPolicyNever})
		return err
	}
	if err := subscribe("billing"); err != nil {
		t.Fatal(err)
	}
	wantCapped(t, "a second subscription", subscribe("audit"), "limits.max-subscriptions")
	var e admin.Error
	if code := n.call("POST", admin.PathSubscriptions, `{"name": "audit", "address": "orders"}`, &e); code != 429 ||
		e.Condition != string(goamqp.ErrCondResourceLimitExceeded) || !strings.Contains(e.Message, "limits.max-subscriptions") {
		t.Errorf("a second subscription through the API: %d %+v", code, e)
	}
	if _, err := session.NewSender(ctx, "orders", nil); err != nil {
		t.Fatal(err)
	}
	_, err = session.NewSender(ctx, "orders", nil)
	wantCapped(t, "a third link", err, "amqp.max-node-links")
	second, err := goamqp.Dial(ctx, url, nil)
	if err == nil {
		_, err = second.NewSession(ctx, nil)
		second.Close()
	}
	wantCapped(t, "a second connection", err, "amqp.max-connections")
}

func wantCapped(t *testing.T, what string, err error, key string) {
	t.Helper()
	remote := &goamqp.Error{}
	var linkErr *goamqp.LinkError
	var connErr *goamqp.ConnError
	switch {
	case errors.As(err, &linkErr) && linkErr.RemoteErr != nil:
		remote = linkErr.RemoteErr
	case errors.As(err, &connErr) && connErr.RemoteErr != nil:
		remote = connErr.RemoteErr
	default:
		errors.As(err, &remote)
	}
	if remote.Condition != goamqp.ErrCondResourceLimitExceeded || !strings.Contains(remote.Description, key) {
		t.Errorf("%s: got %v, want amqp:resource-limit-exceeded that names %s", what, err, key)
	}
}
