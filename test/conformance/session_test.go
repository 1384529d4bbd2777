//go:build e2e

package conformance

import (
	"slices"
	"testing"

	"github.com/posthouse/posthouse/router/amqp"
)

// firstChannel is the first channel that tests use. It differs from the target's, which exposes any confusion of the
// two (2.4).
const firstChannel = 3

// session is the test's end of a session.
type session struct {
	p             *peer
	channel       uint16 // the test's
	remoteChannel uint16
	remote        *amqp.Begin
	nextOut       uint32 // transfer-id of the next outgoing transfer
	nextIn        uint32 // transfer-id of the next incoming transfer
	nextID        uint32 // delivery-id of the next outgoing delivery
	lastFlow      *amqp.Flow
	handles       uint32           // number of handles allocated
	links         map[uint32]*link // by the target's handle
	ids           idSequence       // incoming delivery-ids
}

// connect opens a connection, using SASL if -user is set. change, if not nil, modifies the open first.
func connect(t testing.TB, change func(*amqp.Open)) *peer {
	t.Helper()
	p := dial(t)
	if *userFlag != "" {
		p.logIn(*userFlag, *passwordFlag)
	}
	p.writeBytes(header(0, 1, 0, 0))
	p.wantHeader(header(0, 1, 0, 0))
	o := defaultOpen()
	if change != nil {
		change(o)
	}
	p.write(0, o)
	p.maxFrame = o.MaxFrameSize
	want[*amqp.Open](p)
	return p
}

func defaultOpen() *amqp.Open {
	return &amqp.Open{ContainerID: unique("conformance"), Hostname: "localhost", MaxFrameSize: defaultMaxFrame, ChannelMax: 100}
}

// begin begins a session on the next channel, starting at firstChannel.
func (p *peer) begin(change func(*amqp.Begin)) *session {
	p.t.Helper()
	b := defaultBegin()
	if change != nil {
		change(b)
	}
	if p.channel == 0 {
		p.channel = firstChannel
	} else {
		p.channel++
	}
	return p.beginOn(p.channel, b)
}

func defaultBegin() *amqp.Begin {
	return &amqp.Begin{NextOutgoingID: 1000, IncomingWindow: 5000, OutgoingWindow: 5000, HandleMax: 100}
}

func (p *peer) beginOn(channel uint16, b *amqp.Begin) *session {
	p.t.Helper()
	p.write(channel, b)
	return p.begun(channel, b)
}

// begun reads and validates the response to b.
func (p *peer) begun(channel uint16, b *amqp.Begin) *session {
	p.t.Helper()
	response, f := want[*amqp.Begin](p)
	if response.RemoteChannel != amqp.Some(channel) {
		p.t.Fatalf("2.5.1: begin on channel %d got a response with remote-channel %v", channel, response.RemoteChannel)
	}
	if p.sessions[f.channel] != nil {
		p.t.Fatalf("2.5.1: the response is on channel %d, which is in use", f.channel)
	}
	s := &session{p: p, channel: channel, remoteChannel: f.channel, remote: response,
		nextOut: b.NextOutgoingID, nextIn: response.NextOutgoingID, links: map[uint32]*link{}}
	p.sessions[f.channel] = s
	return s
}

// newSession opens a connection and begins a session on it.
func newSession(t testing.TB) *session {
	t.Helper()
	return connect(t, nil).begin(nil)
}

func (s *session) write(body amqp.Performative) { s.p.t.Helper(); s.p.write(s.channel, body) }

// raw sends an unvalidated frame body on the session's channel.
func (s *session) raw(body ...[]byte) { s.p.t.Helper(); s.p.writeBytes(rawFrame(s.channel, body...)) }

// end ends the session and waits for the response.
func (s *session) end() {
	s.p.t.Helper()
	s.write(&amqp.End{})
	e, f := want[*amqp.End](s.p)
	if f.channel != s.remoteChannel || e.Error != nil {
		s.p.t.Fatalf("2.5.2: end on channel %d got error %v on channel %d, want none on channel %d",
			s.channel, e.Error, f.channel, s.remoteChannel)
	}
	delete(s.p.sessions, s.remoteChannel)
}

// flow returns a flow with the session's current state.
func (s *session) flow() *amqp.Flow {
	return &amqp.Flow{NextIncomingID: amqp.Some(s.nextIn), IncomingWindow: 5000, NextOutgoingID: s.nextOut, OutgoingWindow: 5000}
}

