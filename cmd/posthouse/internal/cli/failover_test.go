package cli

import (
	"io"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/posthouse/posthouse/waypoint/admin"
)

const deadNode = "http://127.0.0.1:1"

func hangUp(http.ResponseWriter, *http.Request) { panic(http.ErrAbortHandler) }

func TestCommandChoosesAReadyNode(t *testing.T) {
	t.Setenv("POSTHOUSE_TOKEN", "secret") // the readiness check needs a login too
	ready := fakeNode(t, http.StatusOK, respondWith(admin.Diagnosis{Text: "from the ready node"}))
	unready := fakeNode(t, http.StatusServiceUnavailable, respondWith(admin.Diagnosis{Text: "from the unready node"}))
	for name, test := range map[string]invocation{
		"one is ready":  {[]string{deadNode + "," + unready + "," + ready}, 0, []string{"from the ready node"}},
		"none is ready": {[]string{deadNode + "," + unready}, 0, []string{"from the unready node"}},
		"all are down":  {[]string{deadNode + ",127.0.0.1:2"}, ExitFailed, []string{deadNode + ",http://127.0.0.1:2 running?"}},
		"mixed schemes": {[]string{deadNode + ",https://b"}, ExitUsage, []string{"the same scheme"}},
	} {
		t.Run(name, func(t *testing.T) { test.check(t, "subscription", "why", "billing", "--api") })
	}
}

func TestChangeIsNotRepeatedAtAnotherNode(t *testing.T) {
	other, requests := fakeAPI(t, map[string]any{"GET " + admin.PathReady: admin.Health{}})
	crashing := fakeNode(t, http.StatusOK, hangUp)
	code, _, _ := run("subscription", "skip", "billing", "7", "--yes", "--api", crashing+","+other)
	repeated := slices.ContainsFunc(*requests, func(request string) bool { return strings.HasPrefix(request, "DELETE") })
	if code != ExitFailed || repeated {
		t.Errorf("exit %d, and the other node got %q", code, *requests)
	}
}

func TestWatchMovesToAnotherNode(t *testing.T) {
	var crashed atomic.Bool
	first := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path != admin.PathReady || crashed.Load() {
			crashed.Store(true)
			hangUp(w, r)
		}
		io.WriteString(w, "{}")
	}))
	defer first.Close()
	second := fakeNode(t, http.StatusOK, respondWith(admin.Cluster{Node: "second"}))
	step(t, "cluster status --wait 20s -o json --api "+first.URL+","+second, 0, "second")
}

func TestPubTriesEveryNode(t *testing.T) {
	invocation{[]string{"pub", "orders", "x", "--url", "127.0.0.1:1,127.0.0.1:2"}, ExitFailed,
		[]string{"connect to amqp://127.0.0.1:1", "connect to amqp://127.0.0.1:2"}}.check(t)
}

func TestLoginIsNotExposedToAnyNodeOfAList(t *testing.T) {
	t.Setenv("POSTHOUSE_TOKEN", "secret")
	invocation{[]string{"whoami", "--api", deadNode + ",http://192.0.2.1"}, ExitUsage, []string{"would expose"}}.check(t)
}
