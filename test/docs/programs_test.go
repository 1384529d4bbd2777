//go:build e2e

package docs

// The rules for pages that have programs:
//
//   - A go or python block is a program if the sentence before it ends with its file name: "Save this as `publish/main.go`:".
//     So is a file in deploy/docs/examples that the page links to, with the file name in backquotes as the link's text.
//     A command of the page must run each program in Go or Python.
//   - A block after the comment "<!-- excerpt -->" must be part of one of the page's programs, apart from indentation.
//   - A command gives the Go program first, and the Python program in a comment: "go run ./publish  # or: python3 publish.py".
//     The pages in onlyPython have just "python3 publish.py".
//   - A program's standard output must be exactly what the page shows. A line "..." stands for any number of lines.
//   - After the comment "<!-- terminal: NAME -->", a program keeps running. Later blocks with the same comment continue its
//     output, until the line "^C" interrupts it.
//   - "<!-- terminal: NAME; numbers vary -->" is for a program that prints all the time. The block's lines must appear in what
//     it prints from then on, with any numbers.
//   - The other go blocks of the pages in hasFragments are compiled, each as the body of a function.

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"go/format"
	"maps"
	"os"
	"os/exec"
	"os/signal"
	"path"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"

	"github.com/rogpeppe/go-internal/testscript"

	"github.com/posthouse/posthouse/test/harness/testenv"
)

const (
	module = "github.com/posthouse/posthouse"
	python = "/usr/bin/python3" // Debian's, which has Proton
)

var (
	goCommand     = regexp.MustCompile(`^go run \./(\S+)(.*?)(?: +# or: python3 (\S+)(.*))?$`)
	pythonCommand = regexp.MustCompile(`^python3 (\w+\.py.*)$`)
	onlyPython    = regexp.MustCompile(`^deploy/docs/clients/(python|uamqp)\.md$`)
	hasFragments  = regexp.MustCompile(`^deploy/docs/(clients/go|tutorials/)`)
	number        = regexp.MustCompile(`\d+`)
	indentation   = regexp.MustCompile(`(?m)^[ \t]+`)
)

// language chooses between the Go and the Python version of each program.
type language struct {
	suffix     string // of the example's name
	usesPython func(program string) bool
}

var inGo = language{usesPython: func(string) bool { return false }}

func TestADurableSubscriberHasAtMost25Lines(t *testing.T) {
	source, found := testenv.Programs(t, "deploy/docs/clients/go.md")["billing/main.go"] // addPrograms checks that it is formatted
	if !found {
		t.Fatal("the Go client's page has no subscriber")
	}
	if lines := strings.Count(source, "\n"); lines > 25 {
		t.Errorf("the subscriber has %d lines, want at most 25", lines)
	}
	for _, part := range []string{"Durable:", "Limits:"} {
		if !strings.Contains(source, part) {
			t.Errorf("the subscriber lacks %q", part)
		}
	}
}

func TestExcerptsArePartOfTheirPrograms(t *testing.T) {
	for page, text := range pages(t) {
		var sources string
		for _, source := range testenv.Programs(t, page) {
			sources += "\n" + indentation.ReplaceAllString(source, "")
		}
		for _, m := range codeBlock.FindAllStringSubmatch(text, -1) {
			if commentText(m[1]) == "excerpt" && !strings.Contains(sources, "\n"+indentation.ReplaceAllString(m[3], "")) {
				t.Errorf("%s: none of the page's programs has these lines:\n%s", page, m[3])
			}
		}
	}
}

// A file that no page links to would not be run by any test.
func TestEveryExampleFileBelongsToAPage(t *testing.T) {
	manual := strings.Join(slices.Collect(maps.Values(pages(t))), "")
	for file := range readAll(t, "deploy/docs/examples", func(string) bool { return true }) {
		if !strings.Contains(manual, "`](../"+strings.TrimPrefix(file, "deploy/docs/")+")") {
			t.Errorf("no page links to %s as a program", file)
		}
	}
}

// addPrograms adds the page's programs in the example's language, and its fragments of Go.
func (e *example) addPrograms(page, text string) {
	for file, source := range testenv.Programs(e.t, page) {
		if extension := path.Ext(file); extension != ".go" && extension != ".py" {
			continue // Debian does not package the client libraries of the other languages
		}
		program, isPython := strings.CutSuffix(file, ".py")
		command := "python3 " + file
		if !isPython {
			program = path.Dir(file)
			command = "go run ./" + program
			if formatted, err := format.Source([]byte(source)); err != nil || string(formatted) != source {
				e.t.Errorf("%s: %s is not formatted as by gofmt (error: %v)", page, file, err)
			}
		}
		if !slices.ContainsFunc(e.steps, func(s step) bool { return strings.Contains(s.command, command) }) {
			e.t.Errorf("%s: no command runs %s", page, file)
		}
		switch {
		case isPython != e.language.usesPython(program):
		case isPython:
			e.files += fmt.Sprintf("-- %s --\n%s", file, source)
		default:
			e.goCode[e.binary(program)] = e.withFreeAddresses(source)
		}
	}
	// The fragments are the same in every language, so one example of the page compiles them.
	if !hasFragments.MatchString(page) || e.language.suffix != "" {
		return
	}
	for i, m := range codeBlock.FindAllStringSubmatch(testenv.ProgramBlock.ReplaceAllString(text, ""), -1) {
		if m[2] == "go" && commentText(m[1]) != "excerpt" {
			e.goCode[e.binary(fmt.Sprint("fragment", i))] = wrapFragment(m[3])
		}
	}
}

