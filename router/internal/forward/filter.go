package forward

import (
	"math/rand/v2"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
)

// The work of a selector is measured, because it depends on the message in too many ways to predict. Reading the clock
// would slow a plain selector down, so evaluations that cannot take long are only sampled, at times that a client cannot
// foresee.
const (
	// visitWork is the least time that it takes to consider a client.
	visitWork = 100 * time.Nanosecond
	// stepWork bounds the time for one byte of a selector and one byte of a message's head.
	stepWork = 2 * time.Nanosecond
	// Of the evaluations that cannot take longer than maxSampledWork, one in sampleInterval is measured.
	maxSampledWork = 50 * time.Microsecond
	sampleInterval = 32
)

// selects reports whether d passes a client's filters, and about how long that took. Only d's distributor or a fan-out
// worker may call it.
func (q *SendQueue) selects(d *Delivery) (selected bool, work time.Duration) {
	if q.excluded != 0 && q.excluded == d.conn {
		return false, visitWork
	}
	if q.selector == nil {
		return true, 0
	}
	head := d.headSections()
	size := 64 // a selector takes time even if the head is empty
	for x := range amqp.SectionBody {
		size = max(size, head.Span(x).End)
	}
	longest := stepWork * time.Duration(size) * time.Duration(len(q.selector.String()))
	sample := time.Duration(q.selectorWork.Load())
	if sample > 0 && longest <= maxSampledWork && rand.Uint32N(sampleInterval) != 0 {
		return q.selector.Match(head), min(sample, longest)
	}
	start := time.Now()
	selected = q.selector.Match(head)
	work = max(min(time.Since(start), longest), visitWork) // any longer, and the goroutine was descheduled
	q.selectorWork.Store(int64(work))
	return selected, work
}
