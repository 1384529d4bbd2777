package delivery

import (
	"unsafe"

	"github.com/posthouse/posthouse/router/endpoint"
)

// Memory in bytes that a message uses in addition to its payload.
const (
	// BufferedOverhead applies to a message that waits in a buffer.
	BufferedOverhead = int64(unsafe.Sizeof(Delivery{}) + unsafe.Sizeof(endpoint.Message{}))
	// StoringOverhead applies to a message that waits for the store. The link, the publisher and the store's client each keep
	// state for such a message.
	StoringOverhead = BufferedOverhead + 640
)

// references counts the references to a delivery's content. BufferedOverhead and StoringOverhead stay charged to their memory
// budgets until the count reaches zero.
type references struct {
	count    int
	buffered *endpoint.Budget // charged with BufferedOverhead; nil if no copy has been buffered
	storing  *endpoint.Budget // charged with StoringOverhead; nil if the message has not waited for the store
}

// Retain adds a reference to the content. The caller must already hold one.
func (d *Delivery) Retain() { d.RetainBuffered(nil) }

// RetainBuffered is Retain for a copy that waits in a buffer. The first such copy charges BufferedOverhead to budget.
func (d *Delivery) RetainBuffered(budget *endpoint.Budget) {
	d.Pin()
	d.mu.Lock()
	defer d.mu.Unlock()
	d.refs.count++
	if d.refs.buffered == nil {
		d.refs.buffered = budget
		budget.Charge(BufferedOverhead)
	}
}

// ChargeStoring charges StoringOverhead to budget, at most once for each delivery. The caller must hold a reference.
func (d *Delivery) ChargeStoring(budget *endpoint.Budget) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.refs.storing == nil {
		d.refs.storing = budget
		budget.Charge(StoringOverhead)
	}
}

// Release drops a reference. Dropping the last reference frees the content, and releases the charged overheads.
func (d *Delivery) Release() {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.releaseLocked()
	d.updateThrottleLocked()
}

func (d *Delivery) releaseLocked() {
	d.refs.count--
	if d.refs.count > 0 {
		return
	}
	d.refs.buffered.Release(BufferedOverhead)
	d.refs.storing.Release(StoringOverhead)
	d.Content.Clear().Release()
	d.Address = "" // Free the address with the content, because no budget accounts for its memory.
	if d.stream != nil {
		d.stream.release()
	}
}
