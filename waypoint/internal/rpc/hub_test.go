package rpc_test

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"go.uber.org/goleak"
	"google.golang.org/protobuf/proto"

	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
	"github.com/posthouse/posthouse/waypoint/rpctest"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

const shard uint32 = 1

var query = &pb.NodeQueryRequest{Op: "op"}

// withNetwork runs f with an in-memory network under synctest.
func withNetwork(t *testing.T, f func(t *testing.T, w *testNetwork)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		w := &testNetwork{t: t, fabric: rpctest.NewFabric(), hubs: map[string]*rpc.Hub{}}
		defer func() {
			for _, h := range w.hubs {
				h.Close()
			}
			w.fabric.Close()
		}()
		f(t, w)
	})
}

type testNetwork struct {
	t           *testing.T
	fabric      *rpctest.Fabric
	hubs        map[string]*rpc.Hub
	clockOffset atomic.Int64 // added to the hubs' clocks
}

func (w *testNetwork) hub(name string) *rpc.Hub {
	w.t.Helper()
	if h := w.hubs[name]; h != nil {
		return h
	}
	h, err := rpc.Open(rpc.Config{Network: w.fabric.Node(name), Logger: slog.New(slog.DiscardHandler),
		Now: func() time.Time { return time.Now().Add(time.Duration(w.clockOffset.Load())) }})
	if err != nil {
		w.t.Fatal(err)
	}
	w.hubs[name] = h
	return h
}

// recorder records the callbacks of a server or a client.
type recorder struct {
	term        uint64 // server: the term of its Welcome; 0 refuses sessions
	leader      string // server: the hint in its NotLeader
	incarnation uint64 // client: sent in Hello
	mu          sync.Mutex
	events      []string
	session     *rpc.Session
	hellos      []*pb.Hello
}

func (r *recorder) record(format string, args ...any) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.events = append(r.events, fmt.Sprintf(format, args...))
}

func (r *recorder) drain() []string {
	r.mu.Lock()
	defer r.mu.Unlock()
	events := r.events
	r.events = nil
	return events
}

func (r *recorder) current() *rpc.Session {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.session
}

// server is an rpc.Server that accepts or refuses sessions immediately.

type server struct{ *recorder }

func (r server) Opened(s *rpc.Session, hello *pb.Hello) {
	r.record("opened by %s", s.Node())
	r.mu.Lock()
	r.session = s
	r.hellos = append(r.hellos, hello)
	r.mu.Unlock()
	if r.term == 0 {
		s.Refuse(r.leader)
		return
	}
	s.Send(&pb.Welcome{Term: r.term, Stream: 7, LastSeq: 3})
	s.Flush()
}

func (r server) Received(s *rpc.Session, list []rpc.Message) { r.received(list) }
func (r server) Closed(s *rpc.Session, err error)            { r.record("closed: %v", err) }

// client is an rpc.Client.

type client struct{ *recorder }

func (r client) Hello() *pb.Hello { return &pb.Hello{Router: "r", Incarnation: r.incarnation} }

func (r client) Opened(s *rpc.Session, w *pb.Welcome) {
	r.mu.Lock()
	r.session = s
	r.mu.Unlock()
	r.record("welcome by %s term %d stream %d last %d", s.Node(), w.Term, w.Stream, w.LastSeq)
}

func (r client) Received(s *rpc.Session, list []rpc.Message) { r.received(list) }
func (r client) Closed(s *rpc.Session, err error)            { r.record("closed: %v", err) }

func (r *recorder) received(list []rpc.Message) {
	for _, m := range list {
		switch m := m.(type) {
		case *rpc.PublishBatch:
			for _, item := range m.Items {
				r.record("publish %d", item.StreamSeq)
			}
		case *rpc.PublishAck:
			r.record("ack %d", m.Through)
		default:
			r.record("%v", rpc.Name(m))
		}
	}
}

func expectEvents(t *testing.T, owner string, got []string, want ...string) {
	t.Helper()
	if fmt.Sprint(got) != fmt.Sprint(want) {
		t.Fatalf("%s:\n got %q\nwant %q", owner, got, want)
	}
}

