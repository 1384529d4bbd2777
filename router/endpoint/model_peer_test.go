package endpoint

import (
	"bytes"
	"fmt"
	"net"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
)

// modelPeer is a stateful peer driven by fuzz input: each byte selects one of the actions that are legal in its state.
// It tracks channels, handles, windows, credit and delivery-ids from the engine's frames. A few bytes make it violate
// the protocol; until then, the engine must not report a violation.
type modelPeer struct {
	t          *testing.T
	nc         net.Conn
	choices    []byte
	conforming bool
	closed     bool // either side has closed the connection

	mu sync.Mutex
	in []byte // received but not yet processed

	sessions [3]*modelSession // by the peer's channel
	theirs   map[uint16]*modelSession
	names    int
}

type modelSession struct {
	channel uint16
	known   bool // the engine's begin has arrived
	ending  bool // the peer has sent its end

	nextOut, window uint32 // the peer's next transfer-id, and the engine's window
	nextIn          uint32 // the engine's next transfer-id
	deliveries      uint32 // deliveries sent by the peer
	links           [4]*modelLink
	theirs          map[uint32]*modelLink
	sent, received  []uint32 // unsettled delivery-ids
}

type modelLink struct {
	name      string
	role      amqp.Role // the peer's role
	mode      amqp.SenderSettleMode
	handle    uint32
	known     bool // the engine's attach has arrived
	detaching bool // the peer has sent its detach
	count     uint32
	credit    uint32 // the peer's credit as a sender
	begun     bool   // a delivery is in progress
	size      int    // bytes sent of the current delivery
}

// n consumes one input byte and returns a number below limit.
func (p *modelPeer) n(limit int) int {
	if len(p.choices) == 0 {
		return 0
	}
	c := int(p.choices[0])
	p.choices = p.choices[1:]
	return c % limit
}

func (p *modelPeer) yes(of int) bool { return p.n(of) == 1 }

// read drains the socket, so that the engine never blocks on a write.
func (p *modelPeer) read() {
	b := make([]byte, 16<<10)
	for {
		n, err := p.nc.Read(b)
		p.mu.Lock()
		p.in = append(p.in, b[:n]...)
		p.mu.Unlock()
		if err != nil {
			return
		}
	}
}

func (p *modelPeer) write(b []byte) {
	if _, err := p.nc.Write(b); err != nil {
		p.closed = true
	}
}

func (p *modelPeer) writeFrame(channel uint16, b amqp.Performative, payload ...byte) {
	p.write(frameBytes(channel, b, payload))
}

// greet pipelines everything up to the open (2.4.2).
func (p *modelPeer) greet(isClient, sasl bool) {
	var b []byte
	if sasl {
		b = amqp.HeaderSASL.Append(b)
		if isClient {
			b = amqp.AppendSASLFrame(b, &amqp.SASLMechanisms{Mechanisms: []amqp.Symbol{"ANONYMOUS"}})
			b = amqp.AppendSASLFrame(b, &amqp.SASLOutcome{Code: amqp.SASLOK})
		} else {
			b = amqp.AppendSASLFrame(b, &amqp.SASLInit{Mechanism: "ANONYMOUS"})
		}
	}
	b = amqp.HeaderAMQP.Append(b)
	p.write(append(b, frameBytes(0,
		&amqp.Open{ContainerID: "player", MaxFrameSize: 512 + uint32(p.n(4))*300, ChannelMax: uint16(len(p.sessions) - 1)}, nil)...))
}

// play acts until the input is exhausted or the connection is closed.
func (p *modelPeer) play() {
	for len(p.choices) > 0 && !p.closed {
		p.act()
		if p.n(3) > 0 {
			p.receive()
		}
	}
	p.receive()
}

// act performs one action.
func (p *modelPeer) act() {
	what := p.n(64)
	s := p.sessions[p.n(len(p.sessions))]
	switch {
	case what == 63:
		p.conforming = false
		p.write(script(p.choices[:min(3, len(p.choices))]))
		return
	case what == 62:
		time.Sleep(time.Duration(p.n(10)) * time.Second)
		return
	case what == 61:
		p.write(amqp.AppendHeartbeat(nil))
		return
	case what == 60 && p.yes(4):
		p.writeFrame(0, &amqp.Close{})
		p.closed = true
		return
	case s == nil:
		p.begin()
		return
	case s.ending:
		return
	case what == 59:
		s.ending = true
		p.writeFrame(s.channel, &amqp.End{})
		return
	case what == 58:
		p.writeFrame(s.channel, &amqp.Flow{NextIncomingID: s.nextIncomingID(), IncomingWindow: 1000,
			NextOutgoingID: s.nextOut, OutgoingWindow: 1000, Echo: p.yes(2)})
		return
	case what >= 48:
		p.dispose(s)
		return
	}
	handle := p.n(len(s.links))
	l := s.links[handle]
	switch {
	case l == nil:
		p.attach(s, uint32(handle))
	case l.detaching || !l.known:
	case what >= 46:
		l.detaching = true
		p.writeFrame(s.channel, &amqp.Detach{Handle: l.handle, Closed: p.yes(2)})
	case l.role == amqp.RoleReceiver:
		p.writeFrame(s.channel,
			&amqp.Flow{NextIncomingID: s.nextIncomingID(), IncomingWindow: 1000, NextOutgoingID: s.nextOut, OutgoingWindow: 1000,
				Handle: some(l.handle), DeliveryCount: some(l.count), LinkCredit: some(uint32(p.n(20))), Drain: p.yes(5), Echo: p.yes(5)})
	default:
		p.transfer(s, l)
	}
}

