package endpoint

import "github.com/posthouse/posthouse/router/amqp"

// Revoked describes a delivery ended by [Sender.Revoke].
type Revoked struct {
	Cookie any
	// Sent reports that the delivery was completely written. Otherwise the delivery was withdrawn as by [Sender.Abort].
	Sent bool
}

// Revoke ends the deliveries that have no outcome yet and whose cookie satisfies match. A completely written delivery is settled
// with state, an outcome that the peer did not ask for (2.6.12, 3.4.5). The other deliveries are canceled. match runs under the
// connection's lock, and must not block or call into the connection.
//
// With awaitOutcome, a delivery is settled only after the peer's own outcome, which is reported with Outcome.Revoked. A delivery
// that was sent with HoldSettle always waits in this way, because go-amqp accepts one disposition per delivery, and would wait
// forever for a second.
//
// deferred is the number of revoked deliveries on the link that still await the peer's outcome. Only these deliveries produce an
// Outcome.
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

// forgotten replaces the cookie of a delivery whose Outcome is suppressed.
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
