package main

import (
	"io"
	"path/filepath"
	"strings"
	"testing"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/command"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/exit"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/logqueue"
)

// runMain runs a command, and returns its exit code and its error message.
func runMain(t *testing.T, args ...string) (int, string) {
	var stderr strings.Builder
	root := newRoot(t.Context(), logqueue.New(io.Discard))
	root.SetOut(io.Discard)
	return command.Main(t.Context(), root, args, &stderr), stderr.String()
}

// The systemd unit relies on this code.
func TestInvalidConfigurationExitsWithCode78(t *testing.T) {
	if code, out := runMain(t, "serve", "--memory", "much"); code != 78 {
		t.Errorf("exit code %d, want 78: %s", code, out)
	}
}

func TestConfigCheckVerifiesTheClusterCertificate(t *testing.T) {
	t.Chdir(t.TempDir())
	file := filepath.Join("d", "a", "posthouse.yaml")
	for _, line := range []string{
		"cluster init --dir d --nodes a=10.0.0.1 --no-context",
		"cert renew d/a/node.crt",
		"config check " + file,
		"cert init --dir other",
		"cert renew --dir other --new-ca d/a/node.crt",
	} {
		if code, out := runMain(t, strings.Fields(line)...); code != 0 {
			t.Fatalf("%s: %s", line, out)
		}
	}
	if code, out := runMain(t, "config", "check", file); code != exit.Failed || !strings.Contains(out, "likely to refuse") {
		t.Errorf("with another CA's certificate: exit code %d: %s", code, out)
	}
}
