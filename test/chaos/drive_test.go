//go:build e2e

package chaos

import (
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/posthouse/posthouse/test/harness/actor"
	"github.com/posthouse/posthouse/test/harness/cluster"
)

// drive sends a command to a node's faulty disk. See faultfs.Controller for the commands.
func drive(t testing.TB, n *cluster.Node, command string) {
	t.Helper()
	if err := tryDrive(n, command); err != nil {
		t.Fatalf("node %s, disk, %s: %v", n.Name, command, err)
	}
}

// driveToEnd is like drive, for a fault that may end the node before it responds.
func driveToEnd(t testing.TB, n *cluster.Node, command string) {
	t.Helper()
	if err := tryDrive(n, command); err != nil && !errors.Is(err, io.EOF) {
		t.Fatalf("node %s, disk, %s: %v", n.Name, command, err)
	}
}

func tryDrive(n *cluster.Node, command string) error {
	return cluster.DriveDisk(filepath.Join(sockets, n.Name), command)
}

// atStart returns the path of the file with the disk commands that apply from startup.
func atStart(n *cluster.Node) string { return filepath.Join(sockets, n.Name+".start") }

func driveAtStart(t testing.TB, n *cluster.Node, commands ...string) {
	t.Helper()
	if err := os.WriteFile(atStart(n), []byte(strings.Join(commands, "\n")+"\n"), 0o600); err != nil {
		t.Fatal(err)
	}
}

// logFromNow returns a function that returns the node's log since this call.
func logFromNow(n *cluster.Node) func() string {
	from := len(n.Log())
	return func() string { return n.Log()[from:] }
}

// exitCode returns the exit code in the error of a finished process.
func exitCode(err error) int {
	if exit, ok := errors.AsType[*exec.ExitError](err); ok {
		return exit.ExitCode()
	}
	return 0
}

// mustFail waits for a node to exit with a fatal error, and checks that it has logged each of the texts.
func mustFail(t testing.TB, n *cluster.Node, logged func() string, texts ...string) {
	t.Helper()
	if code := exitCode(n.WaitExit(60 * time.Second)); code != cluster.ExitFatal {
		t.Errorf("node %s ended with exit code %d, not %d", n.Name, code, cluster.ExitFatal)
	}
	for _, w := range append(texts, "fatal error") {
		if !strings.Contains(logged(), w) {
			t.Errorf("node %s did not log %q before it exited", n.Name, w)
		}
	}
}

// awaitLog waits until the log contains text.
func awaitLog(s *actor.Scenario, logged func() string, text string) {
	s.T.Helper()
	s.Eventually(func() bool { return strings.Contains(logged(), text) }, func() string { return fmt.Sprintf("%q was not logged", text) })
}
