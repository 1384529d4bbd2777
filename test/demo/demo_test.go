// Package demo runs `posthouse demo` as a newcomer does, and looks at what it leaves behind. The demo's own run, to the end and
// without flags, is the CI's.
package demo

import (
	"bufio"
	"bytes"
	"errors"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/posthouse/posthouse/test/proc"
	"github.com/posthouse/posthouse/test/testenv"
)

const patience = 90 * time.Second

func TestMain(m *testing.M) {
	code := m.Run()
	proc.RemoveBinaries()
	os.Exit(code)
}

// running is a demo under way, whose temporary directory is the test's own.
type running struct {
	t     *testing.T
	tmp   string
	cmd   *exec.Cmd
	lines chan string // of stdout; closed at its end
	errs  *bytes.Buffer
}

func start(t *testing.T, binary string, args ...string) *running {
	t.Helper()
	if _, err := os.Stat("/proc/self/cmdline"); err != nil {
		t.Skip("there is no /proc to look for processes in")
	}
	tmp := t.TempDir()
	d := &running{t: t, tmp: tmp, cmd: exec.Command(binary, append([]string{"demo"}, args...)...), lines: make(chan string, 1<<12), errs: &bytes.Buffer{}}
	d.cmd.Env = append(os.Environ(), "TMPDIR="+tmp)
	d.cmd.Stderr = d.errs
	out, err := d.cmd.StdoutPipe()
	if err != nil {
		t.Fatal(err)
	}
	if err := d.cmd.Start(); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		d.cmd.Process.Kill()
		for _, pid := range d.processes() {
			syscall.Kill(pid, syscall.SIGKILL)
		}
	})
	go func() {
		defer close(d.lines)
		for in := bufio.NewScanner(out); in.Scan(); {
			d.lines <- in.Text()
		}
	}()
	return d
}

// until reads what the demo prints up to a line that begins with the text, and returns all of it.
func (d *running) until(text string) string {
	d.t.Helper()
	var all strings.Builder
	for deadline := time.After(patience); ; {
		select {
		case line, ok := <-d.lines:
			if !ok {
				d.t.Fatalf("the demo has ended without saying %q:\n%s\n%s", text, all.String(), d.errs)
			}
			all.WriteString(line + "\n")
			if strings.HasPrefix(strings.TrimSpace(line), text) {
				return all.String()
			}
		case <-deadline:
			d.t.Fatalf("the demo does not say %q:\n%s", text, all.String())
		}
	}
}

// wait waits for its end and returns the exit code, and what else it has printed.
func (d *running) wait() (code int, out string) {
	d.t.Helper()
	var all strings.Builder
	for deadline := time.After(patience); ; {
		select {
		case line, ok := <-d.lines:
			if ok {
				all.WriteString(line + "\n")
				continue
			}
			err := d.cmd.Wait()
			var exit *exec.ExitError
			if err != nil && !errors.As(err, &exit) {
				d.t.Fatal(err)
			}
			return d.cmd.ProcessState.ExitCode(), all.String()
		case <-deadline:
			d.t.Fatalf("the demo does not end:\n%s", all.String())
		}
	}
}

// processes are those that have something in the demo's temporary directory on their command line.
func (d *running) processes() []int { return processesWith(d.tmp) }

// left is what is in the demo's temporary directory.
func (d *running) left() []string {
	entries, err := os.ReadDir(d.tmp)
	if err != nil {
		d.t.Fatal(err)
	}
	var names []string
	for _, e := range entries {
		names = append(names, e.Name())
	}
	return names
}

func (d *running) wantNothingLeft() {
	d.t.Helper()
	if pids, names := d.processes(), d.left(); len(pids) > 0 || len(names) > 0 {
		d.t.Errorf("processes %v and files %v are left behind", pids, names)
	}
}

