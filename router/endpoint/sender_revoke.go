package endpoint

import "github.com/posthouse/posthouse/router/amqp"

// Revoked is a delivery that was taken from the peer.
type Revoked struct {
	Cookie any
	// Sent: the peer has it whole. Else it was taken back as by Cancel.
	Sent bool
}

// Revoke takes deliveries from the peer, of which it has said no outcome yet, as far as was read: those for whose Cookie match, which must not block, says so. They have
// reached an outcome here that the peer did not ask for (2.6.12, 3.4.5): it is told, and they are settled. What it says of them later is ignored, and no
// Outcome follows.
//
// Those sent with HoldSettle, whose peer waits for an answer to what it will say (mode second), are told and settled with that answer: go-amqp takes in one
// disposition of a delivery, and would wait for the next for ever. Until then the peer has their records here; owed is how many there are now. atOnce settles these, too: for peers
// that take that.
func (s *Sender) Revoke(match func(cookie any) bool, state amqp.DeliveryState, atOnce bool, b *Batch) (list []Revoked, owed int) {
	c := s.session.conn
	c.mu.Lock()
	defer c.mu.Unlock()
	if !s.usableLocked() {
		return nil, 0
	}
	for d, next := s.unsettled.first, (*outDelivery)(nil); d != nil; d = next {
		next = d.next
		if d.finished && !d.revoked && !d.answered && match(d.cookie) {
			list = append(list, Revoked{d.cookie, true})
			if !d.hold || atOnce {
				s.confirmLocked(d, state)
				continue
			}
			d.revoked, d.state = true, state
		}
		if d.revoked {
			owed++
		}
	}
	if len(list) > 0 {
		c.owedLocked(b)
	}
	var unsent []*outDelivery
	for _, d := range s.queue.items[s.queue.head:] {
		if !d.aborted && !d.settled && match(d.cookie) {
			unsent = append(unsent, d)
			list = append(list, Revoked{d.cookie, false})
		}
	}
	for _, d := range unsent {
		s.takeBackLocked(d)
	}
	return list, owed
}

// forgotten replaces the Cookie of a delivery whose Outcome nobody wants.
type forgotten struct{}

// Forget settles a delivery without waiting for the peer's outcome (2.6.12). A delivery that is not completely written is
// still sent, and then settled without a state. No Outcome follows. Forget returns false if the delivery is already
// settled or lost; its Outcome is then reported as usual.
func (s *Sender) Forget(ref SendRef, state amqp.DeliveryState, b *Batch) bool {
	c, d := s.session.conn, ref.d
	if d == nil || d.conn != c {
		return false
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if d.gen != ref.gen || d.sender != s || d.settled || d.cookie == (forgotten{}) || !s.usableLocked() {
		return false
	}
	d.cookie = forgotten{}
	if d.finished {
		s.confirmLocked(d, state)
		c.owedLocked(b)
	}
	return true
}
