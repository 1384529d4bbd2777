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

	"github.com/posthouse/posthouse/test/proc"
	"github.com/posthouse/posthouse/test/testenv"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// program is a snippet that runs.
type program struct {
	t     *testing.T
	cmd   *exec.Cmd
	lines chan string // of stdout
	errs  *strings.Builder
}

func runProgram(t *testing.T, command ...string) *program {
	t.Helper()
	p := &program{t: t, cmd: exec.Command(command[0], command[1:]...), lines: make(chan string, 1<<10), errs: &strings.Builder{}}
	p.cmd.Stderr = p.errs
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

// prints waits until the program prints a line.
func (p *program) prints(want string) {
	p.t.Helper()
	select {
	case got, ok := <-p.lines:
		if !ok {
			p.kill()
			p.t.Fatalf("the program ended: %s", p.errs)
		}
		if got != want {
			p.t.Errorf("the program printed %q, want %q", got, want)
		}
	case <-time.After(patience):
		p.t.Fatalf("the program has not printed %q", want)
	}
}

// kill ends the program as Ctrl-C would, but with no chance to be polite.
func (p *program) kill() {
	if p.cmd.ProcessState != nil {
		return
	}
	p.cmd.Process.Kill()
	for range p.lines {
	}
	p.cmd.Wait()
	if p.errs.Len() > 0 {
		p.t.Errorf("the program wrote to stderr: %s", p.errs)
	}
}

// TestSnippets: what `posthouse sub --print` prints is a program that subscribes durably, with the limits and the selector that were
// asked for, confirms, can be killed, and goes on where it was.
func TestSnippets(t *testing.T) {
	a, b, _ := cluster(t)
	for _, l := range []struct {
		language, file string
		run            func(t *testing.T, path string) []string // the command that runs it
		url            string
	}{
		{"python", "subscribe.py", func(t *testing.T, path string) []string {
			needPython(t)
			return []string{python, "-u", path}
		}, "amqp://" + a.AMQP},
		{"go", "main.go", buildSnippet, "amqp://" + b.AMQP},
		{"go with a password", "main.go", buildSnippet, "amqp://alice:open%20sesame@" + b.AMQP},
		{"python with a password", "subscribe.py", func(t *testing.T, path string) []string {
			needPython(t)
			return []string{python, "-u", path}
		}, "amqp://alice:open%20sesame@" + a.AMQP},
	} {
		t.Run(l.language, func(t *testing.T) {
			name, address := unique("billing"), unique("orders")
			language, _, _ := strings.Cut(l.language, " ")
			const selector = `kind = 'order' AND "not-there" IS NULL`
			source, err := a.Command("sub", address, "--url", l.url, "--durable", name, "--max-messages", "500", "--max-age", "36h", "--selector", selector, "--print", language)
			if err != nil {
				t.Fatal(err)
			}
			path := filepath.Join(t.TempDir(), l.file)
			if err := os.WriteFile(path, []byte(source), 0o600); err != nil {
				t.Fatal(err)
			}
			command := l.run(t, path)
			program := runProgram(t, command...)
			s := attached(t, a, name)
			if s.Address != address || s.Limits.MaxMessages != 500 || !sameDuration(s.Limits.MaxAge, 36*time.Hour) || s.Owner != owner(l.url) || s.Selector != selector {
				t.Errorf("the subscription is %+v", s)
			}
			b.Command("pub", address, "an invoice", "--property", "kind=invoice") // nobody wants it
			goesOn(t, a, b, program, command, name, address, func(body string) string { return body })
		})
	}
}

// goesOn shows that a program that has attached confirms what it prints, can be killed, and started again goes on where it was.
func goesOn(t *testing.T, a, b *proc.Node, program *program, command []string, name, address string, line func(body string) string) {
	t.Helper()
	publish := func(from, through int) {
		t.Helper()
		for i := from; i <= through; i++ {
			if out, err := b.Command("pub", address, "order "+strconv.Itoa(i), "--property", "kind=order"); err != nil {
				t.Fatalf("publish: %v %s", err, out)
			}
		}
	}
	publish(1, 2)
	program.prints(line("order 1"))
	program.prints(line("order 2"))
	confirmedAll(t, a, name, 2)
	program.kill()
	publish(3, 4)

	program = runProgram(t, command...)
	program.prints(line("order 3"))
	program.prints(line("order 4"))
	confirmedAll(t, a, name, 4)
	program.kill()
	if s := find(t, a, name); s == nil || s.Dropped != 0 {
		t.Errorf("after the program was killed: %+v", s)
	}
}

// A subscriber in Python connects again at once when its node has closed its connection, as it does when it stops, and not when its heart-beats fail: there are
// none here while the test waits.
func TestPythonConnectsAgain(t *testing.T) {
	t.Parallel()
	needPython(t)
	n := proc.Start(t, proc.Options{Nodes: 1, Env: map[string]string{"POSTHOUSE_AMQP_IDLE_TIMEOUT": "1h"}}).Nodes[0]
	source, err := n.Command("sub", "orders", "--durable", "billing", "--print", "python")
	if err != nil {
		t.Fatal(err)
	}
	path := filepath.Join(t.TempDir(), "subscribe.py")
	if err := os.WriteFile(path, []byte(source), 0o600); err != nil {
		t.Fatal(err)
	}
	program := runProgram(t, python, "-u", path)
	attached(t, n, "billing")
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
	proc.Eventually(t, patience, func() bool { now := connection(); return now != "" && now != before }, func() string { return "the program does not connect again" })
	if _, err := n.Command("pub", "orders", "order 1"); err != nil {
		t.Fatal(err)
	}
	program.prints("order 1")
}

// The README's examples are programs that do what it says.
func TestReadmePython(t *testing.T) {
	needPython(t)
	readme(t, "python", "readme.py", "", func(source string) string { return source },
		func(_ *testing.T, path string) []string { return []string{python, "-u", path} },
		func(body string) string { return "b'" + body + "'" })
}

// The README leaves out what every Go program has, and prints nothing.
func TestReadmeGo(t *testing.T) {
	readme(t, "go", "main.go", "billing-1/", func(source string) string {
		const confirm = "receiver.AcceptMessage(ctx, m)"
		if !strings.Contains(source, confirm) {
			t.Fatal("the example does not confirm")
		}
		return "package main\n\nimport (\n\"context\"\n\"fmt\"\n\"log\"\n\namqp \"github.com/Azure/go-amqp\"\n)\n\nfunc main() {\nctx := context.Background()\n" +
			strings.Replace(source, confirm, confirm+"; fmt.Println(string(m.GetData()))", 1) + "}\n"
	}, buildSnippet, func(body string) string { return body })
}

// readme runs the README's example in a language, with another name and address. Where the example leaves the name to the link, that of its container
// goes in front.
func readme(t *testing.T, language, file, container string, complete func(source string) string, command func(t *testing.T, path string) []string, line func(body string) string) {
	t.Helper()
	a, b, _ := cluster(t)
	text, err := os.ReadFile(filepath.Join(testenv.Root(), "deploy/docs/clients", language+".md"))
	if err != nil {
		t.Fatal(err)
	}
	_, source, found := strings.Cut(string(text), "```"+language+"\n")
	source, _, ended := strings.Cut(source, "```")
	if !found || !ended {
		t.Fatalf("the README has no example in %s", language)
	}
	name, address := unique("billing"), unique("orders")
	source = strings.NewReplacer("127.0.0.1:5672", a.AMQP, `"orders"`, strconv.Quote(address), `"billing"`, strconv.Quote(name)).Replace(complete(source))
	path := filepath.Join(t.TempDir(), file)
	if err := os.WriteFile(path, []byte(source), 0o600); err != nil {
		t.Fatal(err)
	}
	run := command(t, path)
	name = container + name
	program := runProgram(t, run...)
	if s := attached(t, a, name); s.Address != address {
		t.Errorf("the subscription is %+v", s)
	}
	goesOn(t, a, b, program, run, name, address, line)
}

func owner(url string) string {
	if strings.Contains(url, "alice") {
		return "alice"
	}
	return "anonymous"
}

func sameDuration(text string, want time.Duration) bool {
	d, err := time.ParseDuration(text)
	return err == nil && d == want || text == "1d12h"
}

// buildSnippet builds a Go program with the modules of this one.
func buildSnippet(t *testing.T, path string) []string {
	binary := strings.TrimSuffix(path, ".go")
	build := exec.Command("go", "build", "-o", binary, path)
	build.Dir = testenv.Root()
	if out, err := build.CombinedOutput(); err != nil {
		t.Fatalf("build the snippet: %v\n%s", err, out)
	}
	return []string{binary}
}

// find looks a subscription up by the name that the user gave to --durable.
func find(t *testing.T, n *proc.Node, name string) *admin.Subscription {
	t.Helper()
	var all []admin.Subscription
	if err := n.Get(admin.PathSubscriptions, &all); err != nil {
		var answer *admin.Error
		if !errors.As(err, &answer) {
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

func attached(t *testing.T, n *proc.Node, name string) admin.Subscription {
	t.Helper()
	var s *admin.Subscription
	proc.Eventually(t, patience, func() bool {
		s = find(t, n, name)
		return s != nil && s.State == "active" && s.AttachedNode != ""
	}, func() string { return "the program's link on " + name + " is not there" })
	return *s
}

func confirmedAll(t *testing.T, n *proc.Node, name string, confirmed uint64) {
	t.Helper()
	var s *admin.Subscription
	proc.Eventually(t, patience, func() bool {
		s = find(t, n, name)
		return s != nil && s.Messages == 0 && s.Acknowledged == confirmed
	}, func() string {
		return strconv.FormatUint(confirmed, 10) + " messages of " + name + " are not confirmed"
	})
}
