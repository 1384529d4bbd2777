package cli

import (
	"fmt"
	"os/exec"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/posthouse/posthouse/test/proc"
)

// Who presses Ctrl-C in `tail -f | posthouse pub --lines` wants the end of it, and to know what has been published.
func TestPubEndsWhileItWaitsForALine(t *testing.T) {
	t.Parallel()
	n := shared.For(t).Nodes[0]
	address, name := unique("cli.lines"), unique("lines")
	run(t, n, "subscription", "create", name, address)
	pub := exec.Command(proc.Binary(t), "pub", address, "--lines", "--url", "amqp://"+n.AMQP)
	var out, complaints strings.Builder
	pub.Stdout, pub.Stderr = &out, &complaints
	lines, err := pub.StdinPipe()
	if err != nil {
		t.Fatal(err)
	}
	defer lines.Close()
	if err := pub.Start(); err != nil {
		t.Fatal(err)
	}
	fmt.Fprint(lines, "one\ntwo\nhalf of a li")
	proc.Eventually(t, patience, func() bool { return show(t, n, name).Messages == 2 }, func() string { return "two lines are not published" })
	ended := make(chan error, 1)
	go func() { ended <- pub.Wait() }()
	if err := pub.Process.Signal(syscall.SIGINT); err != nil {
		t.Fatal(err)
	}
	select {
	case err := <-ended:
		if err != nil || !strings.Contains(out.String(), "2 accepted") {
			t.Errorf("%v: %s%s", err, &out, &complaints)
		}
	case <-time.After(patience):
		pub.Process.Kill()
		t.Fatal("it waits for the next line")
	}
	if got := show(t, n, name).Messages; got != 2 {
		t.Errorf("%d messages are there: the line that was not ended is none", got)
	}
}
