package endpoint

import (
	"math"
	"slices"

	"github.com/posthouse/posthouse/router/amqp"
)

// dispositionRanges holds a session's unwritten dispositions for one direction (incoming or outgoing deliveries), as ranges of
// delivery-ids. The ranges are sorted and disjoint, and adjacent ranges with the same state are merged: accepting deliveries 1,
// 2, 3 and 5 yields the ranges 1-3 and 5-5. Each range covers deliveries that the peer considers unsettled, so link credit bounds
// the number of ranges.
type dispositionRanges struct {
	list []deliveryRange
	head int // index of the first range not yet written
}

type deliveryRange struct {
	first, last uint32
	settled     bool
	state       amqp.DeliveryState
}

func (r *dispositionRanges) empty() bool { return r.head == len(r.list) }

// front returns the first range. r must not be empty.
func (r *dispositionRanges) front() *deliveryRange { return &r.list[r.head] }

// pop removes the first range.
func (r *dispositionRanges) pop() {
	r.list[r.head] = deliveryRange{}
	r.head++
	if r.head == len(r.list) {
		r.list = r.list[:0]
		r.head = 0
		if cap(r.list) > 1024 {
			r.list = nil
		}
	}
}

// add records a disposition for a delivery, replacing any pending disposition for the same id.
func (r *dispositionRanges) add(id uint32, settled bool, state amqp.DeliveryState) {
	n := len(r.list)
	if n == r.head || serialLess(r.list[n-1].last, id) {
		if n > r.head && r.list[n-1].extendsTo(id, settled, state) {
			r.list[n-1].last = id
			return
		}
		if n == cap(r.list) && r.head > n/2 {
			r.list = slices.Delete(r.list, 0, r.head)
			r.head = 0
		}
		r.list = append(r.list, deliveryRange{id, id, settled, state})
		return
	}
	r.insert(id, settled, state)
}

func (r *dispositionRanges) insert(id uint32, settled bool, state amqp.DeliveryState) {
	live := r.list[r.head:]
	i, found := slices.BinarySearchFunc(live, id, func(e deliveryRange, id uint32) int {
		switch {
		case serialLess(e.last, id):
			return -1
		case serialLess(id, e.first):
			return 1
		}
		return 0
	})
	i += r.head
	if found {
		i = r.split(i, id)
	}
	// Range i-1 ends before id, and range i starts after id.
	left := i > r.head && r.list[i-1].extendsTo(id, settled, state)
	right := i < len(r.list) && id != math.MaxUint32 && r.list[i].first == id+1 && r.list[i].matches(settled, state)
	switch {
	case left && right:
		r.list[i-1].last = r.list[i].last
		r.list = slices.Delete(r.list, i, i+1)
	case left:
		r.list[i-1].last = id
	case right:
		r.list[i].first = id
	default:
		r.list = slices.Insert(r.list, i, deliveryRange{id, id, settled, state})
	}
}

// split removes id from range i and returns the index at which a range for id belongs.
func (r *dispositionRanges) split(i int, id uint32) int {
	e := r.list[i]
	switch {
	case e.first == e.last:
		r.list = slices.Delete(r.list, i, i+1)
		return i
	case e.first == id:
		r.list[i].first++
		return i
	case e.last == id:
		r.list[i].last--
		return i + 1
	}
	r.list[i].last = id - 1
	e.first = id + 1
	r.list = slices.Insert(r.list, i+1, e)
	return i + 1
}

// extendsTo reports whether id directly follows the range and has the same disposition. Delivery-ids wrap around to 0, but a
// range never spans that point, because some peers iterate over a range without wrapping.
func (e *deliveryRange) extendsTo(id uint32, settled bool, state amqp.DeliveryState) bool {
	return id != 0 && e.last == id-1 && e.matches(settled, state)
}

func (e *deliveryRange) matches(settled bool, state amqp.DeliveryState) bool {
	return e.settled == settled && sameState(e.state, state)
}

// sameState reports whether two states are known to be equal. States that are expensive to compare are treated as
// different.
func sameState(a, b amqp.DeliveryState) bool {
	switch a := a.(type) {
	case nil:
		return b == nil
	case amqp.Received:
		return b == amqp.DeliveryState(a)
	case amqp.Accepted:
		_, ok := b.(amqp.Accepted)
		return ok
	case amqp.TransactionalState:
		b, ok := b.(amqp.TransactionalState)
		return ok && slices.Equal(a.TxnID, b.TxnID) && sameState(a.Outcome, b.Outcome)
	case amqp.Released:
		_, ok := b.(amqp.Released)
		return ok
	case amqp.Rejected:
		b, ok := b.(amqp.Rejected)
		return ok && a.Error == b.Error
	case amqp.Modified:
		b, ok := b.(amqp.Modified)
		return ok && a.MessageAnnotations == nil && b.MessageAnnotations == nil &&
			a.DeliveryFailed == b.DeliveryFailed && a.UndeliverableHere == b.UndeliverableHere
	}
	return false
}
