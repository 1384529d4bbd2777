package cluster

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/posthouse/posthouse/waypoint/admin"
)

// Node is a posthouse node: its configuration and data directory, and its current process.
type Node struct {
	Name    string
	Zone    string // from Options.Zones
	Dir     string // data directory
	AMQP    string // client address
	AMQPS   string // client TLS address, with Options.AMQPS
	WS      string // WebSocket address, with Options.WebSocket
	Admin   string // admin API address
	Metrics string // metrics and health address, with Options.CA
	raft    string
	router  string

	t      testing.TB
	binary string
	config string
	host   string // network namespace; empty for the test's own
	env    []string
	log    string
	ca     string       // the CA's certificate file; empty without Options.CA
	https  *http.Client // nil without Options.CA

	mu     sync.Mutex
	cmd    *exec.Cmd
	exited chan struct{} // closed when the process has exited
	err    error         // the result of Wait; valid after exited
}

// RaftAddress returns the address of the Raft listener.
func (n *Node) RaftAddress() string { return n.raft }

// RouterAddress returns the address of the inter-router listener.
func (n *Node) RouterAddress() string { return n.router }

// Start starts the process. It does not wait until it is ready.
func (n *Node) Start() {
	n.t.Helper()
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.cmd != nil {
		n.t.Fatalf("node %s is already running", n.Name)
	}
	log, err := os.OpenFile(n.log, os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o600)
	if err != nil {
		n.t.Fatal(err)
	}
	defer log.Close()
	fmt.Fprintf(log, "--- start %s\n", time.Now().Format(time.RFC3339Nano))
	cmd := exec.Command(n.binary, "serve", "--config", n.config)
	if n.host != "" {
		// ip execs the node, so the pid is the same
		cmd = exec.Command("ip", append([]string{"netns", "exec", n.host}, cmd.Args...)...)
	}
	cmd.Stdout, cmd.Stderr = log, log
	cmd.Env = slices.Concat(os.Environ(), []string{"GOTRACEBACK=all"}, n.defaultMemory(), n.metricsNames(), n.env)
	cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL, Setpgid: true}
	if err := startLocked(cmd); err != nil {
		n.t.Fatalf("start node %s: %v", n.Name, err)
	}
	exited := make(chan struct{})
	n.cmd, n.exited, n.err = cmd, exited, nil
	go func() {
		err := cmd.Wait()
		n.mu.Lock()
		n.err = err
		n.mu.Unlock()
		close(exited)
	}()
}

// defaultMemory returns the environment that keeps a node's bounds independent of the machine. It is empty if the
// configuration file sets memory, because a variable would override that.
func (n *Node) defaultMemory() []string {
	if text, _ := os.ReadFile(n.config); strings.Contains("\n"+string(text), "\nmemory:") {
		return nil
	}
	return []string{"POSTHOUSE_MEMORY=1GiB"}
}

// Setenv sets an environment variable for later starts, until t ends.
func (n *Node) Setenv(t testing.TB, key, value string) {
	before := n.env
	n.env = append(slices.Clone(before), key+"="+value)
	t.Cleanup(func() { n.env = before })
}

// SetBinary sets the executable for later starts and commands; see Binary.
func (n *Node) SetBinary(path string) { n.binary = path }

// PID returns the process ID, or 0 if the node is not started.
func (n *Node) PID() int {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.cmd == nil {
		return 0
	}
	return n.cmd.Process.Pid
}

// Running reports whether the process has started and not exited.
func (n *Node) Running() bool {
	n.mu.Lock()
	cmd, exited := n.cmd, n.exited
	n.mu.Unlock()
	if cmd == nil {
		return false
	}
	select {
	case <-exited:
		return false
	default:
		return true
	}
}

// exitedUnexpectedly reports whether the process has exited without being stopped or waited for.
func (n *Node) exitedUnexpectedly() (ended bool, err error) {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.cmd == nil {
		return false, nil
	}
	select {
	case <-n.exited:
		return true, n.err
	default:
		return false, nil
	}
}

