package console

import (
	"crypto/tls"
	"fmt"
	"net/http"
	"net/http/httptest"
	"net/url"
	"slices"
	"strings"
	"testing"
	"time"

	goamqp "github.com/Azure/go-amqp"
	"github.com/go-rod/rod/lib/input"
	"github.com/go-rod/rod/lib/proto"
	"golang.org/x/sync/errgroup"

	"github.com/posthouse/posthouse/cmd/posthouse/certs"
	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/waypoint/admin"
)

const policy = `
policies:
  - {pattern: orders, retain-age: 1h}
  - {pattern: "jobs.#", type: queue, dead-letter-address: failed}
  - {pattern: failed, type: queue}
`

// injection breaks out of text, attributes and raw text elements. It has no wildcard, so it is also a valid address.
const injection = `'"></title></textarea></pre><img class=injected src=x onerror=alert(1)><script class=injected>alert(2)</script>`

// Hostile text in a message, an address, a client's name and a dead letter's error is shown as text on every page.
func TestInjectedMarkupIsShownAsTextAndNeverRuns(t *testing.T) {
	n := cluster.Start(t, cluster.Options{Nodes: 1, Config: policy}).Nodes[0]
	ctx, queue := t.Context(), "jobs."+injection
	session := connect(t, n, &goamqp.ConnOptions{ContainerID: injection, Properties: map[string]any{"product": injection}})
	subscribe(t, n, injection, queue)
	sender := must(session.NewSender(ctx, queue, &goamqp.SenderOptions{Name: injection}))(t)
	for range 2 {
		check(t, sender.Send(ctx, &goamqp.Message{
			Data: [][]byte{[]byte(injection)}, ApplicationProperties: map[string]any{injection: injection},
			Properties: &goamqp.MessageProperties{Subject: new(injection), ContentType: new("text/html")},
		}, nil))
	}
	receiver := must(session.NewReceiver(ctx, queue, &goamqp.ReceiverOptions{Credit: -1}))(t)
	check(t, receiver.IssueCredit(1))
	rejection := &goamqp.Error{Condition: goamqp.ErrCondDecodeError, Description: injection}
	check(t, receiver.RejectMessage(ctx, must(receiver.Receive(ctx, nil))(t), rejection))

	b := open(t, n)
	// Without the content security policy, so that it cannot hide a missing escape.
	check(t, proto.PageSetBypassCSP{Enabled: true}.Call(b))
	b.visit("dead-letters")
	b.see("main", "Inspect and requeue")
	wantText := func() {
		t.Helper()
		b.see("main", injection)
		if b.MustHas(".injected") {
			t.Fatalf("%s has an injected element", b.MustInfo().URL)
		}
	}
	quoted := url.QueryEscape(injection)
	for _, path := range []string{
		"", "subscriptions", "subscriptions?q=" + quoted, "subscription?name=" + quoted, "subscription?name=jobs." + quoted,
		"messages?name=" + quoted, "messages?name=failed", "connections", "connection?id=a/1", "links?address=jobs." + quoted,
		"policy?address=" + quoted,
	} {
		b.visit(path)
		wantText()
	}
	b.visit("subscription?name=" + quoted)
	b.click("Purge")
	wantText()
	b.visit("messages?name=" + quoted)
	b.click("Whole message")
	wantText()

	// A live update brings new text.
	b.visit("subscriptions")
	subscribe(t, n, "second"+injection, "news")
	b.see("main", "second"+injection)
	wantText()

	// If markup did get into a page, the policy would keep it from running.
	check(t, proto.PageSetBypassCSP{}.Call(b))
	b.visit("publish")
	if _, err := b.Eval(`text => { document.body.innerHTML = text }`, injection); err == nil {
		t.Error("a script can assign HTML")
	}
	body := must(b.MustElement("main").Describe(0, false))(t)
	must(proto.DOMGetDocument{}.Call(b))(t)
	ids := must(proto.DOMPushNodesByBackendIDsToFrontend{BackendNodeIDs: []proto.DOMBackendNodeID{body.BackendNodeID}}.Call(b))(t)
	check(t, proto.DOMSetOuterHTML{NodeID: ids.NodeIDs[0], OuterHTML: `<img src=x onerror=alert(1)>`}.Call(b))
	var problems []string
	cluster.Eventually(t, timeout, func() bool {
		problems = append(problems, b.takeProblems()...)
		return slices.ContainsFunc(problems, func(p string) bool { return strings.Contains(p, "inline event handler") })
	}, func() string { return fmt.Sprint("the handler was not refused: ", problems) })
}