func TestSessionCarriesMessages(t *testing.T) {
	withNetwork(t, func(t *testing.T, w *testNetwork) {
		sv, cl := server{&recorder{term: 5}}, client{&recorder{incarnation: 9}}
		w.hub("b").Serve(shard, 5, sv)
		w.hub("a").Dial(shard, cl)
		synctest.Wait()
		expectEvents(t, "server", sv.drain(), "opened by a")
		expectEvents(t, "client", cl.drain(), "welcome by b term 5 stream 7 last 3")
		if h := sv.hellos[0]; h.Incarnation != 9 || h.Router != "r" || h.Term != 0 {
			t.Fatalf("hello %+v", h)
		}
		for n := range uint64(3) {
			cl.current().Send(&rpc.PublishBatch{Items: []rpc.PublishItem{{StreamSeq: n + 4, Address: "x", Payload: []byte("p")}}})
		}
		cl.current().Flush()
		sv.current().Send(&rpc.PublishAck{Through: 6})
		sv.current().Flush()
		synctest.Wait()
		expectEvents(t, "server", sv.drain(), "publish 4", "publish 5", "publish 6")
		expectEvents(t, "client", cl.drain(), "ack 6")

		// An idle session stays open.
		synctest.Sleep(time.Minute)
		expectEvents(t, "server", sv.drain())
		expectEvents(t, "client", cl.drain())
	})
}

func TestSessionWithinOneNodeOpensAndStaysOpen(t *testing.T) {
	withNetwork(t, func(t *testing.T, w *testNetwork) {
		sv, cl := server{&recorder{term: 1}}, client{&recorder{}}
		w.hub("a").Serve(rpc.MetaGroup, 1, sv)
		w.hub("a").Dial(rpc.MetaGroup, cl)
		synctest.Wait()
		expectEvents(t, "client", cl.drain(), "welcome by a term 1 stream 7 last 3")
		synctest.Sleep(10 * time.Second)
		expectEvents(t, "client", cl.drain())
		expectEvents(t, "server", sv.drain(), "opened by a")
	})
}

func TestDialWaitsForLeader(t *testing.T) {
	withNetwork(t, func(t *testing.T, w *testNetwork) {
		cl, sv := client{&recorder{}}, server{&recorder{term: 2}}
		w.hub("a").Dial(shard, cl)
		time.Sleep(time.Hour)
		w.hub("b").Serve(shard, 2, sv)
		synctest.Wait()
		expectEvents(t, "client", cl.drain(), "welcome by b term 2 stream 7 last 3")
	})
}

func TestDialFollowsNotLeaderHint(t *testing.T) {
	withNetwork(t, func(t *testing.T, w *testNetwork) {
		no, yes, cl := server{&recorder{leader: "c"}}, server{&recorder{term: 3}}, client{&recorder{}}
		w.hub("c").Serve(shard, 3, yes)
		w.hub("b").Serve(shard, 4, no) // the newest advertisement is wrong
		start := time.Now()
		w.hub("a").Dial(shard, cl)
		for time.Since(start) < time.Second && cl.current() == nil {
			time.Sleep(time.Millisecond)
		}
		expectEvents(t, "client", cl.drain(), "welcome by c term 3 stream 7 last 3")
		// The session stays at c, although the address still resolves to b.
		w.fabric.Heal("x", "y")
		synctest.Wait()
		expectEvents(t, "client", cl.drain())
	})
}

func TestSessionFollowsLeader(t *testing.T) {
	withNetwork(t, func(t *testing.T, w *testNetwork) {
		old, next, cl := server{&recorder{term: 3}}, server{&recorder{term: 4}}, client{&recorder{}}
		w.hub("b").Serve(shard, 3, old)
		w.hub("a").Dial(shard, cl)
		synctest.Wait()
		w.hub("c").Serve(shard, 4, next)
		synctest.Wait()
		expectEvents(t, "client", cl.drain(), "welcome by b term 3 stream 7 last 3", "closed: "+rpc.ErrMoved.Error(),
			"welcome by c term 4 stream 7 last 3")
		expectEvents(t, "old", old.drain(), "opened by a", "closed: "+rpc.ErrReset.Error())
		if h := next.hellos[0]; h.Term != 3 {
			t.Fatalf("got Hello.Term %d, want the highest term seen, 3", h.Term)
		}
	})
}

