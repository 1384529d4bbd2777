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
	"path/filepath"
	"regexp"
	"strings"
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
	codeBlock = regexp.MustCompile("(?ms)^(<!-- not run[^\n]*\n)?```(\\w*)\n(.*?)^```$")
	loopback  = regexp.MustCompile(`127\.0\.0\.1:\d+`)
	fileName  = regexp.MustCompile(`^# (\S+\.yaml)\n`)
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
//     appear in that command's output, where "..." matches anything.
//   - A command that ends with "&" starts a node. A page that has none gets a node with default settings.
//   - An sh block is not run, and must follow a comment "<!-- not run: reason -->".
func TestExamplesRunAndPrintWhatThePagesShow(t *testing.T) {
	bin, scripts := t.TempDir(), t.TempDir()
	if err := os.Symlink(cluster.Binary(t), filepath.Join(bin, "posthouse")); err != nil {
		t.Fatal(err)
	}
	for path, text := range pages(t) {
		if script := toScript(t, path, text); script != "" && path != deployGuide { // see TestDeployGuideWorksOnThreeRealNodes
			name := strings.ReplaceAll(strings.TrimPrefix(path, "deploy/docs/"), "/", "-") + ".txt"
			if err := os.WriteFile(filepath.Join(scripts, name), []byte(script), 0o600); err != nil {
				t.Fatal(err)
			}
		}
	}
	testscript.Run(t, testscript.Params{
		Dir:  scripts,
		Cmds: map[string]func(*testscript.TestScript, bool, []string){"ready": awaitReady},
		Setup: func(env *testscript.Env) error {
			env.Setenv("PATH", bin+string(filepath.ListSeparator)+env.Getenv("PATH"))
			env.Setenv("POSTHOUSE_CONTEXTS", filepath.Join(env.WorkDir, "contexts.yaml"))
			return os.Symlink(filepath.Join(testenv.Root(), "deploy"), filepath.Join(env.WorkDir, "deploy"))
		},
	})
}

// toScript converts a page's examples to a testscript, or returns "" if it has no commands. It replaces every loopback
// address with a free one, so that pages can run in parallel.
func toScript(t *testing.T, path, text string) string {
	var lines []string
	var files string
	for _, m := range codeBlock.FindAllStringSubmatch(text, -1) {
		notRun, language, body := m[1] != "", m[2], m[3]
		switch name := fileName.FindStringSubmatch(body); {
		case language == "console":
			lines = append(lines, strings.Split(strings.TrimSpace(body), "\n")...)
		case language == "yaml" && name != nil:
			files += fmt.Sprintf("-- %s --\n%s", name[1], body)
		case language == "sh" && !notRun:
			t.Errorf("%s: make this a console block, or say why it is not run:\n%s", path, body)
		}
	}
	if len(lines) == 0 {
		return ""
	}
	if !strings.Contains(strings.Join(lines, "\n")+"\n", " &\n") {
		lines = append([]string{"$ posthouse serve &"}, lines...)
	}

	var b strings.Builder
	fmt.Fprintf(&b, "env POSTHOUSE_API=http://%s POSTHOUSE_URL=amqp://%s\n", defaultAdmin, defaultAMQP)
	var starting []string
	for _, line := range lines {
		command, isCommand := strings.CutPrefix(line, "$ ")
		switch node, isNode := strings.CutSuffix(command, " &"); {
		case !isCommand:
			fmt.Fprintf(&b, "stdout %s\n", quote(outputPattern(line)))
		case isNode:
			node, admin := withListeners(node, files)
			fmt.Fprintf(&b, "exec sh -c %s &\n", quote("exec "+node))
			starting = append(starting, admin)
		default:
			if len(starting) > 0 {
				fmt.Fprintf(&b, "ready %s\n", strings.Join(starting, " "))
				starting = nil
			}
			fmt.Fprintf(&b, "exec sh -c %s\n", quote(command+" 2>&1"))
		}
	}
	free := map[string]string{}
	return loopback.ReplaceAllStringFunc(b.String()+files, func(address string) string {
		if free[address] == "" {
			free[address] = cluster.Address(t)
		}
		return free[address]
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

// outputPattern returns the regular expression for a line of expected output.
func outputPattern(line string) string {
	return "^" + strings.ReplaceAll(regexp.QuoteMeta(line), `\.\.\.`, ".*") + "$"
}

func quote(s string) string { return "'" + strings.ReplaceAll(s, "'", "''") + "'" }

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
