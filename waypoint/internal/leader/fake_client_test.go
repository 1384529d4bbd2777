package leader

import (
	"bytes"
	"fmt"
	"strings"
	"sync"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// fakeClient is the router's end of a session. It records what it receives as a transcript of lines; see show.
type fakeClient struct {
	ts          *testShard
	name        string
	incarnation uint64
	stream      uint64
	n           uint64 // the number of its last publish
	s           *session

	mu         sync.Mutex
	unflushed  []string // received, but not yet flushed by the leader
	transcript []string
	inbox      []rpc.Message // what the transcript shows
	got        []rpc.Deliver
	tail       []byte // the payloads of all TailChunk messages
	welcomed   bool
	ended      string // the reason why the leader closed or refused the session
}

func (a *fakeClient) Node() string { return a.name }

func (a *fakeClient) Send(m rpc.Message) {
	a.mu.Lock()
	defer a.mu.Unlock()
	if d, ok := m.(*rpc.Deliver); ok {
		copied := *d
		copied.Payload = bytes.Clone(d.Payload)
		a.got = append(a.got, copied)
		m = &copied // the leader reuses the original
	}
	if p, ok := m.(*rpc.TailChunk); ok {
		a.tail = append(a.tail, p.Payload...)
	}
	if w, ok := m.(*pb.Welcome); ok {
		a.stream, a.welcomed = w.Stream, true
	}
	a.inbox = append(a.inbox, m)
	a.unflushed = append(a.unflushed, show(m))
}

func (a *fakeClient) Flush() {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.transcript = append(a.transcript, a.unflushed...)
	a.unflushed = nil
}

func (a *fakeClient) Refuse(leader string) { a.end("refused " + leader) }
func (a *fakeClient) Close(reason string)  { a.end(reason) }

func (a *fakeClient) end(reason string) {
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.ended == "" {
		a.ended = reason
	}
}

// closeReason waits until the leader is idle and returns why the session has ended, or "" if it is open.
func (a *fakeClient) closeReason() string {
	a.ts.wait()
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.ended
}

// receive waits until the leader is idle and returns the transcript since the last call.
func (a *fakeClient) receive() string {
	a.ts.wait()
	a.mu.Lock()
	defer a.mu.Unlock()
	if len(a.unflushed) > 0 {
		a.ts.t.Errorf("messages were not flushed: %v", a.unflushed)
	}
	out := strings.Join(a.transcript, "\n")
	a.transcript = nil
	a.inbox = nil
	return out
}

// messages is like receive, but returns the messages themselves.
func (a *fakeClient) messages() []rpc.Message {
	a.ts.wait()
	a.mu.Lock()
	inbox := a.inbox
	a.mu.Unlock()
	a.receive()
	return inbox
}

// want checks that receive returns exactly lines.
func (a *fakeClient) want(lines ...string) {
	a.ts.t.Helper()
	if got, want := a.receive(), strings.Join(lines, "\n"); got != want {
		a.ts.t.Fatalf("%s received\n\t%s\nwant\n\t%s", a.name, strings.ReplaceAll(got, "\n", "\n\t"),
			strings.ReplaceAll(want, "\n", "\n\t"))
	}
}

// deliveries waits until the leader is idle, returns the deliveries since the last call, and clears the transcript.
func (a *fakeClient) deliveries() []rpc.Deliver {
	a.ts.wait()
	a.mu.Lock()
	defer a.mu.Unlock()
	got := a.got
	a.got = nil
	a.transcript = nil
	a.inbox = nil
	return got
}

func (a *fakeClient) send(list ...rpc.Message) {
	a.ts.mu.Lock()
	server := a.ts.server
	a.ts.mu.Unlock()
	if server == nil || a.s == nil {
		return
	}
	server.receive(a.s, list)
	a.ts.wait()
}

// connect opens a router's first session.
func (ts *testShard) connect(name string, incarnation uint64) *fakeClient {
	ts.t.Helper()
	return ts.reconnect(&fakeClient{ts: ts, name: name, incarnation: incarnation})
}

// reconnect opens a new session with the incarnation and publish stream of old.
func (ts *testShard) reconnect(old *fakeClient) *fakeClient {
	ts.t.Helper()
	a := &fakeClient{ts: ts, name: old.name, incarnation: old.incarnation, stream: old.stream, n: old.n}
	ts.mu.Lock()
	server := ts.server
	ts.mu.Unlock()
	if server == nil {
		ts.t.Fatal("the replica is not leading")
	}
	a.s = server.open(a, &pb.Hello{Router: a.name, Incarnation: a.incarnation, Stream: a.stream, Term: 1})
	ts.wait()
	if a.welcomed {
		a.send(&pb.DeliveryWindow{Bytes: 1 << 40})
	}
	return a
}

// connectWithoutWindow opens a session whose delivery window is closed.
func (ts *testShard) connectWithoutWindow(name string) *fakeClient {
	a := &fakeClient{ts: ts, name: name, incarnation: 1}
	a.s = ts.server.open(a, &pb.Hello{Router: name, Incarnation: 1})
	ts.wait()
	return a
}

// disconnect breaks the session.
func (a *fakeClient) disconnect() {
	a.ts.mu.Lock()
	server := a.ts.server
	a.ts.mu.Unlock()
	if server != nil {
		server.close(a.s)
	}
	a.ts.wait()
}

// publish sends one PublishBatch with the next numbers.
func (a *fakeClient) publish(address string, bodies ...string) {
	p := &rpc.PublishBatch{}
	for _, b := range bodies {
		a.n++
		p.Items = append(p.Items, rpc.PublishItem{StreamSeq: a.n, Address: address, Payload: []byte(b)})
	}
	a.send(p)
}

// bodySet describes count message bodies of size bytes each.
type bodySet struct{ count, size int }

// publishN publishes the bodies, each starting with its number.
func (a *fakeClient) publishN(address string, set bodySet) {
	var bodies []string
	for i := range set.count {
		b := fmt.Sprintf("%d.", a.n+uint64(i)+1)
		bodies = append(bodies, b+strings.Repeat("x", max(0, set.size-len(b))))
	}
	a.publish(address, bodies...)
}

// attachment describes a link that a router attaches. gen is the generation, which identifies the link within the subscription.
type attachment struct{ sub, gen, credit uint64 }

func (a *fakeClient) attach(l attachment, held ...*pb.UnackedDelivery) {
	a.send(&pb.Attach{Sub: l.sub, Gen: l.gen, Credit: l.credit, Unacked: held})
}

// onLink identifies an attached link by its subscription and generation.
type onLink struct{ sub, gen uint64 }

// outcome sends the same outcome for each delivery.
func (a *fakeClient) outcome(l onLink, state rpc.OutcomeState, flags uint8, list ...rpc.Deliver) {
	o := &rpc.Outcome{Sub: l.sub, Gen: l.gen}
	for _, d := range list {
		item := rpc.OutcomeItem{Seq: d.Seq, Attempts: d.Attempts, State: state, Flags: flags}
		o.Items = append(o.Items, item)
	}
	a.send(o)
}

func (a *fakeClient) accept(l onLink, list ...rpc.Deliver) {
	a.outcome(l, rpc.Accepted, 0, list...)
}

func showPressure(p rpc.Pressure) string {
	if p == (rpc.Pressure{}) {
		return ""
	}
	return fmt.Sprintf(" pressure %s(%s, %d ms)", p.Level, p.Reason, p.RetryAfterMS)
}

// show formats a message as one line of a transcript. A link is written as sub.gen and a message as #seq.
func show(m rpc.Message) string {
	switch m := m.(type) {
	case *pb.Welcome:
		s := fmt.Sprintf("welcome stream %d last %d", m.Stream, m.LastSeq)
		for _, f := range m.Refused {
			s += fmt.Sprintf(" refused %d(%s)", f.StreamSeq, model.Reason(f.Refusal.Reason))
		}
		return s + showPressure(rpc.PressureFromProto(m.Pressure))
	case *rpc.PublishAck:
		s := fmt.Sprintf("ack through %d", m.Through)
		for _, e := range m.Exceptions {
			if e.Unmatched() {
				s += fmt.Sprintf(" unmatched %d", e.StreamSeq)
				continue
			}
			s += fmt.Sprintf(" refused %d(%s", e.StreamSeq, model.Reason(e.Refusal.Reason))
			if e.Refusal.Subscription != "" {
				s += fmt.Sprintf(" %s %d/%d", e.Refusal.Subscription, e.Refusal.Used, e.Refusal.Limit)
			}
			s += ")"
		}
		return s
	case *pb.SelectorStatus:
		s := "selectors of " + m.Address
		if r := m.Refusal; r != nil {
			s += fmt.Sprintf(" refusing %s(%s %d/%d)", m.Selector, r.Subscription, r.Used, r.Limit)
		}
		return s
	case *pb.AddressStatus:
		s := "addresses"
		for _, f := range m.Refusing {
			s += fmt.Sprintf(" refusing %s(%s %d/%d)", f.Address, f.Refusal.Subscription, f.Refusal.Used, f.Refusal.Limit)
		}
		for _, address := range m.Cleared {
			s += " cleared " + address
		}
		return s + showPressure(rpc.PressureFromProto(m.Pressure))
	case *pb.Attached:
		s := fmt.Sprintf("attached %d.%d backlog %d", m.Sub, m.Gen, m.Status.Messages)
		if m.Status.Standby {
			s += " standby"
		}
		return s
	case *pb.StatusUpdate:
		s := fmt.Sprintf("status %d.%d backlog %d gap %d", m.Sub, m.Gen, m.Status.Messages, m.Status.Unreported)
		if m.Status.Standby {
			s += " standby"
		}
		if m.Status.PausedUntil != 0 {
			s += " paused"
		}
		return s
	case *pb.UploadAck:
		if m.Refusal != nil {
			return fmt.Sprintf("upload %d refused(%s)", m.Upload, model.Reason(m.Refusal.Reason))
		}
		return fmt.Sprintf("upload %d stored %d", m.Upload, m.Through)
	case *rpc.TailChunk:
		if m.Gone {
			return fmt.Sprintf("chunk %d.%d #%d gone", m.Sub, m.Gen, m.Seq)
		}
		return fmt.Sprintf("chunk %d.%d #%d %d+%d", m.Sub, m.Gen, m.Seq, m.Offset, len(m.Payload))
	case *rpc.Deliver:
		s := fmt.Sprintf("deliver %d.%d #%d %s", m.Sub, m.Gen, m.Seq, m.Payload)
		if m.TailSize > 0 {
			s += fmt.Sprintf("+%d", m.TailSize)
		}
		if m.Attempts > 0 {
			s += fmt.Sprintf(" count %d", m.Attempts)
		}
		if m.Redelivered {
			s += " again"
		}
		if m.Gap != nil {
			s += fmt.Sprintf(" gap %d", m.Gap.Messages)
			for cause, n := range m.Gap.Causes {
				if n > 0 {
					s += fmt.Sprintf(" %s:%d", model.Cause(cause), n)
				}
			}
		}
		return s
	case *rpc.OutcomeAck:
		s := fmt.Sprintf("committed %d.%d", m.Sub, m.Gen)
		if m.Ignored {
			s = fmt.Sprintf("ignored %d.%d", m.Sub, m.Gen)
		}
		for _, x := range m.Items {
			s += fmt.Sprintf(" %d", x.Seq)
		}
		return s
	case *pb.Drained:
		return fmt.Sprintf("drained %d.%d limit %d", m.Sub, m.Gen, m.Limit)
	case *pb.Detached:
		return fmt.Sprintf("detached %d.%d", m.Sub, m.Gen)
	case *pb.LinkEnded:
		return fmt.Sprintf("ended %d.%d %s", m.Sub, m.Gen, m.Condition)
	case *pb.StreamExpired:
		return "stream expired"
	}
	return fmt.Sprintf("%s %+v", rpc.Name(m), m)
}
