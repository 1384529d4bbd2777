// Package syncutil holds the concurrency helpers that the router's components share.
package syncutil

import (
	"context"
	"maps"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	"github.com/posthouse/posthouse/storage/tick"
)

// Set is a set that is safe for concurrent use. The zero value is empty.
type Set[T comparable] struct {
	mu  sync.Mutex
	all map[T]struct{}
}

// Add adds x.
func (s *Set[T]) Add(x T) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.all == nil {
		s.all = map[T]struct{}{}
	}
	s.all[x] = struct{}{}
}

// Remove removes x, if present.
func (s *Set[T]) Remove(x T) { s.RemoveIf(x, func(T) bool { return true }) }

// RemoveIf removes x if the callback reports that x is idle. The callback runs under the set's lock, so a goroutine that makes x
// busy and then calls Add always leaves x in the set.
func (s *Set[T]) RemoveIf(x T, idle func(T) bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if idle(x) {
		delete(s.all, x)
	}
}

// Contains reports whether x is a member.
func (s *Set[T]) Contains(x T) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	_, ok := s.all[x]
	return ok
}

// List returns a snapshot of the members, in no particular order.
func (s *Set[T]) List() []T {
	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.AppendSeq(make([]T, 0, len(s.all)), maps.Keys(s.all))
}

// Signal is a channel that wakes the receiving goroutine. Notifications that arrive between two receives are coalesced.
type Signal chan struct{}

// NewSignal returns a signal without a pending notification.
func NewSignal() Signal { return make(Signal, 1) }

// Notify wakes the receiver. It never blocks.
func (s Signal) Notify() { tick.Wake(s) }

// Retry calls connect repeatedly until ctx is done. The backoff between calls has jitter, and doubles from 50 ms up to limit. A
// call that lasts longer than StableAfter resets the backoff. wake, which may be nil, ends a pause early.
func Retry(ctx context.Context, limit time.Duration, wake Signal, connect func()) {
	const minBackoff = 50 * time.Millisecond
	for backoff := minBackoff; ctx.Err() == nil; backoff = min(2*backoff, limit) {
		start := time.Now()
		connect()
		if time.Since(start) > StableAfter {
			backoff = minBackoff
		}
		select {
		case <-ctx.Done():
		case <-time.After(backoff/2 + rand.N(backoff)):
		case <-wake:
		}
	}
}

// StableAfter is how long a connection must last to count as a success.
const StableAfter = 5 * time.Second

// Without returns a copy of list without the element x, which must be present. Use it for a list that other goroutines may be
// reading, and that therefore must not be modified in place.
func Without[T comparable](list []T, x T) []T {
	i := slices.Index(list, x)
	return slices.Concat(list[:i], list[i+1:])
}
