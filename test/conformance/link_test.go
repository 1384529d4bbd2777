//go:build e2e

package conformance

import (
	"bytes"

	"github.com/posthouse/posthouse/router/amqp"
)

// link is the test's end of an attached link.
type link struct {
	s            *session
	p            *peer
	name         string
	handle       uint32 // the test's
	remoteHandle uint32
	role         amqp.Role // the test's
	remote       *amqp.Attach
	count        uint32     // delivery-count
	limit        uint32     // the last delivery-limit sent or received
	arrived      uint32     // deliveries received
	maxLimit     uint32     // the highest delivery-limit sent
	closed       bool       // closed flag of the target's detach
	open         bool       // an incoming delivery is in progress
	lastFlow     *amqp.Flow // the target's last flow for the link
	tags         uint32
}

func defaultAttach(role amqp.Role, name, address string) *amqp.Attach {
	a := &amqp.Attach{
		Name: name, Role: role, SndSettleMode: amqp.SenderMixed,
		Source: &amqp.Source{Address: address, ExpiryPolicy: amqp.ExpireSessionEnd},
		Target: &amqp.Target{Address: address, ExpiryPolicy: amqp.ExpireSessionEnd},
	}
	if role == amqp.RoleSender {
		a.InitialDeliveryCount = amqp.Some(uint32(0))
	}
	return a
}

// attach attaches a link and requires the target to accept it. change, if not nil, modifies the attach first.
func (s *session) attach(role amqp.Role, address string, change func(*amqp.Attach)) *link {
	s.p.t.Helper()
	a := defaultAttach(role, unique("link"), address)
	a.Handle = s.newHandle()
	if change != nil {
		change(a)
	}
	s.write(a)
	return s.attached(a)
}

// attached reads and validates the response to a.
func (s *session) attached(a *amqp.Attach) *link {
	t := s.p.t
	t.Helper()
	response, f := want[*amqp.Attach](s.p)
	switch {
	case f.channel != s.remoteChannel || response.Name != a.Name || response.Role == a.Role:
		t.Fatalf("2.6.3: attach %+v got the response %s", a, f)
	case a.Role == amqp.RoleSender && response.Target == nil && response.Coordinator == nil,
		a.Role == amqp.RoleReceiver && response.Source == nil:
		d, _ := want[*amqp.Detach](s.p)
		t.Fatalf("link refused: %v", d.Error)
	case a.Role == amqp.RoleReceiver && !response.InitialDeliveryCount.Set:
		t.Fatalf("2.7.3: a sender's attach without initial-delivery-count: %s", f)
	case s.links[response.Handle] != nil:
		t.Fatalf("2.7.3: handle %d is in use: %s", response.Handle, f)
	}
	l := &link{s: s, p: s.p, name: a.Name, handle: a.Handle, remoteHandle: response.Handle, role: a.Role, remote: response}
	l.count = a.InitialDeliveryCount.Or(response.InitialDeliveryCount.Or(0))
	l.limit, l.maxLimit = l.count, l.count
	s.links[l.remoteHandle] = l
	return l
}

func (s *session) sender(address string) *link {
	s.p.t.Helper()
	return s.attach(amqp.RoleSender, address, nil)
}

// receiver attaches a receiving link and grants credit.
func (s *session) receiver(address string, credit uint32) *link {
	s.p.t.Helper()
	l := s.attach(amqp.RoleReceiver, address, nil)
	if credit > 0 {
		l.grant(credit)
	}
	return l
}

// track applies a link flow from the target.
func (l *link) track(f *amqp.Flow) {
	l.lastFlow = f
	if l.role == amqp.RoleSender {
		l.limit = f.DeliveryCount.Or(l.count) + f.LinkCredit.Or(0)
	}
}

// flow returns a flow with the link's current state.
func (l *link) flow() *amqp.Flow {
	f := l.s.flow()
	f.Handle = amqp.Some(l.handle)
	f.DeliveryCount = amqp.Some(l.count)
	f.LinkCredit = amqp.Some(l.limit - l.count)
	return f
}

// grant sets the link credit to n.
func (l *link) grant(n uint32) {
	l.p.t.Helper()
	l.limit = l.count + n
	if int32(l.limit-l.maxLimit) > 0 {
		l.maxLimit = l.limit
	}
	l.s.write(l.flow())
}

// waitCredit reads until the link has credit.
func (l *link) waitCredit() {
	l.p.t.Helper()
	for int32(l.limit-l.count) <= 0 {
		want[*amqp.Flow](l.p)
	}
}

// delivery returns the first transfer of the next delivery, and advances the counters.
func (l *link) delivery() *amqp.Transfer {
	l.tags++
	t := &amqp.Transfer{Handle: l.handle, DeliveryID: amqp.Some(l.s.nextID), DeliveryTag: be32(l.tags), MessageFormat: amqp.Some(uint32(0))}
	l.s.nextID++
	l.count++
	return t
}

// transfer sends one transfer frame.
func (l *link) transfer(t *amqp.Transfer, payload ...[]byte) {
	l.p.t.Helper()
	l.p.writeBytes(frameBytes(l.s.channel, t, payload...))
	l.s.nextOut++
}