// track validates f and updates the session and its links.
func (s *session) track(f frame) {
	t := s.p.t
	t.Helper()
	switch b := f.body.(type) {
	case *amqp.Flow:
		if !b.NextIncomingID.Set {
			t.Fatalf("2.7.4: flow without next-incoming-id after the begin: %s", f)
		}
		s.lastFlow = b
		if b.Handle.Set {
			if l := s.links[b.Handle.Value]; l != nil {
				l.track(b)
			}
		} else if b.DeliveryCount.Set || b.LinkCredit.Set || b.Available.Set || b.Drain {
			t.Fatalf("2.7.4: link state in a flow without handle: %s", f)
		}
	case *amqp.Transfer:
		s.nextIn++
		s.trackTransfer(b, f)
	}
}

// trackTransfer checks the delivery-id and credit of each transfer, in arrival order.
func (s *session) trackTransfer(b *amqp.Transfer, f frame) {
	s.p.t.Helper()
	l := s.links[b.Handle]
	if l == nil {
		return // the test handles this link itself
	}
	if !l.open {
		if !b.DeliveryID.Set || b.DeliveryTag == nil || len(b.DeliveryTag) > 32 || !b.MessageFormat.Set {
			s.p.t.Fatalf("2.7.5: the first transfer needs delivery-id, delivery-tag and message-format: %s", f)
		}
		s.ids.check(s.p.t, b.DeliveryID.Value)
	}
	l.open = b.More && !b.Aborted
	if !l.open {
		l.count++
		l.arrived++
		if int32(l.maxLimit-l.count) < 0 {
			s.p.t.Fatalf("2.6.7: a delivery beyond the credit: %s", f)
		}
	}
}

// sync attaches and detaches a link, and returns the frames other than flows that arrived meanwhile. They include all
// responses to earlier frames.
func (s *session) sync() []frame {
	s.p.t.Helper()
	name := unique("sync")
	a := defaultAttach(amqp.RoleReceiver, name, freshAddress())
	a.Handle = s.newHandle()
	s.write(a)
	theirs := uint32(0)
	before := s.until(func(f frame) bool {
		b, ok := f.body.(*amqp.Attach)
		if ok && b.Name == name {
			theirs = b.Handle
			return true
		}
		return false
	})
	s.write(&amqp.Detach{Handle: a.Handle, Closed: true})
	return append(before, s.until(func(f frame) bool {
		d, ok := f.body.(*amqp.Detach)
		return ok && f.channel == s.remoteChannel && d.Handle == theirs
	})...)
}

// until collects frames other than flows until last returns true.
func (s *session) until(last func(frame) bool) []frame {
	s.p.t.Helper()
	var before []frame
	for {
		f := s.p.next()
		if f.returned {
			continue
		}
		switch f.body.(type) {
		case *amqp.Flow:
			continue
		case *amqp.End, *amqp.Close:
			s.p.t.Fatalf("unexpected %s", f)
		}
		if last(f) {
			return before
		}
		before = append(before, f)
	}
}

// wantQuiet checks that the target sends nothing but flows during a sync.
func (s *session) wantQuiet() {
	s.p.t.Helper()
	if got := s.sync(); len(got) > 0 {
		s.p.t.Fatalf("got %d frames, want none; the first is %s", len(got), got[0])
	}
}

func (s *session) newHandle() uint32 {
	s.handles++
	return s.handles + 4
}

// echo requests the session's state and waits for a flow that satisfies match.
func (s *session) echo(what string, match func(*amqp.Flow) bool) {
	s.p.t.Helper()
	f := s.flow()
	f.Echo = true
	s.write(f)
	s.p.find(what, func(f frame) bool {
		b, ok := f.body.(*amqp.Flow)
		return ok && f.channel == s.remoteChannel && match(b)
	})
}

// idSequence checks that incoming delivery-ids are consecutive (2.6.12).
type idSequence struct {
	begun bool
	next  uint32
}

func (q *idSequence) check(t testing.TB, id uint32) {
	t.Helper()
	if q.begun && id != q.next {
		t.Fatalf("2.6.12: delivery-id %d, want %d", id, q.next)
	}
	q.begun, q.next = true, id+1
}

// transfersAmong returns the transfers in frames.
func transfersAmong(frames []frame) []frame {
	return slices.DeleteFunc(slices.Clone(frames), func(f frame) bool {
		_, ok := f.body.(*amqp.Transfer)
		return !ok
	})
}
