package forward

import (
	"cmp"
	"slices"
	"unsafe"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/content"
	"github.com/posthouse/posthouse/router/internal/wire"
)

// maxRedeliveryFailures is how often a topic subscriber may fail one message. A non-durable subscriber has no
// max-deliveries, and a message that it always rolls back would block it.
const maxRedeliveryFailures = 10

// redelivery sends a topic subscriber the messages again that it gives back. Only subscribers on connections that use
// transactions have one: a rollback must not lose messages, and Qpid JMS releases its whole prefetch with it. The send
// queue's lock guards it.
//
// It holds its own copy of each unsettled message, within the byte limit of the subscriber's window.
type redelivery struct {
	queue    *SendQueue
	sent     map[*Delivery]*retainedCopy // by the cookie of the unsettled delivery
	returned []*retainedCopy             // ordered by seq; they go before the queue's buffer
	lastSeq  uint64
	bytes    int64
}

type retainedCopy struct {
	msg      *endpoint.Message // as the subscriber first got it
	format   uint32
	seq      uint64
	failures uint32
}

// retainedOverhead is the memory of a retained copy in addition to its payload.
const retainedOverhead = bufferedOverhead + int64(unsafe.Sizeof(retainedCopy{}))

// EnableRedelivery has the queue of a client send topic messages again that the client releases or modifies from now
// on.
func (q *SendQueue) EnableRedelivery() {
	q.mu.Lock()
	defer q.mu.Unlock()
	if q.redelivery == nil && !q.closed {
		q.redelivery = &redelivery{queue: q, sent: map[*Delivery]*retainedCopy{}}
	}
}

// retain copies a message that was sent unsettled as out, if there is room.
func (r *redelivery) retain(d *Delivery, out *endpoint.Outgoing) {
	memory := r.queue.memory()
	size := int64(len(out.Prefix) + len(out.Tail))
	if d.stream != nil || r.bytes+size > r.queue.window.Bytes || memory.Crowded() {
		return
	}
	r.lastSeq++
	r.bytes += size
	memory.Charge(retainedOverhead)
	msg := endpoint.NewMessage(slices.Concat(out.Prefix, out.Tail), memory.Budget)
	r.sent[d] = &retainedCopy{msg: msg, format: out.Format, seq: r.lastSeq}
}

func (r *redelivery) free(c *retainedCopy) {
	r.bytes -= int64(len(c.msg.Bytes()))
	r.queue.memory().Release(retainedOverhead)
	c.msg.Release()
}

// settled handles the subscriber's outcome, and reports whether the message waits to be sent again.
func (r *redelivery) settled(d *Delivery, state amqp.DeliveryState) (waits bool) {
	// c is nil if the message was not retained, for example for lack of room. It then cannot be sent again.
	c := r.sent[d]
	delete(r.sent, d)
	returned, failed := givenBack(state)
	if c != nil && failed {
		c.failures++
	}
	if c != nil && returned && c.failures < maxRedeliveryFailures {
		i, _ := slices.BinarySearchFunc(r.returned, c.seq, func(x *retainedCopy, seq uint64) int { return cmp.Compare(x.seq, seq) })
		r.returned = slices.Insert(r.returned, i, c)
		return true
	}
	cause := dropWindow
	if c != nil {
		cause = dropFailures
		r.free(c)
	}
	if returned {
		r.queue.dropped.Add(1)
		r.queue.fwd.metrics.dropped.WithLabelValues(cause).Inc()
	}
	return false
}

// givenBack reports whether an outcome asks for the message to be delivered again, and whether its delivery-count must
// rise.
func givenBack(state amqp.DeliveryState) (returned, failed bool) {
	switch s := state.(type) {
	case amqp.Released:
		return true, false
	case amqp.Modified:
		return !s.UndeliverableHere, s.DeliveryFailed
	}
	return false, false
}

// flush sends the returned messages, and reports whether none is left. r may be nil.
func (r *redelivery) flush(b *endpoint.Batch) bool {
	for r != nil && len(r.returned) > 0 {
		c := r.returned[0]
		d := newFinishedDelivery() // only a cookie, by which settled finds c
		d.pin()                    // until Outcome
		out := endpoint.Outgoing{Message: c.msg, Format: c.format, Cookie: d}
		out.Prefix, out.Tail = c.redelivered()
		if limit := r.queue.Link.MaxMessageSize(); limit != 0 && uint64(len(out.Prefix)+len(out.Tail)) > limit {
			out.Prefix, out.Tail = nil, c.msg.Bytes() // the header does not fit
		}
		if _, err := r.queue.Link.Send(&out, b); err != nil {
			return false
		}
		r.queue.unsettled++
		r.queue.fwd.metrics.direct.Inc()
		r.sent[d] = c
		r.returned[0] = nil
		r.returned = r.returned[1:]
	}
	return true
}

// redelivered returns the message with the header of a redelivery (G4). One in another format cannot be edited.
func (c *retainedCopy) redelivered() (head, tail []byte) {
	var s amqp.Sections
	if c.format == wire.FormatAMQP && content.ScanHead(&s, c.msg.Bytes()) == nil {
		header, _ := s.Header() // content.ScanHead has validated it
		header.FirstAcquirer = false
		header.DeliveryCount += c.failures
		if head, err := (&amqp.Edit{Header: &header}).AppendHead(nil, &s); err == nil {
			return head, s.Tail()
		}
	}
	return nil, c.msg.Bytes()
}

// close frees all copies. r may be nil.
func (r *redelivery) close() {
	if r == nil {
		return
	}
	for _, c := range r.sent {
		r.free(c)
	}
	for _, c := range r.returned {
		r.free(c)
	}
}