func TestStaleTermIsRejected(t *testing.T) {
	withNetwork(t, func(t *testing.T, w *testNetwork) {
		old, next, cl := server{&recorder{term: 3}}, server{&recorder{term: 4}}, client{&recorder{}}
		w.hub("b").Serve(shard, 3, old)
		w.hub("c").Serve(shard, 4, next)
		w.hub("a").Dial(shard, cl)
		synctest.Wait()
		expectEvents(t, "client", cl.drain(), "welcome by c term 4 stream 7 last 3")
		w.fabric.Partition("a", "c")
		synctest.Sleep(5 * time.Second)
		expectEvents(t, "client", cl.drain(), "closed: "+rpc.ErrMoved.Error())
		if len(old.drain()) == 0 {
			t.Fatal("the stale leader was never dialed, so the test is ineffective")
		}
		w.fabric.Heal("a", "c")
		synctest.Sleep(2 * time.Second)
		expectEvents(t, "client", cl.drain(), "welcome by c term 4 stream 7 last 3")
	})
}

func TestServiceStopResets(t *testing.T) {
	withNetwork(t, func(t *testing.T, w *testNetwork) {
		sv, cl := server{&recorder{term: 3}}, client{&recorder{}}
		v := w.hub("b").Serve(shard, 3, sv)
		w.hub("a").Dial(shard, cl)
		synctest.Wait()
		v.Stop()
		synctest.Wait()
		expectEvents(t, "server", sv.drain(), "opened by a") // no Closed
		expectEvents(t, "client", cl.drain(), "welcome by b term 3 stream 7 last 3", "closed: "+rpc.ErrReset.Error())
		if _, ok := w.hub("a").Resolve(shard); ok {
			t.Fatal("still advertised")
		}
		sv2 := server{&recorder{term: 4}}
		w.hub("b").Serve(shard, 4, sv2)
		time.Sleep(time.Second)
		expectEvents(t, "client", cl.drain(), "welcome by b term 4 stream 7 last 3")
	})
}

func TestPacketLossEndsSession(t *testing.T) {
	send := func(s *rpc.Session, up bool, n uint64) {
		if up {
			s.Send(&rpc.PublishBatch{Items: []rpc.PublishItem{{StreamSeq: n}}})
		} else {
			s.Send(&rpc.PublishAck{Through: n})
		}
		s.Flush()
	}
	for _, test := range []struct {
		name      string
		up, later bool // the direction; whether another packet follows the lost one
	}{
		{"to the leader, detected by the next packet", true, true},
		{"to the leader, detected by a ping", true, false},
		{"to the client, detected by the next packet", false, true},
		{"to the client, detected by a pong", false, false},
	} {
		t.Run(test.name, func(t *testing.T) {
			withNetwork(t, func(t *testing.T, w *testNetwork) {
				sv, cl := server{&recorder{term: 3}}, client{&recorder{}}
				w.hub("b").Serve(shard, 3, sv)
				w.hub("a").Dial(shard, cl)
				synctest.Wait()
				sv.drain()
				cl.drain()
				from, to, s := "b", "a", sv.current()
				if test.up {
					from, to, s = "a", "b", cl.current()
				}
				w.fabric.DropNext(from, to, 1)
				send(s, test.up, 1)
				if test.later {
					send(s, test.up, 2)
				} else {
					time.Sleep(2 * time.Second)
				}
				synctest.Sleep(100 * time.Millisecond)
				gap, reset := "closed: "+rpc.ErrPacketLost.Error(), "closed: "+rpc.ErrReset.Error()
				again := "welcome by b term 3 stream 7 last 3"
				if test.up {
					expectEvents(t, "server", sv.drain(), gap, "opened by a")
					expectEvents(t, "client", cl.drain(), reset, again)
				} else {
					expectEvents(t, "server", sv.drain(), reset, "opened by a")
					expectEvents(t, "client", cl.drain(), gap, again)
				}
			})
		})
	}
}

