package leader

import (
	"fmt"
	"strings"
	"testing"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/test/harness/testenv"
	"github.com/posthouse/posthouse/waypoint/internal/leader/peer"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// sizeRecorder records the messages of a session and the approximate size of the largest.
type sizeRecorder struct {
	peer.Conn
	largest int
	list    []rpc.Message
}

func (s *sizeRecorder) Send(m rpc.Message) {
	n := 0
	switch m := m.(type) {
	case *rpc.PublishAck:
		for _, x := range m.Exceptions {
			if n += 10; x.Refusal != nil {
				n += 40 + len(x.Refusal.Condition) + len(x.Refusal.Subscription)
			}
		}
	case *pb.AddressStatus:
		for _, x := range m.Refusing {
			n += 40 + len(x.Address) + len(x.Refusal.Condition) + len(x.Refusal.Subscription)
		}
	case *pb.Welcome:
		for _, x := range m.Refused {
			n += 40 + len(x.Refusal.Condition) + len(x.Refusal.Subscription)
		}
	case *rpc.OutcomeAck:
		n = 15 * len(m.Items)
	}
	s.largest = max(s.largest, n)
	s.list = append(s.list, m)
	s.Conn.Send(m)
}

// Thousands of refusals with long names are split so that every message fits in a packet and none is lost, also at the
// start of a session.
func TestLongListsAreSplit(t *testing.T) {
	testenv.SoakOnly(t)
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		const feeds, each = 600, 10
		name := strings.Repeat("n", 2049)
		address := func(i int) string { return fmt.Sprintf("%s%04d", strings.Repeat("a", 1020), i) }
		q := new(pb.UpdateCursorsRequest)
		for i := range feeds {
			q.Start = append(q.Start, &pb.StartCursor{Sub: uint64(i) + 1, Address: address(i),
				Owner: "me", Name: name, Limits: model.Limits{MaxMessages: 1, Overflow: model.OverflowReject}.Encode()})
		}
		ts.request(q, nil)
		open := func(a *fakeClient) (*fakeClient, *sizeRecorder) {
			v := &sizeRecorder{Conn: a}
			a.s = ts.server.open(v, &pb.Hello{Router: a.name, Incarnation: a.incarnation, Stream: a.stream, Term: 1})
			ts.wait()
			return a, v
		}
		a, v := open(&fakeClient{ts: ts, name: "r1", incarnation: 1})
		p := &rpc.PublishBatch{}
		for i := range feeds * each {
			a.n++
			p.Items = append(p.Items, rpc.PublishItem{StreamSeq: a.n, Address: address(i / each), Payload: []byte("x")})
		}
		a.send(p)
		check := func(v *sizeRecorder, refused, refusing int) {
			t.Helper()
			var through uint64
			refusals, addresses := map[uint64]bool{}, map[string]bool{}
			for _, m := range v.list {
				switch m := m.(type) {
				case *rpc.PublishAck:
					for _, x := range m.Exceptions {
						if refusals[x.StreamSeq] || x.StreamSeq <= through || x.StreamSeq > m.Through || x.Refusal.Subscription != name {
							t.Fatalf("unexpected exception for %d in an ack through %d, after one through %d",
								x.StreamSeq, m.Through, through)
						}
						refusals[x.StreamSeq] = true
					}
					through = m.Through
				case *pb.AddressStatus:
					for _, x := range m.Refusing {
						addresses[x.Address] = true
					}
				case *pb.Welcome:
					for _, x := range m.Refused {
						refusals[x.StreamSeq] = true
					}
				}
			}
			if v.largest > rpc.MaxPacketBytes/2 || len(refusals) != refused || len(addresses) != refusing {
				t.Errorf("the largest message has %d bytes; got %d refusals and %d feeds, want %d and %d",
					v.largest, len(refusals), len(addresses), refused, refusing)
			}
		}
		check(v, feeds*(each-1), feeds)

		ts.restart()
		_, v = open(&fakeClient{ts: ts, name: a.name, incarnation: a.incarnation, stream: a.stream, n: a.n})
		check(v, feeds*(each-1), feeds)

		// A repeated publish is acknowledged from the state machine, with all later refusals.
		v.list, v.largest = nil, 0
		ts.server.receive(v.Conn.(*fakeClient).s, []rpc.Message{&rpc.PublishBatch{Items: p.Items[:1]}})
		ts.wait()
		check(v, feeds*(each-1), 0)
	})
}

// The delivery lists of AttachPrefix messages are joined with those of the Attach.
func TestAttachPrefixesAreJoinedAndOutcomeAcksAreSplit(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		const n = 10_000
		sub := ts.subscribe("news", model.Limits{MaxInFlight: n})
		p, c := ts.connect("r1", 1), ts.connect("r2", 1)
		c.attach(attachment{sub: sub, gen: 1, credit: n})
		p.publishN("news", bodySet{count: n, size: 1})
		d := c.deliveries()
		c.outcome(onLink{sub: sub, gen: 1}, rpc.Modified, rpc.FlagUndeliverable, d[:10]...)
		c.disconnect()
		ts.restart()
		v := &sizeRecorder{Conn: &fakeClient{ts: ts, name: "r2", incarnation: 1, stream: c.stream}}
		c = v.Conn.(*fakeClient)
		c.s = ts.server.open(v, &pb.Hello{Router: "r2", Incarnation: 1, Stream: c.stream, Term: 1})
		ts.wait()
		c.send(&pb.DeliveryWindow{Bytes: 1 << 40})
		h := unackedOf(d[10:]...)
		c.send(&pb.AttachPrefix{Sub: sub, Gen: 1, Unacked: h[:4000], Parked: []uint64{1, 2, 3, 4}},
			&pb.AttachPrefix{Sub: sub, Gen: 1, Unacked: h[4000:9000]},
			&pb.Attach{Sub: sub, Gen: 1, Credit: 100, Unacked: h[9000:], Parked: []uint64{5, 6, 7, 8, 9, 10}})
		if s := ts.stats(sub); s.InFlight != n-10 || s.Parked != 10 {
			t.Fatalf("unexpected stats %+v", s)
		}
		wantSeqs(t, c, "")
		// The acknowledgement of many outcomes is split.
		v.list = nil
		c.accept(onLink{sub: sub, gen: 1}, d[10:]...)
		settled := 0
		for _, m := range v.list {
			if m, ok := m.(*rpc.OutcomeAck); ok {
				settled += len(m.Items)
				if len(m.Items) > peer.MaxOutcomeAckItems {
					t.Errorf("got %d items in one OutcomeAck, above the limit", len(m.Items))
				}
			}
		}
		if settled != n-10 || ts.cursor(sub).Backlog != (shard.Totals{Messages: 10, Bytes: ts.cursor(sub).Backlog.Bytes}) {
			t.Errorf("got %d acknowledged outcomes and backlog %v", settled, ts.cursor(sub).Backlog)
		}
	})
}
