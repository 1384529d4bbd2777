//go:build e2e

package cli

import (
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/test/harness/testenv"
)

// The first member of a new cluster has no quorum. It must report its start to systemd all the same, and be alive but
// not ready.
func TestNotifiesSystemdWithoutQuorum(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	socket, err := net.ListenPacket("unixgram", filepath.Join(dir, "notify"))
	if err != nil {
		t.Fatal(err)
	}
	defer socket.Close()
	wantNotification := func(want string) {
		t.Helper()
		socket.SetReadDeadline(time.Now().Add(timeout))
		buf := make([]byte, 1024)
		if n, _, err := socket.ReadFrom(buf); err != nil || string(buf[:n]) != want {
			t.Fatalf("notification %q, error %v; want %q", buf[:n], err, want)
		}
	}

	args := []string{"--node", "a", "--amqp.drain", "10m", "--shutdown-timeout", "2s"}
	for _, name := range []string{"a", "b", "c"} {
		args = append(args, "--cluster.nodes", fmt.Sprintf("name=%s,raft=%s,router=%s", name, testenv.FreeAddress(t), testenv.FreeAddress(t)))
	}
	metrics := "POSTHOUSE_METRICS_LISTEN=" + testenv.FreeAddress(t)
	node := serveCommand(t, "true", filepath.Join(dir, "data"), args...)
	node.Env = append(os.Environ(), metrics, "NOTIFY_SOCKET="+socket.LocalAddr().String())
	node.Stderr = t.Output()
	if err := node.Start(); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { node.Wait() }) // the end of the test's context kills the node
	wantNotification("READY=1")

	for args, want := range map[string]string{"": "0: ok\n", "--ready": "1: posthouse: not ready: "} {
		health := exec.Command(cluster.Binary(t), strings.Fields("health --timeout 1m "+args)...)
		health.Env = []string{metrics} // as in a container without a home directory
		out, _ := health.CombinedOutput()
		wantContains(t, fmt.Sprintf("%d: %s", health.ProcessState.ExitCode(), out), want)
	}

	node.Process.Signal(syscall.SIGTERM)
	wantNotification("STOPPING=1\nEXTEND_TIMEOUT_USEC=634000000")
	if err := node.Wait(); err != nil {
		t.Fatal(err)
	}
}
