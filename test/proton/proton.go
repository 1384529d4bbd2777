// Package proton compiles clients that use Qpid Proton's libraries for C and for C++, with the system's compilers, for tests to run.
//
// include/tell.h is for those in C: it writes what they have to tell.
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

	"github.com/posthouse/posthouse/test/testenv"
)

// Language is a language that Proton has a library for.
type Language struct {
	name     string // the compiler's
	compiler []string
	library  string
	header   string // one of the library
	packages string // Debian's

	look    sync.Once
	missing error
}

// C and CPP are the languages. C's programs have to be free of warnings.
var (
	C = &Language{
		name:     "c",
		compiler: []string{"cc", "-std=c11", "-D_GNU_SOURCE", "-O1", "-Wall", "-Wextra", "-Werror", "-pthread", "-I" + filepath.Join(testenv.Root(), "test/proton/include")},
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
	dir      string                // where the programs are; "" if there are none
	programs = map[string]string{} // source -> program

	ctx, stop = context.WithCancel(context.Background()) // ends what is still being compiled when nobody needs it any more
)

// Missing says why nothing can be compiled in the language here; nil if it can.
func (l *Language) Missing() error {
	l.look.Do(func() {
		cmd := l.command("-fsyntax-only", "-x", l.name, "-")
		cmd.Stdin = strings.NewReader("#include <" + l.header + ">\n")
		if out, err := cmd.CombinedOutput(); err != nil {
			lines := strings.Split(strings.TrimSpace(string(out)), "\n")
			l.missing = fmt.Errorf("%s can't compile with Proton (Debian: %s): %v %s", l.compiler[0], l.packages, err, lines[len(lines)-1])
		}
	})
	return l.missing
}

// Program compiles a source file, once a test process, and returns the program's path. Where that can't be done it skips the test.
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

// Prepare begins to compile what Program will be asked for, in the background, while the cluster starts.
func (l *Language) Prepare(sources ...string) {
	go func() {
		for _, source := range sources {
			if l.Missing() == nil {
				l.compile(source) // Program tries again what fails, and says why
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

// RemovePrograms removes what was compiled. A package that uses Program calls it from TestMain.
func RemovePrograms() {
	stop()
	mu.Lock()
	defer mu.Unlock()
	if dir != "" {
		os.RemoveAll(dir)
	}
	dir, programs = "", map[string]string{}
}
