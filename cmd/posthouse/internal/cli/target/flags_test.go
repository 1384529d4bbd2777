package target_test

import (
	"encoding/pem"
	"fmt"
	"io"
	"log"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"github.com/spf13/pflag"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/clitest"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/exit"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/output"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/target"
	"github.com/posthouse/posthouse/waypoint/admin"
)

func TestResolve(t *testing.T) {
	clitest.InTempDir(t, map[string]string{"ca.crt": "CA", "copy.crt": "CA", "other.crt": "other CA",
		"file": "from-file\r\n", "jwt": "eyJhbGciOiJF.eyJ.c\n", "contexts.yaml": `
current: prod
contexts:
  prod: {url: "amqps://a:5671", api: "https://a:8672", tls-ca: ca.crt, user: admin, password: saved}
  public: {api: "https://p:8672", token: saved-token}
  pod: {url: "amqps://a:5671", user: billing, token-file: jwt}
  lan: {api: "http://lan:8672", user: bob, password: saved-lan, allow-plaintext: true}
  cert: {url: "amqps://a:5671", tls-ca: ca.crt, tls-cert: me.crt, tls-key: me.key}
`})
	amqp, api := target.AMQP, target.AdminAPI
	for name, test := range map[string]struct {
		protocol   *target.Protocol
		flags, env string
		want       string // the URL and the credentials, or a part of the error
	}{
		"context":                     {amqp, "", "", "amqps://a:5671 admin saved"},
		"another node of the cluster": {api, "--api https://b:8672", "", "https://b:8672 admin saved"},
		"TLS is implied by a CA":      {amqp, "--url b", "", "amqps://b admin saved"},
		"a copy of the CA":            {api, "--api https://b:8672 --tls-ca copy.crt", "", "https://b:8672 admin saved"},
		"another CA":                  {api, "--api https://b:8672 --tls-ca other.crt", "", "https://b:8672"},
		"plaintext":                   {api, "--api http://a:8672 --allow-plaintext", "", "http://a:8672 plaintext"},
		"plaintext on loopback":       {amqp, "", "URL=amqp://127.0.0.1", "amqp://127.0.0.1"},
		"system CAs":                  {api, "--context public", "", "https://p:8672 saved-token"},
		"system CAs, another server":  {api, "--context public --api https://q:8672", "", "https://q:8672"},
		"saved opt-in":                {api, "", "CONTEXT=lan", "http://lan:8672 bob saved-lan plaintext"},
		"opt-in, another server":      {api, "--api http://x:8672", "CONTEXT=lan TOKEN=t", "http://x:8672 t"},
		"certificate":                 {amqp, "--context cert", "", "amqps://a:5671 me.crt me.key"},
		"certificate, plaintext":      {amqp, "--context cert --url amqp://b", "", "amqp://b"},
		"certificate and password":    {amqp, "--tls-cert c --tls-key k --user bob", "PASSWORD=env", "amqps://a:5671 bob env c k"},
		"certificate and token":       {amqp, "--tls-cert c --tls-key k --token-file jwt", "", "amqps://a:5671 eyJhbGciOiJF.eyJ.c c k"},
		"certificate over context":    {amqp, "--tls-cert c --tls-key k", "", "amqps://a:5671 c k"},
		"another user":                {amqp, "--user alice", "", "amqps://a:5671 alice"},
		"another user's password":     {amqp, "--user alice --password-file file", "PASSWORD=env", "amqps://a:5671 alice from-file"},
		"environment":                 {api, "", "USER=alice PASSWORD=env", "https://a:8672 alice env"},
		"user flag over token":        {api, "--user alice", "TOKEN=t", "https://a:8672 alice"},
		"token over context":          {api, "--token-file file", "", "https://a:8672 from-file"},
		"AMQP ignores a token":        {amqp, "", "TOKEN=t", "amqps://a:5671 admin saved"},
		"password in the variable":    {amqp, "", "URL=amqp://alice:a%20b@x", "amqp://x alice a b"},
		"overridden variable":         {amqp, "--url amqp://y", "URL=amqp://alice:env@x", "amqp://y"},
		"--context over environment":  {api, "--context prod", "API=https://x USER=alice PASSWORD=env", "https://a:8672 admin saved"},
		"only the other address":      {api, "--url amqps://staging", "", "error: pass --api"},
		"context lacks the address":   {amqp, "--context public", "", "error: the context public has no address"},
		"unknown context":             {api, "--context dev", "", `error: no context named "dev"`},
		"password without a user":     {amqp, "--url amqp://x", "PASSWORD=env", "error: no user"},
		"issuer's token":              {amqp, "--token-file jwt", "", "amqps://a:5671 eyJhbGciOiJF.eyJ.c"},
		"issuer's token and a user":   {api, "--user alice", "TOKEN=eyJhbGciOiJF.eyJ.f", "https://a:8672 alice eyJhbGciOiJF.eyJ.f"},
		"issuer's token, plaintext":   {amqp, "--url amqp://x --token-file jwt", "", "error: needs TLS"},
		"saved token file":            {amqp, "--context pod", "", "amqps://a:5671 billing eyJhbGciOiJF.eyJ.c"},
		"token file, another server":  {amqp, "--context pod --url amqps://x", "", "amqps://x"},
		"token for AMQP":              {amqp, "--token-file file", "", "error: tokens are for the admin API"},
	} {
		t.Run(name, func(t *testing.T) {
			for e := range strings.FieldsSeq(test.env) {
				name, value, _ := strings.Cut(e, "=")
				t.Setenv("POSTHOUSE_"+name, value)
			}
			x, err := parseFlags(t, test.flags).Resolve(test.protocol)
			if want, fails := strings.CutPrefix(test.want, "error: "); fails || err != nil {
				if !fails || err == nil || !strings.Contains(err.Error(), want) {
					t.Errorf("got error %v, want %s", err, test.want)
				}
				return
			}
			got := strings.Fields(fmt.Sprintln(x.URL, x.User, x.Password, x.Token, x.Cert, x.Key))
			if x.AllowPlaintext {
				got = append(got, "plaintext")
			}
			if got := strings.Join(got, " "); got != test.want {
				t.Errorf("got %s, want %s", got, test.want)
			}
		})
	}
}

