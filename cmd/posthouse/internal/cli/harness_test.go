package cli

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

	"github.com/posthouse/posthouse/waypoint/admin"
)

// TestMain hides the developer's contexts and login.
func TestMain(m *testing.M) {
	for _, e := range os.Environ() {
		if name, _, _ := strings.Cut(e, "="); strings.HasPrefix(name, "POSTHOUSE_") {
			os.Unsetenv(name)
		}
	}
	os.Setenv("POSTHOUSE_CONTEXTS", filepath.Join(os.DevNull, "contexts.yaml"))
	os.Exit(m.Run())
}

func run(args ...string) (code int, stdout, stderr string) {
	return runWithInput(strings.NewReader(""), args...)
}

func runWithInput(stdin io.Reader, args ...string) (code int, stdout, stderr string) {
	var out, errs bytes.Buffer
	root := New(&cobra.Command{Use: "serve", RunE: func(*cobra.Command, []string) error { return nil }},
		&cobra.Command{Use: "demo", Run: func(*cobra.Command, []string) {}})
	root.SetIn(stdin)
	root.SetOut(&out)
	root.SetErr(&errs)
	code = Main(context.Background(), root, args, &errs)
	return code, out.String(), errs.String()
}

// invocation is a test case: arguments, the expected exit code, and strings that the output must contain.
type invocation struct {
	args []string
	code int
	want []string
}

func (i invocation) check(t *testing.T, first ...string) (stdout string) {
	t.Helper()
	code, out, stderr := run(append(first, i.args...)...)
	if code != i.code {
		t.Fatalf("exit %d: %s", code, stderr)
	}
	for _, want := range i.want {
		if !strings.Contains(out+stderr, want) {
			t.Errorf("output lacks %q:\n%s%s", want, out, stderr)
		}
	}
	return out
}

// step runs a command line and checks its exit code and output.
func step(t *testing.T, line string, code int, want ...string) string {
	t.Helper()
	return invocation{strings.Fields(line), code, want}.check(t)
}

// fakeAPI serves fixed responses, keyed by "METHOD URI". It returns its URL and the requests that it has received.
func fakeAPI(t *testing.T, responses map[string]any) (string, *[]string) {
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

// fakeNode serves an admin API whose readiness check has the given status.
func fakeNode(t *testing.T, readiness int, serve http.HandlerFunc) string {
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

func respondWith(v any) http.HandlerFunc {
	return func(w http.ResponseWriter, _ *http.Request) { json.NewEncoder(w).Encode(v) }
}

// wantOrder fails unless text contains the words in order.
func wantOrder(t *testing.T, text string, words ...string) {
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

func wantMode(t *testing.T, path string, want os.FileMode) {
	t.Helper()
	if info, err := os.Stat(path); err != nil {
		t.Error(err)
	} else if info.Mode().Perm() != want {
		t.Errorf("%s has mode %o, want %o", path, info.Mode().Perm(), want)
	}
}

// inTempDir runs the test in an empty directory that also holds its contexts file, and writes files there.
func inTempDir(t *testing.T, files map[string]string) {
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

func savedContext(t *testing.T, name string) settings {
	t.Helper()
	file, err := loadContexts()
	if err != nil {
		t.Fatal(err)
	}
	s, err := file.get(name)
	if err != nil {
		t.Fatal(err)
	}
	return s
}

// freezeTime stops the clock that printed ages are computed from until the test ends, and returns its reading.
func freezeTime(t *testing.T) time.Time {
	now := time.Now()
	timeNow = func() time.Time { return now }
	t.Cleanup(func() { timeNow = time.Now })
	return now
}