// A page of another site cannot submit a form, even with the right token.
func TestAnotherSiteCannotSubmitAForm(t *testing.T) {
	n := cluster.Start(t, cluster.Options{Nodes: 1}).Nodes[0]
	subscribe(t, n, "billing", "orders")
	publish(t, n, "orders", 3)
	b := open(t, n)
	b.visit("subscription?name=billing")
	token := b.MustElement("[name=csrf]").MustProperty("value").Str()
	attacker := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		fmt.Fprintf(w, `<!doctype html><main><form method=post action="%ssubscription?name=billing"><input name=csrf value=%s>
			<input name=action value=purge><input name=through value=9><button name=confirm value=yes>Win</button>`, b.base, token)
	}))
	defer attacker.Close()
	b.MustNavigate(attacker.URL).MustWaitLoad()
	b.click("Win")
	b.see("body", "request from")
	wantBacklog(t, n, "billing", 3)
	b.takeProblems() // the requests to the attacker
}

func TestOperatorCanLimitPausePurgeAndSeek(t *testing.T) {
	n := cluster.Start(t, cluster.Options{Nodes: 1, Config: policy}).Nodes[0]
	b := open(t, n)
	b.visit("")
	b.see("#closest", "There are no queues or durable subscriptions yet")
	subscribe(t, n, "billing", "orders")
	publish(t, n, "orders", 30)
	b.click("^billing$")
	b.see("#why", "No subscriber is attached")

	// Live updates keep the input, the focus, and the limits that the user has unfolded.
	b.until(`() => !document.querySelector('[name=max-in-flight]').checkVisibility()`)
	b.until(`() => (document.querySelector('#more-limits').open = true)`)
	b.fill("[name=max-messages]", "lots")
	publish(t, n, "orders", 10)
	b.see("#tiles", "40 enqueued")
	b.see("#more-limits", "max-in-flight")
	b.until(`() => document.activeElement.name === 'max-messages' && document.activeElement.value === 'lots'`)
	b.click("Preview the change")
	b.see("[role=alert]", `max-messages:`)

	b.fill("[name=max-messages]", "25")
	b.click("Preview the change")
	b.see("#effects", "KiB) at once")
	b.see("#effects", "Drops 15 messages")
	b.click("Cancel")
	wantBacklog(t, n, "billing", 40)
	b.click("Preview the change")
	b.click("Change limits")
	b.see("#drops tr", "max-messages\t15")
	b.see(".legend", "max-messages 25")
	wantBacklog(t, n, "billing", 25)

	b.click("^Pause$")
	b.see("main", "Paused by an operator")
	b.see("h1", "dropping") // for a minute, the drops are the most important fact
	b.click("Resume")
	b.see("main", "No subscriber is attached")
	b.until(`() => !document.querySelector('main').innerText.includes('Paused by an operator')`)

	b.click("Peek")
	b.see(".message", "Message 16")
	b.click("Skip")
	b.click("Drop 1 message")
	wantBacklog(t, n, "billing", 24)

	// A purge drops only what its confirmation has shown.
	b.click("^billing$")
	b.click("Purge")
	publish(t, n, "orders", 1)
	b.click("Drop 24 messages")
	wantBacklog(t, n, "billing", 1)

	b.fill("[name=to]", "32")
	b.click("Preview the seek")
	b.see("#effects", "Delivers 9 messages")
	b.click("^Seek$")
	wantBacklog(t, n, "billing", 10)
}

