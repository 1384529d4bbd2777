package storeclient

import (
	"log/slog"
	"sync"
	"testing"

	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
	"github.com/posthouse/posthouse/waypoint/rpctest"
)

// acceptor is a leader that commits every publish immediately.
type acceptor struct{}

func (acceptor) Opened(s *rpc.Session, _ *pb.Hello) {
	s.Send(&pb.Welcome{Term: 1, Stream: 1})
	s.Flush()
}

func (acceptor) Received(s *rpc.Session, list []rpc.Message) {
	for _, m := range list {
		if p, ok := m.(*rpc.PublishBatch); ok {
			s.Send(&rpc.PublishAck{Through: p.Items[len(p.Items)-1].StreamSeq})
		}
	}
	s.Flush()
}

func (acceptor) Closed(*rpc.Session, error) {}

type done struct{ wg *sync.WaitGroup }

func (d done) Done(store.Result) { d.wg.Done() }

// BenchmarkPublish measures the round trip of a publish to a trivial leader on another node, in batches of 1,000.
func BenchmarkPublish(b *testing.B) {
	f := rpctest.NewFabric()
	defer f.Close()
	open := func(name string) *rpc.Hub {
		h, err := rpc.Open(rpc.Config{Network: f.Node(name), Logger: slog.New(slog.DiscardHandler)})
		if err != nil {
			b.Fatal(err)
		}
		return h
	}
	ha, hb := open("a"), open("b")
	defer ha.Close()
	defer hb.Close()
	hb.Serve(1, 1, acceptor{})
	a, err := New(Config{Hub: ha, Logger: slog.New(slog.DiscardHandler), Shards: 1})
	if err != nil {
		b.Fatal(err)
	}
	defer a.Close()
	payload := make([]byte, 128)
	const window = 1000
	b.ReportAllocs()
	b.SetBytes(int64(len(payload)))
	n := 0
	var wg sync.WaitGroup
	for b.Loop() {
		wg.Add(1)
		a.Publish(store.Publish{Address: "a", Payload: payload, Receipt: done{&wg}})
		if n++; n%window == 0 {
			wg.Wait()
		}
	}
	wg.Wait()
}