func TestSilentSessionTimesOutAndReopens(t *testing.T) {
	withNetwork(t, func(t *testing.T, w *testNetwork) {
		sv, cl := server{&recorder{term: 3}}, client{&recorder{}}
		w.hub("b").Serve(shard, 3, sv)
		w.hub("a").Dial(shard, cl)
		synctest.Wait()
		sv.drain()
		cl.drain()
		w.fabric.Blackhole("a", "b")
		synctest.Sleep(5 * time.Second)
		silent := "closed: " + rpc.ErrTimeout.Error()
		expectEvents(t, "server", sv.drain(), silent)
		expectEvents(t, "client", cl.drain(), silent)
		w.fabric.Heal("a", "b")
		time.Sleep(5 * time.Second)
		expectEvents(t, "server", sv.drain(), "opened by a")
		expectEvents(t, "client", cl.drain(), "welcome by b term 3 stream 7 last 3")
	})
}

func TestCloseDoesNotCallOwner(t *testing.T) {
	withNetwork(t, func(t *testing.T, w *testNetwork) {
		sv, cl := server{&recorder{term: 3}}, client{&recorder{}}
		w.hub("b").Serve(shard, 3, sv)
		d := w.hub("a").Dial(shard, cl)
		synctest.Wait()
		cl.current().Close("test")
		synctest.Wait()
		expectEvents(t, "client", cl.drain(), "welcome by b term 3 stream 7 last 3", "welcome by b term 3 stream 7 last 3")
		expectEvents(t, "server", sv.drain(), "opened by a", "closed: "+rpc.ErrReset.Error(), "opened by a")
		d.Close()
		synctest.Sleep(10 * time.Second)
		expectEvents(t, "client", cl.drain())
		expectEvents(t, "server", sv.drain(), "closed: "+rpc.ErrReset.Error())
	})
}

func TestLargeAndManyMessagesArriveInOrder(t *testing.T) {
	withNetwork(t, func(t *testing.T, w *testNetwork) {
		sv, cl := server{&recorder{term: 3}}, client{&recorder{}}
		w.hub("b").Serve(shard, 3, sv)
		w.hub("a").Dial(shard, cl)
		synctest.Wait()
		sv.drain()
		var expect []string
		sizes := []int{10, rpc.BatchBytes - 100, 10, rpc.MaxInlineBytes, 10, 30000, 30000, 30000, rpc.BatchBytes, 1}
		for i, size := range sizes {
			cl.current().Send(&rpc.PublishBatch{Items: []rpc.PublishItem{{StreamSeq: uint64(i), Payload: make([]byte, size)}}})
			expect = append(expect, fmt.Sprintf("publish %d", i))
		}
		cl.current().Flush()
		synctest.Wait()
		expectEvents(t, "server", sv.drain(), expect...)
	})
}

func TestCallFollowsRedirectsAndRetriesUntilAnswered(t *testing.T) {
	withNetwork(t, func(t *testing.T, w *testNetwork) {
		a, b, c := w.hub("a"), w.hub("b"), w.hub("c")
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()

		// b advertises the group but redirects to c, which fails twice before it responds.
		b.Serve(shard, 9, server{&recorder{}})
		b.Handle(shard, func(from string, req proto.Message, reply func(proto.Message, error)) {
			reply(nil, &rpc.NotLeaderError{Leader: "c"})
		})
		attempts := 0
		c.Handle(shard, func(from string, req proto.Message, reply func(proto.Message, error)) {
			switch attempts++; attempts {
			case 1: // no response
			case 2:
				reply(nil, errors.New("busy"))
			default:
				reply(&pb.NodeQueryResponse{Body: []byte(from + " " + req.(*pb.NodeQueryRequest).Op)}, nil)
			}
		})
		got, err := rpc.Call[*pb.NodeQueryResponse](ctx, a, shard, query)
		if err != nil || string(got.Body) != "a op" {
			t.Fatalf("%q, %v", got, err)
		}
		if attempts != 3 {
			t.Fatalf("got %d attempts, want 3", attempts)
		}
		if _, err := rpc.Call[*pb.Pong](ctx, a, shard, query); err == nil {
			t.Error("got no error for a response of the wrong type")
		}
	})
}