func TestSecretsAreNotPrinted(t *testing.T) {
	const password = "hunter22"
	for name, test := range map[string]struct {
		env, contexts, args, want string
	}{
		"help":            {"URL=amqp://u:hunter22@h PASSWORD=hunter22 TOKEN=hunter22", "", "pub --help", "--url"},
		"options":         {"URL=amqp://u:hunter22@h PASSWORD=hunter22 TOKEN=hunter22", "", "options", "--password-file"},
		"URL flag":        {"", "", "pub a b --url amqp://u:hunter22@h", "shows in the process list"},
		"API flag":        {"", "", "whoami --api u:hunter22@h", "shows in the process list"},
		"unreachable":     {"URL=amqp://u:hunter22@127.0.0.1:1", "", "pub a b", "is it running?"},
		"unreachable API": {"API=http://u:hunter22@127.0.0.1:1", "", "whoami", "is it running?"},
		"invalid URL":     {"URL=amqp://u:hunter22%@h", "", "pub a b", "invalid URL"},
		"second login":    {"URL=amqp://u:hunter22@h,amqp://u:hunter22@i", "", "pub a b", "only the first URL"},
		"unescaped slash": {"URL=amqp://u:1/hunter22@h", "", "sub a --durable d --print go", "invalid URL"},
		"secret as file":  {"", "", "whoami --token-file hunter22", "cannot open the file"},
		"plaintext":       {"TOKEN=hunter22", "", "whoami --api http://192.0.2.1:8672", "--allow-plaintext"},
		"invalid file":    {"", "contexts:\n  a: {password: hunter22, pasword: x}", "whoami", "contexts.yaml:2: invalid YAML"},
		"context show":    {"", "contexts: {a: {password: hunter22, token: hunter22}}", "context show a", "password, token"},
		"context ls":      {"", "contexts: {a: {password: hunter22, token: hunter22}}", "context ls -o json", `"hasToken": true`},
	} {
		t.Run(name, func(t *testing.T) {
			clitest.InTempDir(t, map[string]string{"contexts.yaml": test.contexts})
			for e := range strings.FieldsSeq(test.env) {
				name, value, _ := strings.Cut(e, "=")
				t.Setenv("POSTHOUSE_"+name, value)
			}
			_, stdout, stderr := posthouse.Run(strings.Fields(test.args)...)
			if out := stdout + stderr; strings.Contains(out, password) || !strings.Contains(out, test.want) {
				t.Errorf("want %q and no password in: %s", test.want, out)
			}
		})
	}
}

