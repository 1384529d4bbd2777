package forward

import (
	"log/slog"

	"github.com/posthouse/posthouse/router/auth"
	"github.com/posthouse/posthouse/router/internal/mesh"
	"github.com/posthouse/posthouse/router/store"
)

// fakeNetwork stands in for the components above a forwarder. Without spread, no router is reachable through another.
type fakeNetwork struct {
	Peers
	Upstream
	spread func(to []string) []mesh.Branch
}

func (n fakeNetwork) Spread(to []string) (tree []mesh.Branch, unreachable []string) {
	if n.spread == nil {
		return nil, nil
	}
	return n.spread(to), nil
}

func (fakeNetwork) Defer(func())                                  {}
func (fakeNetwork) OrderGuards(string) *[NumPriorities]OrderGuard { return nil }
func (fakeNetwork) SetInterest(string, uint64)                    {}

func newTestForwarder(node string, network fakeNetwork) *Forwarder {
	f := New(Config{Node: node, Guard: auth.NewGuard(auth.Config{}), Memory: 32 << 20, Logger: slog.New(slog.DiscardHandler)})
	f.Connect(Hooks{Peers: network, Upstream: network})
	f.SetStore(store.NoStore{})
	return f
}