func TestFailedCallReturnsTheErrorOfItsCause(t *testing.T) {
	withNetwork(t, func(t *testing.T, w *testNetwork) {
		a, b := w.hub("a"), w.hub("b")
		for _, test := range []struct {
			name  string
			reply error
			check func(error) bool
		}{
			{"refused", fmt.Errorf("x: %w", rpc.Errorf("amqp:not-found", "no %s", "such")), func(err error) bool {
				var e *rpc.Error
				return errors.As(err, &e) && e.Condition == "amqp:not-found" && e.Description == "no such"
			}},
			{"not leader", &rpc.NotLeaderError{Leader: "z"}, func(err error) bool {
				var e *rpc.NotLeaderError
				return errors.As(err, &e) && e.Leader == "z"
			}},
			{"invalid UTF-8", errors.New("a\xff"), func(err error) bool { return err.Error() == "a\uFFFD" }},
			{"other", errors.New("disk"), func(err error) bool {
				var e *rpc.UnavailableError
				return errors.As(err, &e) && e.Text == "disk"
			}},
		} {
			b.Handle(shard, func(from string, req proto.Message, reply func(proto.Message, error)) { reply(nil, test.reply) })
			if _, err := a.CallNode(t.Context(), "b", shard, query); !test.check(err) {
				t.Errorf("%s: %v", test.name, err)
			}
		}
		b.Handle(shard, func(_ string, _ proto.Message, reply func(proto.Message, error)) {
			reply(&pb.NodeQueryResponse{Body: make([]byte, rpc.MaxPacketBytes)}, nil)
		})
		if _, err := a.CallNode(t.Context(), "b", shard, query); !errors.As(err, new(*rpc.UnavailableError)) {
			t.Errorf("oversized response: %v", err)
		}
		// The state machines cannot encode invalid UTF-8, so it must not reach a handler, not even on the caller's own node.
		b.Handle(shard, func(string, proto.Message, func(proto.Message, error)) { t.Error("a handler got invalid UTF-8") })
		for _, caller := range []*rpc.Hub{a, b} {
			_, err := caller.CallNode(t.Context(), "b", shard, &pb.CreateSubscriptionRequest{Name: "\xff"})
			e, ok := errors.AsType[*rpc.Error](err)
			if !ok || e.Condition != "amqp:invalid-field" || !strings.Contains(e.Description, "UTF-8") {
				t.Errorf("invalid UTF-8 from %s: got %v, want amqp:invalid-field", caller.Node(), err)
			}
		}
		b.Handle(shard, nil)
		var notLeader *rpc.NotLeaderError
		if _, err := a.CallNode(t.Context(), "b", shard, query); !errors.As(err, &notLeader) {
			t.Errorf("no handler: %v", err)
		}
		if _, err := a.CallNode(t.Context(), "nowhere", shard, query); !errors.Is(err, rpc.ErrNoRoute) {
			t.Errorf("no route: %v", err)
		}
		ctx, cancel := context.WithTimeout(t.Context(), 3*time.Second)
		defer cancel()
		if _, err := a.CallLeader(ctx, shard, query); !errors.Is(err, context.DeadlineExceeded) || !errors.Is(err, rpc.ErrNoLeader) {
			t.Errorf("no leader: %v", err)
		}
	})
}

// A call to a deposed leader is retried as soon as the network knows the new one, without waiting for AttemptTimeout.
func TestCallFollowsLeader(t *testing.T) {
	withNetwork(t, func(t *testing.T, w *testNetwork) {
		a, b, c := w.hub("a"), w.hub("b"), w.hub("c")
		b.Serve(shard, 1, server{&recorder{}})
		b.Handle(shard, func(from string, req proto.Message, reply func(proto.Message, error)) {})
		done := make(chan error)
		go func() {
			_, err := a.CallLeader(t.Context(), shard, query)
			done <- err
		}()
		time.Sleep(time.Second)
		c.Handle(shard, func(from string, req proto.Message, reply func(proto.Message, error)) { reply(nil, nil) })
		c.Serve(shard, 2, server{&recorder{}})
		start := time.Now()
		if err := <-done; err != nil {
			t.Fatal(err)
		}
		if d := time.Since(start); d > time.Second {
			t.Fatalf("took %v", d)
		}
	})
}

