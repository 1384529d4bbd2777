package endpoint

import "github.com/posthouse/posthouse/router/amqp"

// Revoked describes a delivery ended by [Sender.Revoke].
type Revoked struct {
	Cookie any
	// Sent reports that the delivery was completely written. Otherwise the delivery was withdrawn as by [Sender.Abort].
	Sent bool
}

// Revoke takes back the deliveries that have no outcome yet and whose Outgoing.Cookie satisfies the function match. A completely
// written delivery is settled with state, although the peer has not chosen that outcome (2.6.12, 3.4.5). A delivery that is not
// completely written is withdrawn. match runs under the connection's lock, and must not block or call into the connection.
//
// With awaitOutcome, a written delivery is settled with state only after the peer has sent its own outcome, which the Handler
// gets with Outcome.Revoked set. A delivery that was sent with Outgoing.HoldSettle always waits in this way. The reason is
// go-amqp, which accepts one disposition per delivery: after an early disposition, go-amqp would wait forever for the answer to
// its own outcome.
//
// The result deferred is the number of revoked deliveries on the link that still await the peer's outcome. No other revoked
// delivery produces an Outcome.
func (s *Sender) Revoke(match func(any) bool, state amqp.DeliveryState, awaitOutcome bool, b *Batch) (revoked []Revoked, deferred int) {
	c := s.session.conn
	c.mu.Lock()
	defer c.mu.Unlock()
	if !s.usableLocked() {
		return nil, 0
	}
	for d, next := s.unsettled.first, (*outDelivery)(nil); d != nil; d = next {
		next = d.next
		if d.finished && !d.revoked && !d.hasOutcome && match(d.cookie) {
			revoked = append(revoked, Revoked{d.cookie, true})
			if !awaitOutcome && !d.holdSettle {
				s.settleLocked(d, state)
				continue
			}
			d.revoked = true
			d.state = state
		}
		if d.revoked {
			deferred++
		}
	}
	if len(revoked) > 0 {
		c.signalWriterLocked(b)
	}
	var unsent []*outDelivery
	for _, d := range s.queue.All() {
		if !d.aborted && !d.settled && match(d.cookie) {
			unsent = append(unsent, d)
			revoked = append(revoked, Revoked{d.cookie, false})
		}
	}
	for _, d := range unsent {
		s.cancelLocked(d)
	}
	return revoked, deferred
}

// forgotten is the cookie that Forget gives a delivery, so that the Handler gets no Outcome for the delivery.
type forgotten struct{}

// Forget settles a delivery without waiting for the peer's outcome (2.6.12). A delivery that is not completely written is still
// sent, and then settled without a state. No Outcome follows. Forget returns false if the delivery is already settled or lost, in
// which case the Outcome is reported as usual.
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
		s.settleLocked(d, state)
		c.signalWriterLocked(b)
	}
	return true
}
