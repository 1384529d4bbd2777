// Package rpctest provides an in-memory rpc.Network for tests, with partitions, packet loss and delays.
package rpctest

import (
	"bytes"
	"slices"
	"sync"
	"time"

	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// Fabric connects nodes in memory. Initially every node can reach every other node. A Fabric works under testing/synctest.
type Fabric struct {
	mu      sync.Mutex
	closed  bool
	nodes   map[string]*Node
	paths   map[direction]*path
	adverts map[string]map[string]uint64 // the Raft term in which a node has advertised itself as leader, by address and node
	wg      sync.WaitGroup
}

type direction struct{ from, to string }

// NewFabric returns a Fabric without nodes. The caller must call Close.
func NewFabric() *Fabric {
	return &Fabric{nodes: map[string]*Node{}, paths: map[direction]*path{}, adverts: map[string]map[string]uint64{}}
}

// Node returns the named node. It creates a new Node if the name is unknown or the previous Node has crashed.
func (f *Fabric) Node(name string) *Node {
	f.mu.Lock()
	defer f.mu.Unlock()
	if n := f.nodes[name]; n != nil {
		return n
	}
	n := &Node{fabric: f, name: name}
	f.nodes[name] = n
	return n
}

// Close stops the Fabric's goroutines, and waits until all have exited.
func (f *Fabric) Close() {
	f.mu.Lock()
	f.closed = true
	for _, p := range f.paths {
		p.clear()
		p.cond.Broadcast()
	}
	f.mu.Unlock()
	f.wg.Wait()
}

// Partition removes the route between two nodes in both directions. Packets in transit are lost, and the nodes are
// notified.
func (f *Fabric) Partition(a, b string) {
	f.change(true, both(a, b), func(p *path) { p.partitioned = true; p.clear() })
}

// Blackhole silently drops all packets between two nodes.
func (f *Fabric) Blackhole(a, b string) {
	f.change(false, both(a, b), func(p *path) { p.blackholed = true; p.clear() })
}

// BlackholeOneWay is like Blackhole, for one direction.
func (f *Fabric) BlackholeOneWay(from, to string) {
	f.change(false, []direction{{from, to}}, func(p *path) { p.blackholed = true; p.clear() })
}

// DropNext silently drops the next n packets from one node to another.
func (f *Fabric) DropNext(from, to string, n int) {
	f.change(false, []direction{{from, to}}, func(p *path) { p.dropNext = n })
}

// DropLarger silently drops the packets from one node to another that are larger than size bytes.
func (f *Fabric) DropLarger(from, to string, size int) {
	f.change(false, []direction{{from, to}}, func(p *path) { p.maxSize = size })
}

// Block holds back the packets of one Raft group between two nodes until Heal, like an AMQP link without credit.
func (f *Fabric) Block(a, b string, group uint32) {
	f.change(false, both(a, b), func(p *path) { p.blocked = append(p.blocked, group) })
}

// Heal ends all partitions, blocks and packet loss between two nodes.
func (f *Fabric) Heal(a, b string) {
	f.change(true, both(a, b), func(p *path) {
		p.partitioned = false
		p.blackholed = false
		p.blocked = nil
		p.dropNext = 0
		p.maxSize = 0
		p.cond.Signal()
	})
}

// Bytes returns the total size of the packets that one node has sent to another, including lost packets.
func (f *Fabric) Bytes(from, to string) int {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.pathLocked(direction{from, to}).bytes
}

// Delay sets the latency between two nodes, in each direction.
func (f *Fabric) Delay(a, b string, d time.Duration) {
	f.change(false, both(a, b), func(p *path) { p.delay = d })
}

// Crash simulates the death of a node's process. Packets in transit to and from the node are lost, and the node is no longer
// advertised as the leader of any Raft group.
func (f *Fabric) Crash(name string) {
	f.mu.Lock()
	n := f.nodes[name]
	delete(f.nodes, name)
	if n != nil {
		n.dead = true
	}
	for _, terms := range f.adverts {
		delete(terms, name)
	}
	for d, p := range f.paths {
		if d.from == name || d.to == name {
			p.clear()
		}
	}
	changed := f.changeCallbacksLocked()
	f.mu.Unlock()
	callAll(changed)
}

func both(a, b string) []direction { return []direction{{a, b}, {b, a}} }

func (f *Fabric) change(notify bool, directions []direction, apply func(*path)) {
	f.mu.Lock()
	for _, d := range directions {
		apply(f.pathLocked(d))
	}
	var changed []func()
	if notify {
		changed = f.changeCallbacksLocked()
	}
	f.mu.Unlock()
	callAll(changed)
}

func (f *Fabric) changeCallbacksLocked() []func() {
	var list []func()
	for _, n := range f.nodes {
		if n.onChange != nil {
			list = append(list, n.onChange)
		}
	}
	return list
}

func callAll(list []func()) {
	for _, f := range list {
		f()
	}
}

func (f *Fabric) pathLocked(d direction) *path {
	p := f.paths[d]
	if p == nil {
		p = &path{fabric: f, direction: d}
		p.cond.L = &f.mu
		f.paths[d] = p
		if !f.closed {
			f.wg.Go(p.run)
		}
	}
	return p
}

// Node implements rpc.Network for one node of a Fabric.
type Node struct {
	fabric *Fabric
	name   string

	// Guarded by fabric.mu.
	dead     bool
	receive  func(string, []byte)
	onChange func()
}

var _ rpc.Network = (*Node)(nil)

// Node implements rpc.Network.
func (n *Node) Node() string { return n.name }

// Send implements rpc.Network.
func (n *Node) Send(node string, group uint32, packet []byte) bool {
	f := n.fabric
	f.mu.Lock()
	defer f.mu.Unlock()
	to := f.nodes[node]
	if n.dead || f.closed || to == nil || to.receive == nil {
		return false
	}
	p := f.pathLocked(direction{n.name, node})
	p.bytes += len(packet)
	switch {
	case p.partitioned:
		return false
	case p.blackholed, p.maxSize > 0 && len(packet) > p.maxSize:
		return true
	case p.dropNext > 0:
		p.dropNext--
		return true
	}
	packet = bytes.Clone(packet)
	p.queue = append(p.queue, queuedPacket{to: to, group: group, packet: packet, due: time.Now().Add(p.delay)})
	p.cond.Signal()
	return true
}

// Direct implements rpc.Network. The fabric never routes through a third node.
func (n *Node) Direct(node string) bool {
	f := n.fabric
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.nodes[node] != nil && !f.pathLocked(direction{n.name, node}).partitioned
}

// Receive implements rpc.Network.
func (n *Node) Receive(receive func(from string, packet []byte)) {
	n.fabric.mu.Lock()
	defer n.fabric.mu.Unlock()
	n.receive = receive
}

// OnChange implements rpc.Network.
func (n *Node) OnChange(changed func()) {
	n.fabric.mu.Lock()
	defer n.fabric.mu.Unlock()
	n.onChange = changed
}

// Advertise implements rpc.Network. The advertisement is visible immediately.
func (n *Node) Advertise(address string, term uint64) {
	f := n.fabric
	f.mu.Lock()
	if n.dead {
		f.mu.Unlock()
		return
	}
	if f.adverts[address] == nil {
		f.adverts[address] = map[string]uint64{}
	}
	f.adverts[address][n.name] = term
	changed := f.changeCallbacksLocked()
	f.mu.Unlock()
	callAll(changed)
}

// Withdraw implements rpc.Network.
func (n *Node) Withdraw(address string) {
	f := n.fabric
	f.mu.Lock()
	if !n.dead {
		delete(f.adverts[address], n.name)
	}
	changed := f.changeCallbacksLocked()
	f.mu.Unlock()
	callAll(changed)
}

// Resolve implements rpc.Network. It ignores the nodes that n has no route to.
func (n *Node) Resolve(address string) (node string, ok bool) {
	f := n.fabric
	f.mu.Lock()
	defer f.mu.Unlock()
	var newest uint64
	for name, term := range f.adverts[address] {
		if p := f.paths[direction{n.name, name}]; p != nil && p.partitioned {
			continue
		}
		if !ok || term > newest || (term == newest && name < node) {
			node, newest, ok = name, term, true
		}
	}
	return node, ok
}

// path carries packets in one direction, in order within each group.
type path struct {
	fabric *Fabric
	direction
	cond sync.Cond // cond.L is fabric.mu

	// Guarded by fabric.mu.
	queue       []queuedPacket
	generation  int // incremented whenever the packets in transit are discarded
	bytes       int // the total size of the packets sent so far
	delay       time.Duration
	partitioned bool
	blackholed  bool
	blocked     []uint32 // groups whose packets stay in queue
	dropNext    int
	maxSize     int // larger packets are dropped; 0 means no limit
}

type queuedPacket struct {
	to     *Node
	group  uint32
	packet []byte
	due    time.Time
}

func (p *path) clear() {
	p.queue = nil
	p.generation++
}

func (p *path) run() {
	f := p.fabric
	f.mu.Lock()
	defer f.mu.Unlock()
	for {
		if f.closed {
			return
		}
		i := slices.IndexFunc(p.queue, func(q queuedPacket) bool { return !slices.Contains(p.blocked, q.group) })
		if i < 0 {
			p.cond.Wait()
			continue
		}
		next, generation := p.queue[i], p.generation
		copy(p.queue[1:], p.queue[:i])
		p.queue = p.queue[1:]
		if wait := time.Until(next.due); wait > 0 {
			f.mu.Unlock()
			time.Sleep(wait)
			f.mu.Lock()
		}
		if f.closed || generation != p.generation || next.to.dead {
			continue
		}
		receive := next.to.receive
		f.mu.Unlock()
		receive(p.from, next.packet)
		f.mu.Lock()
	}
}
