//go:build e2e

// Package docs checks the documentation: it runs the shell examples, follows the links, and compares the reference
// with the code.
package docs

import (
	"cmp"
	"fmt"
	"io/fs"
	"net/http"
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

	"github.com/rogpeppe/go-internal/testscript"

	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/test/harness/testenv"
)

const (
	defaultAMQP  = "127.0.0.1:5672"
	defaultAdmin = "127.0.0.1:8672"
)

var (
	codeBlock = regexp.MustCompile("(?ms)^(<!-- [^\n]*\n)?```(\\w*)\n(.*?)^```$")
	loopback  = regexp.MustCompile(`127\.0\.0\.1:\d+`)
	fileName  = regexp.MustCompile(`^# (\S+\.yaml)\n`)

	killCommand = regexp.MustCompile(`^kill -(KILL|STOP|CONT) %(\d)$`)
)

func TestMain(m *testing.M) {
	cluster.SetParallelism(4)
	code := m.Run()
	cluster.RemoveBinaries()
	os.Exit(code)
}

// TestExamplesRunAndPrintWhatThePagesShow runs the examples of each page in order, in a new directory:
//
//   - A yaml block that starts with a comment such as "# policy.yaml" is written to that file.
//   - In a console block, a line that starts with "$ " is a command for sh, and must succeed. Every other line must
//     appear in that command's output. patterns_test.go describes output that varies, and commands that must fail.
//   - A command that ends with "&" starts a node. A page that has none gets a node with default settings.
//   - "kill -SIGNAL %N" signals the Nth node that the page has started.
//   - After the comment "<!-- eventually -->", a command is repeated until its output has the lines.
//   - An sh block is not run, and must follow a comment "<!-- not run: reason -->".
//
// A page can also have programs, which programs_test.go describes. This test runs those in Go.
func TestExamplesRunAndPrintWhatThePagesShow(t *testing.T) {
	var examples []*example
	for path, text := range pages(t) {
		// See TestDeployGuideWorksOnThreeRealNodes and TestExamplesRunInPython.
		hasOwnTest := path == deployGuide || onlyPython.MatchString(path)
		if !hasOwnTest {
			examples = append(examples, newExample(t, path, text, inGo))
		}
	}
	runExamples(t, examples)
}

// runExamples builds the examples' Go code, and then runs the examples in parallel.
func runExamples(t *testing.T, examples []*example) {
	bin, scripts := t.TempDir(), t.TempDir()
	must(t, os.Symlink(cluster.Binary(t), filepath.Join(bin, "posthouse")))
	buildGo(t, bin, examples)
	for _, e := range examples {
		if script := e.script(); script != "" {
			must(t, os.WriteFile(filepath.Join(scripts, e.name+".txt"), []byte(script), 0o600))
		}
	}
	testscript.Run(t, testscript.Params{
		Dir: scripts,
		Cmds: map[string]func(*testscript.TestScript, bool, []string){
			"ready": awaitReady, "signal": signalNode, "eventually": repeatUntilPrinted, "terminal": useTerminal,
		},
		Setup: func(env *testscript.Env) error {
			env.Setenv("PATH", bin+string(filepath.ListSeparator)+env.Getenv("PATH"))
			env.Setenv("POSTHOUSE_CONTEXTS", filepath.Join(env.WorkDir, "contexts.yaml"))
			env.Setenv("POSTHOUSE_MEMORY", "1GiB") // the default depends on the machine, and examples print bounds
			env.Values[terminalsKey{}] = terminals{}
			return os.Symlink(filepath.Join(testenv.Root(), "deploy"), filepath.Join(env.WorkDir, "deploy"))
		},
	})
}

// example is one run of a page's commands.
type example struct {
	t        *testing.T
	name     string
	language language
	free     map[string]string // the replacement of each loopback address
	steps    []step
	files    string            // in the txtar format
	goCode   map[string]string // by the directory of its package
}

// step is a command and the output that the page shows for it.
type step struct {
	comment string // of the block, without its delimiters
	command string // empty if the block continues the output of a terminal
	output  []string
}