// A caller's slot is freed when its call returns, so the call must last as long as the leader's work.
func TestG07AbandonedCallLastsUntilTheLeaderAnswers(t *testing.T) {
	withNetwork(t, func(t *testing.T, w *testNetwork) {
		caller := rpc.LeaderCaller{Hub: w.hub("a"), OutlastCancel: true}
		replies := make(chan func(proto.Message, error), 2)
		b := w.hub("b")
		b.Serve(shard, 1, server{&recorder{}})
		b.Handle(shard, func(_ string, _ proto.Message, reply func(proto.Message, error)) { replies <- reply })
		ctx, hangUp := context.WithCancel(t.Context())
		done := make(chan error, 1)
		go func() {
			_, err := caller.CallLeader(ctx, shard, query)
			done <- err
		}()
		reply := <-replies
		hangUp()
		synctest.Wait()
		if len(done) > 0 {
			t.Fatal("the call has returned while the leader works")
		}

		reply(nil, &rpc.UnavailableError{Text: "try again"})
		if err := <-done; !errors.Is(err, context.Canceled) {
			t.Errorf("got %v, want a cancellation", err)
		}
		_, _ = caller.CallLeader(ctx, shard, query)
		synctest.Wait()
		if len(replies) > 0 {
			t.Error("a request was sent after the caller had left")
		}
	})
}

// If a SessionReset is lost, the server's Closed for that session still precedes Opened for the next.
func TestNewSessionReplacesOlder(t *testing.T) {
	withNetwork(t, func(t *testing.T, w *testNetwork) {
		sv, cl := server{&recorder{term: 3}}, client{&recorder{}}
		w.hub("b").Serve(shard, 3, sv)
		w.hub("a").Dial(shard, cl)
		synctest.Wait()
		w.fabric.DropNext("a", "b", 1)
		cl.current().Close("lost")
		synctest.Wait()
		expectEvents(t, "server", sv.drain(), "opened by a", "closed: "+rpc.ErrReplaced.Error(), "opened by a")
	})
}

// A process that was suspended does not time out its sessions when it resumes.
func TestProcessPauseIsNoTimeout(t *testing.T) {
	withNetwork(t, func(t *testing.T, w *testNetwork) {
		sv, cl := server{&recorder{term: 3}}, client{&recorder{}}
		w.hub("b").Serve(shard, 3, sv)
		w.hub("a").Dial(shard, cl)
		pass := func() { synctest.Sleep(600 * time.Millisecond) }
		pass()
		w.clockOffset.Store(int64(10 * time.Second))
		pass()
		expectEvents(t, "server", sv.drain(), "opened by a")
		expectEvents(t, "client", cl.drain(), "welcome by b term 3 stream 7 last 3")
	})
}

