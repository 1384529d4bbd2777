package node

import (
	"bytes"
	"context"
	"encoding/json"
	"flag"
	"fmt"
	"io"
	"log/slog"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	goamqp "github.com/Azure/go-amqp"
	"github.com/spf13/pflag"
	"go.uber.org/goleak"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/config"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/test/harness/plainamqp"
	"github.com/posthouse/posthouse/test/harness/testenv"
	"github.com/posthouse/posthouse/waypoint/admin"
)

func TestMain(m *testing.M) {
	// The parallel tests mostly wait, so many can run at once. But under the race detector, a node needs several times as much
	// processor time. Sixteen nodes on two cores then starve each other: they lose their leases, and requests time out.
	parallel := "16"
	if testenv.RaceEnabled {
		parallel = "4"
	}
	flag.Set("test.parallel", parallel) // The command line overrides this.
	goleak.VerifyTestMain(m)
}

func load(t *testing.T, args ...string) *config.Config {
	t.Helper()
	set := pflag.NewFlagSet("serve", pflag.ContinueOnError)
	config.AddFlags(set)
	if err := set.Parse(args); err != nil {
		t.Fatal(err)
	}
	cfg, err := config.Load("", nil, set)
	if err != nil {
		t.Fatal(err)
	}
	return cfg
}

// testNode is a node that runs in the test's process.
type testNode struct {
	*Node
	t *testing.T
}

func start(t *testing.T, args ...string) *testNode {
	t.Helper()
	r := startUnready(t, args...)
	deadline := time.Now().Add(30 * time.Second)
	for r.call(http.MethodGet, admin.PathReady, "", nil) != http.StatusOK {
		if time.Now().After(deadline) {
			t.Fatalf("not ready: %+v", r.inspect.Node())
		}
		time.Sleep(10 * time.Millisecond)
	}
	return r
}

// startUnready starts a node without waiting for readiness, which a node without a quorum never reaches.
func startUnready(t *testing.T, args ...string) *testNode {
	t.Helper()
	return startConfig(t, testConfig(t, args...))
}

// testConfig returns the configuration of a small node with free ports and an empty data directory.
func testConfig(t *testing.T, args ...string) *config.Config {
	t.Helper()
	args = append([]string{"--data", t.TempDir(), "--amqp.listen", "127.0.0.1:0", "--admin.listen",
		"127.0.0.1:0",
		"--disk.reserve", "1MiB", "--disk.low", "2MiB", "--disk.full", "1MiB"}, args...)
	return load(t, args...)
}

func startConfig(t *testing.T, cfg *config.Config) *testNode {
	t.Helper()
	n, err := Open(context.Background(), cfg,
		"test", slog.New(slog.DiscardHandler),
		func(msg string, err error) { panic(fmt.Sprint(msg, ": ", err)) })
	if err != nil {
		t.Fatal(err)
	}
	ctx, stop := context.WithCancel(context.Background())
	done := make(chan error)
	go func() { done <- n.Run(ctx) }()
	t.Cleanup(func() {
		http.DefaultClient.CloseIdleConnections()
		stop()
		if err := <-done; err != nil {
			t.Errorf("run: %v", err)
		}
		if err := n.Close(); err != nil {
			t.Errorf("close: %v", err)
		}
	})
	return &testNode{n, t}
}

// call sends a request to the admin API and returns the status. It decodes the body into out whatever the status is.
func (r *testNode) call(method, path, body string, out any) int {
	r.t.Helper()
	req, err := http.NewRequest(method, "http://"+r.adminListener.Addr().String()+path, strings.NewReader(body))
	if err != nil {
		r.t.Fatal(err)
	}
	resp, err := http.DefaultClient.Do(req)
	if err != nil {
		r.t.Fatal(err)
	}
	defer resp.Body.Close()
	data, err := io.ReadAll(resp.Body)
	if err != nil {
		r.t.Fatal(err)
	}
	switch out := out.(type) {
	case nil:
	case *bytes.Buffer:
		out.Write(data)
	default:
		if err := json.Unmarshal(data, out); err != nil {
			r.t.Fatalf("%s %s: %v in %s", method, path, err, data)
		}
	}
	return resp.StatusCode
}

