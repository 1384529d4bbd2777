package node

import (
	"fmt"
	"net/http"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/admin"
)

var exclusiveQueue = map[string]any{"exclusive": true}

func (m manager) declareExchange(name, kind string) {
	m.t.Helper()
	m.want("PUT /exchanges/"+url.PathEscape(name), map[string]any{"type": kind, "durable": true, "auto_delete": false}, "204", "")
}

func binding(exchange, queue, key string) map[string]any {
	return map[string]any{"source": exchange, "destination_queue": queue, "binding_key": key, "arguments": map[string]any{}}
}

// bindNew declares a queue, and binds it with each key.
func (m manager) bindNew(exchange, queue string, keys ...string) {
	m.t.Helper()
	m.want("PUT /queues/"+queue, plainQueue, "201", "")
	for _, key := range keys {
		m.want("POST /bindings", binding(exchange, queue, key), "204", "")
	}
}

func (m manager) unbind(exchange, queue, key string) {
	m.t.Helper()
	m.want(fmt.Sprintf("DELETE /bindings/src=%s;dstq=%s;key=%s;args=", exchange, queue, url.PathEscape(key)), nil, "204", "")
}

// route publishes a routing key as its own body, and checks whether the exchange has routed it.
func (m manager) route(exchange, key string, wantRouted bool) {
	m.t.Helper()
	receipt, err := m.sender("/exchanges/"+url.PathEscape(exchange)+"/"+url.PathEscape(key)).SendWithReceipt(m.ctx, message(key), nil)
	if err != nil {
		m.t.Fatal(err)
	}
	state, err := receipt.Wait(m.ctx)
	_, isAccepted := state.(*goamqp.StateAccepted)
	_, isReleased := state.(*goamqp.StateReleased)
	if isAccepted != wantRouted || isReleased == wantRouted {
		m.t.Errorf("the key %q at %s got %T, %v; want routed=%t", key, exchange, state, err, wantRouted)
	}
}

func (m manager) awaitNoQueue(n *testNode, name string) {
	m.t.Helper()
	waitFor(m.t, "the end of "+name, func() bool { return n.call(http.MethodGet, subscriptionURL(name), "", nil) == http.StatusNotFound })
}

func TestExchangesRouteAsAtRabbitMQ(t *testing.T) {
	t.Parallel()
	m := newManager(connect(t, start(t)))
	m.declareExchange("logs", "fanout")
	m.declareExchange("logs.audit", "direct")
	m.bindNew("logs", "logs", "", "second")
	m.bindNew("logs.audit", "exact", "a.*", "a/b,c")
	m.bindNew("amq.topic", "matching", "*.error", "kern.#")

	m.route("logs.audit", "a.b", false)
	m.route("logs.audit", "a.*", true)
	m.route("logs.audit", "a/b,c", true)
	m.route("amq.topic", "mail/x.error", true)
	m.route("amq.topic", "a.b.error", false)
	m.route("amq.topic", "kern", true)
	m.route("logs", "", true)
	m.route("unknown", "key", false)
	m.want("GET /queues/logs", nil, "200", "message_count:1 ")
	m.want("GET /queues/exact", nil, "200", "message_count:2 ")
	m.want("PUT /queues/matching", plainQueue, "200", "arguments:map[x-queue-type:quorum]")

	// A consumer stays attached while its queue is bound to a second exchange.
	matching := m.receiver("/queues/matching")
	m.want("POST /bindings", binding("logs.audit", "matching", "late"), "204", "")
	m.route("logs.audit", "late", true)
	for _, body := range []string{"mail/x.error", "kern", "late"} {
		m.expect(matching, body)
	}
	if err := matching.Close(m.ctx); err != nil {
		t.Fatal(err)
	}
	m.want("GET /queues/matching", nil, "200", "consumer_count:0")

	m.unbind("logs", "logs", "")
	m.route("logs", "any", true)
	m.unbind("logs", "logs", "second")
	m.unbind("logs", "logs", "second")
	m.route("logs", "$unbound", false)
	m.want("DELETE /exchanges/logs.audit", nil, "204", "")
	m.route("logs.audit", "late", false)
	m.route("amq.topic", "kern.info", true)
	m.want("DELETE /queues/logs", nil, "200", "message_count:2")
	m.want("PUT /queues/logs", plainQueue, "201", "")
	m.send(m.sender("/queues/logs"), message("by name"))
}

