package forward

import (
	"sync"
	"time"

	"github.com/posthouse/posthouse/router/amqp/selector"
)

// visitWork is the least time that it takes to consider a client.
const visitWork = 100 * time.Nanosecond

// messageFilter applies the filters of several clients to one message, which it scans at most once. Only the message's
// distributor, a fan-out worker or its temporary queue may use one, and must release it.
type messageFilter struct {
	d       *Delivery
	message *selector.Message // nil until a client has a selector
}

// selectorMessages spares the messages that meet no selector the cost of clearing a selector.Message.
var selectorMessages = sync.Pool{New: func() any { return new(selector.Message) }}

// passes reports whether the message passes a client's filters, and estimates how long that took.
func (f *messageFilter) passes(q *SendQueue) (passes bool, work time.Duration) {
	if q.excluded != 0 && q.excluded == f.d.envelope.conn {
		return false, visitWork
	}
	if q.selector == nil {
		return true, 0
	}
	if f.message == nil {
		f.message = selectorMessages.Get().(*selector.Message)
		*f.message = selector.NewMessage(f.d.content.Sections())
	}
	before := f.message.Work()
	passes = q.selector.Selects(f.message)
	return passes, max(f.message.Work()-before, visitWork)
}

func (f *messageFilter) release() {
	if f.message != nil {
		*f.message = selector.Message{} // the pool must not keep the payload alive
		selectorMessages.Put(f.message)
	}
}