// Kill sends SIGKILL and waits for the process to exit.
func (n *Node) Kill() { n.signalAndWait(syscall.SIGKILL) }

// Terminate sends SIGTERM, waits for the process to exit, and returns its error.
func (n *Node) Terminate() error { return n.signalAndWait(syscall.SIGTERM) }

// SignalTerm sends SIGTERM without waiting. It may be called repeatedly; use WaitExit afterwards.
func (n *Node) SignalTerm() { n.signal(syscall.SIGTERM) }

// Pause suspends the process with SIGSTOP, and waits until it has stopped. Until one thread takes the signal, the others still
// answer requests.
func (n *Node) Pause() {
	n.t.Helper()
	n.signal(syscall.SIGSTOP)
	for deadline := time.Now().Add(time.Minute); n.hasActiveThread(); time.Sleep(time.Millisecond) {
		if time.Now().After(deadline) {
			n.t.Fatalf("node %s still runs a minute after SIGSTOP", n.Name)
		}
	}
}

// hasActiveThread reports whether a thread of the process has neither stopped nor exited.
func (n *Node) hasActiveThread() bool {
	threads, _ := filepath.Glob(fmt.Sprintf("/proc/%d/task/*/status", n.PID()))
	return slices.ContainsFunc(threads, func(path string) bool {
		status, err := os.ReadFile(path)
		return err == nil && activeState.Match(status)
	})
}

// activeState matches the status of a thread that runs, sleeps or waits for the disk; see proc(5).
var activeState = regexp.MustCompile(`State:\s+[RSD]`)

// Continue undoes Pause.
func (n *Node) Continue() { n.signal(syscall.SIGCONT) }

func (n *Node) signal(s os.Signal) {
	n.t.Helper()
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.cmd == nil {
		n.t.Fatalf("node %s is not running", n.Name)
	}
	if err := n.cmd.Process.Signal(s); err != nil && n.Name != "" {
		n.t.Logf("signal %v to node %s: %v", s, n.Name, err)
	}
}

func (n *Node) signalAndWait(s os.Signal) error {
	n.mu.Lock()
	cmd, exited := n.cmd, n.exited
	n.mu.Unlock()
	if cmd == nil {
		return nil
	}
	cmd.Process.Signal(s)
	cmd.Process.Signal(syscall.SIGCONT) // a paused process does not handle SIGTERM
	<-exited
	n.mu.Lock()
	defer n.mu.Unlock()
	n.cmd = nil
	return n.err
}

// WaitExit waits for the process to exit, and returns its error.
func (n *Node) WaitExit(timeout time.Duration) error {
	n.t.Helper()
	n.mu.Lock()
	exited := n.exited
	n.mu.Unlock()
	select {
	case <-exited:
	case <-time.After(timeout):
		n.t.Fatalf("node %s is still running after %v", n.Name, timeout)
	}
	n.mu.Lock()
	defer n.mu.Unlock()
	n.cmd = nil
	return n.err
}

// Restart starts the process again after Kill or Terminate.
func (n *Node) Restart() { n.Start() }

// Log returns the output of all of the node's processes so far.
func (n *Node) Log() string {
	b, _ := os.ReadFile(n.log)
	return string(b)
}

// RSS returns the resident memory in bytes.
func (n *Node) RSS() int64 {
	var size, resident int64
	b, err := os.ReadFile(fmt.Sprintf("/proc/%d/statm", n.PID()))
	if err != nil {
		return 0
	}
	fmt.Sscan(string(b), &size, &resident)
	return resident * int64(os.Getpagesize())
}