func TestG11BindingsThatDoNotFitAreRefused(t *testing.T) {
	t.Parallel()
	m := newManager(connect(t, start(t, "--policies", "pattern=bound,type=queue,default-max-messages=7,dead-letter-address=dead",
		"--policies", "pattern=dead,type=queue")))
	m.declareExchange("events", "topic")
	m.want("PUT /exchanges/events", map[string]any{"type": "fanout"}, "409", "type topic")
	m.want("PUT /exchanges/h", map[string]any{"type": "headers"}, "400", "selector")
	m.want("PUT /exchanges/h", map[string]any{"auto_delete": true}, "400", "auto_delete")
	m.want("PUT /exchanges/h", map[string]any{"arguments": map[string]any{"alternate-exchange": "x"}}, "400", "released")
	m.want("POST /bindings", map[string]any{"source": "events", "destination_exchange": "x"}, "400", "bind each queue")
	m.want("POST /bindings", binding("events", "none", "a"), "404", "no queue")
	m.bindNew("events", "dead")
	m.want("POST /bindings", binding("none", "dead", "a"), "404", "no exchange")
	m.want("POST /bindings", binding("events", "dead", "#.a"), "400", "last word")
	m.want("POST /bindings", binding("events", "dead", "a"), "409", "dead letters")
	_, err := m.NewReceiver(m.ctx, "/exchanges/events/a.*", nil)
	wantCondition(t, "receiving from an exchange", err, goamqp.ErrCondNotAllowed)

	// The refusal of a first binding leaves the queue as it was.
	m.send(m.sender("/queues/filled"), message("kept"))
	m.want("POST /bindings", binding("events", "filled", "a"), "409", "has messages")
	m.route("events", "a", false)
	m.expect(m.receiver("/queues/filled"), "kept")
	m.want("POST /bindings", binding("events", "filled", "a"), "409", "is in use")

	// A bound queue keeps the policy of its name.
	m.bindNew("events", "bound", "a")
	m.want("GET /queues/bound", nil, "200", "x-max-length:7 ")
	wantCondition(t, "sending to a bound queue", m.sender("bound").Send(m.ctx, message("x"), nil), goamqp.ErrCondNotAllowed)
	m.route("events", "a", true)
	consumer := m.receiver("bound")
	failing, err := consumer.Receive(m.ctx, nil)
	if err != nil || consumer.RejectMessage(m.ctx, failing, nil) != nil {
		t.Fatal(err)
	}
	m.expect(m.receiver("dead"), "a")

	for i := range 63 {
		m.want("POST /bindings", binding("events", "bound", fmt.Sprint(i)), "204", "")
	}
	m.want("POST /bindings", binding("events", "bound", "more"), "400", "64 bindings")
}

func TestG11PolicyCannotStrandABoundQueue(t *testing.T) {
	t.Parallel()
	n := start(t, "--policies", "pattern=exchanges/jobs/urgent,type=queue")
	m := newManager(connect(t, n))
	m.declareExchange("jobs", "fanout")
	m.bindNew("jobs", "audit")
	m.want("POST /bindings", binding("jobs", "audit", ""), "400", `rule "exchanges/jobs/urgent"`)
	m.want("POST /bindings", binding("amq.direct", "audit", "a"), "204", "")
	m.want("POST /bindings", binding("jobs", "audit", ""), "400", `rule "exchanges/jobs/urgent"`) // also as a later binding
	m.want("PUT /queues/exchanges%2Famq.direct%2Fb", plainQueue, "400", "topics of exchanges")
	for rule, want := range map[string]string{
		`{pattern: audit, type: topic}`:                                               "makes its name a topic",
		`{pattern: other, dead-letter-address: audit}, {pattern: audit, type: queue}`: "dead letters",
		`{pattern: "#", type: queue}`:                                                 "needs topics",
	} {
		if _, err := n.trySetPolicy("policies: ["+rule+"]", false); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%s: got %v, want %q", rule, err, want)
		}
	}
}

