//go:build external && linux

package packages

import (
	"context"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/posthouse/posthouse/test/harness/cluster"
)

const timeout = 2 * time.Minute

// machine is a running systemd with its own processes, network and copy of the root file system. It leaves nothing on
// the host.
type machine struct {
	t   *testing.T
	pid int // of systemd
}

// boot starts a machine whose commands run in a read-only view of the directory shared.
func boot(t *testing.T, shared string) *machine {
	t.Helper()
	if os.Getuid() != 0 {
		t.Skip("installing a package needs root")
	}
	cmd := exec.Command("sh", "testdata/boot", t.TempDir(), shared)
	cmd.Stdout, cmd.Stderr = t.Output(), t.Output()
	cmd.SysProcAttr = &syscall.SysProcAttr{
		Cloneflags: syscall.CLONE_NEWNS | syscall.CLONE_NEWPID | syscall.CLONE_NEWNET | syscall.CLONE_NEWUTS |
			syscall.CLONE_NEWIPC | syscall.CLONE_NEWCGROUP,
		UseCgroupFD: true, CgroupFD: int(newCgroup(t).Fd()), Setsid: true,
	}
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		cmd.Process.Kill() // which kills every process in the namespace
		cmd.Wait()
	})
	m := &machine{t, cmd.Process.Pid}
	// Until the script has become systemd, a command would still see the host's files.
	cluster.Eventually(t, timeout, func() bool {
		name, _ := os.ReadFile("/proc/" + strconv.Itoa(m.pid) + "/comm")
		return string(name) == "systemd\n"
	}, func() string { return "systemd did not start" })
	m.await("systemctl is-active systemd-journald")
	t.Cleanup(func() {
		if t.Failed() {
			journal, _ := m.try("journalctl --lines 60")
			t.Log(journal)
		}
	})
	return m
}

// newCgroup creates a child of this process's version 2 cgroup, and removes it when the test ends.
func newCgroup(t *testing.T) *os.File {
	t.Helper()
	mount, _, _ := strings.Cut(run(t, "findmnt", "--noheadings", "--list", "--types", "cgroup2", "--output", "target"), "\n")
	own := run(t, "sed", "-n", "s/^0:://p", "/proc/self/cgroup")
	dir, err := os.MkdirTemp(filepath.Join(mount, own), "posthouse-test-")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		var dirs []string
		filepath.WalkDir(dir, func(path string, d fs.DirEntry, err error) error {
			if err == nil && d.IsDir() {
				dirs = append(dirs, path)
			}
			return err
		})
		for _, path := range slices.Backward(dirs) {
			if err := os.Remove(path); err != nil {
				t.Error(err)
			}
		}
	})
	f, err := os.Open(dir)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { f.Close() })
	return f
}

// try runs a bash script as root, and returns its output.
func (m *machine) try(script string) (string, error) {
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	cmd := exec.CommandContext(ctx, "nsenter", "--target", strconv.Itoa(m.pid), "--all", "bash", "-ec", "cd /run/shared\n"+script)
	cmd.Env = []string{"PATH=/usr/sbin:/usr/bin:/sbin:/bin", "HOME=/root", "LC_ALL=C"}
	cmd.WaitDelay = time.Second
	out, err := cmd.CombinedOutput()
	return strings.TrimSpace(string(out)), err
}

// run runs a script that must succeed, and whose output must match all regular expressions in want.
func (m *machine) run(script string, want ...string) string {
	m.t.Helper()
	out, err := m.try(script)
	if err != nil {
		m.t.Fatalf("%s: %v\n%s", script, err, out)
	}
	for _, pattern := range want {
		if !regexp.MustCompile(pattern).MatchString(out) {
			m.t.Fatalf("%s: the output does not match %q:\n%s", script, pattern, out)
		}
	}
	return out
}

// await repeats a script until it succeeds.
func (m *machine) await(script string) {
	m.t.Helper()
	var out string
	var err error
	cluster.Eventually(m.t, timeout, func() bool { out, err = m.try(script); return err == nil },
		func() string { return script + ": " + out })
}

// run runs a command on the host, and returns its output. The command must succeed.
func run(t *testing.T, args ...string) string {
	t.Helper()
	out, err := exec.CommandContext(t.Context(), args[0], args[1:]...).CombinedOutput()
	if err != nil {
		t.Fatalf("%s: %v\n%s", strings.Join(args, " "), err, out)
	}
	return strings.TrimSpace(string(out))
}
