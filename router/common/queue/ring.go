// Package queue provides the containers in which routers and waypoints queue work. No container keeps a reference to a removed
// element, so a payload can be garbage collected as soon as it has been processed.
package queue

import "sort"

// Ring is a FIFO queue with access by index, where index 0 is the oldest element. The buffer grows and shrinks as needed. The
// zero value is ready for use.
type Ring[T any] struct {
	buf   []T // len(buf) is zero or a power of two
	start int
	n     int
}

// minRingSize is the size below which a buffer does not shrink.
const minRingSize = 16

// Len returns the number of elements.
func (q *Ring[T]) Len() int { return q.n }

// At returns a pointer to element i, which is valid until the next push or pop.
func (q *Ring[T]) At(i int) *T { return &q.buf[(q.start+i)&(len(q.buf)-1)] }

// Push appends v.
func (q *Ring[T]) Push(v T) {
	if q.n == len(q.buf) {
		q.resize(max(1, 2*q.n))
	}
	q.n++
	*q.At(q.n - 1) = v
}

// Pop removes and returns the oldest element. The ring must not be empty.
func (q *Ring[T]) Pop() T {
	var zero T
	v := *q.At(0)
	*q.At(0) = zero
	q.start = (q.start + 1) & (len(q.buf) - 1)
	q.n--
	// Halve the buffer only when it is a quarter full. Halving a half-full buffer would leave it full, so alternating pushes and
	// pops would resize the buffer every time.
	if len(q.buf) > minRingSize && q.n <= len(q.buf)/4 {
		q.resize(len(q.buf) / 2)
	}
	return v
}

func (q *Ring[T]) resize(size int) {
	list := make([]T, size)
	for i := range q.n {
		list[i] = *q.At(i)
	}
	q.buf = list
	q.start = 0
}

// Search returns the first index whose element satisfies f, or Len if there is no such element. As in sort.Search, f must be
// monotonic.
func (q *Ring[T]) Search(f func(*T) bool) int {
	return sort.Search(q.n, func(i int) bool { return f(q.At(i)) })
}
