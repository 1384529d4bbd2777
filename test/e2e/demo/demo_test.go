//go:build e2e

// Package demo tests how `posthouse demo` exits and what it leaves behind. A complete run without flags is a separate
// CI step.
package demo

import (
	"bufio"
	"bytes"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/test/harness/testenv"
	"github.com/posthouse/posthouse/waypoint/admin"
)

const timeout = 90 * time.Second

func TestMain(m *testing.M) {
	code := m.Run()
	cluster.RemoveBinaries()
	os.Exit(code)
}

// demo is a running `posthouse demo` with its own temporary directory.
type demo struct {
	t      *testing.T
	tmp    string
	cmd    *exec.Cmd
	lines  chan string // stdout; closed at EOF
	stderr *bytes.Buffer
}

func start(t *testing.T, binary string, args ...string) *demo {
	t.Helper()
	if _, err := os.Stat("/proc/self/cmdline"); err != nil {
		t.Skip("finding processes requires /proc")
	}
	tmp := t.TempDir()
	d := &demo{t: t, tmp: tmp, cmd: exec.Command(binary, append([]string{"demo"}, args...)...),
		lines: make(chan string, 1<<12), stderr: &bytes.Buffer{}}
	d.cmd.Env = append(os.Environ(), "TMPDIR="+tmp)
	d.cmd.Stderr = d.stderr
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

// readUntil returns the demo's output up to and including the first line that starts with text.
func (d *demo) readUntil(text string) string {
	d.t.Helper()
	var all strings.Builder
	for deadline := time.After(timeout); ; {
		select {
		case line, ok := <-d.lines:
			if !ok {
				d.t.Fatalf("demo exited without printing %q:\n%s\n%s", text, all.String(), d.stderr)
			}
			all.WriteString(line + "\n")
			if strings.HasPrefix(strings.TrimSpace(line), text) {
				return all.String()
			}
		case <-deadline:
			d.t.Fatalf("timed out waiting for the demo to print %q:\n%s", text, all.String())
		}
	}
}

// wait waits for the demo to exit and returns its exit code and remaining output.
func (d *demo) wait() (code int, out string) {
	d.t.Helper()
	var all strings.Builder
	for deadline := time.After(timeout); ; {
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
			d.t.Fatalf("demo did not exit:\n%s", all.String())
		}
	}
}

// processes returns the IDs of the processes whose command line mentions the demo's temporary directory.
func (d *demo) processes() []int { return processesWith(d.tmp) }

