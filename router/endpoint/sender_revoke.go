package endpoint

import "github.com/posthouse/posthouse/router/amqp"

// Revoked describes a delivery ended by [Sender.Revoke].
type Revoked struct {
	Cookie any
	// Sent is true if the peer was sent the whole message, and false if the delivery was canceled before that.
	Sent bool
}

// Revoke takes deliveries back from the peer, for example when a consumer is too slow to acknowledge them. It selects each
// delivery that has no outcome yet and whose Outgoing.Cookie satisfies match. The callback runs under the connection's lock, and
// must not block or call into the connection.
//
// What happens to a selected delivery depends on how far it has got:
//   - If it is not completely written, it is canceled. The Handler gets no Outcome.
//   - If it is written, and awaitOutcome or Outgoing.HoldSettle is set, it stays unsettled until the peer sends an outcome. The
//     Handler gets that outcome with Outcome.Revoked set, and the peer is answered with the given state.
//   - Otherwise, Revoke settles it at once with the given state (2.6.12, 3.4.5). The Handler gets no Outcome.
//
// awaitOutcome is needed for the client library go-amqp, which accepts only one disposition per delivery. If we settled first,
// go-amqp would wait forever for the answer to its own outcome.
//
// Revoke returns the selected deliveries. It also returns how many revoked deliveries still await the peer's outcome, including
// those of earlier calls.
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

// forgotten replaces a delivery's cookie in Forget. The reader discards any Outcome that has this cookie.
type forgotten struct{}

// Forget is for a delivery whose outcome no longer matters. The message is still sent, but the Handler gets no Outcome. A written
// delivery is settled at once with the given state (2.6.12). Any other delivery is settled without a state after its last frame.
//
// Forget does nothing and returns false if the delivery is already settled, lost or forgotten.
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
