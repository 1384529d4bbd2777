package forward

import (
	"time"

	"github.com/posthouse/posthouse/router/amqp"
)

// messageFilter applies the filters of clients to one message, on one goroutine. The zero value is ready to use.
type messageFilter struct{}

// visitWork is the estimated time to pass over a client.
const visitWork = 50 * time.Nanosecond

// passes reports whether d passes a client's filters, and estimates the time that this took.
func (f *messageFilter) passes(q *SendQueue, d *Delivery) (bool, time.Duration) {
	if q.excluded != 0 && q.excluded == d.conn {
		return false, visitWork
	}
	if q.selector == nil {
		return true, 0
	}
	head := d.headSections()
	work := len(q.selector.String()) * (64 + head.Span(amqp.SectionApplicationProperties).End) / 16
	return q.selector.Match(head), visitWork + time.Duration(work)
}