// files returns the names in the demo's temporary directory.
func (d *demo) files() []string {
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

func (d *demo) wantCleanedUp() {
	d.t.Helper()
	if pids, names := d.processes(), d.files(); len(pids) > 0 || len(names) > 0 {
		d.t.Errorf("processes %v and files %v are left behind", pids, names)
	}
}

// TestInterruptStopsTheDemoAndCleansUp checks that an interrupt at any stage stops all processes, removes all files, and yields a nonzero exit
// code.
func TestInterruptStopsTheDemoAndCleansUp(t *testing.T) {
	for _, at := range []struct {
		text string
		args []string
	}{
		{"Starting three nodes", nil}, {"Publishing", nil},
		{"The cluster has formed", nil}, {"half-way: kill -9", nil}, {"Subscribing again as billing", nil},
		{"The cluster has formed", []string{"--keep"}},
	}[:testenv.Size(2, 6)] {
		t.Run(strings.Join(append(at.args, at.text), " "), func(t *testing.T) {
			d := start(t, cluster.Binary(t), append([]string{"--messages", "3000"}, at.args...)...)
			d.readUntil(at.text)
			if err := d.cmd.Process.Signal(os.Interrupt); err != nil {
				t.Fatal(err)
			}
			code, out := d.wait()
			if code == 0 || !strings.Contains(d.stderr.String(), "interrupted") {
				t.Errorf("exit code %d, output: %s%s", code, out, d.stderr)
			}
			d.wantCleanedUp()
		})
	}
}

// TestKeepLeavesAWorkingClusterRunning checks that the cluster keeps running with --keep, that traffic flows, and that the printed commands,
// including the one that stops everything, work from any directory. They must also work after `go run` has removed
// the binary.
func TestKeepLeavesAWorkingClusterRunning(t *testing.T) {
	testenv.SoakOnly(t)
	built := filepath.Join(t.TempDir(), "go-build4711", "b001", "exe")
	binary := filepath.Join(built, "posthouse")
	if err := os.MkdirAll(built, 0o700); err != nil {
		t.Fatal(err)
	}
	copyFile(t, binary, cluster.Binary(t))
	d := start(t, binary, "--messages", "2000", "--keep")
	code, out := d.wait()
	if code != 0 {
		t.Fatalf("exit code %d\n%s%s", code, out, d.stderr)
	}
	if err := os.RemoveAll(built); err != nil {
		t.Fatal(err)
	}
	if n := len(d.processes()); n != 4 {
		t.Errorf("%d processes running, want 3 nodes and the background traffic", n)
	}
	_, running, _ := strings.Cut(out, "is still running")
	nodes := regexp.MustCompile(`amqp://\S+ +(http://\S+) +pid (\d+)`).FindAllStringSubmatch(running, -1)
	if len(nodes) != 3 || !strings.Contains(running, nodes[0][1]+"/console/\n") {
		t.Fatalf("want the endpoints of 3 running nodes and the console's URL, got:%s", running)
	}
	api := &admin.Client{URL: nodes[0][1], Timeout: 5 * time.Second}
	if c, err := api.Cluster(t.Context()); err != nil || c.FailuresTolerated != 1 {
		t.Errorf("the cluster tolerates %d failures (error: %v), want 1", c.FailuresTolerated, err)
	}
	awaitSubscription(t, api, "fraud-check", func(s admin.Subscription) bool { return s.Acknowledged > 0 && s.Messages > 20 })
	awaitSubscription(t, api, "audit", func(s admin.Subscription) bool { return s.AttachedNode != "" && s.Messages > 0 && s.InFlight == 0 })
	awaitSubscription(t, api, "legacy-export", func(s admin.Subscription) bool { return s.AttachedNode == "" && s.Dropped > 0 })
	awaitSubscription(t, api, "jobs.thumbnails", func(s admin.Subscription) bool { return s.Consumers == 2 && s.Acknowledged > 0 })
	awaitSubscription(t, api, "failed.thumbnails", func(s admin.Subscription) bool { return s.Messages > 0 })

	_, commands, _ := strings.Cut(out, "Three commands to try:\n")
	commands, stop, found := strings.Cut(commands, "To end it: ")
	list := strings.Split(strings.TrimSpace(commands), "\n")
	if !found || len(list) != 3 {
		t.Fatalf("want three commands in:\n%s", out)
	}
	status, sub, pub := list[0], list[1], list[2]
	if out := shell(t, status); !strings.Contains(out, "shard 1") {
		t.Errorf("%s\nprinted %s", status, out)
	}
	shell(t, sub+" --idle 1ms") // creates the subscription and detaches
	shell(t, pub)
	if out := shell(t, sub+" --count 1"); !strings.Contains(out, "hello") {
		t.Errorf("%s\nprinted %s", sub, out)
	}

	// Node c serves the subscriber of billing and the only publisher of payments. Both must move to another node.
	shell(t, "kill -9 "+nodes[2][2])
	awaitSubscription(t, api, "billing", func(s admin.Subscription) bool { return s.AttachedNode == "a" })
	before := awaitSubscription(t, api, "audit", func(admin.Subscription) bool { return true })
	awaitSubscription(t, api, "audit", func(s admin.Subscription) bool { return s.Enqueued > before.Enqueued+10 })

	shell(t, strings.TrimSpace(stop))
	cluster.Eventually(t, timeout, func() bool { return len(d.processes()) == 0 }, func() string { return "processes are still running" })
	d.wantCleanedUp()
}

// TestTrafficEndsWithoutNodes checks that the background traffic exits when its nodes are gone.
func TestTrafficEndsWithoutNodes(t *testing.T) {
	testenv.SoakOnly(t)
	d := start(t, cluster.Binary(t), "--traffic", "127.0.0.1:1")
	if code, out := d.wait(); code != 0 {
		t.Errorf("exit code %d\n%s%s", code, out, d.stderr)
	}
}

// awaitSubscription waits until the subscription or queue with the given name satisfies ok, and returns it.
func awaitSubscription(t *testing.T, api *admin.Client, name string, ok func(admin.Subscription) bool) (s admin.Subscription) {
	t.Helper()
	var err error
	cluster.Eventually(t, timeout, func() bool {
		s, err = api.Subscription(t.Context(), admin.SubscriptionRef{Name: name})
		return err == nil && s.Error == "" && ok(s)
	}, func() string { return fmt.Sprintf("%s is %+v (error: %v)", name, s, err) })
	return s
}

// shell runs a command line in an empty directory and returns its output.
func shell(t *testing.T, line string) string {
	t.Helper()
	cmd := exec.Command("sh", "-c", line)
	cmd.Dir = t.TempDir()
	var out, stderr bytes.Buffer
	cmd.Stdout, cmd.Stderr = &out, &stderr
	if err := cmd.Run(); err != nil {
		t.Fatalf("%s: %v\n%s%s", line, err, &out, &stderr)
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

// processesWith returns the IDs of the processes whose command line contains part.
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
