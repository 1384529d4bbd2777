//go:build external

package interop

import (
	"bytes"
	"encoding/json"
	"fmt"
	"io"
	"os"
	"os/exec"
	"strings"
	"sync"
	"testing"

	"github.com/posthouse/posthouse/test/harness/proton"
)

// python is Debian's interpreter, the only one that sees python3-qpid-proton.
const python = "/usr/bin/python3"

var checkPython = sync.OnceValue(func() error {
	if out, err := exec.Command(python, "-c", "import proton").CombinedOutput(); err != nil {
		return fmt.Errorf("%s cannot import proton (Debian: python3-qpid-proton): %v %s", python, err, lastLine(out))
	}
	return nil
})

func needPython(t *testing.T) {
	t.Helper()
	if err := checkPython(); err != nil {
		t.Skip(err)
	}
}

func startPython(t *testing.T, container string) *peer {
	t.Helper()
	needPython(t)
	return startProcess(t, "python "+container, python, "testdata/peer.py", container)
}

func startC(t *testing.T, container string) *peer {
	t.Helper()
	return startProcess(t, "c "+container, proton.C.Program(t, "testdata/peer.c"), container)
}

func startCPP(t *testing.T, container string) *peer {
	t.Helper()
	return startProcess(t, "cpp "+container, proton.CPP.Program(t, "testdata/peer.cpp"), container)
}

// startProcess starts a peer that reads commands from stdin and writes events to stdout.
func startProcess(t *testing.T, name string, command ...string) *peer {
	t.Helper()
	cmd := exec.Command(command[0], command[1:]...)
	cmd.Env = append(os.Environ(), "PYTHONDONTWRITEBYTECODE=1")
	var stderr bytes.Buffer
	cmd.Stderr = &stderr
	in, err := cmd.StdinPipe()
	if err != nil {
		t.Fatal(err)
	}
	out, err := cmd.StdoutPipe()
	if err != nil {
		t.Fatal(err)
	}
	if err := cmd.Start(); err != nil {
		t.Fatalf("start %s: %v", name, err)
	}
	var problem string
	p := &peer{t: t, name: name, events: make(chan event, 1<<12), exitError: func() string { return problem },
		command: func(line string) error { _, err := io.WriteString(in, line+"\n"); return err }}
	ended := make(chan struct{})
	go func() {
		defer close(ended)
		err := decode(out, p.events)
		if waitErr := cmd.Wait(); err == nil {
			err = waitErr
		}
		if err != nil || stderr.Len() > 0 {
			problem = fmt.Sprintf("%v; stderr: %q", err, stderr.String())
		}
		close(p.events)
	}()
	t.Cleanup(func() {
		cmd.Process.Kill()
		for {
			select {
			case <-p.events: // unblocks decode
			case <-ended:
				if t.Failed() && stderr.Len() > 0 {
					t.Logf("%s's stderr:\n%s", name, stderr.String())
				}
				return
			}
		}
	})
	return p
}

func decode(out io.Reader, events chan<- event) error {
	d := json.NewDecoder(out)
	for {
		var e event
		if err := d.Decode(&e); err == io.EOF {
			return nil
		} else if err != nil {
			rest, _ := io.ReadAll(io.MultiReader(d.Buffered(), out))
			return fmt.Errorf("decode events: %w: %.200q", err, rest)
		}
		events <- e
	}
}

func lastLine(b []byte) string {
	lines := strings.Split(strings.TrimSpace(string(b)), "\n")
	return lines[len(lines)-1]
}
