//go:build external

package interop

import (
	"bufio"
	"encoding/json"
	"errors"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/test/harness/testenv"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// program is a running example program.
type program struct {
	t      *testing.T
	cmd    *exec.Cmd
	lines  chan string // stdout
	stderr *strings.Builder
}

func runProgram(t *testing.T, command ...string) *program {
	t.Helper()
	p := &program{t: t, cmd: exec.Command(command[0], command[1:]...), lines: make(chan string, 1<<10), stderr: &strings.Builder{}}
	p.cmd.Stderr = p.stderr
	out, err := p.cmd.StdoutPipe()
	if err != nil {
		t.Fatal(err)
	}
	if err := p.cmd.Start(); err != nil {
		t.Fatal(err)
	}
	go func() {
		defer close(p.lines)
		for s := bufio.NewScanner(out); s.Scan(); {
			p.lines <- s.Text()
		}
	}()
	t.Cleanup(p.kill)
	return p
}

// wantLine checks the next line that the program prints.
func (p *program) wantLine(want string) {
	p.t.Helper()
	select {
	case got, ok := <-p.lines:
		if !ok {
			p.kill()
			p.t.Fatalf("program exited: %s", p.stderr)
		}
		if got != want {
			p.t.Errorf("program printed %q, want %q", got, want)
		}
	case <-time.After(timeout):
		p.t.Fatalf("timed out waiting for the program to print %q", want)
	}
}

// kill kills the program without letting it close its connection.
func (p *program) kill() {
	if p.cmd.ProcessState != nil {
		return
	}
	p.cmd.Process.Kill()
	for range p.lines {
	}
	p.cmd.Wait()
	if p.stderr.Len() > 0 {
		p.t.Errorf("program wrote to stderr: %s", p.stderr)
	}
}

// TestSnippetsSubscribeDurablyAndResume runs the programs that `posthouse sub --print` generates. Each must subscribe durably with the requested
// limits and selector, acknowledge messages, and resume after being killed.
func TestSnippetsSubscribeDurablyAndResume(t *testing.T) {
	a, b, _ := sharedNodes(t)
	for _, l := range []struct {
		language, file string
		run            func(t *testing.T, path string) []string // returns the command line
		url            string
	}{
		{"python", "subscribe.py", func(t *testing.T, path string) []string {
			needPython(t)
			return []string{python, "-u", path}
		}, "amqp://" + a.AMQP},
		{"go", "main.go", buildSnippet, "amqp://" + b.AMQP},
		{"go with a password", "main.go", buildSnippet, "amqp://alice@" + b.AMQP},
		{"python with a password", "subscribe.py", func(t *testing.T, path string) []string {
			needPython(t)
			return []string{python, "-u", path}
		}, "amqp://alice@" + a.AMQP},
	} {
		t.Run(l.language, func(t *testing.T) {
			name, address := unique("billing"), unique("orders")
			language, _, _ := strings.Cut(l.language, " ")
			const selector = `kind = 'order' AND "not-there" IS NULL`
			source, err := a.Command("sub", address, "--url", l.url, "--durable", name,
				"--max-messages", "500", "--max-age", "36h", "--selector", selector, "--print", language)
			if err != nil {
				t.Fatal(err)
			}
			path := filepath.Join(t.TempDir(), l.file)
			if err := os.WriteFile(path, []byte(source), 0o600); err != nil {
				t.Fatal(err)
			}
			command := append([]string{"env", "POSTHOUSE_PASSWORD=open sesame"}, l.run(t, path)...)
			program := runProgram(t, command...)
			s := waitAttached(t, a, name)
			if s.Address != address || s.Limits.MaxMessages != 500 || s.Limits.MaxAge() != 36*time.Hour ||
				s.Owner != owner(l.url) || s.Selector != selector {
				t.Errorf("subscription = %+v", s)
			}
			b.Command("pub", address, "an invoice", "--property", "kind=invoice") // does not match the selector
			checkResumes(t, a, b, program, command, name, address, func(body string) string { return body })
		})
	}
}

// checkResumes checks that an attached program acknowledges the messages it prints, and resumes where it left off when
// it is killed and restarted.
func checkResumes(t *testing.T, a, b *cluster.Node, program *program, command []string, name, address string, line func(body string) string) {
	t.Helper()
	publish := func(from, last int) {
		t.Helper()
		for i := from; i <= last; i++ {
			if out, err := b.Command("pub", address, "order "+strconv.Itoa(i), "--property", "kind=order"); err != nil {
				t.Fatalf("publish: %v %s", err, out)
			}
		}
	}
	publish(1, 2)
	program.wantLine(line("order 1"))
	program.wantLine(line("order 2"))
	waitAcked(t, a, name, 2)
	program.kill()
	publish(3, 4)

	program = runProgram(t, command...)
	program.wantLine(line("order 3"))
	program.wantLine(line("order 4"))
	waitAcked(t, a, name, 4)
	program.kill()
	if s := findSubscription(t, a, name); s == nil || s.Dropped != 0 {
		t.Errorf("subscription after the program was killed = %+v", s)
	}
}

// TestPythonReconnects checks that the Python snippet reconnects as soon as the node closes its connection, as a
// stopping node does. The idle timeout is long enough that missed heartbeats cannot be the trigger.
func TestPythonReconnects(t *testing.T) {
	t.Parallel()
	needPython(t)
	n := cluster.Start(t, cluster.Options{Nodes: 1, Env: map[string]string{"POSTHOUSE_AMQP_IDLE_TIMEOUT": "1h"}}).Nodes[0]
	source, err := n.Command("sub", "orders", "--durable", "billing", "--print", "python")
	if err != nil {
		t.Fatal(err)
	}
	path := filepath.Join(t.TempDir(), "subscribe.py")
	if err := os.WriteFile(path, []byte(source), 0o600); err != nil {
		t.Fatal(err)
	}
	program := runProgram(t, python, "-u", path)
	waitAttached(t, n, "billing")
	connection := func() string {
		var all []admin.Link
		out, err := n.Command("link", "ls", "--rate", "0", "--output", "json")
		if err == nil {
			err = json.Unmarshal([]byte(out), &all)
		}
		if err != nil {
			t.Fatal(err)
		}
		if len(all) == 0 {
			return ""
		}
		return all[0].Connection
	}
	before := connection()
	if _, err := n.Command("connection", "close", before); err != nil {
		t.Fatal(err)
	}
	cluster.Eventually(t, timeout, func() bool { now := connection(); return now != "" && now != before },
		func() string { return "program did not reconnect" })
	if _, err := n.Command("pub", "orders", "order 1"); err != nil {
		t.Fatal(err)
	}
	program.wantLine("order 1")
}

func TestPythonExampleSubscribesDurablyAndResumes(t *testing.T) {
	needPython(t)
	runDocumentedSubscriber(t, "python.md", "subscribe.py", func(_ *testing.T, path string) []string { return []string{python, "-u", path} })
}

func TestGoExampleSubscribesDurablyAndResumes(t *testing.T) {
	runDocumentedSubscriber(t, "go-amqp.md", "subscribe/main.go", buildSnippet)
}

// runDocumentedSubscriber runs the subscriber on a client's page with a unique name and address.
func runDocumentedSubscriber(t *testing.T, page, file string, command func(t *testing.T, path string) []string) {
	t.Helper()
	a, b, c := sharedNodes(t)
	source, found := testenv.Programs(t, "deploy/docs/clients/"+page)[file]
	if !found {
		t.Fatalf("%s has no program %s", page, file)
	}
	name, address := unique("billing"), unique("orders")
	source = strings.NewReplacer("127.0.0.1:5672", a.AMQP, "127.0.0.1:5673", b.AMQP, "127.0.0.1:5674", c.AMQP,
		`"orders"`, strconv.Quote(address), `"billing"`, strconv.Quote(name)).Replace(source)
	path := filepath.Join(t.TempDir(), filepath.Base(file))
	if err := os.WriteFile(path, []byte(source), 0o600); err != nil {
		t.Fatal(err)
	}
	run := command(t, path)
	program := runProgram(t, run...)
	if s := waitAttached(t, a, name); s.Address != address {
		t.Errorf("subscription = %+v", s)
	}
	checkResumes(t, a, b, program, run, name, address, func(body string) string { return "received: " + body })
}

func owner(url string) string {
	if strings.Contains(url, "alice") {
		return "alice"
	}
	return "anonymous"
}

// buildSnippet builds a Go program against this module's dependencies and returns its command line.
func buildSnippet(t *testing.T, path string) []string {
	binary := strings.TrimSuffix(path, ".go")
	build := exec.Command("go", "build", "-o", binary, path)
	build.Dir = testenv.Root()
	if out, err := build.CombinedOutput(); err != nil {
		t.Fatalf("build the snippet: %v\n%s", err, out)
	}
	return []string{binary}
}

// findSubscription returns the subscription with the name given to --durable, or nil.
func findSubscription(t *testing.T, n *cluster.Node, name string) *admin.Subscription {
	t.Helper()
	var all []admin.Subscription
	if err := n.Get(admin.PathSubscriptions, &all); err != nil {
		if _, ok := errors.AsType[*admin.Error](err); !ok {
			t.Fatal(err)
		}
		return nil
	}
	for _, s := range all {
		if s.Name == name {
			return &s
		}
	}
	return nil
}

func waitAttached(t *testing.T, n *cluster.Node, name string) admin.Subscription {
	t.Helper()
	var s *admin.Subscription
	cluster.Eventually(t, timeout, func() bool {
		s = findSubscription(t, n, name)
		return s != nil && s.State == "active" && s.AttachedNode != ""
	}, func() string { return "subscription " + name + " has no attached link" })
	return *s
}

func waitAcked(t *testing.T, n *cluster.Node, name string, want uint64) {
	t.Helper()
	var s *admin.Subscription
	cluster.Eventually(t, timeout, func() bool {
		s = findSubscription(t, n, name)
		return s != nil && s.Messages == 0 && s.Acknowledged == want
	}, func() string {
		return strconv.FormatUint(want, 10) + " messages of " + name + " are not acknowledged"
	})
}
