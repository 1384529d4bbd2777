//go:build e2e && external

package stock

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
)

const python = "/usr/bin/python3" // Debian's, which has Proton

// process is a running program. It is killed when its test ends.
type process struct {
	t      *testing.T
	site   *site
	args   []string
	log    *os.File // standard output and error, of all starts
	cmd    *exec.Cmd
	exited chan struct{}
}

func (s *site) start(t *testing.T, args ...string) *process {
	log, err := os.Create(filepath.Join(t.TempDir(), "log"))
	check(t, err)
	p := &process{t: t, site: s, args: args, log: log}
	p.start()
	t.Cleanup(func() {
		p.kill()
		log.Close()
		if output := p.output(); t.Failed() {
			t.Logf("end of the output of %.100s:\n%s", strings.Join(args, " "), output[max(0, len(output)-1500):])
		}
	})
	return p
}

func (p *process) start() {
	s := p.site
	cmd, exited := exec.Command(p.args[0], p.args[1:]...), make(chan struct{})
	cmd.Dir = s.dir
	cmd.Stdout, cmd.Stderr = p.log, p.log
	cmd.Env = append(os.Environ(), "PYTHONUNBUFFERED=1", "NODE_5671="+s.tls)
	for i, n := range s.entries {
		cmd.Env = append(cmd.Env, fmt.Sprintf("NODE_%d=%s", 5672+i, n.AMQP))
	}
	check(p.t, cmd.Start())
	p.cmd, p.exited = cmd, exited
	go func() {
		cmd.Wait()
		close(exited)
	}()
}

func (p *process) kill() {
	p.cmd.Process.Kill()
	<-p.exited
}

// holdUntil suspends the program until the outage starts, so that it still has work to do then.
func (p *process) holdUntil(o *outage) {
	p.t.Helper()
	check(p.t, p.cmd.Process.Signal(syscall.SIGSTOP))
	o.awaitStart()
	check(p.t, p.cmd.Process.Signal(syscall.SIGCONT))
}

func (p *process) hasExited() bool {
	select {
	case <-p.exited:
		return true
	default:
		return false
	}
}

func (p *process) output() string { return read(p.t, p.log.Name()) }

func (p *process) count(text string) int { return strings.Count(p.output(), text) }

// await waits until the program has printed text.
func (p *process) await(text string) {
	p.t.Helper()
	eventually(p.t, fmt.Sprintf("the program has not printed %q", text), func() bool {
		hasExited := p.hasExited() // before the output is read, so that it is complete
		hasPrinted := strings.Contains(p.output(), text)
		if hasExited && !hasPrinted {
			p.t.Fatalf("the program has ended with %v, and has not printed %q", p.cmd.ProcessState, text)
		}
		return hasPrinted
	})
}

// awaitLines waits until the program has printed each of the lines, with the prefix and in any order.
func (p *process) awaitLines(prefix string, lines []string) {
	p.t.Helper()
	var output string
	for _, line := range lines {
		if text := prefix + line + "\n"; !strings.Contains(output, text) {
			p.await(text)
			output = p.output()
		}
	}
}
