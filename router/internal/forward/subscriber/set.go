package subscriber

import (
	"sync"
	"sync/atomic"
	"time"

	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/forward/buffer"
	"github.com/posthouse/posthouse/router/internal/forward/delivery"
	"github.com/posthouse/posthouse/router/internal/syncutil"
)

// TickInterval is how often Set.Tick must be called.
const TickInterval = 500 * time.Millisecond

// ActiveTicks is how many ticks a subscriber counts as active after taking a message: between 1 and 1.5 seconds. After that the
// subscriber is idle, and publishers no longer wait for it.
const ActiveTicks = 3

// Set holds the state that the subscribers of one router share. The exported fields are required, and must not change.
type Set struct {
	Window      buffer.Window // bounds each subscriber's buffer
	ActiveTicks int64
	Memory      *buffer.MemoryMonitor
	Metrics     *delivery.Metrics

	ticks atomic.Int64 // a coarse clock: counts calls of Tick
	// The subscribers that Tick must visit, because they have buffered messages or are sending a large message. In the lock
	// order, this field's internal lock comes after Subscriber.mu.
	watched syncutil.Set[*Subscriber]
	workers sync.WaitGroup
}

// Tick advances the clock by which subscribers become idle, and applies the subscribers' timeouts.
func (set *Set) Tick(now time.Time) {
	set.ticks.Add(1)
	for _, s := range set.watched.List() {
		s.tick(now)
	}
}

// Go runs f on a new goroutine, which Wait waits for. f must return soon after the subscribers that f serves have closed.
func (set *Set) Go(f func()) { set.workers.Go(f) }

// Wait waits for all functions that were passed to Go.
func (set *Set) Wait() { set.workers.Wait() }

// Activity records when a receiver last took or settled a message. The zero value is idle. It is safe for concurrent use.
type Activity struct{ until atomic.Int64 }

// Touch makes a receiver active for ActiveTicks.
func (set *Set) Touch(a *Activity) {
	if until := set.ticks.Load() + set.ActiveTicks; a.until.Load() != until {
		a.until.Store(until)
	}
}

// IsActive reports whether a receiver was touched within the last ActiveTicks. Publishers wait only for active receivers.
func (set *Set) IsActive(a *Activity) bool { return set.ticks.Load() < a.until.Load() }

// A client with maxUnsettled unsettled deliveries is treated as having no credit, because each such delivery costs memory.
// maxUnsettledLowMemory applies instead while the client's user is low on memory.
const (
	maxUnsettled          = 16384
	maxUnsettledLowMemory = 1024
)

// TooManyUnsettled reports whether a client with n unsettled deliveries must get no more.
func (set *Set) TooManyUnsettled(client *endpoint.Conn, n int) bool {
	return tooManyUnsettled(set.Memory.Of(client.Budget()), n)
}

func tooManyUnsettled(u *buffer.UserMemory, n int) bool {
	return n >= maxUnsettled || (n >= maxUnsettledLowMemory && u.IsLow())
}
