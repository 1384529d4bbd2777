package node

import (
	"context"
	"fmt"
	"net"
	"slices"
	"strings"
	"testing"
	"time"

	goamqp "github.com/Azure/go-amqp"
	dto "github.com/prometheus/client_model/go"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/test/harness/testenv"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// Before the cluster has formed, every subscription request names the missing nodes.
func TestRequestsBeforeFormationNameTheMissingNodes(t *testing.T) {
	silentAddress := func() net.Addr {
		l, err := net.Listen("tcp", "127.0.0.1:0")
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { l.Close() })
		return l.Addr()
	}
	n := startUnready(t, "--node", "a",
		"--cluster.nodes", fmt.Sprintf("name=a,raft=%s,router=%s", testenv.FreeAddress(t), testenv.FreeAddress(t)),
		"--cluster.nodes", fmt.Sprintf("name=b,raft=%s,router=%s", silentAddress(), silentAddress()),
		"--cluster.nodes", fmt.Sprintf("name=c,raft=%s,router=%s", silentAddress(), silentAddress()))
	for _, path := range []string{"", "/billing", "/billing/why"} {
		t.Run("GET "+path, func(t *testing.T) {
			t.Parallel() // each waits for an election
			var e admin.Error
			if code := n.call("GET", admin.PathSubscriptions+path, "", &e); code != 503 ||
				!strings.Contains(e.Message, "needs ALL 3 of its nodes at its first start, and there is no contact with b, c") {
				t.Errorf("%d %+v", code, e)
			}
		})
	}
}

// The diagnosis of a queue that the policy has turned into a topic says so, and not only that no subscriber is
// attached.
func TestDiagnosisReportsAnOrphanedQueue(t *testing.T) {
	t.Parallel()
	n := start(t, "--policies", "pattern=jobs,type=queue")
	ctx, cancel := context.WithTimeout(context.Background(), 30*time.Second)
	defer cancel()
	sender, err := n.dial(ctx, "").NewSender(ctx, "jobs", nil)
	if err != nil {
		t.Fatal(err)
	}
	if err := sender.Send(ctx, goamqp.NewMessage([]byte("job")), nil); err != nil {
		t.Fatal(err)
	}
	for _, test := range []struct{ policy, reasons string }{
		{`{"policies": []}`, "not-a-queue no-consumer"},
		{`{"policies": [{"pattern": "jobs", "type": "queue"}]}`, "no-consumer"},
	} {
		n.setPolicy(test.policy)
		var reasons []string
		for strings.Join(reasons, " ") != test.reasons {
			if ctx.Err() != nil {
				t.Fatalf("%s: got the reasons %v, want %s", test.policy, reasons, test.reasons)
			}
			var d admin.Diagnosis
			n.call("GET", admin.PathSubscriptions+"/jobs/why", "", &d)
			reasons = nil
			for _, w := range d.Reasons {
				reasons = append(reasons, w.Reason)
			}
		}
		families, err := n.metrics.Gather()
		if err != nil {
			t.Fatal(err)
		}
		i := slices.IndexFunc(families, func(f *dto.MetricFamily) bool { return f.GetName() == "posthouse_meta_orphaned_queues" })
		if got, want := families[i].Metric[0].GetGauge().GetValue(), float64(strings.Count(test.reasons, "not-a-queue")); got != want {
			t.Errorf("%s: got %v orphaned queues, want %v", test.policy, got, want)
		}
	}
}

func TestStoringASelectorWithAStringInDoubleQuotesWarns(t *testing.T) {
	t.Parallel()
	api, ref := start(t).client(), admin.SubscriptionRef{Name: "billing"}
	applied, err := api.Apply(t.Context(), admin.ApplyRequest{Manifest: admin.Manifest{
		Sections:      []string{admin.SectionSubscriptions},
		Subscriptions: []admin.CreateSubscriptionRequest{{Name: ref.Name, Address: "orders", Selector: `region = "eu"`}},
	}})
	if !strings.Contains(fmt.Sprint(applied.Warnings), "write 'eu'") {
		t.Errorf("apply: %+v, %v", applied, err)
	}
	if s, err := api.Subscription(t.Context(), ref); !strings.Contains(s.Warning, "write 'eu'") {
		t.Errorf("show: %q, %v", s.Warning, err)
	}
	edit, err := api.EditSubscription(t.Context(), admin.EditSubscriptionRequest{SubscriptionRef: ref, Selector: new(`region = "us"`)})
	if !strings.Contains(edit.Warning, "write 'us'") {
		t.Errorf("edit: %q, %v", edit.Warning, err)
	}
}

