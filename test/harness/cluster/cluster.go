package cluster

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/posthouse/posthouse/test/harness/testenv"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// Options configures a cluster. The zero value is three nodes.
type Options struct {
	Nodes     int               // default 3
	Tags      []string          // build tags of the binary
	Previous  bool              // the nodes start with PreviousBinary
	Config    string            // top-level YAML appended to every node's configuration
	Env       map[string]string // added to every process's environment; $NODE expands to its name
	Proxies   bool              // nodes reach each other through proxies
	NoWait    bool              // do not wait until the cluster is ready
	Stopped   bool              // only configure the nodes; the test fills their directories and starts them
	Growable  bool              // a single node also listens for other members, so that the cluster can grow
	WebSocket bool              // add a dedicated WebSocket listener
	AMQPS     bool              // add a TLS listener; it needs CA
	Routers   []Router          // additional nodes without a waypoint

	// Shards and Replicas are cluster.shards and cluster.replicas. Zero leaves the default.
	Shards, Replicas int
	// Zones are given to the members in turn, including those of NewNode. With three zones, a and d share the first.
	Zones []string

	// Users are added, by name with their passwords, and may use every address. Start then waits regardless of NoWait.
	Users map[string]string
	// CA, if set, is the directory of a CA. Every port then uses TLS, except Node.AMQP and Node.Metrics, and requires a
	// login. Node.Call and Node.Command log in as AdminUser.
	CA string

	// ShortTimeouts makes the nodes detect failures and rebalance timeScale times faster, except in the soak. Use it only
	// with light load: a node that is short of CPU misses the shorter heartbeat timeout and causes an election.
	ShortTimeouts bool
	// OnDisk puts the data on disk instead of tmpfs. In the soak the data is always on disk.
	OnDisk bool

	// BeforeStart, if set, is called when all nodes have their addresses, and none has started.
	BeforeStart func(*Cluster)
}

const timeScale = 2

// environment returns the variables that are added to a node's environment.
func (o Options) environment(node string) []string {
	scale := 1
	if o.ShortTimeouts && !testenv.Soak() {
		scale = timeScale
	}
	env := []string{fmt.Sprintf("POSTHOUSE_TEST_TIME_SCALE=%d", scale)}
	for k, v := range o.Env {
		env = append(env, k+"="+strings.ReplaceAll(v, "$NODE", node))
	}
	return env
}

// Router is a node without a waypoint. It connects to the nodes named in To, through proxies.
type Router struct {
	Name string
	To   []string
	Edge bool // an edge router, with To as its uplinks

	Config string // top-level YAML appended to its configuration

	// Users and Addresses are granted to the router if Options.CA is set.
	Users, Addresses []string
}

// Cluster is a set of running nodes.
type Cluster struct {
	Nodes      []*Node
	Routers    []*Node              // from Options.Routers
	connectors map[[2]string]*Proxy // by (from, to)
	t          testing.TB
	quiet      bool                   // do not print logs on failure; Shared does
	links      map[[2]string][]*Proxy // the Raft and router proxies, by (from, to)

	options     Options
	dir, binary string
	partitioned map[string]bool // by node name
	retired     []*Node
}

// Start starts the nodes and waits until all are ready. They stop with the test. If it has failed, the end of each log
// is printed.
func Start(t testing.TB, o Options) *Cluster {
	t.Helper()
	build := Binary
	if o.Previous {
		build = PreviousBinary
	}
	binary := build(t, o.Tags...)
	if o.Nodes == 0 {
		o.Nodes = 3
	}
	c := &Cluster{t: t, links: map[[2]string][]*Proxy{}, partitioned: map[string]bool{}, options: o, binary: binary,
		dir: dataDir(t, o.OnDisk || testenv.Soak())}
	for i := range o.Nodes {
		c.newMember(string(rune('a' + i)))
	}
	for _, n := range c.Nodes {
		c.Configure(n, c.Nodes...)
	}
	c.addRouters(c.dir, binary, o)
	t.Cleanup(c.stop)
	if o.BeforeStart != nil {
		o.BeforeStart(c)
	}
	if o.Stopped {
		return c
	}
	for _, n := range c.Nodes {
		n.Start()
	}
	if o.CA != "" || len(o.Users) > 0 {
		c.WaitReady(60 * time.Second)
		c.addUsersAndGrants(o)
	}
	for i, n := range c.Routers {
		if o.Routers[i].Edge && !o.NoWait {
			c.WaitReady(60 * time.Second) // so that the edge connects to its first uplink
		}
		n.Start()
	}
	if !o.NoWait {
		c.WaitReady(60 * time.Second)
	}
	return c
}

