package storeclient

import (
	"log/slog"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"go.uber.org/goleak"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
	"github.com/posthouse/posthouse/waypoint/rpctest"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// harness runs a Client on node "r" under synctest, with fake leaders of meta and shard 1 on other nodes.
type harness struct {
	t                *testing.T
	fabric           *rpctest.Fabric
	hubs             map[string]*rpc.Hub
	client           *Client
	meta             *fakeMeta
	shard            *fakeShard
	clockJump        atomic.Int64 // added to the client's clock, to simulate a suspension
	start            time.Time
	admissionChanges atomic.Int64 // calls of the OnAdmissionChange callback
}

func run(t *testing.T, cfg Config, f func(t *testing.T, w *harness)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		w := &harness{t: t, fabric: rpctest.NewFabric(), hubs: map[string]*rpc.Hub{}, start: time.Now()}
		w.meta = &fakeMeta{w: w, lease: 1500, epoch: 1, durable: map[string]bool{}, sent: map[*rpc.Session]uint64{}, policy: model.Policy{}}
		w.shard = &fakeShard{w: w, streams: map[uint64]*fakeStream{}, cursors: map[uint64]*fakeCursor{},
			unmatched: map[string]bool{}, parts: fakeParts{map[uint64]map[uint64][]byte{}, map[uint64][]byte{}, false}}
		cfg.Hub = w.hub("r")
		cfg.Logger = slog.New(slog.DiscardHandler)
		cfg.Incarnation = 1
		cfg.Shards = 1
		cfg.Clock = func() time.Duration { return time.Since(w.start) + time.Duration(w.clockJump.Load()) }
		a, err := New(cfg)
		if err != nil {
			t.Fatal(err)
		}
		w.client = a
		a.OnAdmissionChange(func() { w.admissionChanges.Add(1) })
		defer func() {
			a.Close()
			for _, h := range w.hubs {
				h.Close()
			}
			w.fabric.Close()
		}()
		f(t, w)
	})
}

func (w *harness) hub(name string) *rpc.Hub {
	w.t.Helper()
	if h := w.hubs[name]; h != nil {
		return h
	}
	h, err := rpc.Open(rpc.Config{Network: w.fabric.Node(name), Logger: slog.New(slog.DiscardHandler)})
	if err != nil {
		w.t.Fatal(err)
	}
	w.hubs[name] = h
	return h
}

// wait advances time until the condition holds.
func (w *harness) wait(what string, ok func() bool) {
	w.t.Helper()
	for range 10000 {
		synctest.Wait()
		if ok() {
			return
		}
		time.Sleep(10 * time.Millisecond)
	}
	w.t.Fatalf("timed out waiting for: %s", what)
}

// advance advances time and waits until all goroutines are idle.
func advance(d time.Duration) {
	synctest.Sleep(d)
}