func TestG18PreviewsKnowWhatABoundQueueAllows(t *testing.T) {
	t.Parallel()
	n := start(t)
	newManager(connect(t, n)).bindNew("amq.fanout", "audit", "")
	manifest := "brokers: [{name: old, urls: ['amqp://127.0.0.1:1']}]\n" +
		"broker-rules: [{name: feed, broker: old, mode: in, address: audit}]"
	const want = "a broker rule uses it"
	if result, _ := n.tryApply(manifest, true); !strings.Contains(fmt.Sprint(result.Problems), want) {
		t.Errorf("got %+v, want the problem %q", result, want)
	}
}

func TestG15FullBoundQueueStopsItsExchangeOnlyIfThePolicyAllowsIt(t *testing.T) {
	t.Parallel()
	n := start(t)
	n.apply(`default: {default-max-messages: 1000}`, false) // only a queue with a size limit can be full
	n.apply(`policies: [{pattern: "exchanges/jobs/#", default-overflow: reject}, {pattern: "exchanges/mail/#", allow-reject: true},
		{pattern: exchanges/news/urgent, allow-reject: true}, {pattern: strict, default-overflow: reject}]`, false)
	m := newManager(connect(t, n))
	for _, exchange := range []string{"news", "jobs", "mail"} {
		m.declareExchange(exchange, "direct")
	}
	const refusal = "set default-overflow: reject"

	// A forgotten queue drops its oldest messages, and the exchange goes on.
	m.bindNew("news", "forgotten", "a")
	forgotten := admin.SubscriptionRef{Name: "forgotten"}
	small := admin.SetLimitsRequest{SubscriptionRef: forgotten, Limits: model.Limits{MaxMessages: 1}}
	if _, err := n.client().SetLimits(t.Context(), small); err != nil {
		t.Fatal(err)
	}
	m.route("news", "a", true)
	m.route("news", "a", true)
	m.want("GET /queues/forgotten", nil, "200", "message_count:1 ")
	reject := admin.SetLimitsRequest{SubscriptionRef: forgotten, Limits: model.Limits{Overflow: model.OverflowReject}}
	if _, err := n.client().SetLimits(t.Context(), reject); !strings.Contains(fmt.Sprint(err), `"exchanges/NAME/#"`) {
		t.Errorf("setting the overflow mode reject returned %v, want a refusal that names the rule to add", err)
	}

	// Neither a client's nor an operator's choice of reject is replaced silently.
	m.want("PUT /queues/careful", argument("x-overflow", "reject-publish"), "201", "")
	m.want("POST /bindings", binding("news", "careful", "a"), "400", refusal)
	m.want("POST /bindings", binding("mail", "careful", "a"), "204", "")
	m.want("GET /queues/careful", nil, "200", "x-overflow:reject-publish")
	m.want("PUT /queues/urgent", argument("x-overflow", "reject-publish"), "201", "")
	m.want("POST /bindings", binding("news", "urgent", "urgent"), "204", "")
	m.unbind("news", "urgent", "urgent")
	m.want("POST /bindings", binding("news", "urgent", "a"), "400", refusal)
	m.want("PUT /queues/strict", plainQueue, "201", "")
	m.want("POST /bindings", binding("news", "strict", "a"), "400", refusal)

	// allow-reject only permits a request. default-overflow needs none, and a later binding cannot end it.
	m.bindNew("mail", "casual", "a")
	m.want("GET /queues/casual", nil, "200", "x-overflow:drop-head")
	m.bindNew("jobs", "work", "a")
	m.want("GET /queues/work", nil, "200", "x-overflow:reject-publish")
	m.want("POST /bindings", binding("news", "work", "a"), "400", refusal)

	m.want("POST /bindings", binding("jobs", "forgotten", "a"), "400", refusal) // the same bindings in the other order

	// A length limit drops the oldest message only if the policy for the exchange does not choose reject.
	m.want("PUT /queues/short", argument("x-max-length", 5), "201", "x-overflow:drop-head")
	m.want("POST /bindings", binding("jobs", "short", "a"), "204", "")
	m.want("PUT /queues/short", argument("x-max-length", 5), "200", "x-overflow:reject-publish")

	// The mode follows later bindings too.
	m.want("POST /bindings", binding("jobs", "casual", "a"), "204", "")
	m.want("GET /queues/casual", nil, "200", "x-overflow:reject-publish")

	preview := n.apply(`policies: [{pattern: "exchanges/mail/#", allow-reject: true}]`, true).Effect.Subscriptions
	if got := fmt.Sprint(preview); len(preview) != 3 || strings.Count(got, "overflow reject drop-oldest") != 3 {
		t.Errorf("the preview lists %s, want the new mode of casual, work and short", got)
	}

	// A rule that comes after the bindings cannot be refused for them, so it gets a warning.
	m.bindNew("news", "mixed", "a", "b")
	warnings := n.apply(`policies: [{pattern: exchanges/news/b, default-overflow: reject}]`, true).Effect.Warnings
	if got := fmt.Sprint(warnings); !strings.Contains(got, `does not apply to 1 of the bound queues, such as "mixed"`) {
		t.Errorf("the preview warns of %s, but not of the queue mixed", got)
	}

	// A narrower rule gets a warning if it ends reject without choosing another mode.
	const wideRule = `{pattern: "exchanges/jobs/#", default-overflow: reject}`
	warnings = n.apply(`policies: [`+wideRule+`, {pattern: exchanges/jobs/a, default-max-messages: 5}]`, true).Effect.Warnings
	if len(warnings) != 1 || !strings.Contains(warnings[0], "exchanges/jobs/a: this rule does not inherit default-overflow: reject") {
		t.Errorf("the preview warns of %q, want one warning about the narrower rule", warnings)
	}
	warnings = n.apply(`policies: [`+wideRule+`, {pattern: exchanges/jobs/a, default-overflow: drop-oldest}]`, true).Effect.Warnings
	if len(warnings) > 0 {
		t.Errorf("the preview warns of %q, although the narrower rule chooses its mode", warnings)
	}

	// Unbinding first does not get around the refusal, because the queue may still hold jobs. The remedy in the refusal works.
	m.unbind("jobs", "work", "a")
	m.want("POST /bindings", binding("news", "work", "a"), "400", refusal)
	dropOldest := admin.SetLimitsRequest{
		Name: "work", Limits: model.Limits{Overflow: model.OverflowDropOldest},
	}
	if _, err := n.client().SetLimits(t.Context(), dropOldest); err != nil {
		t.Fatal(err)
	}
	m.want("POST /bindings", binding("news", "work", "a"), "204", "")
}