func TestAPICreatesChangesAndRemovesASubscription(t *testing.T) {
	t.Parallel()
	n := start(t, "--policies", "max-messages=5000")
	var s admin.Subscription
	if code := n.call("POST", admin.PathSubscriptions,
		`{"name": "billing", "address": "orders", "limits": {"maxMessages": 500, "maxAge": "2d"}}`, &s); code != 200 {
		t.Fatalf("create: %d", code)
	}
	if s.Name != "billing" || s.Address != "orders" || s.State != "active" || s.Limits.MaxMessages != 500 ||
		s.Limits.MaxAge() != 48*time.Hour || s.Limits.MaxInFlight != 1000 || s.Limits.Overflow != model.OverflowDropOldest {
		t.Errorf("created: %+v", s)
	}
	ctx, cancel := context.WithTimeout(context.Background(), 30*time.Second)
	defer cancel()
	conn, err := goamqp.Dial(ctx, "amqp://"+n.clientListener.Addr().String(), nil)
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	p, err := plainamqp.NewPublisher(ctx, conn, "orders", 100)
	if err != nil {
		t.Fatal(err)
	}
	for range 600 {
		if err := p.Publish(ctx, goamqp.NewMessage([]byte("order")), func(o plainamqp.Outcome, err error) {
			if o != plainamqp.Accepted {
				t.Errorf("%v: %v", o, err)
			}
		}); err != nil {
			t.Fatal(err)
		}
	}
	if err := p.Close(ctx); err != nil {
		t.Fatal(err)
	}
	if code := n.call("GET", admin.PathSubscriptions+"/billing", "", &s); code != 200 ||
		s.Messages != 500 || s.Dropped != 100 ||
		s.Enqueued != 600 || s.Causes["max-messages"] != 100 || s.Unreported != 100 {
		t.Errorf("show: %d %+v", code, s)
	}
	var preview admin.LimitsPreview
	if code := n.call("PATCH", admin.PathSubscriptions+"/billing?owner=anonymous&dry-run=true",
		`{"limits": {"maxMessages": 50, "expiresAfter": "1ms"}}`, &preview); code != 200 ||
		preview.Before.MaxMessages != 500 || preview.After.MaxMessages != 50 || preview.After.MaxAge() != 48*time.Hour ||
		!preview.Expires || preview.Drops["max-messages"].Messages != 450 || preview.Drops["max-messages"].Bytes == 0 ||
		preview.Drops["expires-after"].Messages != 50 {
		t.Errorf("dry run: %d %+v", code, preview)
	}
	// A lower limit takes effect at once.
	if code := n.call("PATCH", admin.PathSubscriptions+"/billing?owner=anonymous",
		`{"limits": {"maxMessages": 50}}`,
		&s); code != 200 || s.Limits.MaxMessages != 50 || s.Limits.MaxAge() != 48*time.Hour {
		t.Errorf("set: %d %+v", code, s)
	}
	deadline := time.Now().Add(20 * time.Second)
	for n.call("GET", admin.PathSubscriptions+"/billing",
		"", &s); s.Messages != 50; n.call("GET",
		admin.PathSubscriptions+"/billing", "", &s) {
		if time.Now().After(deadline) {
			t.Fatalf("after set: %+v", s)
		}
	}
	var all []admin.Subscription
	if code := n.call("GET", admin.PathSubscriptions, "", &all); code != 200 || len(all) != 1 || all[0].ID != s.ID {
		t.Errorf("list: %d %+v", code, all)
	}
	if code := n.call("DELETE", admin.PathSubscriptions+"/billing", "", &s); code != 200 ||
		s.Name != "billing" ||
		s.RestorableUntil == nil || !s.RestorableUntil.After(time.Now()) {
		t.Errorf("remove: %d %+v", code, s)
	}
	if code := n.call("GET", admin.PathSubscriptions+"/billing", "", &s); code != 404 {
		t.Errorf("show after remove: %d", code)
	}
}

