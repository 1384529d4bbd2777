// Package proton compiles test clients that use Qpid Proton's C and C++ libraries, with the system's compilers.
//
// The C clients print their results with include/report.h.
package proton

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"testing"

	"github.com/posthouse/posthouse/test/harness/testenv"
)

// Language is a language with a Proton library.
type Language struct {
	name     string // for the compiler's -x flag
	compiler []string
	library  string
	header   string // any header of the library
	packages string // the Debian packages to install

	probe   sync.Once
	missing error
}

// The supported languages. C programs must compile without warnings.
var (
	C = &Language{
		name:     "c",
		compiler: []string{"cc", "-std=c11", "-D_GNU_SOURCE", "-O1", "-Wall", "-Wextra", "-Werror", "-pthread", "-I" + filepath.Join(testenv.Root(), "test/harness/proton/include")},
		library:  "qpid-proton", header: "proton/proactor.h", packages: "gcc, libqpid-proton11-dev",
	}
	CPP = &Language{
		name:     "c++",
		compiler: []string{"g++", "-std=c++17"},
		library:  "qpid-proton-cpp", header: "proton/connection.hpp", packages: "g++, libqpid-proton-cpp12-dev",
	}
)

var (
	mu       sync.Mutex
	dir      string                // holds the programs; "" if there are none
	programs = map[string]string{} // path by source file

	ctx, stop = context.WithCancel(context.Background()) // cancels background compilation
)

// Missing returns an error if the compiler or the library is not installed.
func (l *Language) Missing() error {
	l.probe.Do(func() {
		cmd := l.command("-fsyntax-only", "-x", l.name, "-")
		cmd.Stdin = strings.NewReader("#include <" + l.header + ">\n")
		if out, err := cmd.CombinedOutput(); err != nil {
			lines := strings.Split(strings.TrimSpace(string(out)), "\n")
			l.missing = fmt.Errorf("%s cannot compile with Proton (Debian: %s): %v %s", l.compiler[0], l.packages, err, lines[len(lines)-1])
		}
	})
	return l.missing
}

// Program compiles a source file, once per test process, and returns the program's path. It skips the test if the tools
// are missing.
func (l *Language) Program(t testing.TB, source string) string {
	t.Helper()
	if err := l.Missing(); err != nil {
		t.Skip(err)
	}
	path, err := l.compile(source)
	if err != nil {
		t.Fatal(err)
	}
	return path
}

// Prepare compiles sources in the background, so that later calls to Program are fast.
func (l *Language) Prepare(sources ...string) {
	go func() {
		for _, source := range sources {
			if l.Missing() == nil {
				l.compile(source) // Program retries and reports the error
			}
		}
	}()
}

func (l *Language) compile(source string) (string, error) {
	mu.Lock()
	defer mu.Unlock()
	if path := programs[source]; path != "" {
		return path, nil
	}
	if ctx.Err() != nil {
		return "", ctx.Err()
	}
	if dir == "" {
		var err error
		if dir, err = os.MkdirTemp("", "posthouse-proton-"); err != nil {
			return "", err
		}
	}
	path := filepath.Join(dir, fmt.Sprint(len(programs), "-", filepath.Base(source)))
	if out, err := l.command("-o", path, source, "-l"+l.library).CombinedOutput(); err != nil {
		return "", fmt.Errorf("compile %s: %w\n%s", source, err, out)
	}
	programs[source] = path
	return path, nil
}

func (l *Language) command(args ...string) *exec.Cmd {
	return exec.CommandContext(ctx, l.compiler[0], append(l.compiler[1:len(l.compiler):len(l.compiler)], args...)...)
}

// RemovePrograms removes the compiled programs. Call it from TestMain.
func RemovePrograms() {
	stop()
	mu.Lock()
	defer mu.Unlock()
	if dir != "" {
		os.RemoveAll(dir)
	}
	dir, programs = "", map[string]string{}
}