func TestG18FullQueueSaysSoFirstAndRaisesACondition(t *testing.T) {
	t.Parallel()
	api := start(t).client()
	if _, err := api.CreateQueue(t.Context(), admin.CreateQueueRequest{Address: "jobs", Limits: model.Limits{MaxMessages: 1}}); err != nil {
		t.Fatal(err)
	}
	if _, err := api.Publish(t.Context(), admin.PublishRequest{Address: "jobs"}); err != nil {
		t.Fatal(err)
	}
	s, err := api.Subscription(t.Context(), admin.SubscriptionRef{Name: "jobs"})
	if got := s.Summary(); got.Blocked != "rejecting" || got.Limit != "max-messages" || got.TimeToLimitSeconds != 0 {
		t.Errorf("got %+v, %v; want a queue that rejects at max-messages", got, err)
	}
	cluster, err := api.ClusterDetails(t.Context())
	namesQueue := func(c admin.Condition) bool {
		return c.Kind == admin.Rejecting && strings.Contains(c.Message, `"jobs"`)
	}
	if !slices.ContainsFunc(cluster.Warnings(), namesQueue) {
		t.Errorf("got the conditions %v, %v; want a warning about the queue", cluster.Conditions, err)
	}
}

func TestG18EmptyQueueThatRejectsEveryMessageRaisesACondition(t *testing.T) {
	t.Parallel()
	api := start(t).client()
	if _, err := api.CreateQueue(t.Context(), admin.CreateQueueRequest{Address: "jobs", Limits: model.Limits{MaxBytes: 1024}}); err != nil {
		t.Fatal(err)
	}
	if _, err := api.Publish(t.Context(), admin.PublishRequest{Address: "jobs", Text: strings.Repeat("x", 2048)}); err == nil {
		t.Fatal("the queue has accepted a message that is larger than its max-bytes")
	}
	waitFor(t, "a warning about the queue", func() bool {
		cluster, _ := api.ClusterDetails(t.Context())
		return slices.ContainsFunc(cluster.Warnings(), func(c admin.Condition) bool { return c.Kind == admin.Rejecting })
	})
	why, err := api.Diagnose(t.Context(), admin.SubscriptionRef{Name: "jobs"})
	if err != nil || why.Reasons[0].Reason != "rejecting" || strings.Contains(why.Text, "has been stored") {
		t.Errorf("got %q, %v; want the limit as the reason, and no remark that nothing was stored", why.Text, err)
	}
}

// The alert PosthouseQueueHasNoConsumers relies on this metric.
func TestWorkQueueMetricLeavesOutDeadLetterQueuesAndSubscriptions(t *testing.T) {
	t.Parallel()
	n := start(t, "--policies", "pattern=jobs,type=queue,dead-letter-address=failed", "--policies", "pattern=failed,type=queue")
	api := n.client()
	if _, err := api.CreateSubscription(t.Context(), admin.CreateSubscriptionRequest{Name: "billing", Address: "orders"}); err != nil {
		t.Fatal(err)
	}
	for _, address := range []string{"jobs", "failed", "orders"} {
		if _, err := api.Publish(t.Context(), admin.PublishRequest{Address: address}); err != nil {
			t.Fatal(err)
		}
	}
	families, err := n.metrics.Gather()
	if err != nil {
		t.Fatal(err)
	}
	i := slices.IndexFunc(families, func(f *dto.MetricFamily) bool { return f.GetName() == "posthouse_leader_subscription_work_queue" })
	if i < 0 {
		t.Fatal("the metric is missing")
	}
	if series := families[i].Metric; len(series) != 1 || !strings.Contains(series[0].String(), `"jobs"`) {
		t.Errorf("got the series %v, want only that of jobs", series)
	}
}