func TestAdminLoginSucceedsOrExplainsTheFailure(t *testing.T) {
	s := httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		user, password, _ := r.BasicAuth()
		refuse := func(e *admin.Error) {
			w.WriteHeader(e.StatusCode())
			output.JSON(w, e)
		}
		switch {
		case user+":"+password != "alice:right" && r.Header.Get("Authorization") != "Bearer right":
			refuse(admin.ErrUnauthenticated)
		case r.URL.Path == admin.PathRoles:
			http.Redirect(w, r, "http://"+r.Host+r.URL.Path, http.StatusFound)
		case r.URL.Path != admin.PathWhoAmI:
			refuse(admin.ErrForbidden)
		default:
			output.JSON(w, admin.Identity{User: "alice", Roles: []string{"monitor"}, LoginRequired: true})
		}
	}))
	s.Config.ErrorLog = log.New(io.Discard, "", 0)
	s.StartTLS()
	defer s.Close()
	clitest.InTempDir(t, map[string]string{"right": "right\n", "wrong": "wrong\n",
		"ca.crt": string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: s.Certificate().Raw}))})
	api := " --tls-ca ca.crt --api " + s.URL
	for args, want := range map[string]string{
		"whoami --user alice --password-file right" + api:        "roles    monitor",
		"whoami --token-file right" + api:                        "user     alice",
		"whoami" + api:                                           "the node requires a login; pass --user",
		"whoami --user alice" + api:                              `no password for user "alice"`,
		"whoami --user alice --password-file wrong" + api:        `login as "alice" failed`,
		"whoami --token-file wrong" + api:                        "the token is wrong",
		"user ls --token-file right" + api:                       "`posthouse whoami` shows your roles",
		"role ls --token-file right" + api:                       "302 Found",
		"user add bob --user alice --password-file wrong" + api:  "new password with --password-stdin",
		"user add bob --password-file wrong" + api:               "new password with --password-stdin",
		"connection ls --user alice --password-file right" + api: "--user is a filter",
		"whoami --api " + s.URL:                                  "--tls-ca names the CA",
		"whoami --api http://" + s.Listener.Addr().String():      "begin --api with https://",
	} {
		if _, stdout, stderr := posthouse.Run(strings.Fields(args)...); !strings.Contains(stdout+stderr, want) {
			t.Errorf("%s: want %q in: %s%s", args, want, stdout, stderr)
		}
	}
}

func TestURLVariableDoesNotSelectTheAdminAPI(t *testing.T) {
	t.Setenv("POSTHOUSE_URL", "amqp://production")
	clitest.Invocation{Code: exit.Usage, Want: []string{"pass --api"}}.Check(t, posthouse, "subscription", "ls")
	url, _ := clitest.FakeAPI(t, map[string]any{"GET /v1/subscriptions": []admin.Subscription{}})
	t.Setenv("POSTHOUSE_API", url)
	clitest.Invocation{}.Check(t, posthouse, "subscription", "ls")
	clitest.Invocation{Code: exit.Usage, Want: []string{"pass --api"}}.Check(t, posthouse, "subscription", "ls", "--url", "amqp://staging")
}

