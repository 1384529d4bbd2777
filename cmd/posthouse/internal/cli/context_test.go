package cli

import (
	"path/filepath"
	"strings"
	"testing"
)

func TestContextCommands(t *testing.T) {
	inTempDir(t, map[string]string{"password": "hunter22\n"})
	step(t, "cert init --dir .", 0)
	step(t, "context show", ExitFailed, "no current context")
	step(t, "context add prod", ExitUsage, "pass --url")
	step(t, "context add prod --api a:1 --tls-ca missing.crt", ExitUsage, "no such file")
	step(t, "context add prod --api 127.0.0.1:1 --tls-ca ca.crt --user alice --password-file password", 0, "context use prod")
	wantMode(t, "contexts.yaml", 0o600)
	if s := savedContext(t, "prod"); s.API != "https://127.0.0.1:1" || !filepath.IsAbs(s.CA) || s.Password != "hunter22" {
		t.Errorf("saved %+v", s)
	}
	step(t, "context add prod --api b:1", ExitFailed, "--force")
	step(t, "context add dev --url localhost --use", 0, "it is the current context")
	step(t, "context ls", 0, "*        dev   amqp://localhost", "         prod  -", "alice  password")
	step(t, "context use staging", ExitFailed, "no context named")
	step(t, "context use prod", 0)
	step(t, "whoami", ExitFailed, "https://127.0.0.1:1", "from the context prod")
	step(t, "context rm prod", ExitUsage, "--yes")
	step(t, "context rm prod --yes", 0)
	step(t, "context show", ExitFailed, "no current context")
	step(t, "context use dev", 0)
	step(t, "context use --none", 0, "current context: none")
	step(t, "context rm dev", 0)
	step(t, "context ls -o json", 0, "[]")
}

func TestContextsKeepAnyPassword(t *testing.T) {
	inTempDir(t, nil)
	for _, password := range []string{"00123456", "null", " a: b # c ", `"\'`, "- [ü]\t{€}", "*a &b !c", "? |", "1e3"} {
		code, _, stderr := runWithInput(strings.NewReader(password+"\n"),
			"context", "add", "1.0", "--api", "a:1", "--user", "true", "--password-stdin", "--force")
		if s := savedContext(t, "1.0"); code != 0 || string(s.Password) != password || s.User != "true" {
			t.Errorf("saved %q, got %+v: %s", password, s, stderr)
		}
	}
}

func TestContextSet(t *testing.T) {
	inTempDir(t, map[string]string{"old": "old-password", "new": "new-password"})
	step(t, "context add x --url amqp://a:1 --api http://a:2 --user bob --password-file old", 0)
	step(t, "context set x --api http://b:2", 0)
	if s := savedContext(t, "x"); s.URL != "amqp://a:1" || s.API != "http://b:2" || s.Password != "old-password" {
		t.Errorf("after a new address: %+v", s)
	}
	step(t, "context set x --password-file new", 0)
	if s := savedContext(t, "x"); s.API != "http://b:2" || s.User != "bob" || s.Password != "new-password" {
		t.Errorf("after a new password: %+v", s)
	}
	step(t, "context set x --api http://b:2 --user eve", ExitUsage, "no other settings")
}
