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

	"github.com/posthouse/posthouse/test/testenv"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/rpc"
	"github.com/posthouse/posthouse/waypoint/rpc/rpctest"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

const shard uint32 = 1

// world runs a test on a fabric under synctest, so that time passes at once.
func world(t *testing.T, f func(t *testing.T, w *testWorld)) {
	t.Helper()
	testenv.Synctest(t, func(t *testing.T) {
		w := &testWorld{t: t, fabric: rpctest.NewFabric(), hubs: map[string]*rpc.Hub{}}
		defer func() {
			for _, h := range w.hubs {
				h.Close()
			}
			w.fabric.Close()
		}()
		f(t, w)
	})
}

type testWorld struct {
	t      *testing.T
	fabric *rpctest.Fabric
	hubs   map[string]*rpc.Hub
	jump   atomic.Int64 // added to the hubs' time
}

func (w *testWorld) hub(name string) *rpc.Hub {
	w.t.Helper()
	if h := w.hubs[name]; h != nil {
		return h
	}
	h, err := rpc.Open(rpc.Config{Network: w.fabric.Node(name), Logger: slog.New(slog.DiscardHandler),
		Now: func() time.Time { return time.Now().Add(time.Duration(w.jump.Load())) }})
	if err != nil {
		w.t.Fatal(err)
	}
	w.hubs[name] = h
	return h
}

// recorder is a Server and a Client that writes down what it is told.
type recorder struct {
	term    uint64 // as a server: welcomes in it; 0 refuses
	leader  string // as a server: named when refusing
	boot    uint64 // as a client
	mu      sync.Mutex
	events  []string
	session *rpc.Session
	hellos  []*pb.Hello
}

func (r *recorder) note(format string, args ...any) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.events = append(r.events, fmt.Sprintf(format, args...))
}

