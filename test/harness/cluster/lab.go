package cluster

import (
	"fmt"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/posthouse/posthouse/test/harness/testenv"
)

// Lab is a cluster in which each node has its own network namespace. Neighbors are connected by veth pairs, called
// cables, that can drop packets.
type Lab struct {
	*Cluster
	t      testing.TB
	id     string
	cables map[[2]string]int         // cable number by its ends, in name order
	losses map[string]map[string]int // packet loss in percent, by receiver and sender
}

// LabNode configures a node of a Lab.
type LabNode struct {
	Name     string
	To       []string // neighbors that it dials
	Waypoint bool     // run a waypoint; set on exactly one node
	Proxied  bool     // dial through proxies (Cluster.Connector), which can add delay
}

// StartLab starts the nodes and waits until all are ready. It skips the test outside the soak, and where network
// namespaces cannot be created. Labs use fixed addresses, so it waits for any other lab on this machine to end.
func StartLab(t testing.TB, nodes []LabNode) *Lab {
	t.Helper()
	testenv.SoakOnly(t)
	if _, err := exec.LookPath("nft"); err != nil {
		t.Skipf("cannot drop packets without nft (Debian: nftables): %v", err)
	}
	exclusive := lock(t, filepath.Join(os.TempDir(), "posthouse-test-lab.lock"))
	t.Cleanup(func() { exclusive.Close() })
	if out, err := exec.Command("ip", "netns", "add", "posthouse-try").CombinedOutput(); err != nil {
		t.Skipf("cannot create network namespaces (they need root and iproute2): %v %s", err, out)
	}
	l := &Lab{t: t, id: fmt.Sprint(os.Getpid() % 100_000), cables: map[[2]string]int{}, losses: map[string]map[string]int{}}
	l.run("ip", "netns", "del", "posthouse-try")
	binary := Binary(t)
	l.Cluster = &Cluster{t: t, connectors: map[[2]string]*Proxy{}}
	base := t.TempDir()
	for i, n := range nodes {
		l.addHost(i, n.Name)
	}
	for _, n := range nodes {
		for _, to := range n.To {
			l.addCable(n.Name, to)
		}
	}
	for i, n := range nodes {
		at := fmt.Sprintf("10.200.%d.2", i)
		x := &Node{Name: n.Name, Dir: filepath.Join(base, n.Name), AMQP: at + ":5672", Admin: at + ":8672", t: t, binary: binary, host: l.host(n.Name),
			config: filepath.Join(base, n.Name+".yaml"), log: filepath.Join(base, n.Name+".log")}
		text := fmt.Sprintf("node: %s\ninsecure: true\ndata: %s\nwaypoint: %v\namqp:\n  listen: %s\n"+
			"admin:\n  listen: %s\nlisteners:\n  - address: 0.0.0.0:7101\n", n.Name, x.Dir, n.Waypoint, x.AMQP, x.Admin)
		if len(n.To) > 0 {
			text += "connectors:\n"
		}
		for _, to := range n.To {
			address := l.address(n.Name, to, to) + ":7101"
			if n.Proxied {
				proxy := newProxy(t, address, func(f func()) { l.inNamespace(n.Name, f) })
				l.connectors[[2]string{n.Name, to}] = proxy
				address = proxy.Address()
			}
			text += fmt.Sprintf("  - address: %s\n", address)
		}
		if err := os.WriteFile(x.config, []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
		if n.Waypoint {
			l.Nodes = append(l.Nodes, x)
		} else {
			l.Routers = append(l.Routers, x)
		}
	}
	t.Cleanup(l.stop)
	for _, n := range slices.Concat(l.Nodes, l.Routers) {
		n.Start()
	}
	l.WaitReady(60 * time.Second)
	return l
}

func (l *Lab) run(name string, args ...string) {
	l.t.Helper()
	if out, err := exec.Command(name, args...).CombinedOutput(); err != nil {
		l.t.Fatalf("%s %s: %v %s", name, strings.Join(args, " "), err, out)
	}
}

func (l *Lab) host(name string) string { return "ph" + l.id + "-" + name }

func (l *Lab) inside(name string, args ...string) {
	l.t.Helper()
	l.run("ip", append([]string{"netns", "exec", l.host(name)}, args...)...)
}

// inNamespace runs f in a node's network namespace.
func (l *Lab) inNamespace(name string, f func()) {
	l.t.Helper()
	done := make(chan error)
	go func() {
		runtime.LockOSThread() // never unlocked, so the thread exits with this goroutine and is not reused
		host, err := os.Open("/run/netns/" + l.host(name))
		if err == nil {
			err = unix.Setns(int(host.Fd()), unix.CLONE_NEWNET)
			host.Close()
		}
		if err == nil {
			f()
		}
		done <- err
	}()
	if err := <-done; err != nil {
		l.t.Errorf("enter the namespace of %s: %v", name, err)
	}
}

// addHost creates a namespace, with a veth pair to the test's own.
func (l *Lab) addHost(i int, name string) {
	l.t.Helper()
	host, near, far := l.host(name), fmt.Sprintf("pt%s-%d", l.id, i), "test"
	l.run("ip", "netns", "add", host)
	l.t.Cleanup(func() {
		_ = exec.Command("ip", "link", "del", near).Run() // the namespace may outlive its deletion briefly
		_ = exec.Command("ip", "netns", "del", host).Run()
	})
	l.run("ip", "link", "add", near, "type", "veth", "peer", "name", far, "netns", host)
	l.run("ip", "addr", "add", fmt.Sprintf("10.200.%d.1/30", i), "dev", near)
	l.run("ip", "link", "set", near, "up")
	l.inside(name, "ip", "addr", "add", fmt.Sprintf("10.200.%d.2/30", i), "dev", far)
	l.inside(name, "ip", "link", "set", far, "up")
	l.inside(name, "ip", "link", "set", "lo", "up")
	l.inside(name, "nft", "add table inet lab; add chain inet lab in { type filter hook input priority 0; }")
}

// addCable connects two hosts.
func (l *Lab) addCable(a, b string) {
	l.t.Helper()
	if _, exists := l.cables[cable(a, b)]; exists {
		l.t.Fatalf("there are two cables between %s and %s", a, b)
	}
	n := len(l.cables)
	l.cables[cable(a, b)] = n
	l.run("ip", "link", "add", fmt.Sprint("to-", b), "netns", l.host(a), "type", "veth", "peer", "name", fmt.Sprint("to-", a), "netns", l.host(b))
	for _, x := range [][2]string{{a, b}, {b, a}} {
		l.inside(x[0], "ip", "addr", "add", l.address(a, b, x[0])+"/30", "dev", "to-"+x[1])
		l.inside(x[0], "ip", "link", "set", "to-"+x[1], "up")
	}
}

func cable(a, b string) [2]string { return [2]string{min(a, b), max(a, b)} }

// address returns the IP address of one end of a cable.
func (l *Lab) address(a, b, end string) string {
	last := 1
	if end == max(a, b) {
		last = 2
	}
	return fmt.Sprintf("10.201.%d.%d", l.cables[cable(a, b)], last)
}

// Cables returns the ends of all cables.
func (l *Lab) Cables() [][2]string {
	return slices.SortedFunc(maps.Keys(l.cables), func(a, b [2]string) int { return l.cables[a] - l.cables[b] })
}

// Disconnect silently drops all packets between two hosts, like a failed switch.
func (l *Lab) Disconnect(a, b string) {
	l.t.Helper()
	l.Lose(a, b, 100)
	l.Lose(b, a, 100)
}

// Reconnect undoes Disconnect and Lose.
func (l *Lab) Reconnect(a, b string) {
	l.t.Helper()
	l.Lose(a, b, 0)
	l.Lose(b, a, 0)
}

// Lose drops the given percentage of packets from one host to another.
func (l *Lab) Lose(from, to string, percent int) {
	l.t.Helper()
	rules := "flush chain inet lab in"
	if l.losses[to] == nil {
		l.losses[to] = map[string]int{}
	}
	l.losses[to][from] = percent
	for other, percent := range l.losses[to] {
		switch {
		case percent == 100:
			rules += fmt.Sprintf("; add rule inet lab in iifname to-%s drop", other)
		case percent > 0:
			rules += fmt.Sprintf("; add rule inet lab in iifname to-%s numgen random mod 100 < %d drop", other, percent)
		}
	}
	l.inside(to, "nft", rules)
}