// The diagnosis follows a subscription through its states, and the subscription itself lists the same reason.
func TestDiagnosisFollowsTheStateOfTheSubscription(t *testing.T) {
	t.Parallel()
	n := start(t)
	if code := n.call("POST", admin.PathSubscriptions, `{"name": "billing", "address": "orders", "limits": {"maxInFlight": 2}}`,
		nil); code != 200 {
		t.Fatalf("create: %d", code)
	}
	wantReason := func(when, want string, texts ...string) {
		t.Helper()
		var d admin.Diagnosis
		ok := func() bool {
			return len(d.Reasons) == 1 && d.Reasons[0].Reason == want &&
				!slices.ContainsFunc(texts, func(text string) bool { return !strings.Contains(d.Text, text) })
		}
		for deadline := time.Now().Add(20 * time.Second); !ok(); time.Sleep(5 * time.Millisecond) {
			if time.Now().After(deadline) {
				t.Fatalf("%s: %+v, want %s, and %q in the text", when, d, want, texts)
			}
			d = admin.Diagnosis{}
			n.call("GET", admin.PathSubscriptions+"/billing/why", "", &d)
		}
		var s admin.Subscription
		if n.call("GET", admin.PathSubscriptions+"/billing", "", &s); len(s.BlockedReasons) != 1 || s.BlockedReasons[0].Reason != want {
			t.Errorf("%s: the subscription lists %+v, want %s", when, s.BlockedReasons, want)
		}
	}
	wantReason("at first", "no-messages-yet", `nothing has been stored for "orders" since`)
	ctx, cancel := context.WithTimeout(context.Background(), 30*time.Second)
	defer cancel()
	session := n.dial(ctx, "billing-1")
	receiver, err := session.NewReceiver(ctx, "orders",
		&goamqp.ReceiverOptions{Credit: -1,
			Name: "any", SourceExpiryPolicy: goamqp.ExpiryPolicyNever,
			Properties: map[string]any{plainamqp.PropSubscription: "billing"}})
	if err != nil {
		t.Fatal(err)
	}
	sender, err := session.NewSender(ctx, "orders", nil)
	if err != nil {
		t.Fatal(err)
	}
	credit := func(n uint32) {
		if err := receiver.IssueCredit(n); err != nil {
			t.Fatal(err)
		}
	}
	publish := func(count int) {
		for range count {
			if err := sender.Send(ctx, goamqp.NewMessage([]byte("order")), nil); err != nil {
				t.Fatal(err)
			}
		}
	}
	wantReason("attached", "no-messages-yet")
	publish(3)
	wantReason("without credit", "consumer-busy", "the client grants no credit; the client is billing-1, user anonymous, at 127.0.0.1:")
	credit(1)
	wantReason("after one delivery", "consumer-busy", "and has 1 message unacknowledged, the oldest (", " at node ")
	credit(5)
	wantReason("with two deliveries in flight", "unacknowledged", "max-in-flight is reached, with 2 messages unacknowledged, the oldest (")
	for range 3 {
		m, err := receiver.Receive(ctx, nil)
		if err != nil {
			t.Fatal(err)
		}
		if err := receiver.AcceptMessage(ctx, m); err != nil {
			t.Fatal(err)
		}
	}
	wantReason("after all deliveries", "empty", "there is nothing to deliver")
	publish(1)
	wantReason("with one delivery in flight", "unacknowledged", "everything is delivered, with 1 message unacknowledged")
}

