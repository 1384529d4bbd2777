package main

import (
	"encoding/json"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/command"
	"github.com/posthouse/posthouse/waypoint/admin"
)

func TestHealthCommandProbesTheConfiguredListener(t *testing.T) {
	// serve starts a server and returns its port.
	serve := func(handler http.HandlerFunc) string {
		server := httptest.NewServer(handler)
		t.Cleanup(server.Close)
		_, port, _ := net.SplitHostPort(server.Listener.Addr().String())
		return port
	}
	ports := strings.NewReplacer(
		"ALIVE", serve(func(w http.ResponseWriter, r *http.Request) {
			if r.URL.Path != admin.PathHealth {
				w.WriteHeader(http.StatusServiceUnavailable)
				json.NewEncoder(w).Encode(admin.Error{Condition: admin.ConditionNotReady, Message: "not ready: no quorum"})
			}
		}),
		"LOGIN", serve(func(w http.ResponseWriter, _ *http.Request) { w.WriteHeader(http.StatusUnauthorized) }),
		"HUNG", serve(func(_ http.ResponseWriter, r *http.Request) { <-r.Context().Done() }),
	)
	for _, c := range []struct {
		name, args, env, file string
		code                  int
		want                  string
	}{
		{name: "flag", args: "--metrics 127.0.0.1:ALIVE", env: "POSTHOUSE_METRICS_LISTEN=:LOGIN", want: "ok\n"},
		{name: "json", args: "--metrics :ALIVE -o json", want: `{"status":"ok"}`},
		{name: "environment only", env: "POSTHOUSE_METRICS_LISTEN=0.0.0.0:ALIVE POSTHOUSE_CONFIG=/missing POSTHOUSE_TYPO=1", want: "ok\n"},
		{name: "invalid file", file: "typo: 1\namqp: {tls: {key: /missing}}\nmetrics: {listen: '[::]:ALIVE'}", want: "ok\n"},
		{name: "dotted key", file: "metrics.listen: :ALIVE", env: "POSTHOUSE_ADMIN_LISTEN=:LOGIN", want: "ok\n"},
		{name: "admin listener", file: "metrics: {listen: }\nadmin: {listen: ':ALIVE'}", want: "ok\n"},
		{name: "not ready", args: "--ready --metrics 0.0.0.0:ALIVE", code: 1, want: "posthouse: not ready: no quorum\n"},
		{name: "login", file: "admin.listen: 0.0.0.0:LOGIN", code: 1, want: "127.0.0.1:LOGIN (admin.listen) responded with 401"},
		{name: "hung", args: "--metrics :HUNG --timeout 10ms", code: 1, want: "no response from 127.0.0.1:HUNG"},
		{name: "missing file", env: "POSTHOUSE_CONFIG=/missing", code: 1, want: "open /missing"},
		{name: "wrong flag", args: "--api http://other:8672", code: 2, want: "pass --metrics"},
	} {
		t.Run(c.name, func(t *testing.T) {
			file := filepath.Join(t.TempDir(), "node.yaml")
			if err := os.WriteFile(file, []byte(ports.Replace(c.file)), 0o600); err != nil {
				t.Fatal(err)
			}
			t.Setenv("POSTHOUSE_CONFIG", file)
			for e := range strings.FieldsSeq(ports.Replace(c.env)) {
				name, value, _ := strings.Cut(e, "=")
				t.Setenv(name, value)
			}
			var out strings.Builder
			root := newRoot(t.Context(), nil)
			root.SetOut(&out)
			code := command.Main(t.Context(), root, strings.Fields("health "+ports.Replace(c.args)), &out)
			if want := ports.Replace(c.want); code != c.code || !strings.Contains(out.String(), want) {
				t.Errorf("exit code %d, output %q; want %d and %q", code, &out, c.code, want)
			}
		})
	}
}