func TestG01BoundQueueExpiresWithMessagesOnlyIfItsOwnLimitSaysSo(t *testing.T) {
	t.Parallel()
	n := start(t)
	m := newManager(connect(t, n))
	m.want("PUT /queues/clients", argument("x-expires", time.Hour.Milliseconds()), "201", "")
	m.want("POST /bindings", binding("amq.direct", "clients", "clients"), "204", "")
	for _, name := range []string{"operators", "ruled", "filled", "paused", "empty"} {
		m.bindNew("amq.direct", name, name)
	}
	for _, name := range []string{"clients", "operators", "ruled", "filled"} {
		m.route("amq.direct", name, true)
	}
	if _, err := n.client().Pause(t.Context(), admin.PauseRequest{Name: "paused"}); err != nil {
		t.Fatal(err)
	}

	request := admin.SetLimitsRequest{Name: "operators", Limits: model.Limits{ExpiresAfterMS: 1}}
	waitFor(t, "a preview of the expiry", func() bool {
		preview, err := n.client().PreviewLimits(t.Context(), request)
		return err == nil && preview.Drops["expires-after"].Messages == 1
	})
	_, _ = n.client().SetLimits(t.Context(), request) // the queue may expire before the response describes it
	m.awaitNoQueue(n, "operators")

	const policy = "default: {expires-after: 1ms}\npolicies: [{pattern: ruled, default-expires-after: 1ms}, {pattern: filled, max-messages: 10}]"
	var expiring []string
	for _, change := range n.apply(policy, true).Effect.Subscriptions {
		if change.Expires {
			expiring = append(expiring, change.Name)
		}
	}
	if slices.Sort(expiring); !slices.Equal(expiring, []string{"clients", "empty", "ruled"}) {
		t.Errorf("the preview says that %q expire", expiring)
	}
	n.apply(policy, false)
	for _, name := range expiring {
		m.awaitNoQueue(n, name)
	}
	m.route("amq.direct", "empty", false)
	m.route("amq.direct", "paused", true)
	var filled admin.Subscription
	if n.call(http.MethodGet, subscriptionURL("filled"), "", &filled); filled.Messages != 1 || !filled.ExpiresOnlyIfEmpty {
		t.Errorf("the queue that inherits its limit is %+v, want one message that keeps it from expiring", filled)
	}
}

