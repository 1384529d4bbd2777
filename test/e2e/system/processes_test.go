//go:build e2e

package system

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"maps"
	"net"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"testing"

	"github.com/posthouse/posthouse/cmd/posthouse/certs"
	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/test/system"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// With little memory the caches are small, so they are full early in an endurance run.
const settings = system.Settings + "memory: 256MiB\n"

// release is a build of Posthouse.
type release string

const (
	previous release = "previous"
	current  release = "current"
)

// faultsTag is the build tag that lets a test drive a node's disk and clock.
const faultsTag = "posthouse_faults"

// processes is a system.System of real processes, with TLS and logins.
type processes struct {
	t       testing.TB
	first   release        // with which the nodes start
	sockets string         // the directory of the sockets for disk and clock faults
	roots   *x509.CertPool // the CAs of the hub and the site
	network *network

	mu    sync.Mutex
	hub   *cluster.Cluster         // is not safe for concurrent use
	nodes map[string]*cluster.Node // including retired members
	exits []string
}

// anyGoroutine lets the harness fail outside of the test's goroutine. There, Fatal would end only one actor, and the run
// would wait for that forever. The nodes end with the test's process.
type anyGoroutine struct{ testing.TB }

func (anyGoroutine) Fatal(args ...any)                 { panic(fmt.Sprint(args...)) }
func (anyGoroutine) Fatalf(format string, args ...any) { panic(fmt.Sprintf(format, args...)) }

// startProcesses returns when all nodes are ready. The seed chooses the edge's uplinks.
func startProcesses(test *testing.T, seed uint64, first release) *processes {
	t := anyGoroutine{test}
	p := &processes{
		t: t, first: first, sockets: t.TempDir(), roots: x509.NewCertPool(), network: newNetwork(t), nodes: map[string]*cluster.Node{},
	}
	uplinks := []string{system.FirstMember, "b"}
	if seed%2 == 0 {
		uplinks = []string{system.Router, system.FirstMember}
	}
	allUsers, allAddresses := []string{"*"}, []string{"#"}
	hub := p.options("$NODE")
	hub.Routers = []cluster.Router{
		{Name: system.Router, To: []string{"a", "b", "c"}, Config: settings, Users: allUsers, Addresses: allAddresses},
		{Name: system.Edge, To: uplinks, Edge: true, Config: settings, Users: allUsers, Addresses: allAddresses},
	}
	hub.BeforeStart = func(c *cluster.Cluster) {
		all := slices.Concat(c.Nodes, c.Routers)
		for i, n := range all {
			p.nodes[n.Name] = n
			p.network.connect(n, all[:i])
		}
		for _, r := range hub.Routers {
			for _, to := range r.To {
				p.network.include(link{r.Name, to}, c.Connector(r.Name, to))
			}
		}
	}
	p.hub = cluster.Start(t, hub)

	site := p.options(system.Site)
	site.Nodes = 1
	p.nodes[system.Site] = cluster.Start(t, site).Nodes[0]
	return p
}

// newCA returns the directory of a new CA, which the workload's clients trust.
func (p *processes) newCA() string {
	ca := p.t.TempDir()
	_, err := certs.InitCA(ca, "test", 2*cluster.CertificateValidity)
	must(p.t, err)
	pem, err := os.ReadFile(filepath.Join(ca, "ca.crt"))
	must(p.t, err)
	p.roots.AppendCertsFromPEM(pem)
	return ca
}

// options describes a cluster with a new CA. name is what the run calls its nodes.
func (p *processes) options(name string) cluster.Options {
	return cluster.Options{
		CA: p.newCA(), AMQPS: true, Tags: []string{faultsTag}, Previous: p.first == previous, Config: settings,
		Env: map[string]string{
			"POSTHOUSE_TEST_FAULTS":            filepath.Join(p.sockets, name),
			"POSTHOUSE_TEST_REDIRECTS":         p.network.redirects(name),
			"POSTHOUSE_AMQP_PLAIN_WITHOUT_TLS": "true", // the site does not know the hub's CA
			"POSTHOUSE_LIMITS_UNDELETE":        "10m",  // as in system.Settings, which the harness would override
		},
	}
}

func (p *processes) node(name string) *cluster.Node {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.nodes[name]
}

// allNodes returns the nodes by name, including retired members.
func (p *processes) allNodes() map[string]*cluster.Node {
	p.mu.Lock()
	defer p.mu.Unlock()
	return maps.Clone(p.nodes)
}

func (p *processes) saveLogs(dir string) {
	for name, n := range p.allNodes() {
		save(p.t, dir, name+".log", n.Log())
	}
}

func (p *processes) Dial(ctx context.Context, node string) (net.Conn, error) {
	dialer := tls.Dialer{Config: &tls.Config{RootCAs: p.roots}}
	return dialer.DialContext(ctx, "tcp", p.node(node).AMQPS)
}

func (p *processes) Admin(node string) *admin.Client { return p.node(node).API() }

func (p *processes) Metrics(_ context.Context, node string) (text string, err error) {
	err = p.node(node).Get(admin.PathMetrics, &text)
	return text, err
}

func (p *processes) HubURL(member string) string {
	return "amqp://" + p.network.addProxy(link{system.Site, member}, p.node(member).AMQP)
}

func (p *processes) Members() (names []string) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, n := range p.hub.Nodes {
		names = append(names, n.Name)
	}
	return names
}

func (p *processes) StartMember() admin.Peer {
	n := p.startNode()
	// The cluster refuses to add a node that it cannot reach.
	if !eventually(func() bool { return listens(n.RaftAddress()) }) {
		p.t.Errorf("the new node %s does not listen", n.Name)
	}
	return admin.Peer{Name: n.Name, Raft: n.RaftAddress(), Router: n.RouterAddress()}
}

func listens(address string) bool {
	conn, err := net.Dial("tcp", address)
	return err == nil && conn.Close() == nil
}

func (p *processes) startNode() *cluster.Node {
	p.mu.Lock()
	defer p.mu.Unlock()
	n := p.hub.NewNode(fmt.Sprint("m", len(p.nodes)+1))
	p.nodes[n.Name] = n
	p.network.connect(n, slices.Concat(p.hub.Others(n), p.hub.Routers))
	n.Start()
	return n
}

func (p *processes) RetireMember(name string) {
	n := p.node(name)
	p.kill(name)
	n.Wipe() // a long run retires many members
	p.mu.Lock()
	defer p.mu.Unlock()
	p.hub.Retire(n)
}

func (p *processes) Exits() []string {
	p.mu.Lock()
	defer p.mu.Unlock()
	exits := slices.Clone(p.exits)
	for name, n := range p.nodes {
		if n.PID() != 0 && !n.Running() {
			exits = append(exits, fmt.Sprintf("node %s has exited; see its log", name))
		}
	}
	return exits
}

func (p *processes) noteExit(format string, args ...any) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.exits = append(p.exits, fmt.Sprintf(format, args...))
}
