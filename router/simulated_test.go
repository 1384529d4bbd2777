package router

import (
	"context"
	"fmt"
	"net"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/posthouse/posthouse/test/harness/testenv"
)

var (
	simulatedTests sync.Map // the *testing.T of each running simulation
	pipeListeners  sync.Map // *pipeListener by address
	lastPipePort   atomic.Int32
)

// simulate runs a test in virtual time, with pipes instead of sockets. A sleep then takes no time, and ends only when
// the routers have done all that they can. Use it to show that something does not happen.
func simulate(t *testing.T, test func(*testing.T)) {
	testenv.Synctest(t, func(t *testing.T) {
		leakChecked.Store(t, true) // Synctest finds leaks itself
		simulatedTests.Store(t, true)
		defer simulatedTests.Delete(t)
		test(t)
	})
}

func isSimulated(t testing.TB) bool {
	_, ok := simulatedTests.Load(t)
	return ok
}

// dialListener connects to the address of a listener from listen.
func dialListener(ctx context.Context, address string) (net.Conn, error) {
	if l, ok := pipeListeners.Load(address); ok {
		return l.(*pipeListener).dial(ctx)
	}
	return new(net.Dialer).DialContext(ctx, "tcp", address)
}

func dialPeer(ctx context.Context, p Peer) (net.Conn, error) { return dialListener(ctx, p.Address) }

// pipeListener is a net.Listener in memory.
type pipeListener struct {
	address  *net.TCPAddr
	accepted chan net.Conn
	closed   context.Context
	close    func()
}

func listenOnPipe(t testing.TB) *pipeListener {
	// The IP address is reserved for documentation, so no socket has it.
	l := &pipeListener{address: &net.TCPAddr{IP: net.IPv4(192, 0, 2, 1), Port: int(lastPipePort.Add(1))}, accepted: make(chan net.Conn)}
	l.closed, l.close = context.WithCancel(context.Background())
	pipeListeners.Store(l.address.String(), l)
	t.Cleanup(func() { pipeListeners.Delete(l.address.String()) })
	return l
}

func (l *pipeListener) dial(ctx context.Context) (net.Conn, error) {
	near, far := net.Pipe()
	select {
	case l.accepted <- far:
		return near, nil
	case <-l.closed.Done():
		return nil, fmt.Errorf("nothing listens at %v", l.address)
	case <-ctx.Done():
		return nil, ctx.Err()
	}
}

func (l *pipeListener) Accept() (net.Conn, error) {
	select {
	case nc := <-l.accepted:
		return nc, nil
	case <-l.closed.Done():
		return nil, net.ErrClosed
	}
}

func (l *pipeListener) Close() error {
	l.close()
	return nil
}

func (l *pipeListener) Addr() net.Addr { return l.address }
