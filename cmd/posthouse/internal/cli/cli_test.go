package cli

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"go/parser"
	"go/token"
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	goamqp "github.com/Azure/go-amqp"
	"github.com/spf13/cobra"

	"github.com/posthouse/posthouse/cmd/posthouse/amqpclient"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/human"
	"github.com/posthouse/posthouse/router/model"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// TestMain hides the developer's contexts and login.
func TestMain(m *testing.M) {
	for _, e := range os.Environ() {
		if name, _, _ := strings.Cut(e, "="); strings.HasPrefix(name, "POSTHOUSE_") {
			os.Unsetenv(name)
		}
	}
	os.Setenv("POSTHOUSE_CONTEXTS", filepath.Join(os.DevNull, "contexts.yaml"))
	os.Exit(m.Run())
}

func run(args ...string) (code int, stdout, stderr string) {
	return runWithInput(strings.NewReader(""), args...)
}

func runWithInput(stdin io.Reader, args ...string) (code int, stdout, stderr string) {
	var out, errs bytes.Buffer
	root := New(&cobra.Command{Use: "serve", RunE: func(*cobra.Command, []string) error { return nil }},
		&cobra.Command{Use: "demo", Run: func(*cobra.Command, []string) {}})
	root.SetIn(stdin)
	root.SetOut(&out)
	root.SetErr(&errs)
	code = Main(context.Background(), root, args, &errs)
	return code, out.String(), errs.String()
}

// freezeTime stops the clock that printed ages are computed from until the test ends, and returns its reading.
func freezeTime(t *testing.T) time.Time {
	now := time.Now()
	timeNow = func() time.Time { return now }
	t.Cleanup(func() { timeNow = time.Now })
	return now
}

// invocation is a test case: arguments, the expected exit code, and strings that the output must contain.
type invocation struct {
	args []string
	code int
	want []string
}

func (i invocation) check(t *testing.T, first ...string) (stdout string) {
	t.Helper()
	code, out, stderr := run(append(first, i.args...)...)
	if code != i.code {
		t.Fatalf("exit %d: %s", code, stderr)
	}
	for _, want := range i.want {
		if !strings.Contains(out+stderr, want) {
			t.Errorf("output lacks %q:\n%s%s", want, out, stderr)
		}
	}
	return out
}

func TestEveryCommandHasHelpWithExamples(t *testing.T) {
	var visit func(c *cobra.Command)
	visit = func(c *cobra.Command) {
		if c.Short == "" {
			t.Errorf("%s has no short help", c.CommandPath())
		}
		if c.Runnable() && c.Example == "" && c.Name() != "help" && c.Parent() != nil && c.Parent().Name() != "completion" {
			t.Errorf("%s has no example", c.CommandPath())
		}
		for _, sub := range c.Commands() {
			visit(sub)
		}
	}
	filled := func(use string) *cobra.Command {
		return &cobra.Command{Use: use, Short: use, Example: use, Run: func(*cobra.Command, []string) {}}
	}
	visit(New(filled("serve"), filled("demo")))
}

