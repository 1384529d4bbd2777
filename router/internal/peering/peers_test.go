package peering

import (
	"log/slog"
	"testing"

	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/anycast"
	"github.com/posthouse/posthouse/router/internal/forward"
	"github.com/posthouse/posthouse/router/internal/wire"
)

// An inbound connection shows that the peer is up, so the dialer retries at once.
func TestInboundConnectionWakesDialer(t *testing.T) {
	n := newTestPeers().find("b")
	n.setSource(&inbound{peers: n.peers, from: n, conn: &endpoint.Conn{}})
	if len(n.wake) != 1 {
		t.Error("the dialer was not woken")
	}
}

// An inbound connection that closes while waiting for an earlier one drops its deferred work.
func TestClosedInboundDropsDeferredWork(t *testing.T) {
	n := newTestPeers().find("b")
	earlier, later := &inbound{from: n, conn: &endpoint.Conn{}}, &inbound{from: n}
	n.addInbound(earlier)
	n.addInbound(later)
	n.afterEarlierInbounds(later, func() { t.Error("a link was accepted on a closed connection") })
	n.removeInbound(later)
	if len(later.deferred) > 0 {
		t.Error("the closed connection still has deferred work")
	}
	n.removeInbound(earlier)
}

type noEdges struct{}

func (noEdges) Evict(string)                                 {}
func (noEdges) SendPacket(_, _ string, _ []byte) (_, _ bool) { return false, false }
func (noEdges) NetworkChanged()                              {}
func (noEdges) SetTemporaryLinked(_, _ string, _ bool) bool  { return false }

// newTestPeers returns the peering of a router "a" that has a configured peer "b". It is not running.
func newTestPeers() *Peers {
	logger := slog.New(slog.DiscardHandler)
	guard := auth.NewGuard(auth.Config{})
	fwd := forward.New(forward.Config{Node: "a", Guard: guard, Memory: 32 << 20, Logger: logger})
	m := New(Config{
		Local: &wire.Local{Node: "a", Guard: guard, MaxClientMessage: 256 << 20, Budget: fwd.Budget, Logger: logger}, Forwarder: fwd,
		Peers: []Peer{{Name: "b", Address: "b:1"}}, OnChange: func() {},
	})
	m.Connect(anycast.NewGroup(m, anycast.NearTimeout), noEdges{})
	fwd.Connect(forward.Hooks{Network: m, Upstream: m, Edges: noEdges{}})
	fwd.Publishers.SetStore(store.NoStore{})
	return m
}
