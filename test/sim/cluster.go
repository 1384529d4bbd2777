package sim

import (
	"context"
	"fmt"
	"log/slog"
	"net"
	"sort"
	"sync"
	"testing"
	"time"

	"github.com/posthouse/posthouse/raft"
	"github.com/posthouse/posthouse/raft/rafttest"
	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/storage/storagetest"
	"github.com/posthouse/posthouse/test/harness/ledger"
	"github.com/posthouse/posthouse/waypoint"
	"github.com/posthouse/posthouse/waypoint/rpctest"
)

// Options configures a Cluster. Zero fields take their defaults.
type Options struct {
	Nodes  []string // default: a, b, c
	Groups []uint32 // default: 1
	// Waypoint runs a full waypoint on each node instead of Groups: meta, three shards and a store client.
	Waypoint bool
	// Replicas and Zones set raft.Config.Replicas and each node's Zone. Placement needs group 0 in Groups.
	Replicas int
	Zones    map[string]string
	// Tune adjusts a node's Raft configuration before it is opened.
	Tune func(node string, c *raft.Config)
	// TuneWaypoint adjusts its waypoint configuration.
	TuneWaypoint func(node string, c *waypoint.Config)
	// Store adjusts its storage configuration.
	Store func(node string, c *storage.Config)
	// Machine adjusts a group's state machine before it is opened.
	Machine func(node string, group uint32, m *Machine)
	// Fatal is called where a process would exit. By default the test fails.
	Fatal func(node, msg string, err error)
	Log   slog.Level // default: slog.LevelWarn
	// Logged, if set, is called with each line that a node logs. It must not call the Cluster.
	Logged func(line string)
	// Think is the pause between two commands of a load. The default is 10 ms.
	Think time.Duration
}

// Cluster is a set of simulated nodes. Use it from the test's goroutine.
type Cluster struct {
	T     testing.TB
	Net   *rafttest.Network
	Peers *rpctest.Fabric // the network between waypoints
	// Ledger records the loads' outcomes and the replicas' contents.
	Ledger *ledger.Ledger
	opts   Options

	mu     sync.Mutex
	nodes  map[string]*Node
	loads  []interface{ Stop() }
	armed  int // incremented by Disarm, which cancels earlier CrashAt calls
	closed bool
}

// Node is one node of a Cluster. It may be down.
type Node struct {
	Name  string
	FS    *storagetest.FS
	Clock *rafttest.Clock

	mu       sync.Mutex
	store    *storage.Store
	raft     *raft.Node
	groups   map[uint32]*raft.Group
	machines map[uint32]*Machine
	waypoint *waypoint.Waypoint // nil unless Options.Waypoint is set
	// closed when the node calls Fatal; it is then never closed, because some goroutines block forever
	died chan struct{}
}

// New returns a cluster of empty nodes, all down.
func New(t testing.TB, o Options) *Cluster {
	if o.Nodes == nil {
		o.Nodes = []string{"a", "b", "c"}
	}
	if o.Groups == nil && !o.Waypoint {
		o.Groups = []uint32{1}
	}
	if o.Log == 0 {
		o.Log = slog.LevelWarn
	}
	if o.Think == 0 {
		o.Think = 10 * time.Millisecond
	}
	c := &Cluster{T: t, Net: rafttest.NewNetwork(), Peers: rpctest.NewFabric(), Ledger: ledger.New(), opts: o, nodes: map[string]*Node{}}
	for _, name := range o.Nodes {
		c.nodes[name] = &Node{Name: name, FS: storagetest.New(), Clock: &rafttest.Clock{}, died: make(chan struct{})}
	}
	// Without a delay, time in a bubble would never advance.
	c.Net.DelayAll(delay)
	for _, from := range o.Nodes {
		for _, to := range o.Nodes {
			c.Peers.Delay(from, to, delay)
		}
	}
	t.Cleanup(c.Close)
	return c
}

const delay = 200 * time.Microsecond

// Start returns a cluster with all nodes up.
func Start(t testing.TB, o Options) *Cluster {
	c := New(t, o)
	for _, name := range c.Names() {
		c.Up(name)
	}
	return c
}