func TestBadCommandLinesAreUsageErrors(t *testing.T) {
	for name, test := range map[string]struct {
		args []string
		want string
	}{
		"unknown command":    {[]string{"sbu", "orders"}, "unknown command"},
		"unknown in group":   {[]string{"cluster", "statsu"}, "did you mean status?"},
		"unknown flag":       {[]string{"sub", "orders", "--durabel", "x"}, "--durabel"},
		"no address":         {[]string{"pub"}, "accepts"},
		"no name":            {[]string{"subscription", "why"}, "accepts 1 arg(s), received 0; usage: posthouse subscription why NAME"},
		"nothing to publish": {[]string{"pub", "orders"}, "BODY, --size, --file and --lines"},
		"two bodies":         {[]string{"pub", "orders", "x", "--size", "1KiB"}, "exactly one of"},
		"empty producer":     {[]string{"pub", "orders", "x", "--producer", ""}, "--producer: the name is empty"},
		"random producer":    {[]string{"pub", "orders", "--size", "1KiB", "--producer", "p"}, "pass a body"},
		"bad output":         {[]string{"version", "--output", "xml"}, "neither text nor json"},
		"no host":            {[]string{"cluster", "status", "--api", "http://no de"}, "write http://HOST:PORT"},
		"TTL too long":       {[]string{"pub", "orders", "x", "--ttl", "60d"}, "between 1ms and 49d"},
		"TTL too short":      {[]string{"pub", "orders", "x", "--ttl", "500us"}, "between 1ms and 49d"},
		"invalid UTF-8":      {[]string{"subscription", "create", "\xff", "orders"}, "not valid UTF-8"},
		"bad size":           {[]string{"pub", "orders", "--size", "big"}, "not a size"},
		"bad limit":          {[]string{"sub", "orders", "--durable", "x", "--max-messages", "-5"}, "--max-messages"},
		"zero limit":         {[]string{"sub", "orders", "--durable", "x", "--max-messages", "0"}, "--max-messages"},
		"bad age":            {[]string{"sub", "orders", "--durable", "x", "--max-age", "12"}, "--max-age"},
		"bad overflow":       {[]string{"sub", "orders", "--durable", "x", "--overflow", "drop"}, "--overflow"},
		"limit not durable":  {[]string{"sub", "orders", "--max-messages", "5"}, "require --durable NAME"},
		"snippet language":   {[]string{"sub", "orders", "--durable", "x", "--print", "cobol"}, "go, jms, python, rhea"},
		"url for admin":      {[]string{"subscription", "purge", "x", "--yes", "--url", "amqp://other"}, "pass --api"},
		"api for pub":        {[]string{"pub", "orders", "x", "--api", "http://other:8672"}, "pass --url"},
		"nothing to set":     {[]string{"subscription", "set", "x"}, "nothing to change"},
	} {
		t.Run(name, func(t *testing.T) {
			code, _, stderr := run(test.args...)
			if code != ExitUsage || !strings.Contains(stderr, test.want) {
				t.Errorf("exit %d, %q; want %d and %q", code, stderr, ExitUsage, test.want)
			}
		})
	}
}

func TestSnippets(t *testing.T) {
	t.Setenv("POSTHOUSE_URL", "amqp://bob:hunter22@10.0.0.1:5673")
	for _, language := range []string{"go", "jms", "python", "rhea"} {
		t.Run(language, func(t *testing.T) {
			code, out, stderr := run("sub", "orders", "--durable", "billing", "--max-messages", "500", "--max-age", "1d",
				"--overflow", "reject", "--print", language)
			if code != 0 || strings.Contains(out, "hunter22") {
				t.Fatal(stderr, out)
			}
			maxAge := "86400000"
			if language == "jms" {
				maxAge = "--max-age 1d"
			}
			for _, want := range []string{`"orders"`, `"billing"`, "500", maxAge, "10.0.0.1", `"bob"`, "POSTHOUSE_PASSWORD"} {
				if !strings.Contains(out, want) {
					t.Errorf("output lacks %s:\n%s", want, out)
				}
			}
			if language != "jms" && !strings.Contains(out, "posthouse:subscription") { // JMS cannot set link properties
				t.Errorf("the snippet does not set the subscription name:\n%s", out)
			}
			path := filepath.Join(t.TempDir(), "snippet")
			if err := os.WriteFile(path, []byte(out), 0o600); err != nil {
				t.Fatal(err)
			}
			switch language {
			case "go":
				if _, err := parser.ParseFile(token.NewFileSet(), "snippet.go", out, 0); err != nil {
					t.Errorf("does not parse: %v", err)
				}
			case "python":
				if _, err := exec.LookPath("python3"); err != nil {
					t.Skip("python3 is not installed")
				}
				if msg, err := exec.Command("python3", "-c", "import ast,sys; ast.parse(open(sys.argv[1]).read())",
					path).CombinedOutput(); err != nil {
					t.Errorf("does not parse: %s", msg)
				}
			}
		})
	}
}

