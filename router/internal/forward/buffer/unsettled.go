package buffer

import (
	"math"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/forward/delivery"
)

// Unsettled is a Copy (a message in a subscriber's Buffer) that was sent to the client and has no outcome yet. The client may
// still give the copy back for redelivery, with the outcome released or modified. Whoever gets an Unsettled from Retain must
// eventually pass it to Return or Forget.
type Unsettled struct {
	Copy
	retained bool // false if the payload was not kept, so the copy cannot be sent again
}

// Retain keeps the payload of a copy that has been sent unsettled, so that the copy can be redelivered. The payload is not kept
// in these cases:
//   - The retained copies already take Window.Bytes.
//   - Memory is under pressure.
//   - The message is a stream, which is forwarded while its bytes still arrive.
//
// The caller must hold a reference to the delivery.
func (q *Buffer) Retain(c Copy) Unsettled {
	c.Paced = false
	c.Provisional = false
	hasRoom := q.unsettled < q.Window.Bytes && !q.Memory.UnderPressure()
	u := Unsettled{Copy: c, retained: hasRoom && !c.Delivery.IsStream()}
	if u.retained {
		q.unsettled += c.size
		q.hold(c.Delivery)
	} else {
		c.Delivery.Pin()
	}
	return u
}

// Settle applies a client's outcome, and reports whether the outcome asks for redelivery (AMQP 3.4.4, 3.4.5).
func (u *Unsettled) Settle(outcome amqp.DeliveryState) (givenBack bool) {
	modified, isModified := outcome.(amqp.Modified)
	if _, isReleased := outcome.(amqp.Released); !isReleased && (!isModified || modified.UndeliverableHere) {
		return false
	}
	if u.Returns < math.MaxUint16 {
		u.Returns++
		if modified.DeliveryFailed {
			u.Failures++
		}
	}
	return true
}

// Return puts a copy that the client has given back into the buffer again, in the order of its Seq. If the payload was not
// retained, Return drops the copy instead. The buffer's Window is not checked, because the copy was already admitted once.
func (q *Buffer) Return(u Unsettled, b *endpoint.Batch) {
	if !u.retained {
		q.Dropped(u.Delivery, 1, delivery.DropWindow, b)
		return
	}
	q.unsettled -= u.size
	q.insert(q.Search(u.Seq), u.Copy)
}

// MoveToEnd gives a copy the next Seq, so that Return puts the copy behind all others.
func (q *Buffer) MoveToEnd(u *Unsettled) {
	q.lastSeq++
	u.Seq = q.lastSeq
}

// Forget frees a copy that will not be sent again.
func (q *Buffer) Forget(u Unsettled) {
	if u.retained {
		q.unsettled -= u.size
		q.unhold(u.Delivery)
	}
}
