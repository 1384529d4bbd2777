package naming

import (
	"strings"
	"testing"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/store"
)

func TestParseAddress(t *testing.T) {
	queue := func(name string) ClientAddress { return ClientAddress{Name: name, Type: store.QueueType} }
	topic := func(name string) ClientAddress { return ClientAddress{Name: name, Type: store.TopicType} }
	billing := ClientAddress{Name: "orders", Type: store.TopicType, Subscription: "billing"}
	for spelling, want := range map[string]ClientAddress{
		"":                        {},
		"a%20b":                   {Name: "a%20b"},
		"//queues/q":              {Name: "/queues/q"},
		"why?":                    {Name: "why?"},
		"a->":                     {Name: "a->"},
		"Consumer.a.b":            {Name: "Consumer.a.b"},
		"topic://VirtualTopic.a":  topic("VirtualTopic.a"),
		"queues/q":                {Name: "queues/q"},
		"exchange/rates":          {Name: "exchange/rates"},
		"/exchangeable":           {Name: "exchangeable"},
		"/queues/a%2Fb%20c+d":     queue("a/b c+d"),
		"/queues/a::b":            queue("a::b"),
		"/queues/%2Fqueues%2Fq":   queue("/queues/q"),
		"/queue/q":                queue("q"),
		"/amq/queue/q":            queue("q"),
		"/topic/a.%23":            topic("a.#"),
		"amqps://host:5671/a/b":   {Name: "a/b"},
		"amqp://host/queues/q":    queue("q"),
		"queue://q":               queue("q"),
		"/queue://q":              queue("q"),
		"topic://a%20b":           topic("a%20b"),
		"q::q":                    queue("q"),
		"topic://q::q":            {Name: "q", Type: store.TopicType, Subscription: "q"},
		"orders::billing":         billing,
		"queue://orders::billing": billing,
	} {
		if got, err := ParseAddress(spelling); got != want || err != nil {
			t.Errorf("%q: got %+v, %v; want %+v", spelling, got, err, want)
		}
		address, _, _ := strings.Cut(spelling, "::")
		if isPlain := want.Name == amqp.CanonicalAddress(address); (amqp.CheckPlainAddress(spelling) == nil) != isPlain {
			t.Errorf("%q: CheckPlainAddress does not agree with ParseAddress", spelling)
		}
	}
	for spelling, hint := range map[string]string{
		"/": "no name", "/queues/": "no name", "queue://": "no name", "::q": "no name", "a::": "no subscription name",
		"/queues/100%": "%25", "/queues/%ff": "UTF-8", "topic://a.>": "write #", "/queue": "/queues/NAME",
		"/exchange/e": "/exchanges/NAME/KEY",
		"queue://Consumer.billing.VirtualTopic.Orders": `"VirtualTopic.Orders::billing"`, "Consumer.a.VirtualTopic.b": "VirtualTopic.b::a",
		"queue://jobs?x=1": `write "jobs"`, "jobs?consumer.exclusive=true": "max-active-consumers",
		"topic://plant/>": `"plant/#"`, "plant.>": `"plant.#"`,
		"/management": "same name", "$management": "admin API", "$cbs": "SASL",
		"/queues/amq.rabbitmq.reply-to": "dynamic", "temp-queue://x": "dynamic", "amqps://host": "no name",
	} {
		if _, err := ParseAddress(spelling); err == nil || !strings.Contains(err.Description, hint) {
			t.Errorf("%q: got %v, want an error with %q", spelling, err, hint)
		}
	}
	if n := testing.AllocsPerRun(10, func() { _, _ = ParseAddress("/orders.eu") }); n != 0 {
		t.Errorf("a plain address takes %v allocations", n)
	}
}