func TestG13FirstBindingNeedsTheRightToDeleteTheQueue(t *testing.T) {
	t.Parallel()
	cfg := testConfig(t)
	cfg.AMQP.PlainWithoutTLS = true
	cfg.Log.AuditFile = filepath.Join(t.TempDir(), "audit")
	n := startConfig(t, cfg)
	waitFor(t, "readiness", func() bool { return n.call(http.MethodGet, admin.PathReady, "", nil) == http.StatusOK })
	n.apply(`queues: [{address: app.used}, {address: app.prepared}]`, false)
	all := []string{"app.#", "exchanges/#"}
	shop := managerWith(t, n, admin.CreateRoleRequest{Name: "shop", Send: all, Receive: all, Create: all, CreateQueue: all})
	rival := managerWith(t, n, admin.CreateRoleRequest{Name: "rival", Receive: all, Create: all, CreateQueue: all})

	shop.want("PUT /queues/app.own", plainQueue, "201", "")
	rival.want("POST /bindings", binding("amq.direct", "app.own", "a"), "403", "another user has created it")
	n.apply(`queues: [{address: app.own, max-messages: 5}]`, false)
	rival.want("POST /bindings", binding("amq.direct", "app.own", "a"), "403", "role operator")
	shop.declareExchange("orders", "direct")
	shop.want("POST /bindings", binding("orders", "app.own", "a"), "204", "")
	shop.route("orders", "a", true)
	shop.want("DELETE /exchanges/orders", nil, "204", "")
	shop.want("PUT /queues/app.expiring", argument("x-expires", time.Hour.Milliseconds()), "201", "")
	shop.want("POST /bindings", binding("amq.fanout", "app.expiring", ""), "204", "")
	shop.route("amq.fanout", "", true)
	expire := admin.SetLimitsRequest{Name: "app.expiring", Limits: model.Limits{ExpiresAfterMS: 1}}
	_, _ = n.client().SetLimits(t.Context(), expire) // the queue may expire before the response describes it
	shop.send(shop.sender("/queues/app.used"), message("job"))
	rival.want("POST /bindings", binding("amq.direct", "app.used", "a"), "403", "it has been used; bind a new queue")
	for range 2 {
		rival.want("POST /bindings", binding("amq.direct", "app.prepared", "a/b"), "204", "")
	}
	shop.route("amq.direct", "a/b", true)
	for range 2 {
		rival.unbind("amq.direct", "app%2Eprepared", "a/b")
	}
	rival.want("PUT /queues/app.brief", exclusiveQueue, "201", "")
	shop.send(shop.sender("/queues/app.brief"), message("reply"))
	rival.conn.Close()

	// Each change is recorded once, with decoded names.
	for _, want := range []string{
		`"action":"bind","queue":"app.prepared","exchange":"amq.direct","key":"a/b","messages":0`,
		`"action":"unbind","queue":"app.prepared","exchange":"amq.direct","key":"a/b","messages":1`,
		`"action":"unbind","queue":"app.own","exchange":"orders","messages":1`,
		`"owner":"shop","messages":1`, // of app.expiring
		`"queue":"app.brief","messages":1`,
	} {
		waitFor(t, "one audit record with "+want, func() bool {
			audit, _ := os.ReadFile(cfg.Log.AuditFile)
			return strings.Count(string(audit), want) == 1
		})
	}
}

