package forward

import (
	"log/slog"
	"testing"
	"time"

	dto "github.com/prometheus/client_model/go"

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
	window := Window{Copies: 100, Bytes: 1 << 20, Timeout: time.Hour}
	f := New(Config{
		Node: node, LinkCredit: 1000, Memory: 32 << 20, SubscriberWindow: window, NodeWindow: window, ActiveTicks: ActiveTicks,
		Guard: auth.NewGuard(auth.Config{}), Logger: slog.New(slog.DiscardHandler),
	})
	f.Connect(Hooks{Peers: network, Upstream: network})
	f.SetStore(store.NoStore{})
	return f
}

// droppedCopies returns the metric of the copies that were dropped for a cause.
func droppedCopies(t *testing.T, f *Forwarder, cause string) float64 {
	t.Helper()
	var m dto.Metric
	if err := f.metrics.dropped.WithLabelValues(cause).Write(&m); err != nil {
		t.Fatal(err)
	}
	return m.GetCounter().GetValue()
}
