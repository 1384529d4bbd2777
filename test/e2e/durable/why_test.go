//go:build e2e

package durable

import (
	"strings"
	"testing"

	"github.com/posthouse/posthouse/test/harness/actor"
)

// Any node can explain why a subscriber gets no messages, even without a quorum.
func TestAnyNodeExplainsWhyASubscriberGetsNothing(t *testing.T) {
	s := beginIsolated(t)
	nodes := s.Cluster.Nodes
	orders := s.Name("orders")
	sub := s.Subscribe("billing", nodes[0], actor.Subscription{Address: orders, Hold: 5, Credit: 5})
	wantDiagnosis := func(node int, wants ...string) {
		t.Helper()
		output := ""
		s.Eventually(func() bool {
			out, err := nodes[node].Command("subscription", "why", sub.Name())
			output = out
			for _, want := range wants {
				if err != nil || !strings.Contains(out, want) {
					return false
				}
			}
			return strings.Count(out, "\n") == 1
		}, func() string { return "subscription why printed " + output })
	}
	wantDiagnosis(1, sub.Name()+`: nothing has been stored for "`+orders+`" since the subscription was created `, " ago; the client is ")
	s.Publish("shop", nodes[1], orders, actor.Load{Count: 8}).Wait()
	wantDiagnosis(2, "no credit and has 5 messages unacknowledged, the oldest (", "for ", "the client is ", "(connection a/")
	sub.Leave()
	wantDiagnosis(0, "no subscriber is attached")
	s.Step("kill two of three nodes")
	nodes[0].Kill()
	nodes[1].Kill()
	wantDiagnosis(2, "has no quorum: no contact with ")
	s.Step("and it is said")
}
