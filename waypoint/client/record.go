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
	// Outcome is how the delivery was settled, by the handler itself or because of what it returned.
	Outcome Outcome
	// Err is what the handler returned.
	Err error
	// Reason is that of [Delivery.Reject].
	Reason string
	// Delay is that of [RetryAfter] or [Delivery.RetryAfter], in whole milliseconds.
	Delay time.Duration
	// Replies has the messages of [Delivery.Reply], in order.
	Replies []Message
}

// RunHandler is for tests. It calls handler without a node, and settles d as [Client.Consume] would. Unlike Consume, it does
// not recover from a panic.
//
// The caller builds d, with the fields that the handler reads. RunHandler sets Attempt and Sequence to 1 if they are 0, so d
// counts as a stored message. Afterwards d can be run again.
func RunHandler(handler func(*Delivery) error, d *Delivery) HandlerResult {
	d.Attempt = cmp.Or(d.Attempt, 1)
	d.Sequence = cmp.Or(d.Sequence, 1)
	d.recorder = &recorder{}
	d.settled.Store(false)
	err := handler(d)
	// These fail only if the handler has settled the delivery itself.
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
	// The handler may reuse these, as after a real reply.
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
