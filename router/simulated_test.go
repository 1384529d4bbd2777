package router

import (
	"context"
	"net"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/raft/rafttest"
	"github.com/posthouse/posthouse/test/harness/testenv"
)

var (
	simulatedTests    sync.Map // the *testing.T of each running simulation
	simulatedNetworks sync.Map // the *rafttest.Network of each listener in memory, by address
	lastSimulatedPort atomic.Int32
)

// simulate runs a test in virtual time, with a network in memory. A sleep then takes no time, and ends only when the
// routers have done all that they can.
//
// Computing takes no virtual time, so a test of what something costs must not use it. The clock also stands still
// while a goroutine spins or waits for a mutex.
func simulate(t *testing.T, test func(*testing.T)) {
	testenv.Synctest(t, func(t *testing.T) {
		leakChecked.Store(t, true) // Synctest finds leaks itself
		defer leakChecked.Delete(t)
		simulatedTests.Store(t, true)
		defer simulatedTests.Delete(t)
		// The clock stops after the last cleanup, and a goroutine that still sleeps then counts as leaked.
		t.Cleanup(func() { time.Sleep(time.Second) })
		test(t)
	})
}

// simulateSubtest is t.Run with a simulation for the subtest. A simulation cannot have subtests of its own.
func simulateSubtest(t *testing.T, name string, test func(*testing.T)) {
	t.Run(name, func(t *testing.T) { simulate(t, test) })
}

func isSimulated(t testing.TB) bool {
	_, ok := simulatedTests.Load(t)
	return ok
}

// newSimulatedAddress returns an unused address. Its IP address is reserved for documentation, so no socket has it.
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

// unusedAddress returns an address in memory that refuses connections.
func unusedAddress(t testing.TB) string {
	l := listenInMemory(t)
	l.Close()
	return l.Addr().String()
}

// addLatency delays the open connections to a listener in memory, in both directions.
func addLatency(port net.Listener, latency time.Duration) {
	network, _ := simulatedNetworks.Load(port.Addr().String())
	network.(*rafttest.Network).DelayAll(latency)
}

// dialListener connects to the address of a listener from listen.
func dialListener(ctx context.Context, address string) (net.Conn, error) {
	if network, ok := simulatedNetworks.Load(address); ok {
		return network.(*rafttest.Network).Dialer(newSimulatedAddress())(ctx, address)
	}
	return new(net.Dialer).DialContext(ctx, "tcp", address)
}

func dialPeer(ctx context.Context, p Peer) (net.Conn, error) { return dialListener(ctx, p.Address) }

// dialPort connects to one of a router's listeners.
func dialPort(t testing.TB, port net.Listener) (net.Conn, error) {
	return dialListener(background(t), port.Addr().String())
}

// dialAMQP opens an AMQP connection to one of a router's listeners.
func dialAMQP(t testing.TB, port net.Listener, o *goamqp.ConnOptions) (*goamqp.Conn, error) {
	nc, err := dialPort(t, port)
	if err != nil {
		return nil, err
	}
	return goamqp.NewConn(background(t), nc, o)
}