func TestURLVariableDoesNotSelectTheAdminAPI(t *testing.T) {
	t.Setenv("POSTHOUSE_URL", "amqp://production")
	invocation{code: ExitUsage, want: []string{"pass --api"}}.check(t, "subscription", "ls")
	url, _ := fakeAPI(t, map[string]any{"GET /v1/subscriptions": []admin.Subscription{}})
	t.Setenv("POSTHOUSE_API", url)
	invocation{}.check(t, "subscription", "ls")
	invocation{code: ExitUsage, want: []string{"pass --api"}}.check(t, "subscription", "ls", "--url", "amqp://staging")
}

func TestVersionFlag(t *testing.T) {
	invocation{want: []string{versionLine() + "\n"}}.check(t, "--version")
}

func TestSnippetsUseTLS(t *testing.T) {
	for language, want := range map[string][]string{
		"go":     {`"amqps://node"`, `os.ReadFile("ca.crt")`, `LoadX509KeyPair("me.crt", "me.key")`},
		"jms":    {`"amqps://node:5671?`, "trustStoreLocation", "keyStoreLocation"},
		"python": {`"amqps://node", ssl_domain=tls`, `set_trusted_ca_db("ca.crt")`, "VERIFY_PEER_NAME"},
		"rhea":   {"port: 5671", "transport: 'tls'", `readFileSync("ca.crt")`},
	} {
		invocation{want: want}.check(t, "sub", "orders", "--durable", "billing", "--print", language,
			"--url", "amqps://node", "--tls-ca", "ca.crt", "--tls-cert", "me.crt", "--tls-key", "me.key")
	}
}

func TestBodiesArePrintedAsText(t *testing.T) {
	for want, m := range map[string]*goamqp.Message{
		`[{"a":1}]`: {Value: []byte(`[{"a":1}]`)},
		"text":      {Value: "text"},
		"one two":   {Data: [][]byte{[]byte("one "), []byte("two")}},
		`{"a":"<"}`: {Value: map[string]any{"a": "<"}},
		`[1,"b"]`:   {Sequence: [][]any{{1}, {"b"}}},
	} {
		if got := bodyText(m); got != want {
			t.Errorf("got %q, want %q", got, want)
		}
	}
	var out strings.Builder
	s := &sub{common: &common{output: "json"}}
	if err := s.printMessage(goamqp.NewMessage([]byte{0xff}), &out, &out); err != nil ||
		out.String() != `{"body":"/w==","bodyEncoding":"base64"}`+"\n" {
		t.Errorf("binary body: %s, %v", &out, err)
	}
}

func TestAddressOfAWildcardDeliveryIsPrinted(t *testing.T) {
	m := &goamqp.Message{Value: "hello", Annotations: goamqp.Annotations{amqpclient.AnnotationAddress: "orders.eu"}}
	for output, want := range map[string]string{"text": "orders.eu\thello\n", "json": `{"address":"orders.eu","body":"hello"}` + "\n"} {
		var out strings.Builder
		if err := (&sub{common: &common{output: output}}).printMessage(m, &out, &out); err != nil || out.String() != want {
			t.Errorf("got %q, %v, want %q", &out, err, want)
		}
	}
}

// fakeAPI serves fixed responses, keyed by "METHOD URI". It returns its URL and the requests that it has received.
func fakeAPI(t *testing.T, responses map[string]any) (string, *[]string) {
	t.Helper()
	var requests []string
	var mu sync.Mutex
	s := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		key := r.Method + " " + r.URL.RequestURI()
		mu.Lock()
		requests = append(requests, key)
		mu.Unlock()
		response, ok := responses[key]
		if !ok {
			w.WriteHeader(http.StatusNotFound)
			response = admin.Error{Condition: "amqp:not-found", Message: "no subscription of that name"}
		}
		json.NewEncoder(w).Encode(response)
	}))
	t.Cleanup(s.Close)
	return s.URL, &requests
}