// A malformed packet ends its session, and the next session works. One that belongs to no session affects none.
func TestMalformedPacketEndsSession(t *testing.T) {
	withNetwork(t, func(t *testing.T, w *testNetwork) {
		sv, cl := server{&recorder{term: 3}}, client{&recorder{}}
		w.hub("b").Serve(shard, 3, sv)
		w.hub("a").Dial(shard, cl)
		synctest.Wait()
		sv.drain()
		cl.drain()
		packet := func(dir pb.Direction, id uint64, messages ...byte) []byte {
			return append(marshalPacket(t, &pb.Packet{MinVersion: pb.BaseVersion, Direction: dir, Group: shard, Session: id,
				Seq: 2}), messages...)
		}
		const toLeader, toClient = pb.Direction_DIRECTION_TO_LEADER, pb.Direction_DIRECTION_TO_CLIENT
		const unknownField, deliverField = 15<<3 | 2, 7<<3 | 2
		a, id := w.fabric.Node("a"), sv.current().ID()
		for _, bad := range [][]byte{
			nil, {1, 2, 3}, packet(9, id), packet(toLeader, 12345, unknownField, 0), packet(toLeader, 12345),
			packet(toClient, id, deliverField, 0),
		} {
			a.Send("b", shard, bad)
		}
		synctest.Wait()
		expectEvents(t, "server", sv.drain())
		a.Send("b", shard, packet(toLeader, id, unknownField, 0))
		synctest.Wait()
		got := sv.drain()
		if len(got) != 2 || !strings.Contains(got[0], rpc.ErrMalformed.Error()) || got[1] != "opened by a" {
			t.Fatalf("%q", got)
		}
		expectEvents(t, "client", cl.drain(), "closed: "+rpc.ErrReset.Error(), "welcome by b term 3 stream 7 last 3")
	})
}

func marshalPacket(t *testing.T, p *pb.Packet) []byte {
	t.Helper()
	b, err := proto.Marshal(p)
	if err != nil {
		t.Fatal(err)
	}
	return b
}

// A node explains why it cannot serve a request that is unknown, malformed or too new.
func TestUnreadableRequestIsRefused(t *testing.T) {
	for _, test := range []struct {
		minVersion      uint32
		request         *pb.Request
		condition, text string
	}{
		{pb.BaseVersion, &pb.Request{Type: "posthouse.DanceRequest"}, "amqp:not-implemented",
			`unsupported request "posthouse.DanceRequest"`},
		{pb.BaseVersion, &pb.Request{Type: "posthouse.NodeQueryRequest", Body: []byte{0xff}}, "amqp:decode-error", "malformed request"},
		{pb.FeatureLevel + 1, &pb.Request{Type: "posthouse.NodeQueryRequest"}, "amqp:not-implemented", "newer version"},
	} {
		withNetwork(t, func(t *testing.T, w *testNetwork) {
			w.hub("b").Handle(shard, func(string, proto.Message, func(proto.Message, error)) { t.Error("the handler was called") })
			var reply pb.Packet
			a := w.fabric.Node("a")
			a.Receive(func(_ string, packet []byte) {
				if err := pb.Unmarshal(packet, &reply); err != nil {
					t.Error(err)
				}
			})
			a.Send("b", shard, marshalPacket(t, &pb.Packet{
				MinVersion: test.minVersion, Direction: pb.Direction_DIRECTION_CALL, Group: shard, Session: 1, Seq: 1,
				Request: test.request,
			}))
			synctest.Wait()
			if e := reply.GetResponse().GetRefused(); e.GetCondition() != test.condition ||
				!strings.Contains(e.GetDescription(), test.text) {
				t.Errorf("got %v, want %s with %q", e, test.condition, test.text)
			}
		})
	}
}

// Sessions and calls use the link of their group. A response to an invented group does not get a link of its own.
func TestG07OnlyKnownGroupsGetLinks(t *testing.T) {
	withNetwork(t, func(t *testing.T, w *testNetwork) {
		const invented = 1000
		a, b := w.hub("a"), w.hub("b")
		w.fabric.Block("a", "b", shard)
		w.fabric.Block("a", "b", invented)
		for group, want := range map[uint32]bool{rpc.MetaGroup: true, shard: false, shard + 1: true} {
			cl := client{&recorder{}}
			b.Serve(group, 1, server{&recorder{term: 1}})
			a.Dial(group, cl)
			synctest.Wait()
			if opened := cl.current() != nil; opened != want {
				t.Errorf("group %d: session opened: %t, want %t", group, opened, want)
			}
		}
		for group, want := range map[uint32]bool{shard: false, invented: true} {
			ctx, cancel := context.WithTimeout(t.Context(), time.Second)
			_, err := a.CallNode(ctx, "b", group, query)
			cancel()
			if answered := errors.As(err, new(*rpc.NotLeaderError)); answered != want {
				t.Errorf("group %d: got %v, want a response: %t", group, err, want)
			}
		}
	})
}