// Names returns the names of all nodes, sorted.
func (c *Cluster) Names() []string {
	c.mu.Lock()
	defer c.mu.Unlock()
	names := append([]string(nil), c.opts.Nodes...)
	sort.Strings(names)
	return names
}

// Node returns a node.
func (c *Cluster) Node(name string) *Node {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.nodes[name]
}

// Add adds a node, which is down. Every node that starts afterwards has it in its configuration.
func (c *Cluster) Add(name string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.opts.Nodes = append(c.opts.Nodes, name)
	for _, other := range c.opts.Nodes {
		c.Peers.Delay(name, other, delay)
		c.Peers.Delay(other, name, delay)
	}
	c.nodes[name] = &Node{Name: name, FS: storagetest.New(), Clock: &rafttest.Clock{}, died: make(chan struct{})}
}

func (c *Cluster) peers() []raft.Peer {
	var ps []raft.Peer
	for _, name := range c.Names() {
		ps = append(ps, raft.Peer{Name: name, Address: name})
	}
	return ps
}

// Up starts a node on its file system.
func (c *Cluster) Up(name string) {
	c.T.Helper()
	if err := c.TryUp(name); err != nil {
		c.T.Fatalf("start %s: %v", name, err)
	}
}

// TryUp is like Up, but returns the error.
func (c *Cluster) TryUp(name string) error {
	n := c.Node(name)
	logger := slog.New(slog.NewTextHandler(logWriter{c, name}, &slog.HandlerOptions{Level: c.opts.Log}))
	fatal := func(msg string, err error) { c.fatal(name, msg, err) }
	sc := storagetest.Config(c.T, n.FS, "data")
	sc.Node, sc.Logger, sc.Fatal = name, logger.With("in", "storage"), fatal
	sc.WatermarkInterval, sc.SpaceInterval = 50*time.Millisecond, 50*time.Millisecond
	sc.SegmentBytes, sc.CollectInterval = 8<<10, 100*time.Millisecond
	if c.opts.Store != nil {
		c.opts.Store(name, &sc)
	}
	store, err := storage.Open(context.Background(), sc)
	if err != nil {
		return err
	}
	rc := raft.Config{
		Store: store, Peers: c.peers(), Listener: c.Net.Listen(name),
		Dial:  c.dialer(name),
		Clock: n.Clock.Now, Logger: logger, Fatal: fatal,
		Replicas: c.opts.Replicas, Zone: c.opts.Zones[name],
		NoBalance: true, BalanceStable: 2 * time.Second, BalanceInterval: 100 * time.Millisecond,
	}
	if c.opts.Tune != nil {
		c.opts.Tune(name, &rc)
	}
	node, err := raft.Open(rc)
	if err != nil {
		_, _ = rc.Listener.Close(), store.Close()
		return err
	}
	groups, machines := map[uint32]*raft.Group{}, map[uint32]*Machine{}
	for _, id := range c.opts.Groups {
		state, err := store.State(id)
		if err == nil {
			machines[id] = NewMachine(state, func(format string, args ...any) { c.T.Errorf(name+": "+format, args...) })
			if c.opts.Machine != nil {
				c.opts.Machine(name, id, machines[id])
			}
			groups[id], err = node.Group(id, machines[id])
		}
		if err != nil {
			_, _ = node.Close(context.Background()), store.Close()
			return err
		}
	}
	var w *waypoint.Waypoint
	if c.opts.Waypoint {
		if w, err = c.openWaypoint(name, store, node, logger, fatal); err != nil {
			_, _ = node.Close(context.Background()), store.Close()
			return err
		}
	}
	n.mu.Lock()
	defer n.mu.Unlock()
	n.store, n.raft, n.groups, n.machines, n.waypoint = store, node, groups, machines, w
	return nil
}

func (c *Cluster) dialer(from string) func(context.Context, raft.Peer) (net.Conn, error) {
	return func(ctx context.Context, to raft.Peer) (net.Conn, error) { return c.Net.Dialer(from)(ctx, to.Address) }
}

