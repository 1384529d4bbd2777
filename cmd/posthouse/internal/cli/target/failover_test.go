package target_test

import (
	"io"
	"net/http"
	"net/http/httptest"
	"path/filepath"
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
	monitor := admin.Identity{User: "alice", Roles: []string{"monitor"}, LoginRequired: true}
	node := func(readiness int, text string) string {
		return clitest.FakeNode(t, readiness, func(w http.ResponseWriter, r *http.Request) {
			if r.URL.Path == admin.PathWhoAmI {
				clitest.RespondWith(monitor)(w, r)
				return
			}
			clitest.RespondWith(admin.Diagnosis{Text: text})(w, r)
		})
	}
	ready := node(http.StatusOK, "from the ready node")
	unready := node(http.StatusServiceUnavailable, "from the unready node")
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

// A node would refuse these requests, and record "access denied" in its audit log.
func TestCommandAsksForNothingThatItsUserMayNotSee(t *testing.T) {
	t.Setenv("POSTHOUSE_TOKEN", "secret")
	for _, test := range []struct {
		user      admin.Identity
		args      []string
		forbidden []string
	}{
		{admin.Identity{User: "app", LoginRequired: true}, []string{"whoami"}, []string{admin.PathReady}},
		{admin.Identity{User: "app", LoginRequired: false}, []string{"whoami"}, []string{admin.PathReady}},
		{
			admin.Identity{User: "dashboard", Roles: []string{"monitor"}, LoginRequired: true},
			[]string{"support-bundle", filepath.Join(t.TempDir(), "bundle.zip")},
			[]string{admin.PathSettings, admin.PathLog, admin.PathProfiles},
		},
	} {
		node := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			if slices.ContainsFunc(test.forbidden, func(path string) bool { return strings.HasPrefix(r.URL.Path, path) }) {
				t.Errorf("%s has requested %s for %+v", test.args[0], r.URL.Path, test.user)
			}
			clitest.RespondWith(test.user)(w, r)
		}))
		if code, _, stderr := posthouse.Run(append(test.args, "--api", deadNode+","+node.URL)...); code != 0 {
			t.Errorf("%s: exit %d: %s", test.args[0], code, stderr)
		}
		node.Close()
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
