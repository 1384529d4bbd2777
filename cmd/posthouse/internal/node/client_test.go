package node

import (
	"errors"
	"io"
	"testing"
	"time"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/admin"
)

func (r *testNode) client() *admin.Client {
	return &admin.Client{URL: "http://" + r.adminListener.Addr().String(), Timeout: 30 * time.Second}
}

// Each method of the Go client reaches its operation, also for a name that needs escaping.
func TestClientCallsEveryOperation(t *testing.T) {
	t.Parallel()
	n := start(t)
	c, ctx := n.client(), t.Context()
	n.dial(ctx, "app")
	ref, conn := admin.SubscriptionRef{Name: "app/bill ing?", Owner: "bob"}, admin.ConnectionRef{Node: n.cfg.Node, Number: 1}
	paths := admin.PathsRequest{Address: "orders"}
	check := func(_ any, err error) {
		t.Helper()
		if err != nil {
			t.Error(err)
		}
	}
	check(nil, c.Ready(ctx))
	check(c.Node(ctx))
	check(c.Cluster(ctx))
	check(c.CreateSubscription(ctx, admin.CreateSubscriptionRequest{Name: ref.Name, Owner: ref.Owner, Address: "orders"}))
	check(c.Subscriptions(ctx, admin.ListSubscriptionsRequest{Deleted: true}))
	check(c.Subscription(ctx, ref))
	check(c.PreviewLimits(ctx, admin.SetLimitsRequest{SubscriptionRef: ref, Reset: true}))
	check(c.SetLimits(ctx, admin.SetLimitsRequest{SubscriptionRef: ref, Limits: model.Limits{MaxMessages: 5}}))
	check(c.Pause(ctx, admin.PauseRequest{SubscriptionRef: ref, For: "1h"}))
	check(c.Resume(ctx, ref))
	check(c.Diagnose(ctx, ref))
	check(c.Export(ctx, admin.ExportRequest{SubscriptionRef: ref, At: 1, Offset: 1}))
	check(c.Peek(ctx, admin.PeekRequest{SubscriptionRef: ref, At: 1, Count: 1}))
	check(c.Skip(ctx, admin.SkipRequest{SubscriptionRef: ref, Seq: 1, DryRun: true}))
	check(c.Purge(ctx, admin.PurgeRequest{SubscriptionRef: ref, Through: 1}))
	check(c.DeadLetterQueues(ctx))
	check(c.Requeue(ctx, admin.RequeueRequest{SubscriptionRef: ref}))
	check(c.DeleteSubscription(ctx, admin.DeleteSubscriptionRequest{SubscriptionRef: ref}))
	check(c.Undelete(ctx, admin.UndeleteRequest{SubscriptionRef: ref}))
	policy, err := c.Policy(ctx)
	check(policy, err)
	check(c.SetPolicy(ctx, admin.SetPolicyRequest{Policy: policy}))
	check(c.Explain(ctx, admin.ExplainRequest{Address: "orders"}))
	check(c.Usage(ctx))
	check(c.Network(ctx))
	check(c.Paths(ctx, paths))
	check(c.TracePaths(ctx, paths))
	check(c.Traffic(ctx))
	check(c.Connections(ctx, admin.ListConnectionsRequest{Limit: 1}))
	check(c.Links(ctx, admin.ListLinksRequest{Connection: conn.ID()}))
	check(c.Connection(ctx, conn))
	check(c.CloseConnection(ctx, admin.CloseConnectionRequest{ConnectionRef: conn, Reason: "a & b"}))

	if _, err := c.Subscription(ctx, admin.SubscriptionRef{Name: "missing"}); !errors.Is(err, admin.ErrNotFound) {
		t.Errorf("got %v, want ErrNotFound", err)
	}
	var document struct{ Paths map[string]any }
	if code := n.call("GET", admin.PathOpenAPI, "", &document); code != 200 || document.Paths[admin.PathSubscription] == nil {
		t.Errorf("%s: got status %d and %d paths", admin.PathOpenAPI, code, len(document.Paths))
	}
}

// A node allows 16 traces at once. One whose connection has closed no longer counts.
func TestEndedTracesAreReleased(t *testing.T) {
	t.Parallel()
	n := start(t)
	for number := range uint64(20) {
		conn, err := goamqp.Dial(t.Context(), "amqp://"+n.clientListener.Addr().String(), nil)
		if err == nil {
			_, err = conn.NewSession(t.Context(), nil)
		}
		if err != nil {
			t.Fatal(err)
		}
		ref := admin.ConnectionRef{Node: n.cfg.Node, Number: number + 1}
		stream, err := n.client().TraceConnection(t.Context(), admin.TraceRequest{ConnectionRef: ref})
		if conn.Close(); err != nil {
			t.Fatal(err)
		}
		for err == nil {
			_, err = stream.Next()
		}
		if stream.Close(); err != io.EOF {
			t.Fatalf("got %v, want io.EOF", err)
		}
	}
}