// detach removes and returns the node's running components.
func (n *Node) detach() components {
	n.mu.Lock()
	defer n.mu.Unlock()
	p := components{n.waypoint, n.raft, n.store}
	n.waypoint, n.raft, n.store, n.groups, n.machines = nil, nil, nil, nil, nil
	return p
}

type components struct {
	waypoint *waypoint.Waypoint
	raft     *raft.Node
	store    *storage.Store
}

// abort closes the components without waiting for pending work.
func (p components) abort() {
	gone, cancel := context.WithCancel(context.Background())
	cancel()
	if p.waypoint != nil {
		_ = p.waypoint.Close(gone)
	}
	if p.raft != nil {
		_, _ = p.raft.Close(gone), p.store.Close()
	}
}

// unplug disconnects a node from both networks.
func (c *Cluster) unplug(name string) {
	c.Net.Unplug(name)
	c.Peers.Crash(name)
}

func (c *Cluster) fatal(name, msg string, err error) {
	n := c.Node(name)
	n.mu.Lock()
	if !n.dead() {
		close(n.died)
	}
	n.mu.Unlock()
	c.unplug(name)
	if c.opts.Fatal != nil {
		c.opts.Fatal(name, msg, err)
		return
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if !c.closed {
		c.T.Errorf("%s: fatal: %s: %v", name, msg, err)
	}
}

func (n *Node) dead() bool {
	select {
	case <-n.died:
		return true
	default:
		return false
	}
}

// Down stops a node gracefully.
func (c *Cluster) Down(name string) {
	c.T.Helper()
	p := c.Node(name).detach()
	if p.raft == nil {
		return
	}
	ctx, cancel := context.WithTimeout(context.Background(), 5*time.Second)
	defer cancel()
	if p.waypoint != nil {
		if err := p.waypoint.Close(ctx); err != nil {
			c.T.Errorf("close the waypoint of %s: %v", name, err)
		}
	}
	if err := p.raft.Close(ctx); err != nil {
		c.T.Errorf("close %s: %v", name, err)
	}
	if err := p.store.Close(); err != nil {
		c.T.Errorf("close storage of %s: %v", name, err)
	}
}

// Crash stops a node abruptly. The given percentage of its unsynced writes survives: 0 for a power loss, 100 for a
// killed process.
func (c *Cluster) Crash(name string, unsyncedPercent int, seed uint64) {
	c.T.Helper()
	n := c.Node(name)
	c.unplug(name)
	c.CrashTo(name, n.FS.Crash(unsyncedPercent, seed))
}

// CrashTo is like Crash, but restores a file system image that was captured earlier.
func (c *Cluster) CrashTo(name string, after *storagetest.FS) {
	c.T.Helper()
	n := c.Node(name)
	// Anything that the node does from here on affects only the old file system.
	c.unplug(name)
	c.Net.Reset(name)
	n.FS.Clear()
	p := n.detach()
	n.FS = after
	p.abort()
	c.Net.Plug(name)
}

// CrashAt arms a crash. When the node reaches the storage crash point for the (skip+1)th time, it is unplugged, and the
// channel receives the image for CrashTo.
func (c *Cluster) CrashAt(name, point string, skip, unsyncedPercent int, seed uint64) <-chan *storagetest.FS {
	fs := c.Node(name).FS
	ch := make(chan *storagetest.FS, 1)
	c.mu.Lock()
	armed := c.armed
	c.mu.Unlock()
	fs.At(point, skip, func() {
		c.mu.Lock()
		valid := armed == c.armed
		c.mu.Unlock()
		if !valid {
			return
		}
		c.unplug(name)
		ch <- fs.Crash(unsyncedPercent, seed)
	})
	return ch
}

// Disarm cancels all pending CrashAt calls.
func (c *Cluster) Disarm() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.armed++
}

// PowerLoss crashes several nodes at the same moment.
func (c *Cluster) PowerLoss(unsyncedPercent int, seed uint64, names ...string) {
	c.T.Helper()
	after := map[string]*storagetest.FS{}
	for i, name := range names {
		c.unplug(name)
		after[name] = c.Node(name).FS.Crash(unsyncedPercent, seed+uint64(i))
	}
	for _, name := range names {
		c.CrashTo(name, after[name])
	}
}

