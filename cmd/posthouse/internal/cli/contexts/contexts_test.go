package contexts

import (
	"path/filepath"
	"strings"
	"testing"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/clitest"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/exit"
)

func TestContextsCanBeAddedSelectedAndRemoved(t *testing.T) {
	clitest.InTempDir(t, map[string]string{"password": "hunter22\n"})
	posthouse.Step(t, "cert init --dir .", 0)
	posthouse.Step(t, "context show", exit.Failed, "no current context")
	posthouse.Step(t, "context add prod", exit.Usage, "pass --url")
	posthouse.Step(t, "context add prod --api a:1 --tls-ca missing.crt", exit.Usage, "no such file")
	posthouse.Step(t, "context add prod --api 127.0.0.1:1 --tls-ca ca.crt --user alice --password-file password", 0, "context use prod")
	clitest.WantMode(t, "contexts.yaml", 0o600)
	if s := clitest.SavedContext(t, "prod"); s.API != "https://127.0.0.1:1" || !filepath.IsAbs(s.CA) || s.Password != "hunter22" {
		t.Errorf("saved %+v", s)
	}
	posthouse.Step(t, "context add prod --api b:1", exit.Failed, "--force")
	posthouse.Step(t, "context add dev --url localhost --use", 0, "it is the current context")
	posthouse.Step(t, "context ls", 0, "*        dev   amqp://localhost", "         prod  -", "alice  password")
	posthouse.Step(t, "context use staging", exit.Failed, "no context named")
	posthouse.Step(t, "context use prod", 0)
	posthouse.Step(t, "whoami", exit.Failed, "https://127.0.0.1:1", "from the context prod")
	posthouse.Step(t, "context rm prod", exit.Usage, "--yes")
	posthouse.Step(t, "context rm prod --yes", 0)
	posthouse.Step(t, "context show", exit.Failed, "no current context")
	posthouse.Step(t, "context use dev", 0)
	posthouse.Step(t, "context use --none", 0, "current context: none")
	posthouse.Step(t, "context rm dev", 0)
	posthouse.Step(t, "context ls -o json", 0, "[]")
}

func TestContextsKeepAnyPassword(t *testing.T) {
	clitest.InTempDir(t, nil)
	for _, password := range []string{"00123456", "null", " a: b # c ", `"\'`, "- [ü]\t{€}", "*a &b !c", "? |", "1e3"} {
		code, _, stderr := posthouse.RunWithInput(strings.NewReader(password+"\n"),
			"context", "add", "1.0", "--api", "a:1", "--user", "true", "--password-stdin", "--force")
		if s := clitest.SavedContext(t, "1.0"); code != 0 || string(s.Password) != password || s.User != "true" {
			t.Errorf("saved %q, got %+v: %s", password, s, stderr)
		}
	}
}

func TestContextSetChangesOnlyTheGivenSettings(t *testing.T) {
	clitest.InTempDir(t, map[string]string{"old": "old-password", "new": "new-password"})
	posthouse.Step(t, "context add x --url amqp://a:1 --api http://a:2 --user bob --password-file old", 0)
	posthouse.Step(t, "context set x --api http://b:2", 0)
	if s := clitest.SavedContext(t, "x"); s.URL != "amqp://a:1" || s.API != "http://b:2" || s.Password != "old-password" {
		t.Errorf("after a new address: %+v", s)
	}
	posthouse.Step(t, "context set x --password-file new", 0)
	if s := clitest.SavedContext(t, "x"); s.API != "http://b:2" || s.User != "bob" || s.Password != "new-password" {
		t.Errorf("after a new password: %+v", s)
	}
	posthouse.Step(t, "context set x --api http://b:2 --user eve", exit.Usage, "no other settings")
}
