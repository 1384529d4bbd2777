package client

import (
	"bytes"
	"cmp"
	"maps"
	"sync"
	"time"
)

// HandlerResult is what a handler did with a delivery in [RunHandler].
type HandlerResult struct {
	// Outcome is how the delivery was settled, either by the handler itself or according to the handler's result.
	Outcome Outcome
	// Err is what the handler returned.
	Err error
	// Reason is the reason that was passed to [Delivery.Reject].
	Reason string
	// Delay is the delay that was passed to [RetryAfter] or [Delivery.RetryAfter], truncated to whole milliseconds.
	Delay time.Duration
	// Replies has the messages that were passed to [Delivery.Reply], in order.
	Replies []Message
}

// RunHandler is for unit tests. It calls handler without a node, and settles d as [Client.Consume] would. Unlike Consume,
// RunHandler does not recover from a panic.
//
// The caller builds d, with the fields that the handler reads. If Attempt or Sequence is 0, RunHandler sets the field to 1, so
// that d counts as a stored message. The same d can be passed to RunHandler again.
func RunHandler(handler func(*Delivery) error, d *Delivery) HandlerResult {
	d.Attempt = cmp.Or(d.Attempt, 1)
	d.Sequence = cmp.Or(d.Sequence, 1)
	d.recorder = &recorder{}
	d.settled.Store(false)
	err := handler(d)
	// Settling fails only if the handler has already settled the delivery.
	if err == nil {
		_ = d.Ack()
	} else {
		_ = d.fail(err)
	}
	return d.recorder.finish(err)
}

// recorder takes the place of a delivery's link in RunHandler.
type recorder struct {
	mu     sync.Mutex // a handler may use its delivery from several goroutines
	result HandlerResult
}

func (r *recorder) settle(s settlement) {
	r.mu.Lock()
	defer r.mu.Unlock()
	millis, _ := s.annotations[annotationDelay].(int64)
	r.result.Outcome = s.outcome
	r.result.Reason = s.reason
	r.result.Delay = time.Duration(millis) * time.Millisecond
}

func (r *recorder) reply(m Message) error {
	if err := m.validate(); err != nil {
		return err
	}
	// Copy Body and Properties, because a handler may reuse both once Delivery.Reply has returned.
	m.Body = bytes.Clone(m.Body)
	m.Properties = maps.Clone(m.Properties)
	r.mu.Lock()
	defer r.mu.Unlock()
	r.result.Replies = append(r.result.Replies, m)
	return nil
}

func (r *recorder) finish(err error) HandlerResult {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.result.Err = err
	return r.result
}
