package subscriber

import (
	"sync"
	"time"

	"github.com/posthouse/posthouse/router/amqp/selector"
	"github.com/posthouse/posthouse/router/internal/forward/delivery"
)

// visitWork is the minimum estimated time to apply one subscriber's filters.
const visitWork = 100 * time.Nanosecond

// messageFilter applies the filters (selector and no-local) of several clients to one message, and parses the message at most
// once. The caller holds a reference to the message, and must call messageFilter.release when done.
type messageFilter struct {
	d       *delivery.Delivery
	message *selector.Message // nil until a client has a selector
}

// selectorMessages pools selector.Message values. If messageFilter embedded the value instead, every message would pay for
// zeroing it, even when no client has a selector.
var selectorMessages = sync.Pool{New: func() any { return new(selector.Message) }}

// passes reports whether the message passes a client's filters, and estimates how long the check took.
func (f *messageFilter) passes(s *Subscriber) (passes bool, work time.Duration) {
	if s.opts.NoLocal != 0 && s.opts.NoLocal == f.d.Conn {
		return false, visitWork
	}
	if f.d.IsBundle() && !s.takesBundles {
		// d is a bundle (a batch of small messages), which this client cannot take. The bundle would have been split if the
		// client had been attached when the bundle arrived. So the client attached later, and need not get these messages.
		return false, visitWork
	}
	if !s.HasSelector() {
		return true, 0
	}
	if f.message == nil {
		sections := f.d.Content.Sections()
		f.message = selectorMessages.Get().(*selector.Message)
		*f.message = selector.NewMessage(&sections)
	}
	before := f.message.Work()
	passes = s.opts.Selector.Selects(f.message)
	return passes, max(f.message.Work()-before, visitWork)
}

func (f *messageFilter) release() {
	if f.message != nil {
		*f.message = selector.Message{} // the pool must not keep the payload alive
		selectorMessages.Put(f.message)
	}
}

// HasSelector reports whether the client has a selector, which can make Selects costly.
func (s *Subscriber) HasSelector() bool { return s.opts.Selector != nil }

// Selects reports whether d passes the client's filters. The caller must hold a reference to d.
func (s *Subscriber) Selects(d *delivery.Delivery) bool {
	filter := messageFilter{d: d}
	defer filter.release()
	passes, _ := filter.passes(s)
	return passes
}