// newExample reads a page. l chooses among its programs.
func newExample(t *testing.T, path, text string, l language) *example {
	name := strings.ReplaceAll(strings.TrimPrefix(path, "deploy/docs/"), "/", "-") + l.suffix
	if path == "deploy/docs/README.md" {
		name = "home" + l.suffix // otherwise its script would replace that of the project's README
	}
	e := &example{t: t, name: name, language: l, free: map[string]string{}, goCode: map[string]string{}}
	for _, m := range codeBlock.FindAllStringSubmatch(text, -1) {
		comment := commentText(m[1])
		language, body := m[2], m[3]
		switch name := fileName.FindStringSubmatch(body); {
		case language == "console":
			lines, instructions, err := applyComment(comment, body)
			if err != nil {
				t.Errorf("%s: %v", path, err)
			}
			e.steps = append(e.steps, parseSteps(instructions, lines)...)
		case language == "yaml" && name != nil:
			e.files += fmt.Sprintf("-- %s --\n%s", name[1], body)
		case language == "sh" && !strings.HasPrefix(comment, "not run"):
			t.Errorf("%s: make this a console block, or say why it is not run:\n%s", path, body)
		}
	}
	e.addPrograms(path, text)
	return e
}

// commentText returns an HTML comment of one line without its delimiters.
func commentText(line string) string {
	return strings.TrimSuffix(strings.TrimPrefix(line, "<!-- "), " -->\n")
}

// parseSteps splits a console block at its commands.
func parseSteps(comment string, block []string) []step {
	var steps []step
	for _, line := range block {
		if command, ok := strings.CutPrefix(line, "$ "); ok {
			steps = append(steps, step{comment: comment, command: command})
			continue
		}
		if len(steps) == 0 {
			steps = append(steps, step{comment: comment})
		}
		last := &steps[len(steps)-1]
		last.output = append(last.output, line)
	}
	return steps
}

func (s step) startsNode() bool { return strings.HasSuffix(s.command, " &") }

// script returns the example as a testscript, or "" if it has no commands.
func (e *example) script() string {
	steps := e.steps
	if len(steps) == 0 {
		return ""
	}
	if !slices.ContainsFunc(steps, step.startsNode) {
		steps = append([]step{{command: "posthouse serve &"}}, steps...)
	}

	var b strings.Builder
	fmt.Fprintf(&b, "env POSTHOUSE_API=http://%s POSTHOUSE_URL=amqp://%s\n", defaultAdmin, defaultAMQP)
	var starting []string
	for _, s := range steps {
		if s.startsNode() {
			node, admin := withListeners(strings.TrimSuffix(s.command, " &"), e.files)
			fmt.Fprintf(&b, "exec sh -c %s &\n", quote("exec "+node))
			starting = append(starting, admin)
			continue
		}
		if len(starting) > 0 {
			fmt.Fprintf(&b, "ready %s\n", strings.Join(starting, " "))
			starting = nil
		}
		switch kill := killCommand.FindStringSubmatch(s.command); {
		case kill != nil:
			fmt.Fprintf(&b, "signal %s %s\n", kill[1], kill[2])
		case s.usesProgram():
			b.WriteString(e.programScript(s))
		case s.comment == "eventually":
			fmt.Fprintf(&b, "eventually %s %s\n", quote(s.command), quoteAll(s.output))
		default:
			fmt.Fprintf(&b, "exec sh -c %s\n", quote(s.command+" 2>&1"))
			for _, line := range s.output {
				fmt.Fprintf(&b, "stdout %s\n", quote(outputPattern(line)))
			}
		}
	}
	return e.withFreeAddresses(b.String() + e.files)
}

// withFreeAddresses replaces the loopback addresses in text, in the same way throughout the example, so that examples can
// run in parallel.
func (e *example) withFreeAddresses(text string) string {
	return loopback.ReplaceAllStringFunc(text, func(address string) string {
		if e.free[address] == "" {
			e.free[address] = testenv.FreeAddress(e.t)
		}
		return e.free[address]
	})
}

// withListeners returns a serve command and the address of its health checks. If the command and its configuration file
// leave the listeners at their defaults, it adds them as flags, so that they are replaced too.
func withListeners(command, files string) (_, health string) {
	settings := command
	if m := regexp.MustCompile(`--config (\S+)`).FindStringSubmatch(command); m != nil {
		_, file, _ := strings.Cut(files, "-- "+m[1]+" --\n")
		file, _, _ = strings.Cut(file, "\n-- ")
		settings += "\n" + file
	}
	listener := func(section string) string {
		listen := regexp.MustCompile(`(?:--` + section + `\.listen |` + section + `: \{listen: ")([\d.:]+)`)
		if m := listen.FindStringSubmatch(settings); m != nil {
			return m[1]
		}
		return ""
	}
	if listener("admin") == "" {
		command += " --amqp.listen " + defaultAMQP + " --admin.listen " + defaultAdmin
	}
	return command, cmp.Or(listener("metrics"), listener("admin"), defaultAdmin)
}

func quote(s string) string { return "'" + strings.ReplaceAll(s, "'", "''") + "'" }

