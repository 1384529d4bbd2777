package clients_test

import (
	"io"
	"net"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/posthouse/posthouse/router"
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/router/internal/clients"
	. "github.com/posthouse/posthouse/router/internal/routertest"
	"github.com/posthouse/posthouse/test/harness/testenv"
)

// A connection whose host has silently gone does not keep its client ID until the idle timeout.
func TestClientIDOfUnreachableClientIsFreed(t *testing.T) {
	testenv.SoakOnly(t)
	noIdleTimeout := func(c *router.Config) { c.IdleTimeout = 10 * Timeout }
	routers := Start(t, noIdleTimeout, noIdleTimeout)
	for _, id := range []string{"a", "b"} {
		w := ConnectJMS(t, routers[0], "", id)
		awaitClaim(t, routers[1], "a", auth.Anonymous, id)
		NextFrame[*amqp.Begin](w)
		w.Write(&amqp.Flow{IncomingWindow: 2047}) // carries the TCP acknowledgement, which would otherwise come late
		socket, err := w.Nc.(*net.TCPConn).SyscallConn()
		if err != nil {
			t.Fatal(err)
		}
		dropAll := &unix.SockFprog{Len: 1, Filter: &unix.SockFilter{Code: unix.BPF_RET | unix.BPF_K}}
		_ = socket.Control(func(fd uintptr) {
			err = unix.SetsockoptSockFprog(int(fd), unix.SOL_SOCKET, unix.SO_ATTACH_FILTER, dropAll)
		})
		if err != nil {
			t.Skipf("cannot drop packets: %v", err)
		}
	}
	retries := []*RawConn{DialJMS(t, routers[0], "", "a", nil), DialJMS(t, routers[1], "", "b", nil)}
	for i, r := range routers {
		// On a busy machine the first attempt can time out before the probe does.
		Eventually(t, "the client is admitted at "+r.Config.Node, func() bool {
			ok := Admitted(retries[i])
			if !ok {
				retries[i] = DialJMS(t, r, "", r.Config.Node, nil)
			}
			return ok
		})
	}
}

// A node that wakes from a freeze finds the open and the end of a connection together.
func TestG16ClientThatHasLeftTakesNoClientID(t *testing.T) {
	admit := make(chan struct{}, 1)
	r := Start(t, func(c *router.Config) {
		c.Admit = func(net.Conn, router.ConnKind) bool {
			<-admit
			return true
		}
	})[0]
	admit <- struct{}{}
	working := ConnectJMS(t, r, "", "a")

	late := DialJMS(t, r, "", "a", map[amqp.Symbol]any{clients.PropEnforcementPolicy: clients.CloseExisting})
	if err := late.Nc.(*net.TCPConn).CloseWrite(); err != nil {
		t.Fatal(err)
	}
	close(admit)
	_, _ = io.Copy(io.Discard, late.Nc) // until the router has handled the open, and ends the connection
	wantServed(working)
}
