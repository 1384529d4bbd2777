// Package console tests the web console in a real Chromium, against real nodes. With -artifacts, it keeps a screenshot of each
// state that it checks.
package console

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	goamqp "github.com/Azure/go-amqp"
	"github.com/go-rod/rod"
	"github.com/go-rod/rod/lib/launcher"
	"github.com/go-rod/rod/lib/proto"

	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/waypoint/admin"
)

const timeout = time.Minute

func TestMain(m *testing.M) {
	code := m.Run()
	cluster.RemoveBinaries()
	os.Exit(code)
}

// tab is a browser tab that shows the console of one node. It fails the test if a page throws an exception, violates the
// content security policy, opens a dialog, or requests anything from another origin.
type tab struct {
	*rod.Page
	t    *testing.T
	base string

	mu       sync.Mutex
	problems []string
	shots    int
}

// open returns a tab that may also visit otherOrigins.
func open(t *testing.T, n *cluster.Node, otherOrigins ...string) *tab {
	t.Helper()
	chromium, err := exec.LookPath("chromium")
	if err != nil {
		t.Skip("chromium is not installed")
	}
	l := launcher.New().Bin(chromium).NoSandbox(true).Leakless(false).Set("ignore-certificate-errors")
	browser := rod.New().ControlURL(must(l.Launch())(t)).NoDefaultDevice().WithPanic(func(err any) { t.Fatal(err) }).MustConnect()
	b := &tab{Page: browser.MustPage(), t: t, base: n.API().URL + admin.PathConsole}
	t.Cleanup(func() {
		if t.Failed() {
			b.screenshot()
		}
		browser.Close()
		l.Cleanup()
		if problems := b.takeProblems(); len(problems) > 0 {
			t.Errorf("the browser reported:\n%s", strings.Join(problems, "\n"))
		}
	})
	b.MustSetViewport(1400, 900, 1, false)
	go b.EachEvent(
		func(e *proto.RuntimeExceptionThrown) {
			b.report("exception: %s", e.ExceptionDetails.Exception.Description)
		},
		func(e *proto.LogEntryAdded) {
			if e.Entry.Source == proto.LogLogEntrySourceSecurity {
				b.report("security: %s", e.Entry.Text)
			}
		},
		func(e *proto.PageJavascriptDialogOpening) {
			b.report("dialog: %s", e.Message)
			go proto.PageHandleJavaScriptDialog{}.Call(b)
		},
		func(e *proto.NetworkRequestWillBeSent) {
			isAt := func(origin string) bool { return strings.HasPrefix(e.Request.URL, origin+"/") }
			if !isAt(n.API().URL) && !slices.ContainsFunc(otherOrigins, isAt) {
				b.report("request to %s", e.Request.URL)
			}
		},
	)()
	return b
}

func (b *tab) report(format string, args ...any) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.problems = append(b.problems, fmt.Sprintf(format, args...))
}

func (b *tab) takeProblems() (problems []string) {
	b.mu.Lock()
	defer b.mu.Unlock()
	problems, b.problems = b.problems, nil
	return problems
}

func (b *tab) screenshot() {
	if png, err := b.Timeout(timeout).Screenshot(true, nil); err == nil {
		b.shots++
		os.WriteFile(filepath.Join(b.t.ArtifactDir(), fmt.Sprintf("%02d.png", b.shots)), png, 0o600)
	}
}

func (b *tab) visit(path string) { b.Timeout(timeout).MustNavigate(b.base + path).MustWaitLoad() }

// until waits until a JavaScript function returns true. It tolerates errors, which occur while a new page loads.
func (b *tab) until(js string, args ...any) {
	b.t.Helper()
	cluster.Eventually(b.t, timeout, func() bool {
		result, err := b.Timeout(timeout).Eval(js, args...)
		return err == nil && result.Value.Bool()
	}, func() string {
		return fmt.Sprintf("%s is false for %q; the page shows:\n%s", js, args, b.MustEval(`() => document.body.innerText`).Str())
	})
}

// see waits until an element that matches selector shows the text.
func (b *tab) see(selector, text string) {
	b.t.Helper()
	b.until(`(selector, text) => [...document.querySelectorAll(selector)].some(e => e.checkVisibility() && e.innerText.includes(text))`,
		selector, text)
	b.screenshot()
}

// follow performs an action that loads a new page, and waits for that page.
func (b *tab) follow(action func()) {
	b.t.Helper()
	b.MustEval(`() => { window.left = true }`)
	action()
	b.until(`() => !window.left && document.readyState === 'complete'`)
}

// click clicks the first link or button in the content whose text matches a regular expression, and waits for the next page.
func (b *tab) click(text string) {
	b.t.Helper()
	b.follow(func() { b.Timeout(timeout).MustElementR("main a, main button", text).MustClick() })
}

func (b *tab) fill(selector, text string) {
	b.Timeout(timeout).MustElement(selector).MustSelectAllText().MustInput(text)
}

func check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func must[T any](v T, err error) func(*testing.T) T {
	return func(t *testing.T) T {
		t.Helper()
		check(t, err)
		return v
	}
}

// connect opens an AMQP session that ends with the test.
func connect(t *testing.T, n *cluster.Node, options *goamqp.ConnOptions) *goamqp.Session {
	conn := must(goamqp.Dial(t.Context(), "amqp://"+n.AMQP, options))(t)
	t.Cleanup(func() { conn.Close() })
	return must(conn.NewSession(t.Context(), nil))(t)
}

func subscribe(t *testing.T, n *cluster.Node, name, address string) {
	t.Helper()
	must(n.API().CreateSubscription(t.Context(), admin.CreateSubscriptionRequest{Name: name, Address: address}))(t)
}

func publish(t *testing.T, n *cluster.Node, address string, count int) {
	t.Helper()
	must(n.Command("pub", address, "hello", "--count", fmt.Sprint(count)))(t)
}

func wantBacklog(t *testing.T, n *cluster.Node, name string, want uint64) {
	t.Helper()
	if got := must(n.API().Subscription(t.Context(), admin.SubscriptionRef{Name: name}))(t).Messages; got != want {
		t.Fatalf("%s has %d messages, want %d", name, got, want)
	}
}