func TestG16ConsumerOfANewQueueOutlastsItsFirstBinding(t *testing.T) {
	t.Parallel()
	m := newManager(connect(t, start(t)))
	for name, declaration := range map[string]map[string]any{"jobs": plainQueue, "replies": exclusiveQueue} {
		m.want("PUT /queues/"+name, declaration, "201", "")
		early := m.receiver("/queues/" + name)
		m.want("POST /bindings", binding("amq.direct", name, name), "204", "")
		m.route("amq.direct", name, true)
		m.expect(early, name)
	}
}

func TestG18PreviewRemovesNoQueueWithMessages(t *testing.T) {
	t.Parallel()
	n := start(t)
	m := newManager(connect(t, n))
	m.send(m.sender("/queues/jobs"), message("kept"))
	waitFor(t, "the queue to be older than the limit", func() bool {
		var s admin.Subscription
		n.call(http.MethodGet, subscriptionURL("jobs"), "", &s)
		return time.Since(s.Created) > 50*time.Millisecond
	})
	request := admin.SetLimitsRequest{Name: "jobs", Limits: model.Limits{ExpiresAfterMS: 1}}
	if preview, err := n.client().PreviewLimits(t.Context(), request); err != nil || preview.Expires {
		t.Errorf("got %+v and %v, want no expiry", preview, err)
	}
}

func TestG18PreviewWarnsOfACapThatForbidsADeclaration(t *testing.T) {
	t.Parallel()
	n := start(t)
	m := newManager(connect(t, n))
	expiring := map[string]any{"durable": true, "arguments": map[string]any{"x-expires": time.Hour.Milliseconds()}}
	m.want("PUT /queues/app.a", expiring, "201", "")
	m.want("PUT /queues/app.b", expiring, "201", "")
	for limit, want := range map[string]int{"1h": 0, "30m": 1} {
		warnings := n.apply(`policies: [{pattern: "app.#", expires-after: `+limit+`}]`, true).Effect.Warnings
		if got := strings.Count(fmt.Sprint(warnings), "unable to declare"); got != want {
			t.Errorf("a cap of %s has the warnings %q, want %d about declarations", limit, warnings, want)
		}
	}
}

func TestDeclarationRenewsABoundQueue(t *testing.T) {
	t.Parallel()
	n := start(t)
	m := newManager(connect(t, n))
	expiring := map[string]any{"durable": true, "arguments": map[string]any{"x-expires": int64(60_000)}}
	m.want("PUT /queues/audit", expiring, "201", "")
	m.want("POST /bindings", binding("amq.fanout", "audit", ""), "204", "")
	var before, after admin.Subscription
	n.call(http.MethodGet, subscriptionURL("audit"), "", &before)
	waitFor(t, "the renewal", func() bool {
		m.want("PUT /queues/audit", expiring, "200", "")
		n.call(http.MethodGet, subscriptionURL("audit"), "", &after)
		return after.IdleSince.Sub(*before.IdleSince) > 50*time.Millisecond
	})
}

func TestG02InstancesThatStartTogetherKeepEveryBinding(t *testing.T) {
	t.Parallel()
	n := start(t)
	const instances = 8
	var starting sync.WaitGroup
	for i := range instances {
		m := newManager(connect(t, n))
		starting.Go(func() {
			m.declareExchange("events", "direct")
			m.want("PUT /queues/shared", plainQueue, "20", "")
			m.want("POST /bindings", binding("events", "shared", fmt.Sprint(i)), "204", "")
			m.route("events", fmt.Sprint(i), true)
			if _, err := m.NewReceiver(m.ctx, "/queues/shared", &goamqp.ReceiverOptions{Credit: -1}); err != nil {
				t.Error(err)
			}
		})
	}
	starting.Wait()
	newManager(connect(t, n)).want("GET /queues/shared", nil, "200", fmt.Sprintf("message_count:%d ", instances))
}