// A confirmation does no more than it has shown, whatever happens while the operator reads it.
func TestConfirmationDoesNoMoreThanItShowed(t *testing.T) {
	n := cluster.Start(t, cluster.Options{Nodes: 1, Config: policy}).Nodes[0]
	subscribe(t, n, "billing", "orders")
	publish(t, n, "orders", 5)
	b := open(t, n)
	b.visit("subscription?name=billing")

	b.fill("[name=to]", "latest")
	b.click("Preview the seek")
	b.see("#effects", "Drops 5 messages")
	publish(t, n, "orders", 3)
	b.click("^Seek$")
	wantBacklog(t, n, "billing", 3)

	b.fill("[name=max-messages]", "10")
	b.click("Preview the change")
	b.see("#effects", "Drops no messages")
	publish(t, n, "orders", 20)
	b.click("Change limits")
	b.see("#effects", "Drops 13 messages")
	wantBacklog(t, n, "billing", 23)
	b.click("Change limits")
	b.see("[role=status]", "dropped about 13 messages")

	b.click("Purge")
	must(n.Command("subscription", "rm", "billing", "--now", "--yes"))(t)
	subscribe(t, n, "billing", "invoices")
	publish(t, n, "invoices", 4)
	b.click("Drop 10 messages")
	b.see("[role=alert]", "with ID")
	wantBacklog(t, n, "billing", 4)

	must(n.API().CreateRole(t.Context(), admin.CreateRoleRequest{Name: "shop", Send: []string{"orders.#"}}))(t)
	b.visit("users?role=shop")
	must(n.API().UpdateRole(t.Context(), admin.UpdateRoleRequest{NameRef: admin.NameRef{Name: "shop"}, Send: &[]string{"orders.eu"}}))(t)
	b.click("Save role")
	b.see("[role=alert]", "someone else has changed")
	b.fill("#role [name=receive]", "replies")
	b.click("Save role")
	b.see("#roles", "send: orders.eu receive: replies")

	// Reloading the result of a publish does not publish again.
	b.visit("publish?address=invoices")
	b.click("^Publish$")
	b.follow(func() { b.MustReload() })
	wantBacklog(t, n, "billing", 5)
}

func TestOperatorCanRequeueAndCloseAStalledConnection(t *testing.T) {
	n := cluster.Start(t, cluster.Options{Nodes: 1, Config: policy}).Nodes[0]
	b, ctx := open(t, n), t.Context()
	b.visit("publish")
	b.fill("[name=address]", "nowhere")
	b.click("^Publish$")
	b.see("main", "has no queue, subscription or subscriber")
	b.fill("[name=address]", "topic://nowhere")
	b.click("^Publish$")
	b.see("[role=status]", "the message was discarded")
	b.fill("[name=address]", "jobs.a")
	b.fill("[name=body]", `{"job":1}`)
	b.click("^Publish$")
	b.see("[role=status]", "It is stored")
	publish(t, n, "jobs.a", 149)

	must(connect(t, n, &goamqp.ConnOptions{ContainerID: "healthy"}).NewSender(ctx, "jobs.a", nil))(t)
	worker := connect(t, n, &goamqp.ConnOptions{ContainerID: "worker"})
	receiver := must(worker.NewReceiver(ctx, "jobs.a", &goamqp.ReceiverOptions{Credit: -1}))(t)
	for range 150 {
		check(t, receiver.IssueCredit(1))
		check(t, receiver.RejectMessage(ctx, must(receiver.Receive(ctx, nil))(t), nil))
	}
	b.visit("dead-letters")
	b.see("td.number", "150")
	b.click("Inspect and requeue")
	b.see("pre", `"job": 1`)
	b.click("^Requeue…$")
	b.click("Requeue 1 message")
	wantBacklog(t, n, "jobs.a", 1)
	must(n.Command("subscription", "set", "jobs.a", "--max-messages", "100", "--yes"))(t)
	b.click("Requeue all")
	b.see("#effects", "jobs.a has no room for 149 messages")
	b.click("Cancel")
	must(n.Command("subscription", "set", "jobs.a", "--max-messages", "150"))(t)
	b.click("Requeue all")
	b.click("Requeue 149 messages")
	b.see("main", "The backlog is empty")
	wantBacklog(t, n, "jobs.a", 150)

	// The worker has connected last, and gives no more credit.
	b.visit("subscription?name=jobs.a")
	b.see("#consumers", "worker")
	b.visit("links")
	b.see("tbody tr:first-child", "the client gives no credit")
	b.visit("connections")
	b.see("tbody tr:first-child", "stalled")
	b.click("^worker$")
	b.click("Close")
	b.click("Close connection")
	if _, err := receiver.Receive(ctx, nil); err == nil || !strings.Contains(err.Error(), "amqp:connection:forced") {
		t.Errorf("the worker got %v", err)
	}
}