// nextIncomingID is absent until the engine's begin has arrived (2.7.4).
func (s *modelSession) nextIncomingID() amqp.Optional[uint32] {
	if !s.known {
		return amqp.Optional[uint32]{}
	}
	return some(s.nextIn)
}

func (p *modelPeer) begin() {
	i := slices.Index(p.sessions[:], nil)
	s := &modelSession{channel: uint16(i), theirs: map[uint32]*modelLink{}, nextOut: uint32(p.n(3)) - 1}
	p.sessions[i] = s
	p.writeFrame(s.channel,
		&amqp.Begin{NextOutgoingID: s.nextOut, IncomingWindow: 1000, OutgoingWindow: 1000, HandleMax: uint32(len(s.links) - 1)})
}

func (p *modelPeer) attach(s *modelSession, handle uint32) {
	p.names++
	a := attach(amqp.Role(p.yes(2)), handle, fmt.Sprint("theirs-", p.names))
	a.SndSettleMode, a.RcvSettleMode = amqp.SenderSettleMode(p.n(3)), amqp.ReceiverSettleMode(p.n(2))
	s.links[handle] = &modelLink{name: a.Name, role: a.Role, handle: handle, mode: a.SndSettleMode}
	p.writeFrame(s.channel, a)
}

// maxModelMessage is the engine's max-message-size.
const maxModelMessage = 2000

// transfer sends a first, continuation or aborting transfer.
func (p *modelPeer) transfer(s *modelSession, l *modelLink) {
	if s.window == 0 || (!l.begun && l.credit == 0) {
		return
	}
	t := &amqp.Transfer{Handle: l.handle, More: p.yes(2)}
	payload := make([]byte, min(p.n(256)*3, maxModelMessage-l.size))
	if l.begun {
		t.Aborted = p.yes(8)
	} else {
		t.DeliveryID, t.DeliveryTag, t.MessageFormat = some(s.deliveries), fmt.Append(nil, s.deliveries), some(uint32(0))
		settled := l.mode == amqp.SenderSettled || (l.mode == amqp.SenderMixed && p.yes(2))
		t.Settled = amqp.Some(settled)
		if !settled {
			s.sent = append(s.sent, s.deliveries)
		}
		s.deliveries++
		l.count++
		l.credit--
	}
	if p.yes(50) {
		t.Resume, p.conforming = true, false // resumes an unknown delivery
	}
	l.begun, l.size = t.More && !t.Aborted, l.size+len(payload)
	if !l.begun {
		l.size = 0
	}
	s.nextOut++
	s.window--
	p.writeFrame(s.channel, t, payload...)
}

// dispose sends a disposition for a range of sent or received deliveries.
func (p *modelPeer) dispose(s *modelSession) {
	role, ids := amqp.RoleReceiver, &s.received
	if p.yes(4) {
		role, ids = amqp.RoleSender, &s.sent
	}
	if len(*ids) == 0 {
		return
	}
	states := []amqp.DeliveryState{amqp.Accepted{}, amqp.Released{}, amqp.Modified{DeliveryFailed: true},
		amqp.Rejected{}, amqp.Received{}, nil}
	first := p.n(len(*ids))
	last := first + p.n(len(*ids)-first)
	d := &amqp.Disposition{Role: role, First: (*ids)[first], Last: (*ids)[last], Settled: role == amqp.RoleSender ||
		p.n(3) > 0, State: states[p.n(len(states))]}
	if d.Settled {
		*ids = slices.Delete(*ids, first, last+1)
	}
	p.writeFrame(s.channel, d)
}

// receive waits until the engine is idle and processes its frames.
func (p *modelPeer) receive() {
	synctest.Wait()
	p.mu.Lock()
	in := p.in
	p.in = nil
	p.mu.Unlock()
	for len(in) > 0 {
		if bytes.HasPrefix(in, []byte("AMQP")) && len(in) >= 8 {
			in = in[8:]
			continue
		}
		f, rest, ok, err := amqp.NextFrame(in, 1<<20)
		if err != nil {
			p.t.Fatalf("engine sent a malformed frame: %v", err)
		}
		if !ok {
			break
		}
		in = rest
		if f.Type != amqp.FrameAMQP || len(f.Body) == 0 {
			continue
		}
		b, payload, err := amqp.DecodePerformative(f.Body)
		if err != nil {
			p.t.Fatalf("engine sent undecodable body %x: %v", f.Body, err)
		}
		p.handleFrame(f.Channel, b, len(payload))
	}
	p.mu.Lock()
	p.in = append(in, p.in...)
	p.mu.Unlock()
}

