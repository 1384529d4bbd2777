package cli

import (
	"encoding/json"
	"io"
	"net/http"
	"net/http/httptest"
	"net/url"
	"os"
	"slices"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/posthouse/posthouse/waypoint/admin"
)

const deadNode = "http://127.0.0.1:1"

// fakeNode serves an admin API whose readiness check has the given status.
func fakeNode(t *testing.T, readiness int, serve http.HandlerFunc) string {
	s := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path != admin.PathReady {
			serve(w, r)
			return
		}
		if os.Getenv("POSTHOUSE_TOKEN") != "" && r.Header.Get("Authorization") == "" {
			w.WriteHeader(http.StatusUnauthorized)
			json.NewEncoder(w).Encode(admin.ErrUnauthenticated)
			return
		}
		w.WriteHeader(readiness)
		json.NewEncoder(w).Encode(admin.Error{Condition: admin.ConditionNotReady, Message: "not ready"})
	}))
	t.Cleanup(s.Close)
	return s.URL
}

func respondWith(v any) http.HandlerFunc {
	return func(w http.ResponseWriter, _ *http.Request) { json.NewEncoder(w).Encode(v) }
}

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

func TestPasswordInAListOfNodesMayHaveCommas(t *testing.T) {
	urls, err := amqpProtocol.parseList("amqps://bob:a,b@one,two:5681", false)
	if err != nil || len(urls) != 2 || *urls[0].User != *url.UserPassword("bob", "a,b") || urls[1].String() != "amqps://two:5681" {
		t.Errorf("got %v, %v", urls, err)
	}
}

// `broker add` has a --url of its own. One before the command's name is still the global flag.
func TestGlobalFlagIsNotTakenForACommandsOwn(t *testing.T) {
	var got admin.CreateBrokerRequest
	api := fakeNode(t, http.StatusOK, func(w http.ResponseWriter, r *http.Request) {
		json.NewDecoder(r.Body).Decode(&got)
		io.WriteString(w, "{}")
	})
	for _, global := range []string{"--url amqp://site", "--url=amqp://site", "-o json --url amqp://site"} {
		args := strings.Fields(global + " --api " + api + " broker add hub --url amqp://hub")
		if code, _, stderr := run(args...); code != 0 || !slices.Equal(*got.URLs, []string{"amqp://hub"}) {
			t.Errorf("%s: exit %d, URLs %v: %s", global, code, got.URLs, stderr)
		}
	}
}

func TestTopOnceMeasuresRates(t *testing.T) {
	var deliveries atomic.Uint64
	api := fakeNode(t, http.StatusOK, func(w http.ResponseWriter, r *http.Request) {
		switch r.URL.Path {
		case admin.PathLinks:
			link := admin.Link{Connection: "a/1", Role: admin.Publisher, Deliveries: deliveries.Add(100)}
			json.NewEncoder(w).Encode(admin.Links{Links: []admin.Link{link}})
		default:
			io.WriteString(w, "null")
		}
	})
	_, out, _ := run("top", "--once", "--interval", "10ms", "-o", "json", "--api", api)
	var report struct{ Links []ratedLink }
	if err := json.Unmarshal([]byte(out), &report); err != nil || len(report.Links) != 1 || linkRate(&report.Links[0]) == 0 {
		t.Errorf("the link has no rate: %v\n%s", err, out)
	}
}
