package main

import (
	"bytes"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync"
	"sync/atomic"

	"golang.org/x/sync/errgroup"

	"github.com/posthouse/posthouse/test/harness/testenv"
)

func main() {
	filter := flag.String("run", "", "run only the mutants whose name contains this text")
	list := flag.Bool("list", false, "list the mutants, their tests and their assertions")
	flag.Parse()
	selected := slices.DeleteFunc(mutants, func(m mutant) bool { return !strings.Contains(m.name, *filter) })
	if len(selected) == 0 {
		fmt.Fprintf(os.Stderr, "mutate: -run %q matches no mutant; -list prints their names\n", *filter)
		os.Exit(2)
	}
	if *list {
		for _, m := range selected {
			fmt.Printf("%-32s %-3s  %s %s: %s\n", m.name, m.guarantee, m.pkg, m.test, m.assertion)
		}
		return
	}
	var failed atomic.Int32
	var group errgroup.Group
	var searching sync.Mutex
	group.SetLimit(3) // several tests detect their mutant by waiting for something that never happens
	for _, m := range selected {
		group.Go(func() error {
			if m.test == systemTest {
				// The search uses every core for up to twenty minutes.
				searching.Lock()
				defer searching.Unlock()
			}
			line, err := m.check()
			if err != nil {
				failed.Add(1)
				fmt.Printf("FAIL %-32s %-3s  %v\n", m.name, m.guarantee, err)
			} else {
				fmt.Printf("ok   %-32s %-3s  %s: %.120s\n", m.name, m.guarantee, m.test, line)
			}
			return err
		})
	}
	err := group.Wait()
	fmt.Printf("mutants: %d passed, %d failed\n", len(selected)-int(failed.Load()), failed.Load())
	if err != nil {
		os.Exit(1)
	}
}

// result is the outcome of one run of a mutant's test.
type result struct {
	err    error  // from the go command; nil if it succeeded
	ran    bool   // whether a test passed or failed; false after a build error or a skip
	output string // everything that was printed, for error reports
	failed string // the output of the tests and subtests that did not pass
}

// check runs the test on the unchanged sources and on the mutated ones. It returns the output of the expected assertion.
func (m mutant) check() (string, error) {
	dir, err := os.MkdirTemp("", "posthouse-mutate-")
	if err != nil {
		return "", err
	}
	defer os.RemoveAll(dir)
	overlay, err := m.overlay(dir)
	if err != nil {
		return "", err
	}
	return m.judge(m.control(), m.run(overlay))
}

// controls maps a package and a test to a func() result that runs the test on the unchanged sources.
var controls sync.Map

// control returns the result of the mutant's test on the unchanged sources. Mutants that have the same test share one run.
func (m mutant) control() result {
	run, _ := controls.LoadOrStore(m.pkg+" "+m.test, sync.OnceValue(func() result { return m.run("") }))
	return run.(func() result)()
}

// judge compares the two runs. It returns the matching output on one line, or the reason why the mutant was not detected.
func (m mutant) judge(control, mutated result) (string, error) {
	assertion := regexp.MustCompile(`.*(?:` + m.assertion + `).*`)
	switch {
	case control.err != nil || !control.ran:
		return "", fmt.Errorf("%s does not pass on the unchanged sources:\n%s", m.test, control.output)
	case assertion.MatchString(control.output):
		return "", fmt.Errorf("%s also prints %q when it passes: name an assertion, not a log line", m.test, m.assertion)
	case mutated.err == nil:
		return "", errors.New("the mutant survived: " + m.test + " passed")
	case !assertion.MatchString(mutated.failed):
		return "", fmt.Errorf("%s failed, but not with %q:\n%s", m.test, m.assertion, mutated.output)
	}
	return strings.Join(strings.Fields(assertion.FindString(mutated.failed)), " "), nil
}

// run runs the mutant's test with the given overlay file, or on the unchanged sources if overlay is empty.
func (m mutant) run(overlay string) result {
	cmd := exec.Command("go", "test", "-tags=e2e", "-vet=off", "-json", "-count=1", "-timeout=5m", "-run=^"+m.test+"$", m.pkg)
	if m.test == systemTest {
		seeds := "-seeds=1000" // The test stops at the first seed that fails.
		if overlay == "" {
			seeds = "-seeds=1"
		}
		cmd.Args = append(cmd.Args, "-timeout=20m", seeds)
	}
	cmd.Dir = testenv.Root()
	// GOFLAGS also reaches the server binary that an end-to-end test builds. The default seed and sizes apply even in
	// the soak, so that the result does not depend on chance.
	cmd.Env = append(os.Environ(), "GOFLAGS="+os.Getenv("GOFLAGS")+" -overlay="+overlay, testenv.SeedEnv+"=", testenv.SoakEnv+"=")
	return parse(cmd.CombinedOutput())
}

// parse reads the output of `go test -json`; see `go doc test2json`.
func parse(out []byte, err error) result {
	var all, failed strings.Builder
	r, open := result{err: err}, map[string]string{} // the output of each test that has not passed
	for line := range bytes.Lines(out) {
		var event struct{ Action, Test, Output string }
		if json.Unmarshal(line, &event) != nil {
			event.Output = string(line) // an error from the go command itself
		}
		all.WriteString(event.Output)
		if event.Test == "" {
			continue
		}
		switch event.Action {
		case "output":
			open[event.Test] += event.Output
		case "pass", "skip":
			delete(open, event.Test)
		}
		r.ran = r.ran || event.Action == "pass" || event.Action == "fail"
	}
	for _, output := range open {
		failed.WriteString(output)
	}
	r.output, r.failed = all.String(), failed.String()
	return r
}

// overlay writes the mutated files and an overlay file for go test to dir, and returns the overlay's path.
func (m mutant) overlay(dir string) (string, error) {
	changed := map[string]string{}
	for _, e := range m.edits {
		text, ok := changed[e.file]
		if !ok {
			b, err := os.ReadFile(filepath.Join(testenv.Root(), e.file))
			if err != nil {
				return "", err
			}
			text = string(b)
		}
		if n := strings.Count(text, e.old); n != 1 {
			return "", fmt.Errorf("%s contains %q %d times, want once: update the mutant to match the code", e.file, e.old, n)
		}
		changed[e.file] = strings.Replace(text, e.old, e.new, 1)
	}
	list := struct{ Replace map[string]string }{map[string]string{}}
	for file, text := range changed {
		path := filepath.Join(dir, strings.ReplaceAll(file, "/", "_"))
		if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
			return "", err
		}
		list.Replace[filepath.Join(testenv.Root(), file)] = path
	}
	b, err := json.Marshal(list)
	if err != nil {
		return "", err
	}
	path := filepath.Join(dir, "overlay.json")
	return path, os.WriteFile(path, b, 0o600)
}