func TestBadRequestsAreRefusedWithAReason(t *testing.T) {
	t.Parallel()
	n := start(t, "--policies", "max-messages=5000")
	for range 2 { // creation is idempotent
		if code := n.call("POST", admin.PathSubscriptions, `{"name": "billing", "address": "orders"}`, nil); code != 200 {
			t.Fatalf("create: %d", code)
		}
	}
	for name, test := range map[string]struct {
		method, path, body string
		status             int
		want               string
	}{
		"no such path":      {"GET", "/v1/queues", "", 404, "no such operation"},
		"other address":     {"POST", admin.PathSubscriptions, `{"name": "billing", "address": "invoices"}`, 409, "orders"},
		"set an address":    {"PATCH", admin.PathSubscriptions + "/billing", `{"address": "invoices"}`, 400, "only limits"},
		"body on delete":    {"DELETE", admin.PathSubscriptions + "/billing", `{"dryRun": true}`, 400, "accepts none"},
		"empty through":     {"DELETE", admin.PathSubscriptions + "/billing/messages?through=", "", 400, "is empty"},
		"repeated dry-run":  {"DELETE", admin.PathSubscriptions + "/billing?dry-run=false&dry-run=true", "", 400, "2 times"},
		"invalid UTF-8":     {"POST", admin.PathSubscriptions, "{\"name\": \"\xff\", \"address\": \"o\"}", 400, "UTF-8"},
		"trailing text":     {"POST", admin.PathSubscriptions, `{"name": "x", "address": "o"} junk`, 400, "invalid JSON or UTF-8 at line 1, column 31"},
		"array":             {"POST", admin.PathSubscriptions, `[]`, 400, "the top level cannot be a JSON array"},
		"wrong type":        {"POST", admin.PathSubscriptions, `{"name": 7, "address": "o"}`, 400, "body: name cannot be a JSON number"},
		"slash name":        {"POST", admin.PathSubscriptions, `{"name": "/", "address": "o"}`, 400, "choose another"},
		"reserved owner":    {"POST", admin.PathSubscriptions, `{"name": "x", "address": "o", "owner": "$operator"}`, 400, "reserved"},
		"wrong method":      {"PUT", admin.PathSubscriptions, "", 404, "no such operation"},
		"bad id":            {"DELETE", admin.PathSubscriptions + "/billing?id=x&now=true", "", 400, "id: "},
		"no such name":      {"GET", admin.PathSubscriptions + "/nobody", "", 404, "nobody"},
		"set no such name":  {"PATCH", admin.PathSubscriptions + "/nobody", `{"limits": {"maxMessages": 5}}`, 404, "nobody"},
		"drop no such name": {"DELETE", admin.PathSubscriptions + "/nobody", "", 404, "nobody"},
		"unknown parameter": {"DELETE", admin.PathSubscriptions + "/billing/messages?dryrun=true",
			"", 400,
			"accepts only owner, id, through, keep, dry-run"},
		"malformed query": {"DELETE", admin.PathSubscriptions + "/billing/messages?dry-run=true;x", "", 400, "query string"},
		"purge through 0": {"DELETE", admin.PathSubscriptions + "/billing/messages?through=0", "", 400, "through: "},
		"large body":      {"POST", admin.PathSubscriptions, strings.Repeat(" ", 64<<10+1), 400, "64KiB"},
		"not JSON":        {"POST", admin.PathSubscriptions, `name=x`, 400, "body"},
		"unknown field":   {"POST", admin.PathSubscriptions, `{"nmae": "x"}`, 400, "nmae"},
		"no address":      {"POST", admin.PathSubscriptions, `{"name": "x"}`, 400, "address"},
		"bad age": {"POST", admin.PathSubscriptions, `{"name": "x", "address": "a", "limits": {"maxAge": "5"}}`,
			400,
			"maxAge"},
		"negative": {"POST", admin.PathSubscriptions,
			`{"name": "x", "address": "a", "limits": {"maxMessages": -5}}`, 400, "maxMessages"},
		"bad overflow": {"POST", admin.PathSubscriptions,
			`{"name": "x", "address": "a", "limits": {"overflow": "explode"}}`, 400, "overflow"},
		"above the cap": {"POST", admin.PathSubscriptions,
			`{"name": "x", "address": "a", "limits": {"maxMessages": 5001}}`, 400, "5000"},
		"peek at a bad position": {"GET", admin.PathSubscriptions + "/billing/messages?at=x", "", 400, "at: "},
		"peek at no such name":   {"GET", admin.PathSubscriptions + "/nobody/messages", "", 404, "nobody"},
		"skip position 0":        {"DELETE", admin.PathSubscriptions + "/billing/messages/0", "", 400, "sequence number"},
		"reject by policy": {"POST", admin.PathSubscriptions,
			`{"name": "x", "address": "a", "limits": {"overflow": "reject"}}`, 400, "reject"},
		"bad dry run": {"PATCH", admin.PathSubscriptions + "/billing?dry-run=maybe",
			`{"limits": {"maxMessages": 5}}`,
			400, "dry-run"},
		"dry above the cap": {"PATCH", admin.PathSubscriptions + "/billing?dry-run=true",
			`{"limits": {"maxMessages": 5001}}`, 400, "5000"},
		"dry run of pause": {"POST", admin.PathSubscriptions + "/billing/pause?dry-run=true",
			"", 400,
			"does not support dry-run; nothing was changed"},
		"dry run of create": {"POST", admin.PathRoles + "?dry-run", `{"name": "x"}`, 400,
			"does not support dry-run; nothing was changed"},
		"dry run of close": {"DELETE", admin.PathConnections + "/a/1?dry-run=true", "", 400,
			"does not support dry-run; nothing was changed"},
		"bad dry run of delete": {"DELETE", admin.PathSubscriptions + "/billing?dry-run=maybe", "", 400, "dry-run"},
		"bad dry run of purge":  {"DELETE", admin.PathSubscriptions + "/billing/messages?dry-run=maybe", "", 400, "dry-run"},
		"resume no such name":   {"POST", admin.PathSubscriptions + "/nobody/resume", "", 404, "nobody"},
	} {
		t.Run(name, func(t *testing.T) {
			var e admin.Error
			code := n.call(test.method, test.path, test.body, &e)
			if (test.status != 0 && code != test.status) || code/100 != 4 {
				t.Errorf("got status %d, want %d", code, test.status)
			}
			if !strings.Contains(e.Message, test.want) || e.Condition == "" {
				t.Errorf("got %+v, want a message with %q", e, test.want)
			}
		})
	}
}