// Wipe empties the disk of a node that is down.
func (c *Cluster) Wipe(name string) { c.Node(name).FS = storagetest.New() }

// heal ends all partitions and delays.
func (c *Cluster) heal() {
	for _, name := range c.Names() {
		c.Net.Heal(name, c.Names()...)
	}
	c.Net.DelayAll(delay)
}

// Group returns the node's replica of a group, or nil if the node is down.
func (n *Node) Group(id uint32) *raft.Group {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.groups[id]
}

// Machine returns a group's state machine, or nil if the node is down.
func (n *Node) Machine(id uint32) *Machine {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.machines[id]
}

// Raft returns the Raft node, or nil if the node is down.
func (n *Node) Raft() *raft.Node {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.raft
}

// Store returns the storage, or nil if the node is down.
func (n *Node) Store() *storage.Store {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.store
}

// Waypoint returns the waypoint, or nil if the node is down.
func (n *Node) Waypoint() *waypoint.Waypoint {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.waypoint
}

// Close stops everything.
func (c *Cluster) Close() {
	c.mu.Lock()
	c.closed = true
	c.mu.Unlock()
	for _, name := range c.Names() {
		n := c.Node(name)
		n.FS.Clear()
		if p := n.detach(); !n.dead() {
			p.abort()
		}
	}
	for _, l := range c.loads {
		l.Stop()
	}
	c.Peers.Close()
}

// Await waits up to a minute for a condition.
func (c *Cluster) Await(what string, cond func() bool) {
	c.T.Helper()
	end := time.Now().Add(time.Minute)
	for pause := time.Millisecond; !cond(); pause = min(2*pause, 20*time.Millisecond) {
		if time.Now().After(end) {
			c.T.Fatalf("not within a minute: %s\n%s", what, c.describe())
		}
		time.Sleep(pause)
	}
}

// await receives from ch, and fails the test after a minute.
func await[T any](t testing.TB, what string, ch <-chan T) (v T) {
	t.Helper()
	select {
	case v = <-ch:
	case <-time.After(time.Minute):
		t.Fatalf("not within a minute: %s", what)
	}
	return v
}

func (c *Cluster) describe() string {
	var s string
	for _, name := range c.Names() {
		n := c.Node(name)
		if r := n.Raft(); r != nil {
			s += fmt.Sprintf("%s roster: %+v\n", name, r.CommittedRoster())
		}
		for _, id := range c.opts.Groups {
			if g := n.Group(id); g != nil {
				s += fmt.Sprintf("%s group %d: %+v err=%v\n", name, id, g.Status(), g.Err())
			} else {
				s += fmt.Sprintf("%s group %d: down\n", name, id)
			}
		}
		if w := n.Waypoint(); w != nil {
			for _, g := range w.Groups() {
				s += fmt.Sprintf("%s group %d: %+v\n", name, g.ID, g.Status)
			}
			s += fmt.Sprintf("%s client: %+v\n", name, w.ClientStatus())
		}
	}
	return s
}

// Leader waits for a leader of a group and returns its node.
func (c *Cluster) Leader(group uint32) string {
	c.T.Helper()
	var leader string
	c.Await(fmt.Sprintf("a leader of group %d", group), func() bool {
		leader = c.currentLeader(group)
		return leader != ""
	})
	return leader
}

func (c *Cluster) currentLeader(group uint32) string {
	for _, name := range c.Names() {
		if g := c.Node(name).Group(group); g != nil && g.Leadership().Leader {
			return name
		}
	}
	return ""
}

type logWriter struct {
	c    *Cluster
	name string
}

func (w logWriter) Write(p []byte) (int, error) {
	w.c.mu.Lock()
	defer w.c.mu.Unlock()
	if !w.c.closed {
		w.c.T.Logf("%s: %s", w.name, p)
	}
	if logged := w.c.opts.Logged; logged != nil {
		logged(string(p))
	}
	return len(p), nil
}
