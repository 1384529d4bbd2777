//go:build e2e && external

package stock

import (
	"fmt"
	"os"
	"path/filepath"
	"sync"
	"testing"
	"time"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/test/harness/testenv"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// site is a cluster, and the way in which programs reach it.
type site struct {
	*cluster.Cluster
	entries   [3]*cluster.Node // stand for the three nodes of the documentation
	tls       string           // the first entry's TLS address
	dir       string           // the programs' working directory
	cut, heal func()           // start and end an outage, which the first entry lives through
}

// startSingle starts one node, for a scenario without an outage.
func startSingle(t *testing.T) *site {
	c := cluster.Start(t, cluster.Options{Stopped: true, Nodes: 1})
	n := c.Nodes[0]
	s := &site{Cluster: c, entries: [3]*cluster.Node{n, n, n}}
	s.startNodes(t, n)
	return s
}

// startMembers starts three members. In an outage, one is frozen and one is dead.
func startMembers(t *testing.T) *site {
	c := cluster.Start(t, cluster.Options{Stopped: true})
	s := &site{Cluster: c, entries: [3]*cluster.Node(c.Nodes)}
	s.cut = func() {
		c.Nodes[1].Pause()
		c.Nodes[2].Kill()
	}
	s.heal = func() {
		c.Nodes[1].Continue()
		c.Nodes[2].Start()
	}
	s.startNodes(t, c.Nodes...)
	return s
}

// startEdge starts a member, and an edge that the programs use. In an outage, the edge has no uplink.
func startEdge(t *testing.T) *site {
	routers := []cluster.Router{{Name: "edge", To: []string{"a"}, Edge: true}}
	c := cluster.Start(t, cluster.Options{Stopped: true, Nodes: 1, Growable: true, Routers: routers})
	edge, uplink := c.Named("edge"), c.Connector("edge", "a")
	s := &site{Cluster: c, entries: [3]*cluster.Node{edge, edge, edge}, cut: uplink.Disconnect, heal: uplink.Heal}
	s.startNodes(t, c.Nodes[0], edge)
	return s
}

// startNodes starts the nodes, with the TLS listener and the files that the uAMQP programs need.
func (s *site) startNodes(t *testing.T, nodes ...*cluster.Node) {
	s.dir, s.tls = t.TempDir(), testenv.FreeAddress(t)
	certs := filepath.Join(s.dir, "certs")
	s.run(t, "cert", "init", "--dir", certs, "--cluster", "test")
	s.run(t, "cert", "issue", "--dir", certs, "--node", "entry", "--host", "127.0.0.1")
	check(t, os.WriteFile(filepath.Join(s.dir, "billing.password"), []byte("a node without logins takes any"), 0o600))
	s.entries[0].Setenv(t, "POSTHOUSE_AMQP_TLS_LISTEN", s.tls)
	s.entries[0].Setenv(t, "POSTHOUSE_AMQP_TLS_CERT", filepath.Join(certs, "entry.crt"))
	s.entries[0].Setenv(t, "POSTHOUSE_AMQP_TLS_KEY", filepath.Join(certs, "entry.key"))
	for _, n := range nodes {
		n.Start()
	}
	s.WaitReady(timeout)
}

// entry returns the address for a program that knows only one node.
func (s *site) entry() string { return s.entries[0].AMQP }

// cliMu makes the tests take turns with the CLI. A hundred commands at once would starve the nodes.
var cliMu sync.Mutex

// run runs the CLI, and returns its output.
func (s *site) run(t *testing.T, args ...string) string {
	t.Helper()
	cliMu.Lock()
	defer cliMu.Unlock()
	output, err := s.Nodes[0].Command(args...)
	check(t, err)
	return output
}

func (s *site) createQueue(t *testing.T, address string) {
	t.Helper()
	_, err := dial(t, s.Nodes[0].AMQP).NewSender(t.Context(), address, &goamqp.SenderOptions{TargetCapabilities: []string{"queue"}})
	check(t, err)
}

func (s *site) publish(t *testing.T, address string, bodies []string) {
	t.Helper()
	sender, err := dial(t, s.Nodes[0].AMQP).NewSender(t.Context(), address, nil)
	check(t, err)
	for _, body := range bodies {
		check(t, sender.Send(t.Context(), goamqp.NewMessage([]byte(body)), nil))
	}
}

// backlog returns the number of messages in a queue or subscription, or -1 if that is not known now.
func (s *site) backlog(name string) int {
	var subscription admin.Subscription
	if err := s.Nodes[0].Get(admin.PathSubscriptions+"/"+name, &subscription); err != nil || subscription.Error != "" {
		return -1
	}
	return int(subscription.Messages)
}

func (s *site) awaitEmpty(t *testing.T, name string) {
	t.Helper()
	eventually(t, "finished jobs are not acknowledged", func() bool { return s.backlog(name) == 0 })
}

func dial(t *testing.T, address string) *goamqp.Session {
	t.Helper()
	conn, err := goamqp.Dial(t.Context(), "amqp://"+address, &goamqp.ConnOptions{SASLType: goamqp.SASLTypeAnonymous()})
	check(t, err)
	t.Cleanup(func() { conn.Close() })
	session, err := conn.NewSession(t.Context(), nil)
	check(t, err)
	return session
}

// eventually is like cluster.Eventually, but polls less often, because about a hundred tests wait at once.
func eventually(t *testing.T, failure string, condition func() bool) {
	t.Helper()
	for deadline := time.Now().Add(timeout); !condition(); time.Sleep(500 * time.Millisecond) {
		if time.Now().After(deadline) {
			t.Fatalf("after %v: %s", timeout, failure)
		}
	}
}

// numbered formats the numbers from 1 to count.
func numbered(format string, count int) []string {
	var all []string
	for i := range count {
		all = append(all, fmt.Sprintf(format, i+1))
	}
	return all
}

func testdata(name string) string {
	return filepath.Join(testenv.Root(), "test/e2e/stock/testdata", name)
}

func read(t *testing.T, path string) string {
	t.Helper()
	content, err := os.ReadFile(path)
	check(t, err)
	return string(content)
}

func check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}