func (r *recorder) take() []string {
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

// server

type server struct{ *recorder }

func (r server) Opened(s *rpc.Session, hello *pb.Hello) {
	r.note("opened by %s", s.Node())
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
func (r server) Closed(s *rpc.Session, err error)            { r.note("closed: %v", err) }

// client

type client struct{ *recorder }

func (r client) Hello() *pb.Hello { return &pb.Hello{Router: "r", Incarnation: r.boot} }

func (r client) Opened(s *rpc.Session, w *pb.Welcome) {
	r.mu.Lock()
	r.session = s
	r.mu.Unlock()
	r.note("welcome by %s term %d lane %d last %d", s.Node(), w.Term, w.Stream, w.LastSeq)
}

func (r client) Received(s *rpc.Session, list []rpc.Message) { r.received(list) }
func (r client) Closed(s *rpc.Session, err error)            { r.note("closed: %v", err) }

func (r *recorder) received(list []rpc.Message) {
	for _, m := range list {
		switch m := m.(type) {
		case *rpc.PublishBatch:
			for _, item := range m.Items {
				r.note("publish %d", item.StreamSeq)
			}
		case *rpc.PublishAck:
			r.note("answers %d", m.Through)
		default:
			r.note("%v", rpc.Name(m))
		}
	}
}

func want(t *testing.T, who string, got []string, want ...string) {
	t.Helper()
	if fmt.Sprint(got) != fmt.Sprint(want) {
		t.Fatalf("%s:\n got %q\nwant %q", who, got, want)
	}
}

func TestSessionOpensAndCarries(t *testing.T) {
	world(t, func(t *testing.T, w *testWorld) {
		sv, cl := server{&recorder{term: 5}}, client{&recorder{boot: 9}}
		w.hub("b").Serve(shard, 5, sv)
		w.hub("a").Dial(shard, cl)
		synctest.Wait()
		want(t, "server", sv.take(), "opened by a")
		want(t, "client", cl.take(), "welcome by b term 5 lane 7 last 3")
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
		want(t, "server", sv.take(), "publish 4", "publish 5", "publish 6")
		want(t, "client", cl.take(), "answers 6")

		// Nothing happens for a long time, and the session is still there.
		time.Sleep(time.Minute)
		synctest.Wait()
		want(t, "server", sv.take())
		want(t, "client", cl.take())
	})
}

func TestSessionOnOneNode(t *testing.T) {
	world(t, func(t *testing.T, w *testWorld) {
		sv, cl := server{&recorder{term: 1}}, client{&recorder{}}
		w.hub("a").Serve(rpc.MetaGroup, 1, sv)
		w.hub("a").Dial(rpc.MetaGroup, cl)
		synctest.Wait()
		want(t, "client", cl.take(), "welcome by a term 1 lane 7 last 3")
		time.Sleep(10 * time.Second)
		synctest.Wait()
		want(t, "client", cl.take())
		want(t, "server", sv.take(), "opened by a")
	})
}

func TestDialWaitsForALeader(t *testing.T) {
	world(t, func(t *testing.T, w *testWorld) {
		cl, sv := client{&recorder{}}, server{&recorder{term: 2}}
		w.hub("a").Dial(shard, cl)
		time.Sleep(time.Hour)
		w.hub("b").Serve(shard, 2, sv)
		synctest.Wait()
		want(t, "client", cl.take(), "welcome by b term 2 lane 7 last 3")
	})
}

func TestNotLeaderNamesTheNodeToAsk(t *testing.T) {
	world(t, func(t *testing.T, w *testWorld) {
		no, yes, cl := server{&recorder{leader: "c"}}, server{&recorder{term: 3}}, client{&recorder{}}
		w.hub("c").Serve(shard, 3, yes)
		w.hub("b").Serve(shard, 4, no) // the newest advertisement is wrong
		start := time.Now()
		w.hub("a").Dial(shard, cl)
		for time.Since(start) < time.Second && cl.current() == nil {
			time.Sleep(time.Millisecond)
		}
		want(t, "client", cl.take(), "welcome by c term 3 lane 7 last 3")
		// It stays there, though the network goes on to name the other.
		w.fabric.Heal("x", "y")
		synctest.Wait()
		want(t, "client", cl.take())
	})
}

func TestSessionFollowsTheLeader(t *testing.T) {
	world(t, func(t *testing.T, w *testWorld) {
		old, next, cl := server{&recorder{term: 3}}, server{&recorder{term: 4}}, client{&recorder{}}
		w.hub("b").Serve(shard, 3, old)
		w.hub("a").Dial(shard, cl)
		synctest.Wait()
		w.hub("c").Serve(shard, 4, next)
		synctest.Wait()
		want(t, "client", cl.take(), "welcome by b term 3 lane 7 last 3", "closed: "+rpc.ErrMoved.Error(), "welcome by c term 4 lane 7 last 3")
		want(t, "old", old.take(), "opened by a", "closed: "+rpc.ErrReset.Error())
		if h := next.hellos[0]; h.Term != 3 {
			t.Fatalf("hello's term is %d, want the highest seen, 3", h.Term)
		}
	})
}

func TestOldTermIsNotTaken(t *testing.T) {
	world(t, func(t *testing.T, w *testWorld) {
		old, next, cl := server{&recorder{term: 3}}, server{&recorder{term: 4}}, client{&recorder{}}
		w.hub("b").Serve(shard, 3, old)
		w.hub("c").Serve(shard, 4, next)
		w.hub("a").Dial(shard, cl)
		synctest.Wait()
		want(t, "client", cl.take(), "welcome by c term 4 lane 7 last 3")
		w.fabric.Cut("a", "c")
		time.Sleep(5 * time.Second)
		synctest.Wait()
		want(t, "client", cl.take(), "closed: "+rpc.ErrMoved.Error())
		if len(old.take()) == 0 {
			t.Fatal("the old leader was not even asked: the test shows nothing")
		}
		w.fabric.Heal("a", "c")
		time.Sleep(2 * time.Second)
		synctest.Wait()
		want(t, "client", cl.take(), "welcome by c term 4 lane 7 last 3")
	})
}

func TestServiceStopResets(t *testing.T) {
	world(t, func(t *testing.T, w *testWorld) {
		sv, cl := server{&recorder{term: 3}}, client{&recorder{}}
		v := w.hub("b").Serve(shard, 3, sv)
		w.hub("a").Dial(shard, cl)
		synctest.Wait()
		v.Stop()
		synctest.Wait()
		want(t, "server", sv.take(), "opened by a") // no Closed
		want(t, "client", cl.take(), "welcome by b term 3 lane 7 last 3", "closed: "+rpc.ErrReset.Error())
		if _, ok := w.hub("a").Resolve(shard); ok {
			t.Fatal("still advertised")
		}
		sv2 := server{&recorder{term: 4}}
		w.hub("b").Serve(shard, 4, sv2)
		time.Sleep(time.Second)
		want(t, "client", cl.take(), "welcome by b term 4 lane 7 last 3")
	})
}

func TestLossEndsASession(t *testing.T) {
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
		up, later bool // which way; whether another body follows the lost one
	}{
		{"up, seen by the next body", true, true},
		{"up, seen by a ping", true, false},
		{"down, seen by the next body", false, true},
		{"down, seen by a pong", false, false},
	} {
		t.Run(test.name, func(t *testing.T) {
			world(t, func(t *testing.T, w *testWorld) {
				sv, cl := server{&recorder{term: 3}}, client{&recorder{}}
				w.hub("b").Serve(shard, 3, sv)
				w.hub("a").Dial(shard, cl)
				synctest.Wait()
				sv.take()
				cl.take()
				from, to, s := "b", "a", sv.current()
				if test.up {
					from, to, s = "a", "b", cl.current()
				}
				w.fabric.LoseNext(from, to, 1)
				send(s, test.up, 1)
				if test.later {
					send(s, test.up, 2)
				} else {
					time.Sleep(2 * time.Second)
				}
				time.Sleep(100 * time.Millisecond)
				synctest.Wait()
				gap, reset := "closed: "+rpc.ErrPacketLost.Error(), "closed: "+rpc.ErrReset.Error()
				again := "welcome by b term 3 lane 7 last 3"
				if test.up {
					want(t, "server", sv.take(), gap, "opened by a")
					want(t, "client", cl.take(), reset, again)
				} else {
					want(t, "server", sv.take(), reset, "opened by a")
					want(t, "client", cl.take(), gap, again)
				}
			})
		})
	}
}

func TestSilenceEndsASession(t *testing.T) {
	world(t, func(t *testing.T, w *testWorld) {
		sv, cl := server{&recorder{term: 3}}, client{&recorder{}}
		w.hub("b").Serve(shard, 3, sv)
		w.hub("a").Dial(shard, cl)
		synctest.Wait()
		sv.take()
		cl.take()
		w.fabric.Lose("a", "b")
		time.Sleep(5 * time.Second)
		synctest.Wait()
		silent := "closed: " + rpc.ErrTimeout.Error()
		want(t, "server", sv.take(), silent)
		want(t, "client", cl.take(), silent)
		w.fabric.Heal("a", "b")
		time.Sleep(5 * time.Second)
		want(t, "server", sv.take(), "opened by a")
		want(t, "client", cl.take(), "welcome by b term 3 lane 7 last 3")
	})
}

func TestOwnerClosesQuietly(t *testing.T) {
	world(t, func(t *testing.T, w *testWorld) {
		sv, cl := server{&recorder{term: 3}}, client{&recorder{}}
		w.hub("b").Serve(shard, 3, sv)
		d := w.hub("a").Dial(shard, cl)
		synctest.Wait()
		cl.current().Close("test")
		synctest.Wait()
		want(t, "client", cl.take(), "welcome by b term 3 lane 7 last 3", "welcome by b term 3 lane 7 last 3")
		want(t, "server", sv.take(), "opened by a", "closed: "+rpc.ErrReset.Error(), "opened by a")
		d.Close()
		time.Sleep(10 * time.Second)
		synctest.Wait()
		want(t, "client", cl.take())
		want(t, "server", sv.take(), "closed: "+rpc.ErrReset.Error())
	})
}

func TestLargeAndManyMessagesArriveInOrder(t *testing.T) {
	world(t, func(t *testing.T, w *testWorld) {
		sv, cl := server{&recorder{term: 3}}, client{&recorder{}}
		w.hub("b").Serve(shard, 3, sv)
		w.hub("a").Dial(shard, cl)
		synctest.Wait()
		sv.take()
		var expect []string
		sizes := []int{10, rpc.BatchBytes - 100, 10, rpc.MaxInlineBytes, 10, 30000, 30000, 30000, rpc.BatchBytes, 1}
		for i, size := range sizes {
			cl.current().Send(&rpc.PublishBatch{Items: []rpc.PublishItem{{StreamSeq: uint64(i), Payload: make([]byte, size)}}})
			expect = append(expect, fmt.Sprintf("publish %d", i))
		}
		cl.current().Flush()
		synctest.Wait()
		want(t, "server", sv.take(), expect...)
	})
}

func TestCallLeader(t *testing.T) {
	world(t, func(t *testing.T, w *testWorld) {
		a, b, c := w.hub("a"), w.hub("b"), w.hub("c")
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()

		// b's leadership is news to nobody but b; c is the leader, at first without an answer.
		b.Serve(shard, 9, server{&recorder{}})
		b.Handle(shard, func(from, op string, body []byte, reply func([]byte, error)) {
			reply(nil, &rpc.NotLeaderError{Leader: "c"})
		})
		asked := 0
		c.Handle(shard, func(from, op string, body []byte, reply func([]byte, error)) {
			switch asked++; asked {
			case 1: // no answer
			case 2:
				reply(nil, errors.New("busy"))
			default:
				reply([]byte(from+" "+op+" "+string(body)), nil)
			}
		})
		got, err := a.CallLeader(ctx, shard, "op", []byte("body"))
		if err != nil || string(got) != "a op body" {
			t.Fatalf("%q, %v", got, err)
		}
		if asked != 3 {
			t.Fatalf("asked %d times", asked)
		}
	})
}

func TestCallErrors(t *testing.T) {
	world(t, func(t *testing.T, w *testWorld) {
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
			{"other", errors.New("disk"), func(err error) bool {
				var e *rpc.UnavailableError
				return errors.As(err, &e) && e.Text == "disk"
			}},
		} {
			b.Handle(shard, func(from, op string, body []byte, reply func([]byte, error)) { reply(nil, test.reply) })
			if _, err := a.Call(t.Context(), "b", shard, "op", nil); !test.check(err) {
				t.Errorf("%s: %v", test.name, err)
			}
		}
		b.Handle(shard, nil)
		var notLeader *rpc.NotLeaderError
		if _, err := a.Call(t.Context(), "b", shard, "op", nil); !errors.As(err, &notLeader) {
			t.Errorf("no handler: %v", err)
		}
		if _, err := a.Call(t.Context(), "nowhere", shard, "op", nil); !errors.Is(err, rpc.ErrNoRoute) {
			t.Errorf("no path: %v", err)
		}
		ctx, cancel := context.WithTimeout(t.Context(), 3*time.Second)
		defer cancel()
		if _, err := a.CallLeader(ctx, shard, "op", nil); !errors.Is(err, context.DeadlineExceeded) || !errors.Is(err, rpc.ErrNoLeader) {
			t.Errorf("no leader: %v", err)
		}
	})
}