// binary returns the name of a Go program that is unique among all examples.
func (e *example) binary(program string) string {
	return strings.ReplaceAll(e.name, ".", "-") + "-" + path.Base(program)
}

// wrapFragment returns a package that has the statements in a function, with the names that the pages take for granted.
func wrapFragment(statements string) string {
	var imports string
	for _, p := range []string{
		"crypto/tls", "crypto/x509", "errors", "fmt", "log", "os", "os/signal", "syscall", "time", "github.com/Azure/go-amqp",
	} {
		name := strings.TrimPrefix(path.Base(p), "go-")
		if regexp.MustCompile(`\b` + name + `\.[A-Z]`).MatchString(statements) {
			imports += fmt.Sprintf("import %q\n", p)
		}
	}
	return fmt.Sprintf(`package fragment
import "context"
import "%s/waypoint/client"
%s
var (
	ctx    context.Context
	c      *client.Client
	d      *client.Delivery
	bill   func(order []byte) error
	handle func(*client.Delivery) error
)
func _() error {
%s
return nil
}
`, module, imports, statements)
}

// buildGo compiles the examples' Go code, and puts the programs into bin. Like a reader, it uses a module of its own, in
// which Posthouse is replaced by the checkout. That module starts from Posthouse's requirements, so it needs no network.
func buildGo(t *testing.T, bin string, examples []*example) {
	dir := t.TempDir()
	goMod := strings.Replace(read(t, "go.mod"), "module "+module, "module tutorial", 1)
	goMod += fmt.Sprintf("\nrequire %s v0.0.0\nreplace %[1]s => %q\n", module, testenv.Root())
	must(t, os.WriteFile(filepath.Join(dir, "go.mod"), []byte(goMod), 0o600))
	must(t, os.WriteFile(filepath.Join(dir, "go.sum"), []byte(read(t, "go.sum")), 0o600))
	for _, e := range examples {
		for name, source := range e.goCode {
			must(t, os.Mkdir(filepath.Join(dir, name), 0o700))
			must(t, os.WriteFile(filepath.Join(dir, name, "main.go"), []byte(source), 0o600))
		}
	}
	// Unlike go build -o, go install also compiles the packages that are not programs. Without symbols, linking is faster.
	install := exec.Command("go", "install", "-ldflags=-s -w", "./...")
	install.Dir = dir
	install.Env = append(os.Environ(), "GOBIN="+bin)
	if output, err := install.CombinedOutput(); err != nil {
		t.Fatalf("the Go code of the pages does not compile: %v\n%s", err, output)
	}
}

func (s step) usesProgram() bool {
	return goCommand.MatchString(s.command) || pythonCommand.MatchString(s.command) || strings.HasPrefix(s.comment, "terminal: ")
}

// programScript returns the script commands for a step that starts a program, or continues its output.
func (e *example) programScript(s step) string {
	name, staysOpen := strings.CutPrefix(s.comment, "terminal: ")
	name, numbersVary := strings.CutSuffix(name, "; numbers vary")
	var script string
	add := func(action, args string) { script += fmt.Sprintf("terminal %s %s %s\n", quote(name), action, args) }

	switch m := goCommand.FindStringSubmatch(s.command); {
	case m != nil && e.language.usesPython(m[1]):
		add("start", quote(python+" "+m[3]+m[4]))
	case m != nil:
		add("start", quote(e.binary(m[1])+m[2]))
	case pythonCommand.MatchString(s.command):
		add("start", quote(pythonCommand.ReplaceAllString(s.command, python+" $1")))
	case s.command != "":
		e.t.Errorf("%s: a terminal can only run the page's programs, not %q", e.name, s.command)
	}
	lines := s.output
	isInterrupted := len(lines) > 0 && lines[len(lines)-1] == "^C"
	if isInterrupted {
		lines = lines[:len(lines)-1]
	}
	if numbersVary {
		add("continues", quoteAll(lines))
	} else {
		add("prints", quoteAll(lines))
	}
	switch {
	case isInterrupted:
		add("interrupt", "")
	case !staysOpen:
		add("exits", "")
	}
	return script
}

// terminals has a script's programs, by the name of their terminal.
type terminals map[string]*terminal

type terminalsKey struct{}

// useTerminal is the script command "terminal NAME ACTION ARG...".
func useTerminal(ts *testscript.TestScript, _ bool, args []string) {
	all := ts.Value(terminalsKey{}).(terminals)
	name, action := args[0], args[1]
	args = args[2:]
	if action == "start" {
		all[name] = startTerminal(ts, args[0])
		return
	}
	term := all[name]
	if term == nil {
		fail(ts, fmt.Errorf("no program runs in the terminal %q", name))
	}
	switch action {
	case "prints":
		term.expect(args)
	case "continues":
		term.expectFromNow(args)
	case "interrupt":
		term.interrupt()
	case "exits":
		term.awaitExit()
	}
}