// Ctrl-C at any point ends everything, leaves nothing behind, and is no success.
func TestCtrlC(t *testing.T) {
	for _, at := range []struct {
		text string
		args []string
	}{
		{"Starting three nodes", nil}, {"Publishing", nil},
		{"The cluster has formed", nil}, {"half-way: kill -9", nil}, {"Subscribing again as billing", nil},
		{"The cluster has formed", []string{"--keep"}},
	}[:testenv.Size(2, 6)] {
		t.Run(strings.Join(append(at.args, at.text), " "), func(t *testing.T) {
			d := start(t, proc.Binary(t), append([]string{"--messages", "3000"}, at.args...)...)
			d.until(at.text)
			if err := d.cmd.Process.Signal(os.Interrupt); err != nil {
				t.Fatal(err)
			}
			code, out := d.wait()
			if code == 0 || !strings.Contains(d.errs.String(), "interrupted") {
				t.Errorf("exit code %d, and it says %s%s", code, out, d.errs)
			}
			d.wantNothingLeft()
		})
	}
}

// A cluster that is kept goes on, and the commands that are printed work, from anywhere, also when it was `go run` that has built the
// program and has removed it. What it says to end it with ends it.
func TestKeep(t *testing.T) {
	testenv.SoakOnly(t)
	built := filepath.Join(t.TempDir(), "go-build4711", "b001", "exe")
	binary := filepath.Join(built, "posthouse")
	if err := os.MkdirAll(built, 0o700); err != nil {
		t.Fatal(err)
	}
	copyFile(t, binary, proc.Binary(t))
	d := start(t, binary, "--messages", "2000", "--keep")
	code, out := d.wait()
	if code != 0 {
		t.Fatalf("exit code %d\n%s%s", code, out, d.errs)
	}
	if err := os.RemoveAll(built); err != nil {
		t.Fatal(err)
	}
	if n := len(d.processes()); n != 2 {
		t.Errorf("%d nodes go on, not the 2 that were not killed", n)
	}
	if _, running, _ := strings.Cut(out, "is still running"); strings.Count(running, "   amqp://") != 2 {
		t.Errorf("the endpoints are not those of the 2 nodes that run:%s", running)
	}
	_, commands, _ := strings.Cut(out, "Three commands to try:\n")
	commands, end, found := strings.Cut(commands, "To end it: ")
	list := strings.Split(strings.TrimSpace(commands), "\n")
	if !found || len(list) != 3 {
		t.Fatalf("there are not three commands in\n%s", out)
	}
	status, sub, pub := list[0], list[1], list[2]
	if out := shell(t, status); !strings.Contains(out, "shard 1") {
		t.Errorf("%s\nsays %s", status, out)
	}
	shell(t, sub+" --idle 1ms") // it subscribes and leaves
	shell(t, pub)
	if out := shell(t, sub+" --count 1"); !strings.Contains(out, "hello") {
		t.Errorf("%s\nsays %s", sub, out)
	}
	shell(t, strings.TrimSpace(end))
	proc.Eventually(t, patience, func() bool { return len(d.processes()) == 0 }, func() string { return "the nodes go on" })
	d.wantNothingLeft()
}

// shell runs a command line as it was printed, in a directory that has nothing to do with it.
func shell(t *testing.T, line string) string {
	t.Helper()
	cmd := exec.Command("sh", "-c", line)
	cmd.Dir = t.TempDir()
	var out, errs bytes.Buffer
	cmd.Stdout, cmd.Stderr = &out, &errs
	if err := cmd.Run(); err != nil {
		t.Fatalf("%s: %v\n%s%s", line, err, &out, &errs)
	}
	return out.String()
}

func copyFile(t *testing.T, to, from string) {
	t.Helper()
	in, err := os.Open(from)
	if err != nil {
		t.Fatal(err)
	}
	defer in.Close()
	out, err := os.OpenFile(to, os.O_WRONLY|os.O_CREATE, 0o700)
	if err != nil {
		t.Fatal(err)
	}
	if _, err := io.Copy(out, in); err != nil {
		t.Fatal(err)
	}
	if err := out.Close(); err != nil {
		t.Fatal(err)
	}
}

// processesWith finds processes by a part of their command line.
func processesWith(part string) []int {
	entries, _ := os.ReadDir("/proc")
	var pids []int
	for _, e := range entries {
		pid, err := strconv.Atoi(e.Name())
		if err != nil {
			continue
		}
		line, err := os.ReadFile(filepath.Join("/proc", e.Name(), "cmdline"))
		if err == nil && bytes.Contains(line, []byte(part)) {
			pids = append(pids, pid)
		}
	}
	return pids
}