// A call to a leader that is no more ends when the network names another, not when its time is over.
func TestCallFollowsTheLeader(t *testing.T) {
	world(t, func(t *testing.T, w *testWorld) {
		a, b, c := w.hub("a"), w.hub("b"), w.hub("c")
		b.Serve(shard, 1, server{&recorder{}})
		b.Handle(shard, func(from, op string, body []byte, reply func([]byte, error)) {})
		done := make(chan error)
		go func() {
			_, err := a.CallLeader(t.Context(), shard, "op", nil)
			done <- err
		}()
		time.Sleep(time.Second)
		c.Handle(shard, func(from, op string, body []byte, reply func([]byte, error)) { reply(nil, nil) })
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

// The end of a session may be lost; the leader hears of it at the latest when the agent opens another, and before.
func TestNewSessionEndsTheOlder(t *testing.T) {
	world(t, func(t *testing.T, w *testWorld) {
		sv, cl := server{&recorder{term: 3}}, client{&recorder{}}
		w.hub("b").Serve(shard, 3, sv)
		w.hub("a").Dial(shard, cl)
		synctest.Wait()
		w.fabric.LoseNext("a", "b", 1)
		cl.current().Close("lost")
		synctest.Wait()
		want(t, "server", sv.take(), "opened by a", "closed: "+rpc.ErrReplaced.Error(), "opened by a")
	})
}

// A process that stood still does not take its own silence for the others'.
func TestStandingStillIsNotSilence(t *testing.T) {
	world(t, func(t *testing.T, w *testWorld) {
		sv, cl := server{&recorder{term: 3}}, client{&recorder{}}
		w.hub("b").Serve(shard, 3, sv)
		w.hub("a").Dial(shard, cl)
		pass := func() { time.Sleep(600 * time.Millisecond); synctest.Wait() }
		pass()
		w.jump.Store(int64(10 * time.Second))
		pass()
		want(t, "server", sv.take(), "opened by a")
		want(t, "client", cl.take(), "welcome by b term 3 lane 7 last 3")
	})
}

// What can't be read ends the session that it came in, whose next one is good again; what belongs to none is answered with a reset at most.
func TestMalformedBodyEndsTheSession(t *testing.T) {
	world(t, func(t *testing.T, w *testWorld) {
		sv, cl := server{&recorder{term: 3}}, client{&recorder{}}
		w.hub("b").Serve(shard, 3, sv)
		w.hub("a").Dial(shard, cl)
		synctest.Wait()
		sv.take()
		cl.take()
		packet := func(dir pb.Direction, id uint64, messages ...byte) []byte {
			return append(marshalPacket(t, &pb.Packet{MinVersion: pb.BaseVersion, Direction: dir, Group: shard, Session: id, Seq: 2}), messages...)
		}
		const toLeader, toClient = pb.Direction_DIRECTION_TO_LEADER, pb.Direction_DIRECTION_TO_CLIENT
		const unknownField, deliverField = 15<<3 | 2, 7<<3 | 2
		a, id := w.fabric.Node("a"), sv.current().ID()
		for _, bad := range [][]byte{
			nil, {1, 2, 3}, packet(9, id), packet(toLeader, 12345, unknownField, 0), packet(toLeader, 12345), packet(toClient, id, deliverField, 0),
		} {
			a.Send("b", bad)
		}
		synctest.Wait()
		want(t, "server", sv.take())
		a.Send("b", packet(toLeader, id, unknownField, 0))
		synctest.Wait()
		got := sv.take()
		if len(got) != 2 || !strings.Contains(got[0], rpc.ErrMalformed.Error()) || got[1] != "opened by a" {
			t.Fatalf("%q", got)
		}
		want(t, "client", cl.take(), "closed: "+rpc.ErrReset.Error(), "welcome by b term 3 lane 7 last 3")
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
		{pb.BaseVersion, &pb.Request{Type: "posthouse.DanceRequest"}, "amqp:not-implemented", `unsupported request "posthouse.DanceRequest"`},
		{pb.BaseVersion, &pb.Request{Type: "posthouse.NodeQueryRequest", Body: []byte{0xff}}, "amqp:decode-error", "malformed request"},
		{pb.FeatureLevel + 1, &pb.Request{Type: "posthouse.NodeQueryRequest"}, "amqp:not-implemented", "newer version"},
	} {
		world(t, func(t *testing.T, w *testWorld) {
			w.hub("b").HandlePB(shard, func(string, proto.Message, func(proto.Message, error)) { t.Error("the handler was called") })
			var reply pb.Packet
			a := w.fabric.Node("a")
			a.Receive(func(_ string, packet []byte) {
				if err := pb.Unmarshal(packet, &reply); err != nil {
					t.Error(err)
				}
			})
			a.Send("b", marshalPacket(t, &pb.Packet{
				MinVersion: test.minVersion, Direction: pb.Direction_DIRECTION_CALL, Group: shard, Session: 1, Seq: 1, Request: test.request,
			}))
			synctest.Wait()
			if e := reply.GetResponse().GetRefused(); e.GetCondition() != test.condition || !strings.Contains(e.GetDescription(), test.text) {
				t.Errorf("got %v, want %s with %q", e, test.condition, test.text)
			}
		})
	}
}
