package cluster

import (
	"fmt"
	"net/netip"
	"os"
	"path/filepath"
	"slices"

	"github.com/posthouse/posthouse/test/harness/testenv"
)

// NewNode appends a node with an empty data directory to c.Nodes, and does not start it. Its cluster.nodes lists all of
// c.Nodes, and the other nodes' files do not change. Once started, the node waits for `posthouse cluster add`:
//
//	d := c.NewNode("d")
//	d.Start()
//	c.Nodes[0].Command("cluster", "add", d.Spec())
//
// The name may be that of a retired node. The new node has other ports and another directory.
func (c *Cluster) NewNode(name string) *Node {
	c.t.Helper()
	n := c.newMember(name)
	c.Configure(n, c.Nodes...)
	return n
}

// SetBinary sets the executable of the nodes that NewNode adds.
func (c *Cluster) SetBinary(path string) { c.binary = path }

// Retire kills a node if it is running, and removes it from c.Nodes. That changes the indexes of the nodes after it.
// The node keeps its files, and a test may start it again.
func (c *Cluster) Retire(n *Node) {
	n.Kill()
	c.Rejoin(c.Index(n))
	c.Nodes = c.Others(n)
	c.retired = append(c.retired, n)
}

// Index returns the position of a node in c.Nodes.
func (c *Cluster) Index(n *Node) int {
	i := slices.Index(c.Nodes, n)
	if i < 0 {
		c.t.Fatalf("node %s is not in the cluster", n.Name)
	}
	return i
}

// Spec returns the node as an argument of `posthouse cluster add`: NAME=HOST:RAFT-PORT:ROUTER-PORT.
func (n *Node) Spec() string {
	return fmt.Sprintf("%s=%s:%d", n.Name, n.raft, netip.MustParseAddrPort(n.router).Port())
}

// ConfigFile returns the path of the node's configuration.
func (n *Node) ConfigFile() string { return n.config }

// Configure writes the configuration for a node's next start, with the given nodes as its cluster.nodes.
func (c *Cluster) Configure(n *Node, nodes ...*Node) {
	c.t.Helper()
	text := fmt.Sprintf("node: %s\ndata: %s\namqp:\n  listen: %s\nadmin:\n  listen: %s\n", n.Name, n.Dir, n.AMQP, n.Admin) +
		"disk: {reserve: 8MiB, warn: 96MiB, low: 64MiB, full: 32MiB}\n"
	if c.options.Nodes > 1 || c.options.Growable {
		text += "cluster:\n  id: test\n  nodes:\n"
		for _, peer := range nodes {
			text += fmt.Sprintf("    - {name: %s, raft: %q, router: %q}\n", peer.Name, peer.raft, peer.router)
		}
	} else if len(c.options.Routers) > 0 {
		text += fmt.Sprintf("cluster:\n  id: test\nlisteners:\n  - address: %s\n", n.router)
	}
	if err := os.WriteFile(n.config, []byte(text+c.options.Config), 0o600); err != nil {
		c.t.Fatal(err)
	}
}

// newMember appends a node that has no configuration file yet to c.Nodes.
func (c *Cluster) newMember(name string) *Node {
	t, o := c.t, c.options
	base := filepath.Join(c.dir, name)
	if slices.ContainsFunc(c.retired, func(n *Node) bool { return n.Name == name }) {
		base += fmt.Sprint("-", len(c.retired))
	}
	n := &Node{
		Name: name, Dir: base,
		AMQP: testenv.FreeAddress(t), Admin: testenv.FreeAddress(t), raft: testenv.FreeAddress(t), router: testenv.FreeAddress(t),
		t: t, binary: c.binary, config: base + ".yaml", log: base + ".log",
	}
	n.env = []string{"POSTHOUSE_LIMITS_UNDELETE=0s"} // remove subscriptions at once, unless Env overrides it
	if o.AMQPS {
		n.AMQPS = testenv.FreeAddress(t)
		n.env = append(n.env, "POSTHOUSE_AMQP_TLS_LISTEN="+n.AMQPS)
	}
	if o.WebSocket {
		n.WS = testenv.FreeAddress(t)
		n.env = append(n.env, "POSTHOUSE_AMQP_WEBSOCKET_LISTEN="+n.WS)
	}
	if o.Shards > 0 {
		n.env = append(n.env, fmt.Sprint("POSTHOUSE_CLUSTER_SHARDS=", o.Shards))
	}
	if o.Replicas > 0 {
		n.env = append(n.env, fmt.Sprint("POSTHOUSE_CLUSTER_REPLICAS=", o.Replicas))
	}
	if len(o.Zones) > 0 {
		created := len(c.Nodes) + len(c.retired)
		n.Zone = o.Zones[created%len(o.Zones)]
		n.env = append(n.env, "POSTHOUSE_ZONE="+n.Zone)
	}
	n.env = append(n.env, o.environment(name)...)
	if o.CA != "" {
		n.env = append(n.env, "POSTHOUSE_AUTH_ADMIN_PASSWORD="+AdminPassword)
		c.secure(n)
	}
	if o.Proxies {
		n.env = append(n.env, "POSTHOUSE_TEST_REDIRECTS="+n.redirects())
		if err := os.Mkdir(n.redirects(), 0o700); err != nil {
			t.Fatal(err)
		}
		for _, peer := range c.Nodes {
			c.addProxies(n, peer)
			c.addProxies(peer, n)
		}
	}
	c.Nodes = append(slices.Clip(c.Nodes), n)
	return n
}

// redirects returns the directory from which the node's process learns which proxy to dial for an address.
func (n *Node) redirects() string { return n.Dir + ".redirects" }

// addProxies makes one node reach another through proxies.
func (c *Cluster) addProxies(from, to *Node) {
	var proxies []*Proxy
	for _, address := range []string{to.raft, to.router} {
		p := NewProxy(c.t, address)
		if c.partitioned[from.Name] || c.partitioned[to.Name] {
			p.Disconnect()
		}
		if err := os.Symlink(p.Address(), filepath.Join(from.redirects(), address)); err != nil {
			c.t.Fatal(err)
		}
		proxies = append(proxies, p)
	}
	c.links[[2]string{from.Name, to.Name}] = proxies
}