// terminal is a program, and what the page has shown of its output so far.
type terminal struct {
	ts             *testscript.TestScript
	cmd            *exec.Cmd
	stdout, stderr lockedBuffer
	exited         chan struct{}
	shown          string // a regular expression for the start of stdout
}

func startTerminal(ts *testscript.TestScript, command string) *terminal {
	// A test that a shell has started in the background ignores SIGINT. Its children inherit that, unless it has a handler.
	if signal.Ignored(os.Interrupt) {
		signal.Notify(make(chan os.Signal, 1), os.Interrupt)
	}
	term := &terminal{ts: ts, cmd: shell(ts, command), exited: make(chan struct{})}
	term.cmd.Stdout = &term.stdout
	term.cmd.Stderr = &term.stderr
	ts.Check(term.cmd.Start())
	go func() {
		_ = term.cmd.Wait() // awaitExit checks the status
		close(term.exited)
	}()
	ts.Defer(func() {
		_ = term.cmd.Process.Kill() // fails if it has exited
		<-term.exited
	})
	return term
}

// expect waits until the program has printed the lines, directly after those that were shown before.
func (term *terminal) expect(lines []string) {
	for _, line := range lines {
		if line == "..." {
			term.shown += `(.*\n)*`
		} else {
			term.shown += outputPattern(line) + `\n`
		}
	}
	term.awaitOutput(0, `(?m)\A`+term.shown, lines)
}

// expectFromNow waits until the program has printed further lines like the given ones, among any others.
func (term *terminal) expectFromNow(lines []string) {
	pattern := "(?m)"
	for _, line := range lines {
		pattern += number.ReplaceAllLiteralString(outputPattern(line), `\d+`) + `\n(.*\n)*`
	}
	term.shown = `(.*\n)*`
	term.awaitOutput(len(term.stdout.String()), pattern, lines)
}

func (term *terminal) awaitOutput(offset int, pattern string, lines []string) {
	expected := regexp.MustCompile(pattern)
	await(term.ts, func() error {
		hasExited := term.hasExited() // before the output is read, so that it is complete
		if expected.MatchString(term.stdout.String()[offset:]) {
			return nil
		}
		err := term.errorf("has not printed %q", lines)
		if hasExited {
			fail(term.ts, err)
		}
		return err
	})
}

// interrupt presses Ctrl-C. A program prints a message before it settles it, and a reader is slower than that. So this first
// waits until nothing is in flight.
func (term *terminal) interrupt() {
	await(term.ts, func() error {
		output, err := shell(term.ts, "posthouse subscription ls --output json").Output()
		if err != nil {
			return fmt.Errorf("list the subscriptions: %w", err)
		}
		var subscriptions []struct{ InFlight int }
		term.ts.Check(json.Unmarshal(output, &subscriptions))
		for _, s := range subscriptions {
			if s.InFlight > 0 {
				return term.errorf("has not settled its messages")
			}
		}
		return nil
	})
	if err := term.cmd.Process.Signal(os.Interrupt); errors.Is(err, os.ErrProcessDone) {
		fail(term.ts, term.errorf("has exited before Ctrl-C"))
	}
	term.awaitExit()
}

// awaitExit checks that the program ends without an error, and has printed no more than the page shows.
func (term *terminal) awaitExit() {
	await(term.ts, func() error {
		if !term.hasExited() {
			return term.errorf("is still running")
		}
		return nil
	})
	state := term.cmd.ProcessState
	wasInterrupted := state.Sys().(syscall.WaitStatus).Signal() == syscall.SIGINT
	if !state.Success() && !wasInterrupted {
		fail(term.ts, term.errorf("has ended with %v", state))
	}
	if !regexp.MustCompile(`(?m)\A` + term.shown + `\z`).MatchString(term.stdout.String()) {
		fail(term.ts, term.errorf("has printed more than the page shows"))
	}
	// Python reports some exceptions without failing.
	if strings.Contains(term.stderr.String(), "Traceback") {
		fail(term.ts, term.errorf("has printed a traceback"))
	}
}

func (term *terminal) hasExited() bool {
	select {
	case <-term.exited:
		return true
	default:
		return false
	}
}

// errorf describes the program, with its output.
func (term *terminal) errorf(format string, args ...any) error {
	return fmt.Errorf("%q %s\n[stdout]\n%s[stderr]\n%s", term.cmd.Args[2], fmt.Sprintf(format, args...), &term.stdout, &term.stderr)
}

// lockedBuffer can be read while a process writes to it.
type lockedBuffer struct {
	mu     sync.Mutex
	buffer bytes.Buffer
}

func (b *lockedBuffer) Write(p []byte) (int, error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.buffer.Write(p)
}

func (b *lockedBuffer) String() string {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.buffer.String()
}
