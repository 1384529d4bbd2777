package access

import (
	"io"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/clitest"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/target"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// authAPI fakes the admin API for users, roles, tokens and router grants. It returns its URL and the last request with
// its body.
func authAPI(t *testing.T, loginRequired bool) (string, func() string) {
	user := admin.User{Name: "bob", Roles: []string{"orders", "monitor"}, HasPassword: true, Tokens: 2}
	role := admin.Role{Name: "orders", Send: []string{"a,b", "c/#"}}
	token := admin.Token{ID: "t1", User: "bob", Description: "CI"}
	grant := admin.RouterGrant{Name: "shop", Users: []string{"bob"}, Addresses: []string{"orders/#"}}
	created := token
	created.Secret = "pht_t1_secret"
	address, _ := clitest.FakeAPI(t, map[string]any{
		"GET /v1/whoami":        admin.Identity{User: "admin", LoginRequired: loginRequired},
		"GET /v1/subscriptions": []admin.Subscription{{Owner: "bob"}, {Owner: "eve"}},
		"GET /v1/users":         []admin.User{user}, "POST /v1/users": user, "PATCH /v1/users/bob": user, "DELETE /v1/users/bob": user,
		"GET /v1/roles": []admin.Role{{Name: "monitor", BuiltIn: true}, role}, "POST /v1/roles": role,
		"PATCH /v1/roles/orders": role, "DELETE /v1/roles/orders": role,
		"GET /v1/tokens": []admin.Token{token}, "POST /v1/tokens": created, "DELETE /v1/tokens/t1": token,
		"PATCH /v1/users/bob?dry-run=true": user, "DELETE /v1/users/bob?dry-run=true": user,
		"GET /v1/connections?user=bob": admin.Connections{
			Connections: []admin.Connection{{User: "bob", Credential: "password 01"}}, Unreachable: []admin.Unreachable{{Node: "b"}},
		},
		"GET /v1/routers": []admin.RouterGrant{grant},
	})
	u, _ := url.Parse(address)
	var last atomic.Value
	last.Store("")
	s := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		body, _ := io.ReadAll(r.Body)
		last.Store(strings.TrimSpace(r.Method + " " + r.URL.Path + " " + string(body)))
		r.Body, r.ContentLength = http.NoBody, 0
		httputil.NewSingleHostReverseProxy(u).ServeHTTP(w, r)
	}))
	t.Cleanup(s.Close)
	return s.URL, func() string { return last.Swap("").(string) }
}

func TestAuthCommandsSendRequestsAndPrintResults(t *testing.T) {
	api, lastRequest := authAPI(t, true)
	for _, test := range []struct{ line, request, output string }{
		{"user add bob --role orders,monitor --password-stdin",
			`POST /v1/users {"name":"bob","password":"hunter22","roles":["orders","monitor"]}`,
			"added user bob with the roles orders, monitor"},
		{"user add bob --no-password", `POST /v1/users {"name":"bob"}`, "added user bob"},
		{"user add bob --no-password", `POST /v1/users {"name":"bob"}`, "existing durable subscriptions of that name (1)"},
		{"user add bob", "GET /v1/whoami", "pass --password-stdin or --no-password"},
		{"user ls", "GET /v1/users", "bob   orders,monitor  yes       2"},
		{"user set bob --role=", `PATCH /v1/users/bob {"roles":[]}`, "user bob now has"},
		{"user set bob", "", "nothing to change"},
		{"user passwd bob --password-stdin", `PATCH /v1/users/bob {"password":"hunter22"}`, "changed the password of bob"},
		{"user passwd bob --no-password", `PATCH /v1/users/bob {"password":""}`, "removed the password of bob"},
		{"user passwd bob --no-password", `PATCH /v1/users/bob {"password":""}`, "API tokens (2) stay valid"},
		{"user rm bob", "GET /v1/connections", "pass --yes"},
		{"user rm bob", "GET /v1/connections", "closes 1 connection of bob (password 01)"},
		{"user rm bob", "GET /v1/connections", "may close connections at node b, which did not answer"},
		{"user credentials bob", "GET /v1/connections", "warning: node b did not answer"},
		{"user rm bob --yes", "DELETE /v1/users/bob", "its durable subscriptions remain"},
		{"role add orders --send a,b --receive r --create c --create-queue q",
			`POST /v1/roles {"name":"orders","send":["a,b"],"receive":["r"],"create":["c"],"createQueue":["q"]}`, "send          a,b c/#"},
		{"role set orders --send a --create=", `PATCH /v1/roles/orders {"send":["a"],"create":[]}`, "changed role orders"},
		{"role set orders --send a,b", `PATCH /v1/roles/orders {"send":["a,b"]}`, "repeat the flag"},
		{"role add orders --send a.>", `POST /v1/roles {"name":"orders","send":["a.\u003e"]}`, "> is not a wildcard"},
		{"role set orders", "", "nothing to change"},
		{"role ls", "GET /v1/roles", "monitor  built-in"},
		{"role rm used --dry-run", "DELETE /v1/roles/used", "posthouse: "},
		{"user rm nobody --dry-run", "DELETE /v1/users/nobody", "posthouse: "},
		{"role rm orders -y", "DELETE /v1/roles/orders", "removed role orders"},
		{"token add bob --description CI --valid 90d", `POST /v1/tokens {"user":"bob","description":"CI","valid":"90d"}`, "added token t1"},
		{"token add bob --valid=", "", "--valid"},
		{"token ls", "GET /v1/tokens", "never    CI"},
		{"token rm t1 -y", "DELETE /v1/tokens/t1", "revoked token t1"},
		{"router ls", "GET /v1/routers", "edge  bob    orders/#"},
	} {
		_, stdout, stderr := posthouse.RunWithInput(strings.NewReader("hunter22\n"), append(strings.Fields(test.line), "--api", api)...)
		if got := lastRequest(); got != test.request {
			t.Errorf("%s: sent %s, want %s", test.line, got, test.request)
		}
		if out := stdout + stderr; !strings.Contains(out, test.output) || strings.Contains(out, "anonymous") {
			t.Errorf("%s: want %q in: %s", test.line, test.output, out)
		}
	}
	if out := posthouse.Step(t, "token add bob --api "+api, 0); out != "pht_t1_secret\n" {
		t.Errorf("standard output is %q, want only the token", out)
	}
}

func TestUserAddWarnsOfAnonymousClients(t *testing.T) {
	api, _ := authAPI(t, false)
	posthouse.Step(t, "user add bob --no-password --api "+api, 0, "anonymous clients still have every permission")
}

func TestPasswdUpdatesTheContext(t *testing.T) {
	clitest.InTempDir(t, map[string]string{"old": "old-password"})
	api, _ := authAPI(t, true)
	for user, want := range map[string]target.Secret{"bob": "new-password", "alice": "old-password"} {
		posthouse.Step(t, "context add "+user+" --user "+user+" --password-file old --api "+api, 0)
		code, _, stderr := posthouse.RunWithInput(strings.NewReader("new-password"),
			"user", "passwd", "bob", "--password-stdin", "--context", user)
		if got := clitest.SavedContext(t, user).Password; code != 0 || got != want {
			t.Errorf("the context of %s has %q, want %q: %s", user, got, want, stderr)
		}
	}
}