func TestG13BoundQueueNeedsThePermissionsOfItsBindings(t *testing.T) {
	t.Parallel()
	cfg := testConfig(t)
	cfg.AMQP.PlainWithoutTLS = true
	n := startConfig(t, cfg)
	waitFor(t, "readiness", func() bool { return n.call(http.MethodGet, admin.PathReady, "", nil) == http.StatusOK })
	own := []string{"app.#", "exchanges/events/public.#"}
	all := []string{"app.#", "exchanges/events/#"}
	owner := managerWith(t, n, admin.CreateRoleRequest{Name: "owner", Send: all, Receive: all, Create: all, CreateQueue: all})
	app := managerWith(t, n, admin.CreateRoleRequest{Name: "app", Receive: own, Create: own, CreateQueue: own})
	rival := managerWith(t, n, admin.CreateRoleRequest{Name: "rival", Receive: all, CreateQueue: all})

	// Even with create-queue, a client of RabbitMQ must declare a queue before it attaches.
	_, missing := app.NewReceiver(app.ctx, "/queues/app.news", nil)
	wantCondition(t, "receiving from a missing queue", missing, goamqp.ErrCondNotFound)
	stray := message("stray")
	stray.Properties = &goamqp.MessageProperties{To: new("/queues/app.news")}
	wantCondition(t, "sending to a missing queue", owner.sender("").Send(owner.ctx, stray, nil), goamqp.ErrCondNotFound)

	app.want("PUT /exchanges/events", map[string]any{"type": "topic"}, "403", "create-queue")
	owner.declareExchange("events", "topic")
	app.declareExchange("events", "topic")
	app.want("DELETE /exchanges/events", nil, "403", "create-queue")
	rival.want("DELETE /exchanges/events", nil, "403", "another user")

	app.bindNew("events", "app.news", "public.*")
	app.want("POST /bindings", binding("events", "app.news", "#"), "403", "receive")
	rival.want("POST /bindings", binding("events", "app.news", "secret"), "403", "create")
	owner.want("POST /bindings", binding("events", "app.news", "secret"), "403", "another user has bound it")
	owner.want("POST /bindings", binding("events", "app.news", "public.*"), "204", "") // it changes nothing

	// The consumers of a queue outlast its last binding.
	app.want("DELETE /bindings/src=events;dstq=app.news;key=public.*;args=", nil, "204", "")
	unbound := app.receiver("/queues/app.news")
	app.want("POST /bindings", binding("events", "app.news", "public.*"), "204", "")
	owner.route("events", "public.a", true)
	app.expect(unbound, "public.a")

	owner.bindNew("events", "app.audit", "public.*")
	consumer := app.receiver("/queues/app.audit")
	owner.want("POST /bindings", binding("events", "app.audit", "secret"), "204", "")
	owner.route("events", "secret", true)
	_, err := consumer.Receive(app.ctx, nil)
	wantCondition(t, "a consumer that may not receive from a new binding", err, goamqp.ErrCondUnauthorizedAccess)
	_, err = app.NewReceiver(app.ctx, "/queues/app.audit", nil)
	wantCondition(t, "its next attach", err, goamqp.ErrCondUnauthorizedAccess)
	app.want("DELETE /queues/app.audit/messages", nil, "403", "secret")
	app.want("GET /queues/app.audit", nil, "200", "message_count:0 ")
	// The queue still has a message of the removed binding.
	owner.unbind("events", "app.audit", "secret")
	app.want("DELETE /queues/app.audit/messages", nil, "403", "secret")
	rival.expect(rival.receiver("/queues/app.audit"), "secret")

	// The address that stands in for the missing bindings of a queue opens nothing.
	_, err = app.NewReceiver(app.ctx, "exchanges/*/$unbound", nil)
	wantCondition(t, "a pattern of such addresses", err, goamqp.ErrCondUnauthorizedAccess)
	_, err = app.NewReceiver(app.ctx, "exchanges/events/$unbound", nil)
	wantCondition(t, "receiving from it", err, goamqp.ErrCondNotAllowed)
	_, err = owner.NewSender(owner.ctx, "exchanges/events/$unbound", nil)
	wantCondition(t, "sending to it", err, goamqp.ErrCondNotAllowed)
}

