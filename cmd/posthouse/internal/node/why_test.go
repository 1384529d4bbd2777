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

	"github.com/posthouse/posthouse/waypoint/admin"
)

// Whoever asks for subscriptions without a majority is told which group has none, and who is not heard of: by every request alike.
func TestWithoutAMajority(t *testing.T) {
	var addresses [6]any
	for i := range addresses {
		l, err := net.Listen("tcp", "127.0.0.1:0")
		if err != nil {
			t.Fatal(err)
		}
		defer l.Close()
		addresses[i] = l.Addr()
		if i < 2 {
			l.Close() // this node's own; at the others nobody answers
		}
	}
	nodes := fmt.Sprintf("name=a,raft=%s,router=%s name=b,raft=%s,router=%s name=c,raft=%s,router=%s", addresses[:]...)
	args := []string{"--node", "a"}
	for _, node := range strings.Fields(nodes) {
		args = append(args, "--cluster.nodes", node)
	}
	n := startAlone(t, args...)
	for _, path := range []string{"", "/billing", "/billing/why"} {
		t.Run("GET "+path, func(t *testing.T) {
			t.Parallel() // each waits as long as an election may take
			var e admin.Error
			if code := n.call("GET", admin.PathSubscriptions+path, "", &e); code != 503 || e.Message != "meta has no quorum: no contact with b, c" {
				t.Errorf("%d %+v", code, e)
			}
		})
	}
}

// Where a policy stops to keep an address nobody gets what is left there. Whoever asks is told so, and not that nobody is attached alone.
func TestWhyNoLongerKept(t *testing.T) {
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
		{`{"addresses": []}`, "not-kept no-link"},
		{`{"addresses": [{"pattern": "jobs", "type": "queue"}]}`, "no-link"},
	} {
		if code := n.call("PUT", admin.PathPolicy, test.policy, nil); code != 200 {
			t.Fatal(code)
		}
		var reasons []string
		for strings.Join(reasons, " ") != test.reasons {
			if ctx.Err() != nil {
				t.Fatalf("%s: nothing flows because of %v, want %s", test.policy, reasons, test.reasons)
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
		if got, want := families[i].Metric[0].GetGauge().GetValue(), float64(strings.Count(test.reasons, "not-kept")); got != want {
			t.Errorf("%s: %v addresses are no longer kept, want %v", test.policy, got, want)
		}
	}
}
