package temporary

import (
	"time"

	"github.com/posthouse/posthouse/router/internal/forward/buffer"
)

// delay holds messages back from one consumer for a short time. It exists for RabbitMQ's Go client, which discards a reply that
// arrives before the client has processed the outcome of its request; see management.ReplyDelay. Queue.mu guards the fields.
//
// A single timer serves all messages. When the timer fires, the messages that were in the queue when the timer started become
// due. A message that arrives in between needs the next timer, so with a duration of 5 ms, each message waits for 5 to 10 ms.
type delay struct {
	duration time.Duration // 0 if messages are not held back
	dueUpTo  uint64        // the messages up to this buffer.Copy.Seq have waited long enough
	timing   bool          // the timer is running
}

// isDueLocked reports whether m has waited for the consumer's delay. If not, isDueLocked arranges for a later dispatch.
func (c *Consumer) isDueLocked(m buffer.Copy) bool {
	q, d := c.queue, &c.delay
	if d.duration == 0 || m.Seq <= d.dueUpTo {
		return true
	}
	if d.timing {
		return false
	}
	newest := m.Seq // m is not in the list yet if Offer is trying to send it directly
	if waiting := q.messages.Copies(); len(waiting) > 0 {
		newest = max(newest, waiting[len(waiting)-1].Seq)
	}
	d.timing = true
	time.AfterFunc(d.duration, func() {
		q.mu.Lock()
		defer q.mu.Unlock()
		d.timing = false
		d.dueUpTo = newest
		q.dispatchLocked(nil)
	})
	return false
}
