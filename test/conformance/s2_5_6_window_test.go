//go:build e2e

package conformance

import (
	"testing"

	"github.com/posthouse/posthouse/router/amqp"
)

// windowLimited returns a session with the given incoming window, and a receiver on it with ample credit and n waiting
// messages.
func windowLimited(t *testing.T, window uint32, n int) (*session, *link) {
	p := connect(t, nil)
	s := p.begin(func(b *amqp.Begin) { b.IncomingWindow = window })
	s.nextIn = s.remote.NextOutgoingID
	address := freshAddress()
	rcv := s.attach(amqp.RoleReceiver, address, nil)
	rcv.limit, rcv.maxLimit = rcv.count+100, rcv.count+100
	s.write(s.flowWithWindow(rcv, window))
	pub := p.begin(nil).sender(address)
	for range n {
		pub.send(text("message"))
	}
	return s, rcv
}

// flowWithWindow returns a flow with the given window. It includes l's state if l is not nil.
func (s *session) flowWithWindow(l *link, window uint32) *amqp.Flow {
	f := s.flow()
	if l != nil {
		f = l.flow()
	}
	f.IncomingWindow = window
	return f
}

// wantExactly expects exactly n deliveries on the link.
func (l *link) wantExactly(n int) {
	l.p.t.Helper()
	for range n {
		l.receive()
	}
	if more := transfersAmong(l.s.sync()); len(more) > 0 {
		l.p.t.Fatalf("got %d transfers beyond the expected %d; the first is %s", len(more), n, more[0])
	}
}

// 2.5.6: the target respects the client's window, and continues when it reopens.
func TestS2_5_6_ClientWindowIsRespected(t *testing.T) {
	s, rcv := windowLimited(t, 3, 10)
	rcv.wantExactly(3)
	s.write(s.flowWithWindow(nil, 2))
	rcv.wantExactly(2)
	s.write(s.flowWithWindow(nil, 0))
	rcv.wantExactly(0)
	s.write(s.flowWithWindow(rcv, 1))
	rcv.wantExactly(1)
	s.write(s.flowWithWindow(nil, 100))
	rcv.wantExactly(4)
}

// 2.5.6: an initial window of zero blocks even the first transfer.
func TestS2_5_6_ZeroWindow(t *testing.T) {
	s, rcv := windowLimited(t, 0, 2)
	rcv.wantExactly(0)
	s.write(s.flowWithWindow(nil, 100))
	rcv.wantExactly(2)
}

// 2.5.6: the window is relative to the flow's next-incoming-id, so transfers in flight count against it.
func TestS2_5_6_WindowFromAnOlderID(t *testing.T) {
	s, rcv := windowLimited(t, 3, 10)
	rcv.wantExactly(3)
	f := s.flowWithWindow(nil, 5)
	f.NextIncomingID = amqp.Some(s.nextIn - 3) // as if all three were still in flight
	s.write(f)
	rcv.wantExactly(2)
}

// 2.5.6: without next-incoming-id, the window is relative to the initial transfer-id.
func TestS2_5_6_WindowWithoutID(t *testing.T) {
	s, rcv := windowLimited(t, 3, 10)
	rcv.wantExactly(3)
	f := s.flowWithWindow(nil, 7)
	f.NextIncomingID = amqp.Optional[uint32]{}
	s.write(f)
	rcv.wantExactly(4)
}

// 2.5.6: the window counts frames, not messages.
func TestS2_5_6_WindowCountsFrames(t *testing.T) {
	p := connect(t, func(o *amqp.Open) { o.MaxFrameSize = 512 })
	s := p.begin(func(b *amqp.Begin) { b.IncomingWindow = 2 })
	address := freshAddress()
	rcv := s.attach(amqp.RoleReceiver, address, nil)
	rcv.limit, rcv.maxLimit = rcv.count+1, rcv.count+1
	s.write(s.flowWithWindow(rcv, 2))
	pub := p.begin(nil).sender(address)
	pub.send(describedData(3000))
	var frames []frame
	for range 2 {
		_, f := want[*amqp.Transfer](p)
		frames = append(frames, f)
	}
	if more := transfersAmong(s.sync()); len(more) > 0 {
		t.Fatalf("%d transfers beyond the window of two", len(more))
	}
	p.held = append(p.held, frames...)
	s.write(s.flowWithWindow(nil, 100))
	if g := rcv.receive(); g.frames < 6 || !sameText(g.payload, describedData(3000)) {
		t.Fatalf("got %d frames, %d bytes", g.frames, len(g.payload))
	}
}

// 2.5.6, RFC 1982: the client's transfer-ids wrap around at 2^32.
func TestS2_5_6_TransferIDsWrap(t *testing.T) {
	p := connect(t, nil)
	s := p.begin(func(b *amqp.Begin) { b.NextOutgoingID = 0xfffffffd })
	snd := s.sender(freshAddress())
	for range 6 {
		snd.sendSettled(text("message"))
		s.echo("the next transfer-id", func(f *amqp.Flow) bool { return f.NextIncomingID.Value == s.nextOut && f.IncomingWindow > 0 })
	}
	p.close()
}

// 2.7.4 next-outgoing-id: the target counts its transfers.
func TestS2_5_6_NextOutgoingID(t *testing.T) {
	s := newSession(t)
	first := s.remote.NextOutgoingID
	s.echo("the begin's next-outgoing-id", func(f *amqp.Flow) bool { return f.NextOutgoingID == first })
	snd, rcv := pair(s, 3)
	for range 3 {
		snd.sendSettled(text("message"))
		rcv.receive()
	}
	s.echo("next-outgoing-id after three transfers", func(f *amqp.Flow) bool { return f.NextOutgoingID == first+3 })
}

// 2.5.6: the target renews its window, so a sender that respects it never stalls or gets an error.
func TestS2_5_6_TheTargetsWindowIsRenewed(t *testing.T) {
	s := newSession(t)
	snd := s.sender(freshAddress())
	window := s.remote.IncomingWindow
	total := min(3*int(window)+10, 10_000)
	for range total {
		for snd.limit == snd.count || window == 0 {
			f, _ := want[*amqp.Flow](s.p)
			window = f.NextIncomingID.Value + f.IncomingWindow - s.nextOut
		}
		d := snd.delivery()
		d.Settled = amqp.Some(true)
		snd.transfer(d, text("message"))
		window--
	}
	s.wantQuiet()
}
