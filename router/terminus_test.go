package router

import (
	"reflect"
	"testing"

	"github.com/posthouse/posthouse/router/amqp"
)

// What a link asks for that direct links don't have is not in the answer (2.6.3).
func TestADirectLinksTerminusIsWhatItHas(t *testing.T) {
	source := amqp.Source{Address: "news", Durable: amqp.DurabilityUnsettledState, ExpiryPolicy: amqp.ExpireLinkDetach, Timeout: 60, DistributionMode: "move",
		DynamicNodeProperties: map[amqp.Symbol]any{"lifetime-policy": 1}, Filter: amqp.FilterSet{{}}, DefaultOutcome: amqp.Released{}, Outcomes: []amqp.Symbol{"amqp:accepted:list"},
		Capabilities: []amqp.Symbol{"shared", "topic", "queue"}}
	want := amqp.Source{Address: "news", ExpiryPolicy: amqp.ExpireLinkDetach, DistributionMode: "copy", DefaultOutcome: amqp.Released{}, Outcomes: []amqp.Symbol{"amqp:accepted:list"}, Capabilities: []amqp.Symbol{"topic"}}
	if got, selects, err := directSource(&source); err != nil || selects != nil || !reflect.DeepEqual(*got, want) {
		t.Errorf("source %+v, selector %v, %v", got, selects, err)
	}
	source.DefaultOutcome = amqp.Declared{}
	if got, _, _ := directSource(&source); got.DefaultOutcome != nil {
		t.Errorf("default-outcome %v", got.DefaultOutcome)
	}
	selector := func(v any) amqp.FilterSet {
		return amqp.FilterSet{{Name: "other"}, {Name: "mine", Described: amqp.Described{Descriptor: amqp.FilterSelectorName, Value: v}}}
	}
	source.Filter = selector("a = 1")
	if got, selects, err := directSource(&source); err != nil || selects.String() != "a = 1" || !reflect.DeepEqual(got.Filter, source.Filter[1:]) {
		t.Errorf("filters %v, selector %v, %v", got.Filter, selects, err)
	}
	for _, wrong := range []any{"a =", 1} {
		source.Filter = selector(wrong)
		if _, _, err := directSource(&source); err == nil || err.Condition != amqp.ErrCondInvalidField {
			t.Errorf("the selector %v is answered with %v", wrong, err)
		}
	}
	target := amqp.Target{Address: "news", Durable: amqp.DurabilityConfiguration, ExpiryPolicy: amqp.ExpireNever, Timeout: 60, Capabilities: []amqp.Symbol{"queue", "topic"}}
	if got := directTarget(&target); !reflect.DeepEqual(*got, amqp.Target{Address: "news", ExpiryPolicy: amqp.ExpireNever, Capabilities: []amqp.Symbol{"topic"}}) {
		t.Errorf("target %+v", *got)
	}
}
