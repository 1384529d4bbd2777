//go:build e2e

package cli

import (
	"fmt"
	"os/exec"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/posthouse/posthouse/test/harness/cluster"
)

// TestInterruptStopsPubWhileItReadsStdin checks that Ctrl-C stops `tail -f | posthouse pub --lines`, which then reports
// what it has published.
func TestInterruptStopsPubWhileItReadsStdin(t *testing.T) {
	t.Parallel()
	n := shared.For(t).Nodes[0]
	address, name := unique("cli.lines"), unique("lines")
	run(t, n, "subscription", "create", name, address)
	pub := exec.Command(cluster.Binary(t), "pub", address, "--lines", "--url", "amqp://"+n.AMQP)
	var out, stderr strings.Builder
	pub.Stdout, pub.Stderr = &out, &stderr
	lines, err := pub.StdinPipe()
	if err != nil {
		t.Fatal(err)
	}
	defer lines.Close()
	if err := pub.Start(); err != nil {
		t.Fatal(err)
	}
	fmt.Fprint(lines, "one\ntwo\nhalf of a li")
	cluster.Eventually(t, timeout, func() bool { return showSubscription(t, n, name).Messages == 2 },
		func() string { return "the two complete lines were not published" })
	exited := make(chan error, 1)
	go func() { exited <- pub.Wait() }()
	if err := pub.Process.Signal(syscall.SIGINT); err != nil {
		t.Fatal(err)
	}
	select {
	case err := <-exited:
		if err != nil || !strings.Contains(out.String(), "2 accepted") {
			t.Errorf("%v: %s%s", err, &out, &stderr)
		}
	case <-time.After(timeout):
		pub.Process.Kill()
		t.Fatal("pub did not exit after SIGINT")
	}
	if got := showSubscription(t, n, name).Messages; got != 2 {
		t.Errorf("%d messages stored, want 2 without the incomplete line", got)
	}
}
