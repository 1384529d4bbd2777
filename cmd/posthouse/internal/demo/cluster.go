package demo

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/posthouse/posthouse/storage/tick"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// cluster is three nodes, each a child process.
type cluster struct {
	dir         string
	binary      string // the executable that the nodes run
	nodes       []*child
	keepRunning bool
}

// child is one node's process.
type child struct {
	name, amqp, admin, raft, router string
	config, log                     string
	cmd                             *exec.Cmd
	done                            chan struct{} // closed when the process has exited
}

func newCluster(keep bool) (*cluster, error) {
	dir, err := os.MkdirTemp("", "posthouse-demo-")
	if err != nil {
		return nil, err
	}
	c := &cluster{dir: dir, keepRunning: keep}
	for _, name := range []string{"a", "b", "c"} {
		c.nodes = append(c.nodes, &child{name: name, config: filepath.Join(dir, name+".yaml"), log: filepath.Join(dir, name+".log")})
	}
	return c, nil
}

func (c *cluster) chooseAddresses() (err error) {
	used := map[string]bool{}
	for _, n := range c.nodes {
		for _, to := range []*string{&n.amqp, &n.admin, &n.raft, &n.router} {
			if *to, err = freeAddress(used); err != nil {
				return err
			}
		}
	}
	return nil
}

// freeAddress finds a free port on 127.0.0.1. The port is below the ephemeral range, from which the kernel assigns ports to other
// sockets, and so is very likely to be still free when the node starts.
func freeAddress(used map[string]bool) (string, error) {
	for range 1000 {
		address := fmt.Sprintf("127.0.0.1:%d", 10_000+rand.IntN(22_000))
		if used[address] {
			continue
		}
		l, err := net.Listen("tcp", address)
		if err != nil {
			continue
		}
		l.Close()
		used[address] = true
		return address, nil
	}
	return "", errors.New("no free port on 127.0.0.1")
}

func (c *cluster) configFile(n *child) string {
	b := &strings.Builder{}
	fmt.Fprintf(b, "node: %s\ndata: %s\namqp: {listen: %q}\nadmin: {listen: %q}\ndisk: {reserve: 8MiB, low: 64MiB, full: 32MiB}\n"+
		"memory: 1GiB\ncluster:\n  id: demo\n  nodes:\n",
		n.name, filepath.Join(c.dir, n.name), n.amqp, n.admin)
	for _, p := range c.nodes {
		fmt.Fprintf(b, "    - {name: %s, raft: %q, router: %q}\n", p.name, p.raft, p.router)
	}
	return b.String()
}

// start starts all nodes and waits until they are ready. If another process takes a port first, start retries with new ports.
func (c *cluster) start(ctx context.Context) error {
	if err := c.findBinary(); err != nil {
		return err
	}
	for attempt := 1; ; attempt++ {
		err := c.tryStart(ctx)
		if err == nil || attempt == 5 || !c.portWasTaken() {
			return err
		}
		c.killAll()
		for _, n := range c.nodes {
			if err := errors.Join(os.RemoveAll(filepath.Join(c.dir, n.name)), os.RemoveAll(n.log)); err != nil {
				return err
			}
		}
	}
}

// portWasTaken reports whether a node has exited because a port was in use.
func (c *cluster) portWasTaken() bool {
	for _, n := range c.nodes {
		if data, _ := os.ReadFile(n.log); n.exited() && strings.Contains(string(data), syscall.EADDRINUSE.Error()) {
			return true
		}
	}
	return false
}

func (c *cluster) tryStart(ctx context.Context) error {
	if err := c.chooseAddresses(); err != nil {
		return err
	}
	for _, n := range c.nodes {
		if err := os.WriteFile(n.config, []byte(c.configFile(n)), 0o600); err != nil {
			return err
		}
		if err := n.start(c.binary, c.keepRunning); err != nil {
			return err
		}
	}
	return c.waitReady(ctx)
}

// findBinary sets c.binary to this executable. `go run` deletes the executable on exit, so under `go run` a cluster that must
// keep running (--keep) uses a copy.
func (c *cluster) findBinary() (err error) {
	if c.binary, err = os.Executable(); err != nil {
		return err
	}
	if !c.keepRunning || !strings.Contains(filepath.ToSlash(c.binary), "/go-build") {
		return nil
	}
	executable, err := os.ReadFile(c.binary)
	if err != nil {
		return err
	}
	c.binary = filepath.Join(c.dir, filepath.Base(c.binary))
	return os.WriteFile(c.binary, executable, 0o700)
}

