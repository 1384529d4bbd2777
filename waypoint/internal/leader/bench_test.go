package leader

import (
	"bytes"
	"context"
	"fmt"
	"sync"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/posthouse/posthouse/raft"
	"github.com/posthouse/posthouse/raft/clustertime"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// benchRaft applies commands on its own goroutine, like a Raft group without a network.
type benchRaft struct {
	machine *shard.Machine
	log     *storage.Log
	state   *storage.State
	ch      chan proposal
	wg      sync.WaitGroup
	index   uint64
}

func (f *benchRaft) run() {
	b := f.state.NewBatch()
	defer b.Close()
	for p := range f.ch {
		f.index++
		if err := f.log.Append([]storage.Entry{{Index: f.index, Term: 1, Data: p.data}}); err != nil {
			panic(err)
		}
		res := f.machine.Apply(b, shard.Entry{Index: f.index, Time: f.Now(), Data: p.data})
		if err := b.Commit(f.index); err != nil {
			panic(err)
		}
		f.machine.Applied(f.index)
		p.done(res, nil)
	}
}

func (f *benchRaft) Propose(_ uint64, data []byte, done func(any, error)) {
	f.ch <- proposal{data, done}
}
func (f *benchRaft) Timeline() *clustertime.Timeline    { return nil }
func (f *benchRaft) Now() int64                         { return time.Now().UnixMilli() }
func (f *benchRaft) VerifyLeader(context.Context) error { return nil }

// benchSession counts the messages that it receives.
type benchSession struct {
	mu     sync.Mutex
	moved  *sync.Cond
	stream uint64
	count  uint64 // acknowledged publishes, or deliveries
	list   []rpc.OutcomeItem
}

func newBenchSession() *benchSession {
	s := new(benchSession)
	s.moved = sync.NewCond(&s.mu)
	return s
}

func (s *benchSession) Node() string  { return "n" }
func (s *benchSession) Refuse(string) {}
func (s *benchSession) Close(string)  {}
func (s *benchSession) Flush()        { s.moved.Broadcast() }

func (s *benchSession) Send(m rpc.Message) {
	s.mu.Lock()
	defer s.mu.Unlock()
	switch m := m.(type) {
	case *pb.Welcome:
		s.stream = m.Stream
	case *rpc.PublishAck:
		s.count = m.Through
	case *pb.UploadAck:
		s.count = m.Through
	case *rpc.Deliver:
		s.count++
		s.list = append(s.list, rpc.OutcomeItem{Seq: m.Seq, Attempts: m.Attempts, State: rpc.Accepted})
	}
}

// until waits for ok and returns an outcome for each delivery since the last call.
func (s *benchSession) until(ok func() bool) []rpc.OutcomeItem {
	s.mu.Lock()
	defer s.mu.Unlock()
	for !ok() {
		s.moved.Wait()
	}
	list := s.list
	s.list = nil
	return list
}

func benchLeader(b *testing.B, subs int, limits model.Limits) *server {
	b.Helper()
	fatal := func(msg string, err error) { panic(fmt.Sprint(msg, ": ", err)) }
	store, err := storage.Open(b.Context(), storage.Config{Dir: b.TempDir(), Cluster: "c", Node: "n", Reserve: -1, Fatal: fatal})
	if err != nil {
		b.Fatal(err)
	}
	state, err := store.State(1)
	if err != nil {
		b.Fatal(err)
	}
	m := shard.New(shard.Config{State: state, Fatal: fatal})
	if err := m.Restore(); err != nil {
		b.Fatal(err)
	}
	f := &benchRaft{machine: m, log: store.Log(1), state: state, ch: make(chan proposal, 4)}
	f.wg.Go(f.run)
	var v *server
	ready := make(chan struct{})
	l, err := New(withStubs(Config{Shard: 1, Machine: m, Raft: f, Serve: func(_ uint64, s rpc.Server) func() {
		v = s.(*server)
		close(ready)
		return func() {}
	}}))
	if err != nil {
		b.Fatal(err)
	}
	b.Cleanup(func() {
		l.Close()
		close(f.ch)
		f.wg.Wait()
		if err := store.Close(); err != nil {
			b.Error(err)
		}
	})
	l.Lead(raft.Leadership{Leader: true, Term: 1, Epoch: 1})
	<-ready
	req := new(pb.UpdateCursorsRequest)
	for i := range subs {
		req.Start = append(req.Start, &pb.StartCursor{Sub: uint64(i + 1), Address: "news", Limits: limits.Encode()})
	}
	done := make(chan error, 1)
	l.Handle("meta", req, func(_ proto.Message, err error) { done <- err })
	if err := <-done; err != nil {
		b.Fatal(err)
	}
	return v
}

// openBench opens a session and waits for its Welcome.
func openBench(v *server, router string) (*benchSession, *session) {
	bs := newBenchSession()
	s := v.open(bs, &pb.Hello{Router: router, Incarnation: 1})
	bs.until(func() bool { return bs.stream != 0 })
	return bs, s
}

// publishAll publishes n messages with at most window of them unacknowledged.
func publishAll(v *server, bs *benchSession, s *session, n, size, window int) {
	payload := bytes.Repeat([]byte("x"), size)
	sent := uint64(0)
	for sent < uint64(n) {
		bs.until(func() bool { return sent-bs.count <= uint64(window)*3/4 })
		bs.mu.Lock()
		capacity := uint64(window) - (sent - bs.count)
		bs.mu.Unlock()
		for capacity > 0 && sent < uint64(n) {
			p := &rpc.PublishBatch{}
			for size := 0; capacity > 0 && sent < uint64(n) && size < rpc.BatchBytes; capacity-- {
				sent++
				p.Items = append(p.Items, rpc.PublishItem{StreamSeq: sent, Address: "news", Payload: payload})
				size += len(payload)
			}
			v.receive(s, []rpc.Message{p})
		}
	}
	bs.until(func() bool { return bs.count >= uint64(n) })
}

// BenchmarkPublish measures the cost of a message in the leader, the state machine and storage.
func BenchmarkPublish(b *testing.B) {
	for _, size := range []int{128, 1024} {
		for _, subs := range []int{1, 10_000} {
			b.Run(fmt.Sprintf("size=%d/subscriptions=%d", size, subs), func(b *testing.B) {
				v := benchLeader(b, subs, model.Limits{})
				bs, s := openBench(v, "r1")
				b.SetBytes(int64(size))
				b.ReportAllocs()
				b.ResetTimer()
				publishAll(v, bs, s, b.N, size, 1000)
				b.ReportMetric(float64(b.N)/b.Elapsed().Seconds(), "msg/s")
			})
		}
	}
}

// BenchmarkUpload sends the parts of a large message with eight outstanding.
func BenchmarkUpload(b *testing.B) {
	v := benchLeader(b, 1, model.Limits{})
	bs, s := openBench(v, "r1")
	payload := make([]byte, rpc.MaxPartBytes)
	b.SetBytes(rpc.MaxPartBytes)
	b.ResetTimer()
	for i := range uint64(b.N) {
		bs.until(func() bool { return i*rpc.MaxPartBytes-bs.count < 8*rpc.MaxPartBytes })
		v.receive(s, []rpc.Message{&rpc.UploadPart{Upload: 1, Offset: i * rpc.MaxPartBytes, Address: "news", Payload: payload}})
	}
	bs.until(func() bool { return bs.count == uint64(b.N)*rpc.MaxPartBytes })
}

// BenchmarkPublishOverflowing publishes to full subscriptions, each of which drops one message per publish.
func BenchmarkPublishOverflowing(b *testing.B) {
	for _, subs := range []int{1, 100, 10_000} {
		b.Run(fmt.Sprintf("subscriptions=%d", subs), func(b *testing.B) {
			v := benchLeader(b, subs, model.Limits{MaxMessages: 1000})
			bs, s := openBench(v, "r1")
			b.ReportAllocs()
			b.ResetTimer()
			publishAll(v, bs, s, b.N, 128, 1000)
			b.ReportMetric(float64(b.N)/b.Elapsed().Seconds(), "msg/s")
			b.ReportMetric(b.Elapsed().Seconds()*1e9/float64(b.N)/float64(subs), "ns/eviction")
		})
	}
}

// BenchmarkReplay delivers a backlog from storage to a subscriber that acknowledges each message.
func BenchmarkReplay(b *testing.B) {
	for _, size := range []int{128, 1024} {
		b.Run(fmt.Sprintf("size=%d", size), func(b *testing.B) {
			v := benchLeader(b, 1, model.Limits{MaxInFlight: 1000})
			bs, s := openBench(v, "r1")
			publishAll(v, bs, s, b.N, size, 1000)
			cs, c := openBench(v, "r2")
			b.SetBytes(int64(size))
			b.ReportAllocs()
			b.ResetTimer()
			v.receive(c, []rpc.Message{&pb.DeliveryWindow{Bytes: 1 << 60}, &pb.Attach{Sub: 1, Gen: 1, Credit: 1000}})
			acceptAll(v, cs, c, uint64(b.N))
			b.ReportMetric(float64(b.N)/b.Elapsed().Seconds(), "msg/s")
		})
	}
}

// acceptAll accepts deliveries as they arrive, until it has had n.
func acceptAll(v *server, cs *benchSession, c *session, n uint64) {
	for got := uint64(0); got < n; {
		list := cs.until(func() bool { return len(cs.list) > 0 })
		got += uint64(len(list))
		v.receive(c, []rpc.Message{&rpc.Outcome{Sub: 1, Gen: 1, Items: list}, &pb.Credit{Sub: 1, Gen: 1, Limit: got + 1000}})
	}
}

// BenchmarkPublishAndConsume has a consumer that keeps up, so nothing is read from storage.
func BenchmarkPublishAndConsume(b *testing.B) {
	v := benchLeader(b, 1, model.Limits{MaxInFlight: 1000})
	bs, s := openBench(v, "r1")
	cs, c := openBench(v, "r2")
	v.receive(c, []rpc.Message{&pb.DeliveryWindow{Bytes: 1 << 60}, &pb.Attach{Sub: 1, Gen: 1, Credit: 1000}})
	b.ReportAllocs()
	b.ResetTimer()
	var wg sync.WaitGroup
	wg.Go(func() { publishAll(v, bs, s, b.N, 128, 1000) })
	acceptAll(v, cs, c, uint64(b.N))
	wg.Wait()
	b.ReportMetric(float64(b.N)/b.Elapsed().Seconds(), "msg/s")
}
