//go:build e2e

package cli

import (
	"context"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/posthouse/posthouse/cmd/posthouse/certs"
	"github.com/posthouse/posthouse/test/harness/cluster"
)

// serveCommand returns a command that runs a small node after the shell command setup.
func serveCommand(t *testing.T, setup, data string, args ...string) *exec.Cmd {
	ctx, cancel := context.WithTimeout(t.Context(), timeout)
	t.Cleanup(cancel)
	return exec.CommandContext(ctx, "sh", append([]string{"-c", setup + `; exec "$@"`, "sh", cluster.Binary(t), "serve",
		"--data", data, "--amqp.listen", "127.0.0.1:0", "--admin.listen", "127.0.0.1:0", "--disk.reserve", "1MiB"},
		args...)...)
}

func issueCertificate(t *testing.T, dir, node string) {
	t.Helper()
	if _, err := certs.Issue(dir, certs.Request{Node: node, Validity: time.Hour, Overwrite: true}); err != nil {
		t.Fatal(err)
	}
}

func TestNodeSurvivesSIGHUPAndExplainsFailedStarts(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	path := func(name string) string { return filepath.Join(dir, name) }
	must := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	_, err := certs.InitCA(dir, "test", time.Hour)
	must(err)
	issueCertificate(t, dir, "a")
	issueCertificate(t, dir, "b")
	must(syscall.Mkfifo(path("config"), 0o600))
	log, err := os.Create(path("log"))
	must(err)
	defer log.Close()
	waitForLog := func(want string) {
		t.Helper()
		read := func() string { text, _ := os.ReadFile(log.Name()); return string(text) }
		cluster.Eventually(t, timeout, func() bool { return strings.Contains(read(), want) },
			func() string { return "the log lacks " + want + ":\n" + read() })
	}
	wantStartFailure := func(setup, data string, args []string, want ...string) {
		t.Helper()
		cmd := serveCommand(t, setup, data, args...)
		out, _ := cmd.CombinedOutput()
		if code := cmd.ProcessState.ExitCode(); code != cluster.ExitFailed {
			t.Errorf("%s %v: exit code %d: %s", data, args, code, out)
		}
		wantContains(t, string(out), want...)
	}

	// The node blocks on its configuration file, a pipe, so the first SIGHUP arrives during start-up.
	node := serveCommand(t, "ulimit -n 512", path("data"), "--config", path("config"),
		"--amqp.tls.cert", path("a.crt"), "--amqp.tls.key", path("a.key"))
	node.Stderr = log
	must(node.Start())
	config, err := os.OpenFile(path("config"), os.O_WRONLY, 0)
	must(err)
	must(node.Process.Signal(syscall.SIGHUP))
	_, err = config.WriteString("node: a\n")
	must(err)
	must(config.Close())
	waitForLog("the open file limit lowers amqp.max-connections")
	waitForLog(`msg="reloaded certificates" part=tls changed=false`)

	wantStartFailure(":", path("data"), nil, "data directory is in use", path("data"), "stop the process")

	must(os.WriteFile(path("a.key"), []byte("truncated"), 0o600))
	must(node.Process.Signal(syscall.SIGHUP))
	waitForLog("cannot reload certificates; the previous ones stay in use")
	must(node.Process.Signal(syscall.SIGTERM))
	must(node.Wait())

	wantStartFailure(":", path("data"), []string{"--node", "b"}, `belongs to node "a"`, "set node and cluster.id")
	wantStartFailure(":", path("log"), nil, "not a directory", "set data to a directory")
	wantStartFailure("ulimit -n 64", path("new"), nil, "open file limit is 64", "ulimit -n")
	wantStartFailure(":", path("new"), []string{"--amqp.listen", "192.0.2.1:5672", "--insecure"},
		"amqp.listen", "does not belong to this machine")
	wantStartFailure(":", path("new"), []string{"--amqp.tls.cert", path("a.crt"), "--amqp.tls.key", path("b.key")},
		"amqp.tls", path("b.key"), "does not match")
}
