package node

import (
	"testing"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/waypoint/admin"
)

func TestEverySharedBoundReportsItsUse(t *testing.T) {
	t.Parallel()
	n := start(t, "--amqp.max-connections", "4", "--amqp.max-node-links", "8", "--limits.max-subscriptions", "20")
	if code := n.call("POST", admin.PathSubscriptions, `{"name": "red", "address": "jobs/#", "selector": "color IS NULL"}`, nil); code != 200 {
		t.Fatalf("create: %d", code)
	}
	sender, err := n.dial(t.Context(), "").NewSender(t.Context(), "jobs/a",
		&goamqp.SenderOptions{TargetCapabilities: []string{"queue"}, Properties: map[string]any{"posthouse:producer": "shop"}})
	if err != nil {
		t.Fatal(err)
	}
	if err := sender.Send(t.Context(), &goamqp.Message{Properties: &goamqp.MessageProperties{MessageID: "1"}, Value: "job"}, nil); err != nil {
		t.Fatal(err)
	}

	used := usedRatios(t, n)
	for resource, want := range map[string]float64{"connections": 1.0 / 4, "links": 1.0 / 8, "subscriptions": 2.0 / 20, "queues": 1.0 / 10} {
		if used[resource] != want {
			t.Errorf("%s: the ratio is %v, want %v", resource, used[resource], want)
		}
	}
	for _, resource := range []string{
		"connection memory", "subscription memory", "deduplication state", "selectors and patterns on one address", "selector weight on one address",
	} {
		if used[resource] <= 0 || used[resource] > 0.1 {
			t.Errorf("%s: the ratio is %v, want a little above 0", resource, used[resource])
		}
	}
	if _, ok := used["message memory"]; !ok {
		t.Error("message memory has no ratio")
	}

	// A removed subscription can be restored, but gives way to new ones.
	if code := n.call("DELETE", admin.PathSubscriptions+"/red", "", nil); code >= 300 {
		t.Fatalf("remove: %d", code)
	}
	for _, resource := range []string{"subscriptions", "subscription memory"} {
		if after := usedRatios(t, n)[resource]; after >= used[resource] {
			t.Errorf("%s: the ratio is %v after a removal, and was %v", resource, after, used[resource])
		}
	}
}

// usedRatios returns the highest posthouse_shared_bound_used_ratio of each resource.
func usedRatios(t *testing.T, n *testNode) map[string]float64 {
	t.Helper()
	families, err := n.metrics.Gather()
	if err != nil {
		t.Fatal(err)
	}
	ratios := map[string]float64{}
	for _, family := range families {
		if family.GetName() != "posthouse_shared_bound_used_ratio" {
			continue
		}
		for _, series := range family.GetMetric() {
			resource := series.GetLabel()[0].GetValue()
			ratios[resource] = max(ratios[resource], series.GetGauge().GetValue())
		}
	}
	return ratios
}
