package routertest

import (
	"context"
	"fmt"
	"net"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/raft/rafttest"
	"github.com/posthouse/posthouse/router"
)

// Listen returns a listener on loopback, or in memory if the test is simulated.
func Listen(t testing.TB) net.Listener {
	t.Helper()
	if isSimulated(t) {
		return listenInMemory(t)
	}
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	return l
}

var (
	simulatedTests    sync.Map // the *testing.T of each running simulation
	simulatedNetworks sync.Map // the *rafttest.Network of each listener in memory, by address
	lastSimulatedPort atomic.Int32
)

// Simulate runs a test in virtual time, with an in-memory network. A sleep then takes no real time, and ends only when all the
// routers' goroutines are blocked.
//
// Computation takes no virtual time, so a test that measures a cost must not use Simulate. The clock also stands still while a
// goroutine spins or waits for a mutex.
func Simulate(t *testing.T, test func(*testing.T)) {
	synctest.Test(t, func(t *testing.T) {
		leakChecked.Store(t, true) // synctest.Test finds goroutine leaks itself, so Build must not add its own check.
		defer leakChecked.Delete(t)
		simulatedTests.Store(t, true)
		defer simulatedTests.Delete(t)
		// The virtual clock stops after the last cleanup, and a goroutine that is still sleeping then counts as leaked. Sleep for
		// a second, so that such goroutines can finish.
		t.Cleanup(func() { time.Sleep(time.Second) })
		test(t)
	})
}

// SimulateSubtest is like t.Run, but runs the subtest with Simulate. A simulation cannot contain subtests.
func SimulateSubtest(t *testing.T, name string, test func(*testing.T)) {
	t.Run(name, func(t *testing.T) { Simulate(t, test) })
}

func isSimulated(t testing.TB) bool {
	_, ok := simulatedTests.Load(t)
	return ok
}

// newSimulatedAddress returns an unused address. The IP address is reserved for documentation, so no real socket can conflict.
func newSimulatedAddress() string {
	address := net.TCPAddr{IP: net.IPv4(192, 0, 2, 1), Port: int(lastSimulatedPort.Add(1))}
	return address.String()
}

func listenInMemory(t testing.TB) net.Listener {
	address := newSimulatedAddress()
	network := rafttest.NewNetwork()
	simulatedNetworks.Store(address, network)
	t.Cleanup(func() { simulatedNetworks.Delete(address) })
	return network.Listen(address)
}

// UnusedAddress returns an address in memory that refuses connections.
func UnusedAddress(t testing.TB) string {
	l := listenInMemory(t)
	l.Close()
	return l.Addr().String()
}

// AddLatency delays the open connections to a listener in memory, in both directions.
func AddLatency(port net.Listener, latency time.Duration) {
	network, _ := simulatedNetworks.Load(port.Addr().String())
	network.(*rafttest.Network).DelayAll(latency)
}

// DialListener connects to the address of a listener from Listen.
func DialListener(ctx context.Context, address string) (net.Conn, error) {
	if network, ok := simulatedNetworks.Load(address); ok {
		return network.(*rafttest.Network).Dialer(newSimulatedAddress())(ctx, address)
	}
	return new(net.Dialer).DialContext(ctx, "tcp", address)
}

// DialPeer is a router.Config.DialNode that also reaches listeners in memory.
func DialPeer(ctx context.Context, p router.Peer) (net.Conn, error) {
	return DialListener(ctx, p.Address)
}

// DialPort connects to one of a router's listeners.
func DialPort(t testing.TB, port net.Listener) (net.Conn, error) {
	return DialListener(Background(t), port.Addr().String())
}

// DialAMQP opens an AMQP connection to one of a router's listeners.
func DialAMQP(t testing.TB, port net.Listener, o *goamqp.ConnOptions) (*goamqp.Conn, error) {
	nc, err := DialPort(t, port)
	if err != nil {
		return nil, err
	}
	return goamqp.NewConn(Background(t), nc, o)
}

// NewCutter returns a Cutter that has cut nothing.
func NewCutter() *Cutter {
	return &Cutter{cut: map[[2]string]bool{}, conns: map[[2]string][]net.Conn{}}
}

// Cutter simulates network failures by closing connections and refusing new dials. The maps are keyed by the dialing node and the
// dialed address.
type Cutter struct {
	mu    sync.Mutex
	cut   map[[2]string]bool
	conns map[[2]string][]net.Conn
}

func (c *Cutter) dialer(from string) func(context.Context, router.Peer) (net.Conn, error) {
	return func(ctx context.Context, p router.Peer) (net.Conn, error) {
		c.mu.Lock()
		defer c.mu.Unlock()
		k := [2]string{from, p.Address}
		if c.cut[k] {
			return nil, fmt.Errorf("%s is cut off", p.Address)
		}
		nc, err := DialPeer(ctx, p)
		if err == nil {
			c.conns[k] = append(c.conns[k], nc)
		}
		return nc, err
	}
}

// Set cuts or restores the connections from one router to another.
func (c *Cutter) Set(from, to *Router, cut bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	k := [2]string{from.Config.Node, to.Config.Nodes.Addr().String()}
	if c.cut[k] = cut; cut {
		for _, nc := range c.conns[k] {
			nc.Close()
		}
		delete(c.conns, k)
	}
}