func (p *modelPeer) handleFrame(channel uint16, b amqp.Performative, payload int) {
	s := p.theirs[channel]
	switch b := b.(type) {
	case *amqp.Open:
	case *amqp.Close:
		p.checkError("close", b.Error)
		if !p.closed {
			p.writeFrame(0, &amqp.Close{})
		}
		p.closed = true
	case *amqp.Begin:
		p.handleBegin(channel, b)
	case *amqp.End:
		p.checkError("end", b.Error)
		if s == nil {
			return
		}
		if !s.ending && !p.closed {
			p.writeFrame(s.channel, &amqp.End{})
		}
		p.sessions[s.channel] = nil
		delete(p.theirs, channel)
	default:
		if s != nil {
			p.handleSessionFrame(s, b)
		}
	}
}

// handleBegin processes the engine's begin, which is a request or a response.
func (p *modelPeer) handleBegin(channel uint16, b *amqp.Begin) {
	var s *modelSession
	if b.RemoteChannel.Set {
		s = p.sessions[b.RemoteChannel.Value]
	} else if i := slices.Index(p.sessions[:], nil); i >= 0 {
		s = &modelSession{channel: uint16(i), theirs: map[uint32]*modelLink{}}
		p.sessions[i] = s
		p.writeFrame(s.channel, &amqp.Begin{RemoteChannel: amqp.Some(channel), IncomingWindow: 1000,
			OutgoingWindow: 1000, HandleMax: uint32(len(s.links) - 1)})
	}
	if s == nil {
		p.conforming = false // both sides began a session at once, and together they exceed channel-max
		return
	}
	s.known, s.nextIn, s.window = true, b.NextOutgoingID, b.IncomingWindow
	p.theirs[channel] = s
}

func (p *modelPeer) handleSessionFrame(s *modelSession, b amqp.Performative) {
	switch b := b.(type) {
	case *amqp.Attach:
		p.handleAttach(s, b)
	case *amqp.Detach:
		p.checkError("detach", b.Error)
		l := s.theirs[b.Handle]
		if l == nil {
			return
		}
		if !l.detaching && !s.ending && !p.closed {
			p.writeFrame(s.channel, &amqp.Detach{Handle: l.handle, Closed: b.Closed})
		}
		s.links[l.handle] = nil
		delete(s.theirs, b.Handle)
	case *amqp.Flow:
		s.window = b.NextIncomingID.Or(s.nextOut) + b.IncomingWindow - s.nextOut
		if l := s.theirs[b.Handle.Or(1<<31)]; l != nil && l.role == amqp.RoleSender {
			l.credit = uint32(max(0, int32(b.DeliveryCount.Or(0)+b.LinkCredit.Or(0)-l.count)))
		} else if l != nil {
			l.count = b.DeliveryCount.Or(l.count)
		}
	case *amqp.Transfer:
		s.nextIn++
		l := s.theirs[b.Handle]
		if l == nil {
			return
		}
		if !l.begun {
			l.count++
			if !b.Settled.Or(false) {
				s.received = append(s.received, b.DeliveryID.Value)
			}
		}
		l.begun = b.More && !b.Aborted
	case *amqp.Disposition:
		if b.Settled {
			ids := &s.sent
			if b.Role == amqp.RoleSender {
				ids = &s.received
			}
			*ids = slices.DeleteFunc(*ids, func(id uint32) bool { return int32(id-b.First) >= 0 && int32(b.Last-id) >= 0 })
		}
	}
}

// handleAttach processes the engine's attach. It may refuse a request.
func (p *modelPeer) handleAttach(s *modelSession, b *amqp.Attach) {
	for _, l := range s.links {
		if l != nil && l.name == b.Name && l.role != b.Role {
			l.known, l.count = true, b.InitialDeliveryCount.Or(0) // the peer's own initial count is 0
			s.theirs[b.Handle] = l
			return
		}
	}
	i := slices.Index(s.links[:], nil)
	if i < 0 || s.ending {
		p.conforming = false // both sides attached at once, or the session is ending
		return
	}
	a := attach(!b.Role, uint32(i), b.Name)
	a.SndSettleMode = b.SndSettleMode
	l := &modelLink{name: b.Name, role: a.Role, mode: b.SndSettleMode, handle: a.Handle, known: true, count: b.InitialDeliveryCount.Or(0)}
	s.links[i], s.theirs[b.Handle] = l, l
	refused := p.yes(5)
	if refused {
		a.Source, a.Target = nil, nil
	}
	p.writeFrame(s.channel, a)
	if refused {
		l.detaching = true
		p.writeFrame(s.channel, &amqp.Detach{Handle: l.handle, Closed: true, Error: amqp.Errorf("test:refused", "")})
	}
}

// checkError fails the test if the engine reports a violation that the peer did not commit. Errors from the handler and
// resource limits are allowed.
func (p *modelPeer) checkError(what string, err *amqp.Error) {
	if err == nil || !p.conforming || strings.HasPrefix(string(err.Condition), "test:") ||
		err.Condition == amqp.ErrCondResourceLimitExceeded {
		return
	}
	p.t.Errorf("engine sent %s with %v, but the peer followed the protocol", what, err)
}
