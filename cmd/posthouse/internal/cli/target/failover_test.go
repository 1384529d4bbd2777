package target_test

import (
	"io"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/clitest"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/exit"
	"github.com/posthouse/posthouse/waypoint/admin"
)

const deadNode = "http://127.0.0.1:1"

func hangUp(http.ResponseWriter, *http.Request) { panic(http.ErrAbortHandler) }

func TestCommandChoosesAReadyNode(t *testing.T) {
	t.Setenv("POSTHOUSE_TOKEN", "secret") // the readiness check needs a login too
	ready := clitest.FakeNode(t, http.StatusOK, clitest.RespondWith(admin.Diagnosis{Text: "from the ready node"}))
	unready := clitest.FakeNode(t, http.StatusServiceUnavailable, clitest.RespondWith(admin.Diagnosis{Text: "from the unready node"}))
	for name, test := range map[string]clitest.Invocation{
		"one is ready":  {Args: []string{deadNode + "," + unready + "," + ready}, Want: []string{"from the ready node"}},
		"none is ready": {Args: []string{deadNode + "," + unready}, Want: []string{"from the unready node"}},
		"all are down": {Args: []string{deadNode + ",127.0.0.1:2"}, Code: exit.Failed,
			Want: []string{deadNode + ",http://127.0.0.1:2 running?"}},
		"mixed schemes": {Args: []string{deadNode + ",https://b"}, Code: exit.Usage, Want: []string{"the same scheme"}},
	} {
		t.Run(name, func(t *testing.T) { test.Check(t, posthouse, "subscription", "why", "billing", "--api") })
	}
}

func TestChangeIsNotRepeatedAtAnotherNode(t *testing.T) {
	other, requests := clitest.FakeAPI(t, map[string]any{"GET " + admin.PathReady: admin.Health{}})
	crashing := clitest.FakeNode(t, http.StatusOK, hangUp)
	code, _, _ := posthouse.Run("subscription", "skip", "billing", "7", "--yes", "--api", crashing+","+other)
	repeated := slices.ContainsFunc(*requests, func(request string) bool { return strings.HasPrefix(request, "DELETE") })
	if code != exit.Failed || repeated {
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
	second := clitest.FakeNode(t, http.StatusOK, clitest.RespondWith(admin.Cluster{Node: "second"}))
	posthouse.Step(t, "cluster status --wait 20s -o json --api "+first.URL+","+second, 0, "second")
}

func TestPubTriesEveryNode(t *testing.T) {
	clitest.Invocation{Args: []string{"pub", "orders", "x", "--url", "127.0.0.1:1,127.0.0.1:2"}, Code: exit.Failed,
		Want: []string{"connect to amqp://127.0.0.1:1", "connect to amqp://127.0.0.1:2"}}.Check(t, posthouse)
}

func TestLoginIsNotExposedToAnyNodeOfAList(t *testing.T) {
	t.Setenv("POSTHOUSE_TOKEN", "secret")
	clitest.Invocation{Args: []string{"whoami", "--api", deadNode + ",http://192.0.2.1"}, Code: exit.Usage,
		Want: []string{"would expose"}}.Check(t, posthouse)
}