func TestSubscriptionCommands(t *testing.T) {
	s := admin.Subscription{ID: 7, Name: "billing", Owner: "anonymous", Address: "orders", State: "active", Messages: 123456,
		Bytes:    3 << 20,
		Enqueued: 200000, Acknowledged: 76000, Dropped: 544, Causes: map[string]uint64{"max-messages": 544}, Limits: model.Limits{MaxMessages: 200000, MaxAgeMS: 604_800_000}}
	s.BlockedReasons = []admin.BlockedReason{{Reason: "poison", Text: "message 7 has failed 9 times"},
		{Reason: "no-link", Text: "no subscriber is attached"}}
	passed, open := s, s
	passed.PartitionLoss = &admin.PartitionLoss{AtMost: 1200, Unreported: 200}
	open.PartitionLoss = &admin.PartitionLoss{AtMost: 1200, PendingNodes: 1}
	url, requests := fakeAPI(t, map[string]any{
		"GET /v1/subscriptions":                                   []admin.Subscription{s, passed, open},
		"GET /v1/subscriptions/a%2Fb?owner=bob":                   s,
		"GET /v1/subscriptions/passed":                            passed,
		"GET /v1/subscriptions/open":                              open,
		"PATCH /v1/subscriptions/billing":                         s,
		"GET /v1/subscriptions/billing/why":                       admin.Diagnosis{Name: "billing", Text: "no subscriber is attached; and more"},
		"POST /v1/subscriptions?dry-run=true":                     admin.SubscriptionPreview{},
		"POST /v1/subscriptions":                                  s,
		"DELETE /v1/subscriptions/billing?owner=bob":              s,
		"DELETE /v1/subscriptions/billing?dry-run=true&owner=bob": restorable(s),
		"PATCH /v1/subscriptions/billing?dry-run=true&owner=bob": admin.LimitsPreview{Name: "billing", Before: s.Limits,
			After: model.Limits{MaxMessages: 5},
			Drops: map[string]admin.Amount{"max-messages": {Messages: 123451, Bytes: 3 << 20},
				"limit-in-flight": {Messages: 7, Bytes: 700}}},
		"PATCH /v1/subscriptions/billing?dry-run=true": admin.LimitsPreview{Name: "billing",
			After: model.Limits{ExpiresAfterMS: 2_592_000_000}, Expires: true},
		"POST /v1/subscriptions/billing/resume?owner=bob": s,
	})
	for name, test := range map[string]invocation{
		"ls": {[]string{"ls"}, 0, []string{"NAME     OWNER      ADDRESS", "billing  anonymous  orders", "123,456", "3MiB",
			"544  ", "544 + at most 1,200  ", "544 + unknown  ", "poison,no-link\n"}},
		"show": {[]string{"show", "a/b", "--owner", "bob"}, 0,
			[]string{"200,000 = acknowledged 76,000 + dropped 544 + backlog 123,456", "max-messages: 544",
				"blocked         message 7 has failed 9 times\n", "no subscriber is attached\n"}},
		"why": {[]string{"why", "billing"}, 0, []string{"billing: no subscriber is attached; and more\n"}},
		"passed by": {[]string{"show", "passed"}, 0,
			[]string{"at most 1,200 messages, at nodes that were partitioned when it was created; 200 not yet reported"}},
		"unknown": {[]string{"show", "open"}, 0,
			[]string{"at most 1,200 messages", "; an unknown number at 1 node (crashed or still partitioned)"}},
		"set": {[]string{"set", "billing", "--max-messages", "5", "--yes"}, 0, []string{"billing on orders"}},
		"set drops": {[]string{"set", "billing", "--owner", "bob", "--max-messages", "5"}, ExitUsage,
			[]string{"drops 123,458 messages", "pass --yes"}},
		"set ends": {[]string{"set", "billing", "--expires-after", "30d"}, ExitUsage, []string{"removes billing", "pass --yes"}},
		"dry run": {[]string{"set", "billing", "--owner", "bob", "--max-messages", "5", "--dry-run"}, 0,
			[]string{"max-messages 200,000", "new limits      max-messages 5,",
				"would drop      123,451 messages, 3MiB: max-messages", "7 messages, 700B: limit-in-flight"}},
		"would end": {[]string{"set", "billing", "--expires-after", "30d", "--dry-run"}, 0,
			[]string{"which has had no subscriber for 30d"}},
		"resume": {[]string{"resume", "billing", "--owner", "bob"}, 0, []string{"billing: not paused"}},
		"create": {[]string{"create", "billing", "orders", "--max-bytes", "1GiB"}, 0, []string{"billing on orders", "warning: max-bytes is none"}},
		"rm": {[]string{"rm", "billing", "--owner", "bob"}, 0,
			[]string{"removed billing on orders; its backlog was 123,456 messages"}},
		"missing": {[]string{"show", "nobody"}, ExitFailed, []string{"no subscription of that name"}},
	} {
		t.Run(name, func(t *testing.T) { test.check(t, "subscription", "--api", url) })
	}
	if len(*requests) != 16 {
		t.Errorf("got requests %v, want 16", *requests)
	}
	code, out, _ := run("subscription", "ls", "--output", "json", "--api", url)
	var all []admin.Subscription
	if code != 0 || json.Unmarshal([]byte(out), &all) != nil || len(all) != 3 || all[0].ID != 7 ||
		*all[2].PartitionLoss != *open.PartitionLoss {
		t.Errorf("json: %d %s", code, out)
	}
}

