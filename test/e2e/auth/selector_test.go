//go:build e2e

package auth

import (
	"fmt"
	"strings"
	"testing"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router/amqp/selector"
)

func TestLongestSelectorWorksAtEveryKindOfRouter(t *testing.T) {
	c := sharedCluster.For(t)
	area := fmt.Sprintf("(%*s)", selector.MaxLength-2, strings.Repeat("tile LIKE '1202230101100000%' OR ", 990)+"tile LIKE 'in%'")
	for _, node := range []string{"b", "edge", "far"} {
		alice := connect(t, c.Named(node), "alice")
		for kind, options := range map[string]goamqp.ReceiverOptions{
			"direct":  {},
			"durable": {SourceDurability: goamqp.DurabilityUnsettledState, SourceExpiryPolicy: goamqp.ExpiryPolicyNever},
			"queue":   {SourceCapabilities: []string{"queue"}},
		} {
			address := unique("site/area")
			options.Filters = []goamqp.LinkFilter{goamqp.NewSelectorFilter(area)}
			r := must(alice.receiver(address, &options))(t)
			for _, tile := range []string{"outside", "inside"} {
				must(0, alice.send(address, &goamqp.Message{ApplicationProperties: map[string]any{"tile": tile}, Value: tile}))(t)
			}
			if m := must(r.Receive(deadline(t), nil))(t); m.Value != "inside" {
				t.Errorf("%s at %s: got the message %v", kind, node, m.Value)
			}
			options.Filters = []goamqp.LinkFilter{goamqp.NewSelectorFilter("( " + area[1:])}
			if _, err := alice.receiver(address, &options); err == nil || !strings.Contains(err.Error(), "too long") {
				t.Errorf("%s at %s, with one byte more: %v", kind, node, err)
			}
		}
	}
}