func TestUnreachableNodeIsReported(t *testing.T) {
	code, _, stderr := posthouse.Run("subscription", "ls", "--api", "http://127.0.0.1:1")
	if code != exit.Failed || !strings.Contains(stderr, "is it running?") {
		t.Errorf("exit %d: %s", code, stderr)
	}
	code, _, stderr = posthouse.Run("pub", "orders", "x", "--url", "amqp://127.0.0.1:1")
	if code != exit.Failed || !strings.Contains(stderr, "connect to amqp://127.0.0.1:1") {
		t.Errorf("exit %d: %s", code, stderr)
	}
}

func TestTimeoutIsExplained(t *testing.T) {
	s := httptest.NewServer(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) { <-r.Context().Done() }))
	defer s.Close()
	posthouse.Step(t, "user ls --timeout 10ms --api "+s.URL, exit.Failed, "did not respond within --timeout", "quorum")
}

func TestUserFilterIsNotTakenForTheLogin(t *testing.T) {
	t.Setenv("POSTHOUSE_PASSWORD", "hunter22")
	posthouse.Step(t, "link ls --user mon2", exit.Usage, "--user is a filter")

	// Before the command's name it is the global flag.
	url, _ := clitest.FakeAPI(t, map[string]any{"GET /v1/links?user=alice": admin.Links{}})
	posthouse.Step(t, "--user mon2 link ls --user alice --api "+url, 0)
}

func parseFlags(t *testing.T, args string) *target.Flags {
	t.Helper()
	var f target.Flags
	set := pflag.NewFlagSet("", pflag.ContinueOnError)
	f.Add(set)
	if err := set.Parse(strings.Fields(args)); err != nil {
		t.Fatal(err)
	}
	return &f
}

func TestLoginGoesOnlyToTrustedPeers(t *testing.T) {
	clitest.InTempDir(t, map[string]string{"ca.crt": "CA", "other.crt": "other CA", "contexts.yaml": `
contexts:
  private: {api: "https://a:8672", tls-ca: ca.crt, token: saved}
  public: {api: "https://a:8672", token: saved}
`})
	for _, test := range []struct{ flags, peer, want string }{
		{"--context private", "b:1", "https://b:1"},
		{"--context private --tls-ca other.crt", "b:1", "login withheld"},
		{"--context public", "b:1", "login withheld"},
		{"--api https://a --user bob --tls-ca ca.crt", "b:1", "https://b:1"},
		{"--api https://a --user bob", "b:1", "login withheld"},
		{"--api http://127.0.0.1 --user bob", "[::1]:1", "http://[::1]:1"},
		{"--api http://127.0.0.1 --user bob", "b:1", "login withheld"},
		{"--api http://127.0.0.1,a --user bob", "127.0.0.1:1", "login withheld"},
		{"--api http://a", "b:1", "http://b:1"},
	} {
		node, err := parseFlags(t, test.flags).Resolve(target.AdminAPI)
		if err != nil {
			t.Fatal(err)
		}
		got, err := node.PeerURL(test.peer)
		if err != nil {
			got = err.Error()
		}
		if !strings.HasPrefix(got, test.want) {
			t.Errorf("%s: got %q, want %q", test.flags, got, test.want)
		}
	}
}

func TestAdminTargetForKeepsALoginWithheld(t *testing.T) {
	clitest.InTempDir(t, map[string]string{"contexts.yaml": `
current: prod
contexts:
  prod: {url: "amqps://a", api: "https://a", user: admin, password: saved}
`})
	for args, wantsAPI := range map[string]bool{
		"--url amqps://a --api https://a":            true,
		"--url amqps://a --api https://x":            false,
		"--url amqps://x --api https://x --user bob": true,
	} {
		flags := parseFlags(t, args)
		node, err := flags.Resolve(target.AMQP)
		if err != nil {
			t.Fatal(err)
		}
		if api := flags.AdminTargetFor(node); (api != nil) != wantsAPI {
			t.Errorf("%s: got %+v", args, api)
		}
	}
}
