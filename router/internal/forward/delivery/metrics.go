package delivery

import (
	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"

	"github.com/posthouse/posthouse/router/endpoint"
)

// Cause says why the router dropped a copy, that is, a message on its way to one receiver (a client or another router). It is the
// value of a metric label.
type Cause string

// The causes of dropped copies.
const (
	NotDropped Cause = ""

	DropWindow Cause = "window"  // the receiver's buffer is full
	DropTime   Cause = "time"    // the copy waited too long
	DropSize   Cause = "size"    // the message exceeds the receiver's max-message-size
	DropMemory Cause = "memory"  // the router has no memory for buffering
	DropNoPath Cause = "no-path" // there is no path to the receiver's router
	DropGrant  Cause = "grant"   // the next router is untrusted, and its permissions (auth.Grant) exclude the address
	DropLate   Cause = "late"    // the path changed, and later copies arrived first
	// The message came on an anonymous link, whose credit is shared by many addresses. Its address is stuck (produces no
	// outcomes), and already occupies too much of that credit.
	DropShare Cause = "share"
	// The goroutine that makes the copies for one user's subscribers, and runs their selectors, is overloaded.
	DropWork Cause = "work"

	DropSlowPublisher Cause = "slow-publisher" // A streamed message arrived so slowly that it blocked other users' messages.
	DropFailures      Cause = "failures"       // The copy failed too often at a subscriber, or a temporary queue's consumer refused it.
)

// Metrics counts the copies of one router.
type Metrics struct {
	Sent    prometheus.Counter
	dropped *prometheus.CounterVec
}

// NewMetrics registers the counters with r, which may be nil.
func NewMetrics(r prometheus.Registerer) *Metrics {
	auto := promauto.With(r)
	m := &Metrics{
		Sent: auto.NewCounter(prometheus.CounterOpts{Name: "delivered_direct_total",
			Help: "Copies sent to non-durable subscribers and to other routers."}),
		dropped: auto.NewCounterVec(prometheus.CounterOpts{Name: "dropped_total",
			Help: "Copies of messages that were dropped for an individual receiver, by cause."}, []string{"cause"}),
	}
	for _, cause := range []Cause{
		DropWindow, DropTime, DropSize, DropMemory, DropNoPath, DropLate, DropShare, DropWork, DropSlowPublisher, DropFailures,
		DropGrant,
	} {
		m.Dropped(cause, 0)
	}
	return m
}

// Dropped counts copies that were dropped for a cause.
func (m *Metrics) Dropped(cause Cause, copies int) {
	m.dropped.WithLabelValues(string(cause)).Add(float64(copies))
}

// DropUnsendable counts copies of d that cannot be sent. It also records the outcome released for them, because d would otherwise
// be treated as having no receivers.
func (m *Metrics) DropUnsendable(d *Delivery, cause Cause, copies int, b *endpoint.Batch) {
	if copies == 0 {
		return
	}
	if !d.Marker {
		m.Dropped(cause, copies*d.Messages())
	}
	d.Record(Released, b)
}