// CPUTime returns the user and system time of the current process, or 0 if it is not running.
func (n *Node) CPUTime() time.Duration {
	stat, err := os.ReadFile(fmt.Sprintf("/proc/%d/stat", n.PID()))
	if err != nil {
		return 0
	}
	_, afterName, _ := strings.Cut(string(stat), ") ")
	fields := strings.Fields(afterName)
	user, _ := strconv.Atoi(fields[11])
	system, _ := strconv.Atoi(fields[12])
	return time.Duration(user+system) * 10 * time.Millisecond
}

// PeakRSS returns the most resident memory that the current process has had, in bytes.
func (n *Node) PeakRSS() int64 {
	status, err := os.ReadFile(fmt.Sprintf("/proc/%d/status", n.PID()))
	if err != nil {
		return 0
	}
	_, value, _ := strings.Cut(string(status), "VmHWM:")
	var kib int64
	fmt.Sscan(value, &kib)
	return kib << 10
}

// Metric returns the sum of the samples whose name and labels start with prefix. It returns false if there are none or
// the scrape fails.
func (n *Node) Metric(prefix string) (sum float64, ok bool) {
	var metrics string
	if n.Get(admin.PathMetrics, &metrics) != nil {
		return 0, false
	}
	return SumMetric(metrics, prefix)
}

// SumMetric is like Node.Metric for the text of a scrape.
func SumMetric(metrics, prefix string) (sum float64, ok bool) {
	for line := range strings.Lines(metrics) {
		if strings.HasPrefix(line, prefix) {
			line = strings.TrimSpace(line)
			f, err := strconv.ParseFloat(line[strings.LastIndexByte(line, ' ')+1:], 64)
			sum, ok = sum+f, ok || err == nil
		}
	}
	return sum, ok
}

// Heap returns the heap bytes in use, or 0 if the scrape fails.
func (n *Node) Heap() int64 {
	f, _ := n.Metric("go_memstats_heap_inuse_bytes ")
	return int64(f)
}

// DiskUsage returns the size of the files in the data directory, or in a subdirectory of it.
func (n *Node) DiskUsage(part ...string) int64 {
	var total int64
	filepath.Walk(filepath.Join(append([]string{n.Dir}, part...)...), func(_ string, info os.FileInfo, err error) error {
		if err == nil && info.Mode().IsRegular() {
			total += info.Size()
		}
		return nil
	})
	return total
}

var client = &http.Client{Timeout: 5 * time.Second}

// Get sends a GET request to the admin API and decodes the response into out.
func (n *Node) Get(path string, out any) error { return n.Call(http.MethodGet, path, nil, out) }

// Call sends a request to the admin API. It decodes the response into out, or stores its text if out is a *string.
func (n *Node) Call(method, path string, body io.Reader, out any) error {
	ctx, cancel := context.WithTimeout(context.Background(), 10*time.Second)
	defer cancel()
	api := n.API()
	if n.Metrics != "" && (path == admin.PathReady || path == admin.PathMetrics) {
		api = &admin.Client{URL: "http://" + n.Metrics} // only members know the administrator
	}
	req, err := http.NewRequestWithContext(ctx, method, api.URL+path, body)
	if err != nil {
		return err
	}
	if api.User != "" {
		req.SetBasicAuth(api.User, api.Password)
	}
	resp, err := cmp.Or(api.HTTPClient, client).Do(req)
	if err != nil {
		return err
	}
	defer resp.Body.Close()
	data, err := io.ReadAll(resp.Body)
	if err != nil {
		return err
	}
	if resp.StatusCode/100 != 2 {
		e := &admin.Error{}
		if json.Unmarshal(data, e) == nil && e.Message != "" {
			return e
		}
		return fmt.Errorf("%s %s: %s: %s", method, path, resp.Status, data)
	}
	if out == nil {
		return nil
	}
	if s, ok := out.(*string); ok {
		*s = string(data)
		return nil
	}
	return json.Unmarshal(data, out)
}

// Wipe removes the data directory of a stopped node.
func (n *Node) Wipe() {
	n.t.Helper()
	if err := os.RemoveAll(n.Dir); err != nil {
		n.t.Fatal(err)
	}
}
