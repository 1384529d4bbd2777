// Package clitest runs command lines in the test's process, and fakes the admin API and a terminal.
//
// The tests of a command package, such as access or backup, begin with:
//
//	var posthouse = clitest.Of(Commands)
//
//	func TestMain(m *testing.M) { clitest.Main(m) }
package clitest

import (
	"bytes"
	"context"
	"encoding/json"
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/spf13/cobra"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/command"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/output"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/target"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// Main runs a package's tests without the developer's contexts and login. Call it from TestMain.
func Main(m *testing.M) {
	for _, e := range os.Environ() {
		if name, _, _ := strings.Cut(e, "="); strings.HasPrefix(name, "POSTHOUSE_") {
			os.Unsetenv(name)
		}
	}
	os.Setenv("POSTHOUSE_CONTEXTS", filepath.Join(os.DevNull, "contexts.yaml"))
	os.Exit(m.Run())
}

// CLI builds a root command. Each run gets a new root command, because a command keeps the values of its flags.
type CLI func() *cobra.Command

// Of returns a CLI that has the global flags and only the commands of the families.
func Of(families ...command.Family) CLI {
	return func() *cobra.Command { return command.Assemble(&cobra.Command{Use: "posthouse"}, families...) }
}

// Run runs a command line with an empty standard input, and returns its exit code and output.
func (c CLI) Run(args ...string) (code int, stdout, stderr string) {
	return c.RunWithInput(strings.NewReader(""), args...)
}

// RunWithInput is Run with a standard input.
func (c CLI) RunWithInput(stdin io.Reader, args ...string) (code int, stdout, stderr string) {
	var out, errs bytes.Buffer
	root := c()
	root.SetIn(stdin)
	root.SetOut(&out)
	root.SetErr(&errs)
	code = command.Main(context.Background(), root, args, &errs)
	return code, out.String(), errs.String()
}

// Invocation is a test case: arguments, the expected exit code, and strings that the output must contain.
type Invocation struct {
	Args []string
	Code int
	Want []string
}

// Check runs a command line, and checks the exit code and the output. Any extra arguments go before i.Args.
func (i Invocation) Check(t *testing.T, c CLI, first ...string) (stdout string) {
	t.Helper()
	code, out, stderr := c.Run(append(first, i.Args...)...)
	if code != i.Code {
		t.Fatalf("exit %d: %s", code, stderr)
	}
	for _, want := range i.Want {
		if !strings.Contains(out+stderr, want) {
			t.Errorf("output lacks %q:\n%s%s", want, out, stderr)
		}
	}
	return out
}

// Step runs a command line and checks its exit code and output.
func (c CLI) Step(t *testing.T, line string, code int, want ...string) string {
	t.Helper()
	return Invocation{strings.Fields(line), code, want}.Check(t, c)
}

// FakeAPI serves fixed responses, keyed by "METHOD URI". It returns the server's URL, and a pointer to the list of requests
// received.
func FakeAPI(t *testing.T, responses map[string]any) (string, *[]string) {
	t.Helper()
	var requests []string
	var mu sync.Mutex
	s := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		key := r.Method + " " + r.URL.RequestURI()
		mu.Lock()
		requests = append(requests, key)
		mu.Unlock()
		response, ok := responses[key]
		if !ok {
			w.WriteHeader(http.StatusNotFound)
			response = admin.Error{Condition: "amqp:not-found", Message: "no subscription of that name"}
		}
		json.NewEncoder(w).Encode(response)
	}))
	t.Cleanup(s.Close)
	return s.URL, &requests
}

// FakeNode starts a fake admin API, and returns its URL. The readiness check responds with the given HTTP status, and the handler
// gets all other requests.
func FakeNode(t *testing.T, readiness int, serve http.HandlerFunc) string {
	s := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path != admin.PathReady {
			serve(w, r)
			return
		}
		if os.Getenv("POSTHOUSE_TOKEN") != "" && r.Header.Get("Authorization") == "" {
			w.WriteHeader(http.StatusUnauthorized)
			json.NewEncoder(w).Encode(admin.ErrUnauthenticated)
			return
		}
		w.WriteHeader(readiness)
		json.NewEncoder(w).Encode(admin.Error{Condition: admin.ConditionNotReady, Message: "not ready"})
	}))
	t.Cleanup(s.Close)
	return s.URL
}

// RespondWith returns a handler that responds to every request with v as JSON.
func RespondWith(v any) http.HandlerFunc {
	return func(w http.ResponseWriter, _ *http.Request) { json.NewEncoder(w).Encode(v) }
}

// WantOrder fails unless text contains the words in order.
func WantOrder(t *testing.T, text string, words ...string) {
	t.Helper()
	rest := text
	for _, word := range words {
		i := strings.Index(rest, word)
		if i < 0 {
			t.Fatalf("%q is missing or out of order in\n%s", word, text)
		}
		rest = rest[i+len(word):]
	}
}

// WantMode fails unless the file has the given permissions.
func WantMode(t *testing.T, path string, want os.FileMode) {
	t.Helper()
	if info, err := os.Stat(path); err != nil {
		t.Error(err)
	} else if info.Mode().Perm() != want {
		t.Errorf("%s has mode %o, want %o", path, info.Mode().Perm(), want)
	}
}

// InTempDir changes to an empty directory for the rest of the test, and writes files there. The test's contexts file is in that
// directory too.
func InTempDir(t *testing.T, files map[string]string) {
	t.Helper()
	dir := t.TempDir()
	t.Chdir(dir)
	t.Setenv("POSTHOUSE_CONTEXTS", filepath.Join(dir, "contexts.yaml"))
	for name, content := range files {
		if err := os.WriteFile(name, []byte(content), 0o600); err != nil {
			t.Fatal(err)
		}
	}
}

// SavedContext reads a context from the contexts file.
func SavedContext(t *testing.T, name string) target.Settings {
	t.Helper()
	file, err := target.LoadContexts()
	if err != nil {
		t.Fatal(err)
	}
	s, err := file.Get(name)
	if err != nil {
		t.Fatal(err)
	}
	return s
}

// FreezeTime stops the clock from which printed ages are computed, until the test ends. It returns the frozen time.
func FreezeTime(t *testing.T) time.Time {
	now := time.Now()
	output.Now = func() time.Time { return now }
	t.Cleanup(func() { output.Now = time.Now })
	return now
}
