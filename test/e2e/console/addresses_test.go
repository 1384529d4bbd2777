package console

import (
	"net/url"
	"testing"

	goamqp "github.com/Azure/go-amqp"
	"github.com/go-rod/rod/lib/proto"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/waypoint/admin"
)

func addBrokerRule(t *testing.T, n *cluster.Node, brokerURL string, rule model.BrokerRule) {
	t.Helper()
	result := must(n.API().Apply(t.Context(), admin.ApplyRequest{Manifest: admin.Manifest{
		Sections:    []string{admin.SectionBrokers, admin.SectionBrokerRules},
		Brokers:     []admin.ManifestBroker{{Name: rule.Broker, URLs: []string{brokerURL}}},
		BrokerRules: []model.BrokerRule{rule},
	}}))(t)
	must(0, result.Err())(t)
}

func TestOperatorFindsAMisspelledAddressABrokenRuleAndAFullCap(t *testing.T) {
	c := cluster.Start(t, cluster.Options{Config: policy})
	n := c.Nodes[0]
	capped := must(n.API().Policy(t.Context()))(t)
	capped.DefaultUser.MaxSubscriptions = 4
	must(n.API().SetPolicy(t.Context(), admin.SetPolicyRequest{Policy: capped}))(t)
	external := cluster.Start(t, cluster.Options{Nodes: 1}).Nodes[0]
	subscribe(t, n, "billing", "sales.eu")
	subscribe(t, n, "audit", "sales.#")
	subscribe(t, n, "export", "sales.eu")
	addBrokerRule(t, n, "amqp://"+external.AMQP, model.BrokerRule{Name: "export", Broker: "partner", Mode: "out", Subscription: "export"})
	addBrokerRule(t, n, "amqp://127.0.0.1:1", model.BrokerRule{Name: "legacy", Broker: "old", Mode: "waypoint", Address: "invoices"})
	dashboard := connect(t, c.Nodes[1], &goamqp.ConnOptions{ContainerID: "dashboard"})
	must(dashboard.NewReceiver(t.Context(), "sales.*", &goamqp.ReceiverOptions{Credit: 100}))(t)
	anonymous := must(connect(t, c.Nodes[2], &goamqp.ConnOptions{ContainerID: "shop"}).NewSender(t.Context(), "", nil))(t)
	for range 42 {
		sale := &goamqp.Message{Value: "sale", Properties: &goamqp.MessageProperties{To: new("sales.eu")}}
		check(t, anonymous.Send(t.Context(), sale, nil))
	}
	publish(t, n, "jobs.print", 5)

	b := open(t, n)
	b.visit("addresses")
	publish(t, n, "topic://slaes.eu", 7)
	b.see("#list tbody tr:first-child", "reaches no one")
	b.click("^slaes.eu$")
	b.see("#unrouted", "7 messages")
	b.visit("addresses")
	b.fill("[name=q]", "sales eu")
	b.see(".pager", "1–1 of 1")
	b.click("^sales.eu$")
	b.see("#publishers", "shop")
	b.see("#subscribers", "dashboard")
	b.see("#backlogs", "audit")

	b.click("All brokers")
	b.see("[data-key=partner] td.number", "42")
	b.see("[data-key=old]", "connection refused")

	b.visit("usage")
	b.see("#list", "4 of 4, its cap max-subscriptions")
	b.click("^anonymous$")
	b.see("main", "At node c")

	// What the remaining node knows needs no quorum.
	c.Nodes[1].Kill()
	c.Nodes[2].Kill()
	b.visit("addresses")
	b.see("#no-cluster", "queues are missing")
	b.see("#list", "slaes.eu")
}

func TestAddressBrokerAndUsagePagesShowMarkupAsTextOnANarrowScreen(t *testing.T) {
	n := cluster.Start(t, cluster.Options{Nodes: 1}).Nodes[0]
	session := connect(t, n, &goamqp.ConnOptions{ContainerID: injection})
	check(t, must(session.NewSender(t.Context(), injection, nil))(t).Send(t.Context(), goamqp.NewMessage([]byte("lost")), nil))
	subscribe(t, n, injection, injection)
	// The broker refuses the reserved address, and its error repeats it.
	external := cluster.Start(t, cluster.Options{Nodes: 1}).Nodes[0]
	addBrokerRule(t, n, "amqp://"+external.AMQP, model.BrokerRule{
		Name: "rule", Broker: "partner", Mode: "in", Address: injection, BrokerAddress: "$" + injection,
	})

	b := open(t, n)
	// Without the content security policy, so that it cannot hide a missing escape.
	check(t, proto.PageSetBypassCSP{Enabled: true}.Call(b))
	b.MustSetViewport(360, 800, 1, false)
	quoted := url.QueryEscape(injection)
	for _, page := range []struct{ path, selector, text string }{
		{"addresses", "#list", injection},
		{"addresses?q=other" + quoted, "#list", injection},
		{"address?name=" + quoted, "#unrouted", "onerror=alert(1)"},
		{"brokers", ".remark", "onerror=alert(1)"},
		{"disk", "#volumes", "Volumes"},
		{"drops?cause=" + quoted, ".banner.bad[role=alert]:not([hidden])", "onerror=alert(1)"},
		{"usage", "#list", "anonymous"},
		{"usage?q=" + quoted, "#list", "Nothing matches"},
		{"account?name=anonymous", "main", "In the cluster"},
		{"account?name=" + quoted, "#error", "onerror=alert(1)"},
	} {
		b.visit(page.path)
		b.see(page.selector, page.text)
		if b.MustHas(".injected") {
			t.Errorf("%s has an injected element", page.path)
		}
		if b.MustEval(`() => document.documentElement.scrollWidth > innerWidth`).Bool() {
			t.Errorf("%s is wider than the screen", page.path)
		}
	}
}
