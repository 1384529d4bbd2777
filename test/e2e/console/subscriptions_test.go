package console

import (
	"testing"
	"time"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/waypoint/admin"
)

func TestOperatorCanCreateDeleteAndRestoreASubscription(t *testing.T) {
	n := cluster.Start(t, cluster.Options{Nodes: 1, Env: map[string]string{"POSTHOUSE_LIMITS_UNDELETE": "10m"}}).Nodes[0]
	b := open(t, n)
	b.visit("subscriptions")
	b.click("New subscription")
	b.fill("[name=name]", injection)
	b.fill("[name=address]", "orders")
	b.fill("[name=max-messages]", "3")
	b.see("h1", "New subscription")
	b.click("^Create$")
	publish(t, n, "orders", 3)
	b.see("#list", "100%")

	b.click("injected")
	b.click("Delete…")
	b.see("#effects", "You can restore it with its backlog for ")
	b.click("^Delete$")
	b.click("Recently deleted")
	b.see("#list", injection)
	b.click("Restore")
	wantBacklog(t, n, injection, 3)
}

func TestOperatorCanCreateAQueueAndFollowItsWarning(t *testing.T) {
	n := cluster.Start(t, cluster.Options{Nodes: 1}).Nodes[0]
	subscribe(t, n, "jobs", "orders") // it has the queue's name, so a link needs more than the name
	b := open(t, n)
	b.visit("queues")
	b.see("#list", "There are no queues yet")
	b.click("New queue")
	b.fill("[name=address]", "jobs")
	b.fill("[name=max-messages]", "lots")
	b.click("^Create$")
	b.see("[role=alert]", "max-messages:")
	b.fill("[name=max-messages]", "3")
	b.MustElement("[name=overflow]").MustSelect("drop-oldest")
	b.click("^Create$")
	b.see("[role=status]", "The queue jobs exists")
	publish(t, n, "jobs", 5)
	b.see("#list", "100%")
	b.see(".pager", "1–1 of 1")

	b.visit("")
	b.see("#warnings", "has dropped messages")
	b.click("^Show jobs$")
	b.see("#heading", "Queue")
	b.see("#drops", "2 messages")
}

// The console was not open while the node ran, so only the members' periodic copy can provide its history.
func TestDeadNodeStaysInTheChartsAndIsLinked(t *testing.T) {
	c := cluster.Start(t, cluster.Options{})
	subscribe(t, c.Nodes[0], "billing", "orders")
	publish(t, c.Nodes[2], "orders", 500)
	time.Sleep(3 * admin.RateInterval) // any query of the rates would itself make a copy
	c.Nodes[2].Kill()

	b := open(t, c.Nodes[0])
	b.visit("queues")
	b.see("#health", "Node c is down")
	b.click("^Show node c$")
	b.see("tr:target", "down")
	// A layer without traffic has no line.
	const hasLineOfC = `() => document.querySelector('#rates .color2 polyline').points.length > 0`
	b.see("#rates", "Unreachable: c")
	b.until(hasLineOfC)

	c.Nodes[2].Restart()
	b.until(`() => !document.querySelector('#rates').innerText.includes('Unreachable')`)
	b.until(hasLineOfC)
}

func TestOperatorCanFindReadAndSkipAFailingMessage(t *testing.T) {
	n := cluster.Start(t, cluster.Options{Nodes: 1, Config: policy}).Nodes[0]
	ctx := t.Context()
	session := connect(t, n, nil)
	sender := must(session.NewSender(ctx, "jobs.a", nil))(t)
	for _, customer := range []string{"acme", "globex"} {
		check(t, sender.Send(ctx, &goamqp.Message{
			Data:                  [][]byte{[]byte(`{"customer":"` + customer + `","items":[1,2]}`)},
			Properties:            &goamqp.MessageProperties{GroupID: new("invoices")},
			ApplicationProperties: map[string]any{"customer": customer},
		}, nil))
	}
	must(n.Command("subscription", "set", "jobs.a", "--redelivery-delay", "1h"))(t)
	receiver := must(session.NewReceiver(ctx, "jobs.a", &goamqp.ReceiverOptions{Credit: 1}))(t)
	check(t, receiver.ModifyMessage(ctx, must(receiver.Receive(ctx, nil))(t), &goamqp.ModifyMessageOptions{DeliveryFailed: true}))

	b := open(t, n)
	b.visit("messages?name=jobs.a")
	b.fill("[name=selector]", "customer = 'globex'")
	b.click("Search")
	b.see("#searched", "Searched 2 messages, and found 1")

	b.visit("subscription?name=jobs.a")
	b.see("#why", "Skip message")
	b.click("View message")
	b.see("#body", `"customer": "acme"`)
	b.click("^jobs.a$")
	b.click("Skip message")
	b.click("Move 1 message")
	if next := must(receiver.Receive(ctx, nil))(t); next.ApplicationProperties["customer"] != "globex" {
		t.Errorf("after the skip, the consumer got %v", next.ApplicationProperties)
	}
}

func TestAdministratorCanEnableTheRuleThatHoldsUpASubscription(t *testing.T) {
	n := cluster.Start(t, cluster.Options{Nodes: 1}).Nodes[0]
	subscribe(t, n, "audit", "orders")
	must(n.Apply(`brokers: [{name: old, urls: ["amqp://127.0.0.1:1"]}]`))(t)
	must(n.Apply("broker-rules: [{name: copy, broker: old, mode: out, subscription: audit}]"))(t)
	must(n.Command("broker", "rule", "disable", "copy"))(t)

	b := open(t, n)
	b.visit("subscription?name=audit")
	b.see("#why", "is disabled")
	b.click("Show the broker rules")
	b.click("Enable copy")
	b.click("^Enable$")
	b.see("[role=status]", "Enabled the rule copy")
	b.until(`() => !document.querySelector('main').innerText.includes('disabled')`)
}

func TestLongNamesAreShownWholeAndHideNoColumn(t *testing.T) {
	n := cluster.Start(t, cluster.Options{Nodes: 1}).Nodes[0]
	const address = "commerce.production.eu-central-1.orders.payment-authorized.v2"
	for _, suffix := range []string{"email", "sms"} {
		subscribe(t, n, "customer_notification_service.production.order_confirmation."+suffix, address)
	}
	publish(t, n, address, 3)
	b := open(t, n)
	const cutElements = `() => [...document.querySelectorAll('.scroll, .clip')]
		.filter(e => e.scrollWidth > e.clientWidth || e.scrollHeight > e.clientHeight + 1).map(e => e.innerText).join()`
	for _, width := range []int{1366, 390} {
		b.MustSetViewport(width, 768, 1, false)
		for _, path := range []string{"", "subscriptions", "addresses"} {
			b.visit(path)
			b.see("main", address)
			if cut := b.MustEval(cutElements).Str(); cut != "" {
				t.Errorf("at %d px, %q cuts off: %.80q", width, path, cut)
			}
		}
	}
	b.visit("messages?selector=region%3Deu&name=customer_notification_service.production.order_confirmation.sms")
	b.see("#warning", "write 'eu'")
}