func TestExclusiveQueueEndsWithItsConnection(t *testing.T) {
	t.Parallel()
	n := start(t)
	holder, other := newManager(connect(t, n)), newManager(connect(t, n))
	holder.want("PUT /queues/replies", exclusiveQueue, "201", "exclusive:true")
	holder.want("PUT /queues/replies", exclusiveQueue, "200", "exclusive:true")
	replies := other.sender("/queues/replies")
	other.send(replies, message("reply"))
	other.want("PUT /queues/replies", plainQueue, "409", "another connection")
	// RabbitMQ's Java client repeats a declaration only if the refusal has both of these phrases.
	other.want("PUT /queues/replies", plainQueue, "409", "cannot obtain exclusive access to locked queue")
	other.want("PUT /queues/replies", plainQueue, "409", "the exclusive property value does not match that of the original declaration")
	other.want("DELETE /queues/replies", nil, "409", "another connection")
	other.want("DELETE /queues/replies/messages", nil, "409", "another connection")
	other.want("POST /bindings", binding("amq.fanout", "replies", ""), "409", "another connection")
	_, err := other.NewReceiver(other.ctx, "/queues/replies", nil)
	wantCondition(t, "another connection's consumer", err, goamqp.ErrCondResourceLocked)
	holder.expect(holder.receiver("/queues/replies"), "reply")

	holder.want("PUT /queues/brief", map[string]any{"exclusive": true, "auto_delete": true}, "201", "auto_delete:true")
	if err := holder.receiver("/queues/brief").Close(holder.ctx); err != nil {
		t.Fatal(err)
	}
	holder.awaitNoQueue(n, "brief")

	holder.want("PUT /queues/news", exclusiveQueue, "201", "")
	holder.want("POST /bindings", binding("amq.fanout", "news", ""), "204", "")
	other.route("amq.fanout", "first", true)
	_, err = other.NewReceiver(other.ctx, "/queues/news", nil)
	wantCondition(t, "another connection's consumer of a bound queue", err, goamqp.ErrCondResourceLocked)
	holder.conn.Close()
	other.awaitNoQueue(n, "replies")
	other.awaitNoQueue(n, "news")

	// A late reply does not bring the queue back, but a declaration does.
	wantCondition(t, "a late reply", replies.Send(other.ctx, message("late"), nil), goamqp.ErrCondNotFound)
	_, err = other.NewSender(other.ctx, "/queues/client.gen-1", nil)
	wantCondition(t, "a sender to a generated name", err, goamqp.ErrCondNotFound)
	other.want("PUT /queues/replies", exclusiveQueue, "201", "message_count:0")
}

func TestDirectReplyToIsATemporaryAddress(t *testing.T) {
	t.Parallel()
	n := start(t)
	requester, responder := connect(t, n), connect(t, n)
	options := &goamqp.ReceiverOptions{DynamicAddress: true, SourceCapabilities: []string{"rabbitmq:volatile-queue"}}
	replies, err := requester.NewReceiver(requester.ctx, "", options)
	if err != nil {
		t.Fatal(err)
	}
	reply := message("reply")
	reply.Properties = &goamqp.MessageProperties{To: new(replies.Address())}
	sender := responder.sender("")
	sent := time.Now()
	responder.send(sender, reply)
	requester.expect(replies, "reply")
	if took := time.Since(sent); took < 5*time.Millisecond {
		t.Errorf("the reply arrived after %v, but RabbitMQ's Go client needs a delay (see management.ReplyDelay)", took)
	}
	if got := replies.Address(); got[:len("/queues/")] != "/queues/" {
		t.Errorf("the address is %q, which RabbitMQ's clients refuse", got)
	}
}