func TestUnreachableNode(t *testing.T) {
	code, _, stderr := run("subscription", "ls", "--api", "http://127.0.0.1:1")
	if code != ExitFailed || !strings.Contains(stderr, "is it running?") {
		t.Errorf("exit %d: %s", code, stderr)
	}
	code, _, stderr = run("pub", "orders", "x", "--url", "amqp://127.0.0.1:1")
	if code != ExitFailed || !strings.Contains(stderr, "connect to amqp://127.0.0.1:1") {
		t.Errorf("exit %d: %s", code, stderr)
	}
}

func TestThousands(t *testing.T) {
	for n, want := range map[int]string{0: "0", 999: "999", 1000: "1,000", 1234567: "1,234,567"} {
		if got := human.Count(n); got != want {
			t.Errorf("thousands(%d) = %s", n, got)
		}
	}
}

// Snippets must escape special characters in names, and bracket IPv6 addresses.
func TestSnippetsEscape(t *testing.T) {
	for language, want := range map[string]string{
		"jms":    `new JmsConnectionFactory("amqp://[::1]:5672?jms.clientID=a%22b%20c%26d")`,
		"rhea":   `container.id = "a\"b c&d";`,
		"python": `container.container_id = "a\"b c&d"`,
		"go":     `ContainerID: "a\"b c&d"`,
	} {
		invocation{want: []string{want}}.check(t, "sub", "orders", "--durable", `a"b c&d`, "--url", "amqp://[::1]", "--print", language)
	}
}

func TestGapsArePrinted(t *testing.T) {
	for want, g := range map[string]amqpclient.GapAnnotation{
		"-- 1,500 messages dropped before this one: max-age\n": {Messages: 1500, Causes: map[string]uint64{"max-age": 1500}},
		"-- 2 messages dropped before this one: max-age\n-- at most 3 messages bypassed the subscription at nodes that were partitioned when it was created\n": {
			Messages: 5, Causes: map[string]uint64{"max-age": 2, "partitioned": 3}},
		"-- an unknown number of messages bypassed the subscription at 1 node (crashed or still partitioned)\n": {PartitionedUnknown: 1},
	} {
		var b strings.Builder
		if printGap(&b, &g); b.String() != want {
			t.Errorf("%+v is printed as %q, want %q", g, b.String(), want)
		}
	}
}

func TestErrorText(t *testing.T) {
	amqpErr := &goamqp.Error{Condition: "amqp:connection:forced", Description: "closed by an operator"}
	for want, err := range map[string]error{
		"receive: amqp:connection:forced: closed by an operator": fmt.Errorf("receive: %w",
			&goamqp.ConnError{RemoteErr: amqpErr}),
		"attach to x: amqp:connection:forced: closed by an operator (why)": fmt.Errorf("attach to x: %w (why)",
			&goamqp.LinkError{RemoteErr: amqpErr}),
		"amqp:not-found": &goamqp.Error{Condition: "amqp:not-found"},
		"rejected":       errors.New("rejected"),
	} {
		if got := errorText(err); got != want {
			t.Errorf("%q, want %q", got, want)
		}
	}
}