// send waits for credit, sends an unsettled message in one frame, and returns its delivery-id.
func (l *link) send(message ...[]byte) uint32 {
	l.p.t.Helper()
	l.waitCredit()
	t := l.delivery()
	l.transfer(t, message...)
	return t.DeliveryID.Value
}

// sendSettled is like send, but pre-settled.
func (l *link) sendSettled(message ...[]byte) {
	l.p.t.Helper()
	l.waitCredit()
	t := l.delivery()
	t.Settled = amqp.Some(true)
	l.transfer(t, message...)
}

// received is a complete incoming delivery.
type received struct {
	first   *amqp.Transfer
	id      uint32
	tag     []byte
	settled bool
	frames  int
	payload []byte
}

// receive returns the link's next delivery, after validating its frames.
func (l *link) receive() received {
	l.p.t.Helper()
	var g received
	for {
		f := l.p.find("a transfer", func(f frame) bool {
			b, ok := f.body.(*amqp.Transfer)
			return ok && f.channel == l.s.remoteChannel && b.Handle == l.remoteHandle
		})
		b := f.body.(*amqp.Transfer)
		l.addFrame(&g, b, f)
		if !b.More {
			return g
		}
	}
}

// addFrame validates a transfer and adds it to g.
func (l *link) addFrame(g *received, b *amqp.Transfer, f frame) {
	t := l.p.t
	t.Helper()
	if b.Aborted {
		t.Fatalf("unexpected aborted delivery: %s", f)
	}
	if _, ok := b.State.(amqp.Received); ok && !b.Resume {
		t.Fatalf("3.4.1: the sender set state received on a delivery that is not resumed: %s", f)
	}
	if g.first == nil {
		g.first, g.id, g.tag = b, b.DeliveryID.Value, bytes.Clone(b.DeliveryTag)
	} else if (b.DeliveryID.Set && b.DeliveryID.Value != g.id) || (b.DeliveryTag != nil && !bytes.Equal(b.DeliveryTag, g.tag)) {
		t.Fatalf("2.7.5: %s contradicts the first transfer of delivery %d", f, g.id)
	}
	g.settled = g.settled || b.Settled.Or(false)
	g.payload = append(g.payload, f.payload...)
	g.frames++
}

// dispose sends a disposition as the receiver.
func (l *link) dispose(first, last uint32, settled bool, state amqp.DeliveryState) {
	l.p.t.Helper()
	l.s.write(&amqp.Disposition{Role: amqp.RoleReceiver, First: first, Last: last, Settled: settled, State: state})
}

// accept settles a delivery as accepted.
func (l *link) accept(g received) {
	l.p.t.Helper()
	l.dispose(g.id, g.id, true, amqp.Accepted{})
}

// outcome waits for a disposition that covers a sent delivery.
func (l *link) outcome(id uint32) *amqp.Disposition {
	l.p.t.Helper()
	return l.disposition(amqp.RoleReceiver, id)
}

// disposition waits for a disposition with the target's given role that covers id.
func (l *link) disposition(role amqp.Role, id uint32) *amqp.Disposition {
	l.p.t.Helper()
	about := func(f frame) bool {
		d, ok := f.body.(*amqp.Disposition)
		return ok && f.channel == l.s.remoteChannel && d.Role == role && int32(id-d.First) >= 0 && int32(d.Last-id) >= 0
	}
	f := l.p.find("a disposition", about)
	d := f.body.(*amqp.Disposition)
	if d.First != d.Last {
		f.returned = true
		l.p.held = append(l.p.held, f) // it also covers other deliveries
	}
	return d
}

// wantAccepted waits until a sent delivery is accepted and settled.
func (l *link) wantAccepted(id uint32) {
	l.p.t.Helper()
	d := l.outcome(id)
	if _, ok := d.State.(amqp.Accepted); !ok || !d.Settled {
		l.p.t.Fatalf("delivery %d got %+v, want it accepted and settled", id, d)
	}
}

// detach detaches the link and waits for the response.
func (l *link) detach(closed bool) {
	l.p.t.Helper()
	l.s.write(&amqp.Detach{Handle: l.handle, Closed: closed})
	l.detached()
}

// detached reads the response to the test's detach. It records the closed flag without checking it.
func (l *link) detached() {
	l.p.t.Helper()
	d, f := want[*amqp.Detach](l.p)
	if f.channel != l.s.remoteChannel || d.Handle != l.remoteHandle || d.Error != nil {
		l.p.t.Fatalf("2.6.4: detach got the response %s", f)
	}
	l.closed = d.Closed
	delete(l.s.links, l.remoteHandle)
}

// pair attaches a sender and a receiver to a fresh address, on one session.
func pair(s *session, credit uint32) (snd, rcv *link) {
	s.p.t.Helper()
	address := freshAddress()
	rcv = s.receiver(address, credit)
	return s.sender(address), rcv
}

// text returns a message with s in one data section.
func text(s string) []byte { return described(ulong1(0x75), bin32(s)) }
