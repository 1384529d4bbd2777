package buffer

import (
	"math"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/forward/delivery"
)

// Unsettled is a copy that a client has, and may give back. The owner must pass it to Return or Forget.
type Unsettled struct {
	Copy
	retained bool // false if there was no room for the bytes
}

// Retain keeps the bytes of a copy that has been sent unsettled, up to Window.Bytes for all such copies. The caller holds a reference.
func (q *Buffer) Retain(c Copy) Unsettled {
	c.Paced = false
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

// Settle applies a client's outcome, and reports whether that asks for the message to be delivered again (3.4.4, 3.4.5).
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

// Return puts a copy back in its place, or drops it if its bytes are gone. It was admitted before, so the window does not apply.
func (q *Buffer) Return(u Unsettled, b *endpoint.Batch) {
	if !u.retained {
		q.Dropped(u.Delivery, 1, delivery.DropWindow, b)
		return
	}
	q.unsettled -= u.size
	q.insert(q.Search(u.Seq), u.Copy)
}

// MoveToEnd gives a copy the place behind all others, to which Return then puts it.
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
