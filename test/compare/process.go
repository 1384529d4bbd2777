package main

import (
	"errors"
	"fmt"
	"io/fs"
	"math/rand/v2"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"syscall"
	"time"

	"golang.org/x/sys/unix"
)

// process is a server process.
type process struct {
	args   []string
	env    []string // added to this program's environment
	log    string   // the file that receives its output
	cmd    *exec.Cmd
	exited chan struct{}
}

var (
	starting sync.Mutex // held while a process starts
	running  sync.Map   // every *process that has started and not exited
)

// start starts or restarts the process. Only the main goroutine may call it, because the kernel kills the process when
// the thread that started it exits.
func (p *process) start() error {
	starting.Lock()
	defer starting.Unlock()
	log, err := os.OpenFile(p.log, os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o600)
	if err != nil {
		return err
	}
	defer log.Close()
	cmd := exec.Command(p.args[0], p.args[1:]...)
	cmd.Dir, cmd.Env = filepath.Dir(p.log), append(os.Environ(), p.env...)
	cmd.Stdout, cmd.Stderr = log, log
	cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL, Setpgid: true}
	if err := cmd.Start(); err != nil {
		return err
	}
	exited := make(chan struct{})
	p.cmd, p.exited = cmd, exited
	running.Store(p, nil)
	go func() {
		cmd.Wait()
		running.Delete(p)
		close(exited)
	}()
	return nil
}

// stopAll sends a signal to the processes and waits until they have exited.
func stopAll(signal os.Signal, all ...*process) {
	for _, p := range all {
		p.cmd.Process.Signal(signal)
	}
	for _, p := range all {
		<-p.exited
	}
}

// servers is the part that all clusters share: the processes, their directory and the clients' connections.
type servers struct {
	dir     string
	nodes   []*process
	closers []func() // close the clients' connections

	wrapper     []string     // precedes each node's command
	credentials *credentials // nil without TLS and a login
}

// newServers prepares a cluster in a new directory inside parent.
func newServers(parent string, setup setup) (s servers, err error) {
	if s.dir, err = os.MkdirTemp(parent, "cluster"); err != nil {
		return s, err
	}
	if setup.slowDisk {
		s.wrapper = slowDiskCommand
	}
	if setup.secure {
		// The files are outside s.dir, which posthouse.start empties when it starts again.
		s.credentials, err = newCredentials(s.dir + "-credentials")
	}
	return s, err
}

func (s *servers) base() *servers { return s }

// add starts a node.
func (s *servers) add(env []string, args ...string) error {
	args = slices.Concat(s.wrapper, args)
	p := &process{args: args, env: env, log: filepath.Join(s.dir, fmt.Sprintf("node%d.log", len(s.nodes)))}
	if err := p.start(); err != nil {
		return err
	}
	s.nodes = append(s.nodes, p)
	return nil
}

// disconnect closes all client connections.
func (s *servers) disconnect() {
	var wg sync.WaitGroup
	for _, f := range s.closers {
		wg.Go(f)
	}
	wg.Wait()
	s.closers = nil
}

// stop kills the nodes and removes their data.
func (s *servers) stop() {
	stopAll(syscall.SIGKILL, s.nodes...)
	s.disconnect()
	os.RemoveAll(s.dir)
	unix.Sync() // so that the next measurement does not pay for the removal
}

// await polls check until it returns nil. It gives up when a node exits, or after the timeout.
func (s *servers) await(timeout time.Duration, check func() error) error {
	for deadline := time.Now().Add(timeout); ; time.Sleep(20 * time.Millisecond) {
		err := check()
		if err == nil {
			return nil
		}
		for i, p := range s.nodes {
			if _, ok := running.Load(p); !ok {
				return fmt.Errorf("node %d exited: %v", i, p.cmd.ProcessState)
			}
		}
		if time.Now().After(deadline) {
			return fmt.Errorf("after %v: %w", timeout, err)
		}
	}
}

// logs returns the last lines of each node's output.
func (s *servers) logs() (text string) {
	for i, p := range s.nodes {
		b, _ := os.ReadFile(p.log)
		lines := strings.Split(strings.TrimSpace(string(b)), "\n")
		text += fmt.Sprintf("\nend of node %d's log:\n\t%s", i, strings.Join(lines[max(0, len(lines)-8):], "\n\t"))
	}
	return text
}

// usage is what the nodes have used since they started, in total.
type usage struct {
	cpu           time.Duration
	read, written int64 // bytes that reached the block layer
}

func (s *servers) usage() (u usage, err error) {
	for _, p := range s.nodes {
		pid := p.cmd.Process.Pid
		text, err := os.ReadFile(fmt.Sprintf("/proc/%d/io", pid))
		if err != nil {
			return u, err
		}
		u.cpu += cpuTime(pid)
		u.read += procField(text, "read_bytes")
		u.written += procField(text, "write_bytes") - procField(text, "cancelled_write_bytes")
	}
	return u, nil
}

// rss returns the resident memory of the largest node, in bytes.
func (s *servers) rss() (largest int64) {
	for _, p := range s.nodes {
		text, _ := os.ReadFile(fmt.Sprintf("/proc/%d/status", p.cmd.Process.Pid))
		largest = max(largest, procField(text, "VmRSS")<<10)
	}
	return largest
}

// procField returns the number after "name:" in a file of /proc.
func procField(text []byte, name string) (n int64) {
	_, rest, _ := strings.Cut(string(text), "\n"+name+":")
	fmt.Sscan(rest, &n)
	return n
}

// cpuTime returns a process's CPU time. It reads the clock that clock_getcpuclockid(3) returns, because the 10 ms
// ticks in /proc are too coarse for idle nodes.
func cpuTime(pid int) time.Duration {
	var ts unix.Timespec
	unix.ClockGettime(int32(^pid<<3|2), &ts)
	return time.Duration(ts.Nano())
}

// settle waits up to 20 seconds for the nodes to finish background work, such as compactions.
func (s *servers) settle() (usage, error) {
	const interval = 200 * time.Millisecond
	last, err := s.usage()
	for deadline := time.Now().Add(20 * time.Second); err == nil && time.Now().Before(deadline); {
		time.Sleep(interval)
		before := last
		if last, err = s.usage(); last.cpu-before.cpu < interval/4 && last.written-before.written < 1<<20 {
			break
		}
	}
	return last, err
}

// evict removes the nodes' files from the page cache.
func (s *servers) evict() error {
	unix.Sync() // dirty pages cannot be evicted
	return filepath.WalkDir(s.dir, func(path string, d fs.DirEntry, err error) error {
		var f *os.File
		if err == nil && d.Type().IsRegular() {
			if f, err = os.Open(path); err == nil {
				defer f.Close()
				err = unix.Fadvise(int(f.Fd()), 0, 0, unix.FADV_DONTNEED)
			}
		}
		if errors.Is(err, fs.ErrNotExist) { // the node has deleted it meanwhile
			return nil
		}
		return err
	})
}

// nextPort is below the kernel's ephemeral range, so that no outgoing connection takes a port before its node does.
var nextPort = 12_000 + rand.IntN(10_000)

// freePorts returns a free loopback port for each of three nodes.
func freePorts() (ports [3]int) {
	for i := 0; i < len(ports); nextPort++ {
		if l, err := net.Listen("tcp", loopback(nextPort)); err == nil {
			l.Close()
			ports[i] = nextPort
			i++
		}
	}
	return ports
}

func loopback(port int) string { return fmt.Sprintf("127.0.0.1:%d", port) }