// withoutPosthouseVars removes the user's POSTHOUSE_ variables, which would override the demo's configuration files.
func withoutPosthouseVars(environ []string) []string {
	return slices.DeleteFunc(environ, func(e string) bool { return strings.HasPrefix(e, "POSTHOUSE_") })
}

func (n *child) start(self string, keep bool) error {
	log, err := os.OpenFile(n.log, os.O_WRONLY|os.O_CREATE|os.O_APPEND, 0o600)
	if err != nil {
		return err
	}
	defer log.Close()
	n.cmd = exec.Command(self, "serve", "--config", n.config)
	n.cmd.Stdout = log
	n.cmd.Stderr = log
	n.cmd.Env = withoutPosthouseVars(os.Environ())
	n.cmd.SysProcAttr = processAttributes(keep)
	started := make(chan error)
	n.done = make(chan struct{})
	go func() {
		// Keep this thread alive until the child has exited. Linux kills the child (with Pdeathsig; see processAttributes) as
		// soon as the thread that started the child exits, even if this process continues.
		runtime.LockOSThread()
		err := n.cmd.Start()
		started <- err
		if err == nil {
			_ = n.cmd.Wait()
		}
		close(n.done)
	}()
	if err := <-started; err != nil {
		return fmt.Errorf("start node %s: %w", n.name, err)
	}
	return nil
}

func (c *cluster) waitReady(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, 30*time.Second)
	defer cancel()
	for {
		var err error
		for _, n := range c.nodes {
			if n.exited() {
				return fmt.Errorf("node %s exited unexpectedly", n.name)
			}
			if e := n.client().Ready(ctx); e != nil {
				err = fmt.Errorf("node %s is not ready: %w", n.name, e)
			}
		}
		if err == nil {
			return nil
		}
		if !tick.Sleep(ctx, 50*time.Millisecond) {
			return err
		}
	}
}

func (n *child) exited() bool {
	select {
	case <-n.done:
		return true
	default:
		return false
	}
}

func (n *child) client() *admin.Client { return &admin.Client{URL: "http://" + n.admin} }

func (c *cluster) alive() []*child { return slices.DeleteFunc(slices.Clone(c.nodes), (*child).exited) }

func (c *cluster) status(ctx context.Context) (admin.Cluster, error) {
	var s admin.Cluster
	err := errors.New("no node is running")
	for _, n := range c.alive() {
		if s, err = n.client().Cluster(ctx); err == nil {
			return s, nil
		}
	}
	return s, err
}

func (c *cluster) leaders(ctx context.Context) (string, error) {
	s, err := c.status(ctx)
	if err != nil {
		return "", err
	}
	var parts []string
	for _, g := range s.Groups {
		parts = append(parts, g.Name+" "+g.Leader)
	}
	return strings.Join(parts, ", "), nil
}

func (c *cluster) leader(ctx context.Context, shard uint32) (*child, error) {
	s, err := c.status(ctx)
	if err != nil {
		return nil, err
	}
	for _, g := range s.Groups {
		for _, n := range c.nodes {
			if g.ID == shard && n.name == g.Leader {
				return n, nil
			}
		}
	}
	return nil, fmt.Errorf("shard %d has no leader", shard)
}

func (n *child) kill() {
	_ = n.cmd.Process.Kill() // fails only if the process has exited
	<-n.done
}

func (c *cluster) stop() {
	c.killAll()
	os.RemoveAll(c.dir)
}

func (c *cluster) killAll() {
	for _, n := range c.nodes {
		if n.cmd != nil && n.cmd.Process != nil {
			n.kill()
		}
	}
}

func (c *cluster) logs() string {
	b := &strings.Builder{}
	for _, n := range c.nodes {
		data, _ := os.ReadFile(n.log)
		lines := strings.Split(strings.TrimSpace(string(data)), "\n")
		fmt.Fprintf(b, "--- end of node %s's log\n%s\n", n.name, strings.Join(lines[max(0, len(lines)-5):], "\n"))
	}
	return strings.TrimSpace(b.String())
}

func (c *cluster) pids() string {
	b := &strings.Builder{}
	for _, n := range c.alive() {
		fmt.Fprintf(b, " %d", n.cmd.Process.Pid)
	}
	return b.String()
}