func TestSingleNodeReportsThatItIsReadyAndLeads(t *testing.T) {
	t.Parallel()
	n := start(t, "--node", "solo")
	var node admin.Node
	if code := n.call("GET", admin.PathNode, "", &node); code != 200 || node.Name != "solo" ||
		!node.Ready || !node.Formed ||
		node.Partitioned || node.Version != "test" {
		t.Errorf("node: %+v", node)
	}
	var c admin.Cluster
	if code := n.call("GET", admin.PathCluster, "", &c); code != 200 || len(c.Nodes) != 1 ||
		len(c.Groups) != 4 ||
		c.Nodes[0].LeaderCount != 4 || c.Groups[0].Name != "meta" || c.Groups[3].Leader != "solo" {
		t.Errorf("cluster: %+v", c)
	}
}

func TestInvalidInitialPolicyIsRefused(t *testing.T) {
	cfg := testConfig(t, "--policies", "pattern=orders,dead-letter-address=undeclared")
	_, err := Open(context.Background(), cfg, "test", slog.New(slog.DiscardHandler), nil)
	if err == nil || !strings.Contains(err.Error(), "not a queue") {
		t.Errorf("got %v, want an error about the dead-letter address", err)
	}
}

func TestConfiguredDeadLetterChainStopsOnlyANewNode(t *testing.T) {
	t.Parallel()
	cfg := testConfig(t, "--policies", "pattern=work,type=queue,dead-letter-address=retry",
		"--policies", "pattern=retry,type=queue,dead-letter-address=work")
	if _, err := Check(cfg); err != nil {
		t.Errorf("Check returned %v, which would block the upgrade of a cluster that has stored the chain", err)
	}
	_, err := Open(context.Background(), cfg, "test", slog.New(slog.DiscardHandler), func(msg string, err error) { t.Error(msg, err) })
	if err == nil || !strings.Contains(err.Error(), "do not chain") {
		t.Fatalf("Open returned %v, want an error about the chain", err)
	}

	// The subtest stops its node when it ends, and leaves the data.
	t.Run("form a cluster", func(t *testing.T) { start(t, "--data", cfg.Data) })
	startConfig(t, cfg)
}