func quoteAll(lines []string) string {
	var quoted []string
	for _, line := range lines {
		quoted = append(quoted, quote(line))
	}
	return strings.Join(quoted, " ")
}

// signalNode is the script command "signal NAME N". It counts the nodes from 1, as a shell counts its jobs.
func signalNode(ts *testscript.TestScript, _ bool, args []string) {
	signals := map[string]syscall.Signal{"KILL": syscall.SIGKILL, "STOP": syscall.SIGSTOP, "CONT": syscall.SIGCONT}
	n, err := strconv.Atoi(args[1])
	ts.Check(err)
	ts.Check(ts.BackgroundCmds()[n-1].Process.Signal(signals[args[0]]))
}

// repeatUntilPrinted is the script command "eventually COMMAND LINE...".
func repeatUntilPrinted(ts *testscript.TestScript, _ bool, args []string) {
	await(ts, func() error {
		output, err := shell(ts, args[0]).CombinedOutput()
		if err != nil {
			return fmt.Errorf("%w:\n%s", err, output)
		}
		for _, line := range args[1:] {
			if !regexp.MustCompile("(?m)" + outputPattern(line)).Match(output) {
				return fmt.Errorf("%q is missing in\n%s", line, output)
			}
		}
		return nil
	})
}

// shell returns a command that runs in the script's directory, and uses the script's nodes.
func shell(ts *testscript.TestScript, command string) *exec.Cmd {
	cmd := exec.Command("sh", "-c", "exec "+command)
	cmd.Dir = ts.MkAbs(".")
	cmd.Env = []string{"PYTHONUNBUFFERED=1"} // as at a terminal
	for _, name := range []string{"PATH", "POSTHOUSE_API", "POSTHOUSE_URL", "POSTHOUSE_CONTEXTS", "POSTHOUSE_MEMORY"} {
		cmd.Env = append(cmd.Env, name+"="+ts.Getenv(name))
	}
	return cmd
}

// await fails the script unless check returns nil within a minute.
func await(ts *testscript.TestScript, check func() error) {
	deadline := time.Now().Add(time.Minute)
	for err := check(); err != nil; err = check() {
		if time.Now().After(deadline) {
			fail(ts, err)
		}
		time.Sleep(20 * time.Millisecond)
	}
}

// fail ends the script. testscript then waits for the nodes to exit, which a frozen one would never do.
func fail(ts *testscript.TestScript, err error) {
	for _, node := range ts.BackgroundCmds() {
		_ = node.Process.Signal(syscall.SIGCONT) // fails if the page has killed it
	}
	ts.Fatalf("%v", err)
}

// awaitReady is the script command that waits for the nodes with the given admin addresses.
func awaitReady(ts *testscript.TestScript, _ bool, addresses []string) {
	client, deadline := http.Client{Timeout: 5 * time.Second}, time.Now().Add(time.Minute)
	for len(addresses) > 0 {
		response, err := client.Get("http://" + addresses[0] + "/readyz")
		if err == nil {
			response.Body.Close()
			if response.StatusCode == http.StatusOK {
				addresses = addresses[1:]
				continue
			}
		}
		if time.Now().After(deadline) {
			ts.Fatalf("the node at %s is not ready: %v", addresses[0], err)
		}
		time.Sleep(20 * time.Millisecond)
	}
}

// pages returns the README and the user documentation, by path.
func pages(t *testing.T) map[string]string {
	all := markdown(t, "deploy/docs")
	all["README.md"] = read(t, "README.md")
	return all
}

// markdown returns the Markdown files under a directory, by path.
func markdown(t *testing.T, dir string) map[string]string {
	return readAll(t, dir, func(path string) bool { return strings.HasSuffix(path, ".md") })
}

func readAll(t *testing.T, dir string, match func(path string) bool) map[string]string {
	t.Helper()
	all := map[string]string{}
	err := fs.WalkDir(os.DirFS(testenv.Root()), dir, func(path string, d fs.DirEntry, err error) error {
		switch {
		case err != nil:
		case d.IsDir() && path != "." && strings.HasPrefix(d.Name(), "."):
			return fs.SkipDir
		case path == "deploy/packages/generated":
			// Building a release leaves copies of the sources here.
			return fs.SkipDir
		case !d.IsDir() && match(path):
			all[path] = read(t, path)
		}
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	return all
}

func read(t *testing.T, path string) string {
	t.Helper()
	b, err := os.ReadFile(filepath.Join(testenv.Root(), path))
	if err != nil {
		t.Fatal(err)
	}
	return string(b)
}
