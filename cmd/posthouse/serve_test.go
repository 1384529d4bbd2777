package main

import (
	"io"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/command"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/exit"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/config"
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

// The line must also appear when the node cannot start, as here with an unusable data directory.
func TestFirstLogLineNamesTheVersionAndTheNode(t *testing.T) {
	var log strings.Builder
	queue := logqueue.New(&log)
	args := []string{"serve", "--node", "a", "--data", os.DevNull, "--amqp.listen", "127.0.0.1:0", "--admin.listen", "127.0.0.1:0"}
	command.Main(t.Context(), newRoot(t.Context(), queue), args, io.Discard)
	queue.Flush(time.Minute)
	if first, _, _ := strings.Cut(log.String(), "\n"); !strings.Contains(first, "version="+cli.Version+" node=a") {
		t.Errorf("the first line is %q", first)
	}
}

func TestTextLogHasNoGoSyntaxAndJSONLogStaysStructured(t *testing.T) {
	for format, want := range map[string]string{
		"text": `level=INFO msg=event causes=expired:1,rejected:2 uplinks=b:7101,a:7101 ip=::1 reason=EOF` + "\n",
		"json": `"causes":{"expired":1,"rejected":2},"uplinks":["b:7101","a:7101"],"error":null,"ip":"::1","reason":"EOF"}` + "\n",
	} {
		var out strings.Builder
		slog.New(newLogHandler(config.Log{Format: format}, &out)).Info("event", "causes", map[string]uint64{"rejected": 2, "expired": 1},
			"uplinks", []string{"b:7101", "a:7101"}, "error", nil, "ip", net.IPv6loopback, "reason", io.EOF)
		if !strings.HasSuffix(out.String(), want) {
			t.Errorf("got %s, want the suffix %s", &out, want)
		}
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

func TestConfigCheckRefusesADeadLetterChain(t *testing.T) {
	file := filepath.Join(t.TempDir(), "posthouse.yaml")
	const text = `policies:
  - {pattern: work, type: queue, dead-letter-address: retry}
  - {pattern: retry, type: queue, dead-letter-address: work}
`
	if err := os.WriteFile(file, []byte(text), 0o600); err != nil {
		t.Fatal(err)
	}
	if code, out := runMain(t, "config", "check", file); code != exit.Failed || !strings.Contains(out, "do not chain") {
		t.Errorf("exit code %d: %s", code, out)
	}
}