func TestAdministratorEditsUsersAndPolicyButMonitorCannot(t *testing.T) {
	ca := t.TempDir()
	must(certs.InitCA(ca, "test", time.Hour))(t)
	n := cluster.Start(t, cluster.Options{Nodes: 1, CA: ca, AMQPS: true}).Nodes[0]
	b := open(t, n)
	logIn := func(user, password string) {
		b.fill("[name=user]", user)
		b.fill("[name=password]", password)
		b.screenshot()
		b.follow(func() { b.Keyboard.MustType(input.Enter) })
	}
	b.visit("users")
	logIn(cluster.AdminUser, cluster.AdminPassword)
	b.fill("#role [name=name]", "orders")
	b.fill("#role [name=send]", "orders.#\nrefunds")
	b.fill("#role [name=receive]", "orders.#") // which a redelivery needs
	b.click("Add role")
	b.see("#roles", "send: orders.#, refunds")
	b.fill("#user [name=name]", "eve")
	b.fill("#user [name=password]", "open sesame")
	b.MustElement("[value=orders][name=roles]").MustClick()
	b.click("Add user")
	b.click("^eve$")
	b.MustElement("[value=monitor][name=roles]").MustClick()
	b.click("Save user")
	b.see("#users", "monitor, orders")

	conn := must(goamqp.Dial(t.Context(), "amqps://"+n.AMQPS, &goamqp.ConnOptions{
		SASLType:  goamqp.SASLTypePlain("eve", "open sesame"),
		TLSConfig: &tls.Config{RootCAs: n.API().HTTPClient.Transport.(*http.Transport).TLSClientConfig.RootCAs},
	}))(t)
	defer conn.Close()
	b.click("^eve$")
	b.fill("#user [name=password]", "open barley")
	b.click("Save user")
	b.see("#effects", "Closes 1 connection of eve")
	b.click("Change password")

	must(n.API().CreateSubscription(t.Context(), admin.CreateSubscriptionRequest{Name: "billing", Address: "orders.eu", Owner: "eve"}))(t)
	for range 3 {
		must(n.API().Publish(t.Context(), admin.PublishRequest{Address: "orders.eu"}))(t)
	}
	b.visit("policy")
	b.fill("[name=policy]", "policies:\n  - {pattern: 'orders.#', default-max-messages: 1}")
	b.click("Preview the change")
	b.see("#effects", "Drops 2 messages of billing")
	b.click("Apply policy")
	b.see("#rules", "default-max-messages: 1")

	b.follow(func() { b.MustElementR("button", "Log out").MustClick() })
	logIn("eve", "open barley")
	b.click("^billing$")
	b.see("#drops", "2 messages")
	// Eve owns the subscription, and redelivery is the one action of an owner.
	b.see("#redeliver", "Redeliver")
	if b.MustHas("main form:not(#redeliver) button") {
		t.Error("a monitor sees an operator's button")
	}
	// A live page notices that its session has ended.
	must(n.API().DeleteUser(t.Context(), admin.DeleteRequest{Name: "eve"}))(t)
	b.see("main", "Log in")
}

// One page, never reloaded by hand, follows the cluster through the loss of its quorum and back.
func TestFaultsAreShown(t *testing.T) {
	routers := []cluster.Router{{Name: "branch", To: []string{"a"}}, {Name: "shop", To: []string{"branch"}, Edge: true}}
	c := cluster.Start(t, cluster.Options{Routers: routers})
	subscribe(t, c.Nodes[0], "billing", "orders")
	b := open(t, c.Nodes[0])
	b.visit("network")
	b.until(`() => document.querySelectorAll('.topology line').length === 5 && document.querySelectorAll('.member').length === 3`)
	b.screenshot()
	b.visit("")
	b.see("#tiles", "Healthy")
	publish(t, c.Nodes[1], "orders", 500)
	b.see("#rates .legend", "branch")
	b.see("#closest", "500")

	c.Nodes[2].Kill()
	b.see("#health", "Node c is down")
	b.see("#tiles", "no member may fail")
	c.Nodes[1].Kill()
	b.see("#health", "No quorum")
	b.see("#closest", "which has no quorum")
	b.visit("network")
	b.until(`() => document.querySelectorAll('.member.down').length === 2`)
	b.screenshot()
	b.visit("subscription?name=billing")
	b.see("#error", "which has no quorum")
	c.Nodes[1].Restart()
	b.see("#tiles", "500 enqueued")

	c.Nodes[0].Kill()
	b.see("#offline", "Node a does not respond")
	c.Nodes[0].Restart()
	b.until(`() => document.getElementById('offline').hidden`)
}

