package forward

import (
	"unsafe"

	"github.com/posthouse/posthouse/router/endpoint"
)

// bufferedOverhead is the memory that a buffered message uses in addition to its payload.
const bufferedOverhead = int64(unsafe.Sizeof(Delivery{}) + unsafe.Sizeof(endpoint.Message{}))

// storingOverhead is the memory, beside the payload, of a message that waits for the store. The link, the publisher and
// the store's client each track it. For a small message it is several times the payload.
const storingOverhead = bufferedOverhead + 512

// references counts the users of a delivery's content, and charges for the delivery while it has any. Delivery.mu guards it.
type references struct {
	count    int
	buffered *endpoint.Budget // charged with bufferedOverhead; nil if no copy has been buffered
	storing  *endpoint.Budget // charged with storingOverhead; nil if the message has not waited for the store
}

// chargeBuffered charges bufferedOverhead to budget, unless an earlier copy has paid for it.
func (r *references) chargeBuffered(budget *endpoint.Budget) {
	if r.buffered == nil {
		r.buffered = budget
		budget.Charge(bufferedOverhead)
	}
}

// chargeStoring charges storingOverhead to the publisher's budget, unless it has paid already.
func (r *references) chargeStoring(budget *endpoint.Budget) {
	if r.storing == nil {
		r.storing = budget
		budget.Charge(storingOverhead)
	}
}

// release drops a reference, and reports whether it was the last one. The charges end with that.
func (r *references) release() (last bool) {
	r.count--
	if r.count != 0 {
		return false
	}
	r.buffered.Release(bufferedOverhead)
	r.storing.Release(storingOverhead)
	return true
}