func (c *Cluster) addRouters(base, binary string, o Options) {
	c.connectors = map[[2]string]*Proxy{}
	for _, r := range o.Routers {
		n := &Node{
			Name: r.Name, Dir: filepath.Join(base, r.Name),
			AMQP: testenv.FreeAddress(c.t), Admin: testenv.FreeAddress(c.t), router: testenv.FreeAddress(c.t),
			t: c.t, binary: binary, config: filepath.Join(base, r.Name+".yaml"), log: filepath.Join(base, r.Name+".log"),
		}
		n.env = o.environment(r.Name)
		c.Routers = append(c.Routers, n)
		c.secureRouter(n)
		text := fmt.Sprintf("node: %s\ndata: %s\nwaypoint: false\namqp:\n  listen: %s\nadmin:\n  listen: %s\ncluster:\n  id: test\n", n.Name, n.Dir, n.AMQP, n.Admin)
		role := "edge"
		if !r.Edge {
			text += fmt.Sprintf("listeners:\n  - address: %s\n", n.router)
			role = "inter-router"
		}
		text += "connectors:\n"
		for _, to := range r.To {
			proxy := NewProxy(c.t, c.Named(to).router)
			c.connectors[[2]string{r.Name, to}] = proxy
			text += fmt.Sprintf("  - {address: \"%s\", role: %s}\n", proxy.Address(), role)
		}
		if err := os.WriteFile(n.config, []byte(text+r.Config), 0o600); err != nil {
			c.t.Fatal(err)
		}
	}
}

// Named returns the node with the given name.
func (c *Cluster) Named(name string) *Node {
	for _, n := range slices.Concat(c.Nodes, c.Routers) {
		if n.Name == name {
			return n
		}
	}
	c.t.Fatalf("no node named %s", name)
	return nil
}

// Connector returns the proxy of a router's connector.
func (c *Cluster) Connector(from, to string) *Proxy { return c.connectors[[2]string{from, to}] }

// Link calls f with each proxy through which one node reaches another.
func (c *Cluster) Link(from, to int, f func(*Proxy)) {
	for _, p := range c.proxies(from, to) {
		f(p)
	}
}

// RouterLink returns the proxy through which one node's router reaches another's.
func (c *Cluster) RouterLink(from, to int) *Proxy { return c.proxies(from, to)[1] }

func (c *Cluster) proxies(from, to int) []*Proxy {
	return c.links[[2]string{c.Nodes[from].Name, c.Nodes[to].Name}]
}

// Partition disconnects a node from all others, in both directions. That includes nodes that are added later.
func (c *Cluster) Partition(i int) {
	c.partitioned[c.Nodes[i].Name] = true
	c.forEachLink(i, (*Proxy).Disconnect)
}

// Rejoin undoes Partition.
func (c *Cluster) Rejoin(i int) {
	delete(c.partitioned, c.Nodes[i].Name)
	c.forEachLink(i, (*Proxy).Heal)
}

func (c *Cluster) forEachLink(i int, f func(*Proxy)) {
	for j := range c.Nodes {
		c.Link(i, j, f)
		c.Link(j, i, f)
	}
}

// WaitReady waits until every running node reports that it is ready.
func (c *Cluster) WaitReady(timeout time.Duration) {
	c.t.Helper()
	if err := c.waitReady(timeout); err != nil {
		c.t.Fatal(err)
	}
}