func TestPagesSupportKeyboardThemesAndNarrowScreens(t *testing.T) {
	n := cluster.Start(t, cluster.Options{Nodes: 1, Config: policy}).Nodes[0]
	long := strings.Repeat("notifications", 15)
	for _, name := range []string{"audit", "billing", long} {
		subscribe(t, n, name, name)
	}
	publish(t, n, long, 1)
	must(connect(t, n, &goamqp.ConnOptions{ContainerID: long}).NewSender(t.Context(), long, nil))(t)
	b := open(t, n)

	b.visit("subscriptions")
	b.Keyboard.MustType(input.Tab)
	b.see(":focus", "Skip to content")
	b.Keyboard.MustType(input.Slash, 'b', 'i', 'l', 'l')
	b.see(".pager", "1–1 of 1")
	for i := 0; b.MustEval(`() => document.activeElement.innerText`).Str() != "billing"; i++ {
		if b.Keyboard.MustType(input.Tab); i > 20 {
			t.Fatal("the Tab key does not reach the subscription")
		}
	}
	b.follow(func() { b.Keyboard.MustType(input.Enter) })
	b.see("h1", "billing")

	const isDark = `dark => (Number(getComputedStyle(document.body).backgroundColor.match(/\d+/)) < 128) === dark`
	b.until(isDark, false)
	dark := []*proto.EmulationMediaFeature{{Name: "prefers-color-scheme", Value: "dark"}}
	check(t, proto.EmulationSetEmulatedMedia{Features: dark}.Call(b))
	b.until(isDark, true)
	b.screenshot()
	b.MustElement("#theme").MustClick()
	b.visit("")
	b.until(isDark, false)

	b.MustSetViewport(360, 800, 1, false)
	for _, path := range []string{
		"", "subscriptions", "subscription?name=" + long, "messages?name=" + long, "dead-letters", "connections", "connection?id=a/2",
		"links", "network", "policy?address=" + long, "users", "publish", "login", "queues", "new-queue",
	} {
		b.visit(path)
		if b.screenshot(); !b.MustEval(`() => document.documentElement.scrollWidth <= innerWidth && !document.getElementById('error')`).Bool() {
			t.Errorf("%q is an error, or wider than the screen", path)
		}
	}
}

// The list stays usable with 100,000 subscriptions. The test logs its timings, and does not bound them.
func TestListStaysUsableWithManySubscriptions(t *testing.T) {
	const count = 100_000
	n := cluster.Start(t, cluster.Options{Nodes: 1, Config: "memory: 8GiB"}).Nodes[0]
	api := n.API()
	api.HTTPClient = &http.Client{Transport: &http.Transport{MaxIdleConnsPerHost: 32}}
	var group errgroup.Group
	group.SetLimit(32)
	for i := range count {
		group.Go(func() error {
			req := admin.CreateSubscriptionRequest{Name: fmt.Sprintf("device-%06d", i), Address: fmt.Sprint("site", i%1000)}
			_, err := api.CreateSubscription(t.Context(), req)
			return err
		})
	}
	check(t, group.Wait())
	publish(t, n, "site777", 5)

	b, rss := open(t, n), n.RSS()
	timed := func(what string, f func()) {
		start := time.Now()
		f()
		t.Logf("%s: %v", what, time.Since(start).Round(time.Millisecond))
	}
	timed("first visit", func() { b.visit("subscriptions") })
	b.see(".pager", "1–50 of 100,000")
	timed("sort", func() { b.click("^Name$") })
	timed("next page", func() { b.click("^Next$") })
	b.see("tbody tr:first-child", "device-000050")
	b.click("^Backlog$")
	b.see("tbody tr:first-child", "site777")
	timed("search", func() {
		b.fill("[name=q]", "DEVICE-09999")
		b.until(`() => document.querySelector('.pager').innerText.includes('1–10 of 10')`)
	})
	timed("detail", func() { b.click("device-099999") })
	timed("overview", func() { b.visit("") })
	b.see("#closest", "site777")
	t.Logf("RSS before and after: %d and %d MiB", rss>>20, n.RSS()>>20)
}
