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

// What the operator allows is what a node takes: of connections, of links and of subscriptions. Who is refused is told the key.
func TestG07CapsOfTheConfiguration(t *testing.T) {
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
		_, err := session.NewReceiver(ctx, "orders", &goamqp.ReceiverOptions{Name: name, SourceDurability: goamqp.DurabilityUnsettledState, SourceExpiryPolicy: goamqp.ExpiryPolicyNever})
		return err
	}
	if err := subscribe("billing"); err != nil {
		t.Fatal(err)
	}
	wantCapped(t, "a second subscription", subscribe("audit"), "limits.max-subscriptions")
	var e admin.Error
	if code := n.call("POST", admin.PathSubscriptions, `{"name": "audit", "address": "orders"}`, &e); code != 429 || e.Condition != string(goamqp.ErrCondResourceLimitExceeded) || !strings.Contains(e.Message, "limits.max-subscriptions") {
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
	var ofLink *goamqp.LinkError
	var ofConn *goamqp.ConnError
	switch {
	case errors.As(err, &ofLink) && ofLink.RemoteErr != nil:
		remote = ofLink.RemoteErr
	case errors.As(err, &ofConn) && ofConn.RemoteErr != nil:
		remote = ofConn.RemoteErr
	default:
		errors.As(err, &remote)
	}
	if remote.Condition != goamqp.ErrCondResourceLimitExceeded || !strings.Contains(remote.Description, key) {
		t.Errorf("%s: %v, which is not amqp:resource-limit-exceeded with %s", what, err, key)
	}
}