func (c *Cluster) waitReady(timeout time.Duration) error {
	for deadline := time.Now().Add(timeout); ; time.Sleep(10 * time.Millisecond) {
		err := c.notReady()
		if err == nil || errors.Is(err, errExited) || time.Now().After(deadline) {
			return err
		}
	}
}

// errExited means that a node exited without being stopped.
var errExited = errors.New("exited unexpectedly")

// notReady returns an error for the first started node that is not ready.
func (c *Cluster) notReady() error {
	for _, n := range slices.Concat(c.Nodes, c.Routers) {
		if n.PID() == 0 {
			continue
		}
		if !n.Running() {
			return fmt.Errorf("node %s %w:\n%s", n.Name, errExited, tail(n.Log(), 40))
		}
		if err := n.Get(admin.PathReady, nil); err != nil {
			return fmt.Errorf("node %s is not ready: %w", n.Name, err)
		}
	}
	return nil
}

// Leader waits until the running nodes agree on a live leader of a group, and returns it. Group 0 is meta.
func (c *Cluster) Leader(group uint32, timeout time.Duration) *Node {
	c.t.Helper()
	var leader *Node
	Eventually(c.t, timeout, func() bool {
		leader = c.leader(group)
		return leader != nil && leader.Running()
	}, func() string { return fmt.Sprintf("group %d has no leader", group) })
	return leader
}

// HasLeader reports whether the running nodes know a live leader of a group.
func (c *Cluster) HasLeader(group uint32) bool {
	leader := c.leader(group)
	return leader != nil && leader.Running()
}

// WaitBalanced waits until each group is led by its preferred node (see raft/balance.go). After that, leadership moves
// only on a failure.
func (c *Cluster) WaitBalanced(timeout time.Duration) {
	c.t.Helper()
	Eventually(c.t, timeout, func() bool {
		for group := range uint32(4) {
			if c.leader(group) != c.Nodes[int(group)%len(c.Nodes)] {
				return false
			}
		}
		return true
	}, func() string { return "leaders are not balanced" })
}

func (c *Cluster) leader(group uint32) *Node {
	votes := map[string]int{}
	for _, n := range c.Nodes {
		var s admin.Cluster
		if !n.Running() || n.Get(admin.PathCluster, &s) != nil {
			continue
		}
		for _, g := range s.Groups {
			if g.ID == group && g.Leader != "" {
				votes[g.Leader]++
			}
		}
	}
	for _, n := range c.Nodes {
		if votes[n.Name] > len(c.Nodes)/2 || (len(votes) == 1 && votes[n.Name] > 0) {
			return n
		}
	}
	return nil
}

// Others returns all nodes except the given ones.
func (c *Cluster) Others(not ...*Node) []*Node {
	var others []*Node
next:
	for _, n := range c.Nodes {
		for _, x := range not {
			if n == x {
				continue next
			}
		}
		others = append(others, n)
	}
	return others
}

func (c *Cluster) stop() {
	for _, n := range slices.Concat(c.Nodes, c.Routers, c.retired) {
		n.Kill()
		if !c.quiet && c.t.Failed() {
			c.t.Logf("end of node %s's log:\n%s", n.Name, tail(n.Log(), 60))
		}
	}
}

func tail(s string, lines int) string {
	all := strings.Split(strings.TrimRight(s, "\n"), "\n")
	return strings.Join(all[max(0, len(all)-lines):], "\n")
}

// Eventually polls condition until it holds. After the timeout it fails the test with the result of describe.
func Eventually(t testing.TB, timeout time.Duration, condition func() bool, describe func() string) {
	t.Helper()
	deadline := time.Now().Add(timeout)
	for !condition() {
		if time.Now().After(deadline) {
			t.Fatalf("after %v: %s", timeout, describe())
		}
		time.Sleep(10 * time.Millisecond)
	}
}

// KillAll sends SIGKILL to all nodes at once. Unlike a power loss, it does not lose the kernel's page cache.
func (c *Cluster) KillAll() {
	for _, n := range c.Nodes {
		n.signal(syscall.SIGKILL)
	}
	for _, n := range c.Nodes {
		n.Kill()
	}
}