func TestPortInUseIsReportedWithItsSetting(t *testing.T) {
	t.Parallel()
	n := start(t)
	cfg := load(t, "--data", t.TempDir(), "--amqp.listen", n.clientListener.Addr().String(), "--admin.listen", "127.0.0.1:0")
	_, err := Open(context.Background(), cfg, "test", slog.New(slog.DiscardHandler), nil)
	if err == nil || !strings.Contains(err.Error(), "amqp.listen") || !strings.Contains(err.Error(), "is another node running?") {
		t.Errorf("got %v", err)
	}
}

// The configured rules become the initial policy, and inherit unset limits from the limits section.
func TestConfiguredRulesBecomeTheInitialPolicy(t *testing.T) {
	cfg := load(t, "--policies", "pattern=#,max-messages=10", "--policies", "pattern=orders/#,max-messages=20",
		"--policies",
		"pattern=orders/*/eu,allow-reject=true,deduplicate=container,deduplicate-window=1h,deduplicate-messages=7",
		"--policies",
		"pattern=orders/new/eu,default-max-age=1d",
		"--policies", "default-max-bytes=1MiB,max-messages=30,max-age=none")
	p := cfg.InitialPolicy()
	for address, want := range map[string]uint64{"orders/new/eu": 30, "orders/x": 20, "x": 10} {
		if got := p.For(address).Caps.MaxMessages; got != want {
			t.Errorf("cap of %s: %d, want %d", address, got, want)
		}
	}
	if a := p.For("orders/old/eu"); !a.AllowReject || a.Caps.MaxAgeMS != model.Unlimited {
		t.Errorf("orders/old/eu: %+v", a)
	}
	if a := p.For("orders/old/eu"); a.Deduplicate != model.DeduplicateContainer ||
		a.DedupWindow() != (model.DedupWindow{Millis: 3_600_000, Messages: 7}) {
		t.Errorf("orders/old/eu: %+v", a)
	}
	if a := p.For("orders/new/eu"); a.Defaults.MaxAgeMS != 24*3600*1000 || a.Defaults.MaxBytes != 1<<20 {
		t.Errorf("orders/new/eu: %+v", a.Defaults)
	}
	if p := load(t).InitialPolicy(); len(p.Rules) != 0 || p.Default != (model.Rule{}) {
		t.Errorf("empty configuration: got %+v, want an empty policy", p)
	}
}

// Damaged is true for corrupt data, and false for another node's data directory.
func TestDamagedDistinguishesMisconfiguration(t *testing.T) {
	data := t.TempDir()
	open := func(args ...string) error {
		args = append([]string{"--data", data, "--amqp.listen", "127.0.0.1:0", "--admin.listen",
			"127.0.0.1:0", "--disk.reserve",
			"1MiB", "--disk.low", "2MiB", "--disk.full", "1MiB"}, args...)
		n, err := Open(context.Background(), load(t, args...),
			"test", slog.New(slog.DiscardHandler),
			func(msg string, err error) { panic(fmt.Sprint(msg, ": ", err)) })
		if err == nil {
			err = n.Close()
		}
		return err
	}
	if err := open("--node", "a"); err != nil {
		t.Fatal(err)
	}
	if err := open("--node", "b"); err == nil || Damaged(err) {
		t.Errorf("another node's data: got %v, want an error that is not Damaged", err)
	}
	if err := os.WriteFile(filepath.Join(data, "watermarks"), []byte("?"), 0o600); err != nil {
		t.Fatal(err)
	}
	if err := open("--node", "a"); !Damaged(err) {
		t.Errorf("corrupt marks file: got %v, want a Damaged error", err)
	}
}
