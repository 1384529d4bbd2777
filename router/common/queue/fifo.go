package queue

import "slices"

// FIFO is a queue whose elements form one contiguous slice. Unlike a [Ring], a FIFO does not shrink while draining, so repeated
// bursts allocate nothing. The zero value is ready for use.
type FIFO[T any] struct {
	items []T
	head  int // items[:head] have been removed, and are zero
}

// maxIdleCapacity is the capacity, in elements, of the largest array that Pop keeps when the queue becomes empty.
const maxIdleCapacity = 2048

// Len returns the number of elements.
func (q *FIFO[T]) Len() int { return len(q.items) - q.head }

// All returns the elements, oldest first. The slice is valid until an element is added or removed.
func (q *FIFO[T]) All() []T { return q.items[q.head:] }

// Front returns the oldest element. The queue must not be empty.
func (q *FIFO[T]) Front() T { return q.items[q.head] }

// Push appends v.
func (q *FIFO[T]) Push(v T) {
	if q.head > len(q.items)/2 && len(q.items) == cap(q.items) {
		// The array is full, but Pop has freed more than half of it at the front, so move the elements there instead of growing
		// the array. Waiting until that much is free keeps the amortized cost per element constant.
		q.items = slices.Delete(q.items, 0, q.head)
		q.head = 0
	}
	q.items = append(q.items, v)
}

// Insert adds v at index i of the slice that All returns.
func (q *FIFO[T]) Insert(i int, v T) {
	if i == 0 && q.head > 0 {
		// There is room before the head, so nothing has to move.
		q.head--
		q.items[q.head] = v
		return
	}
	q.Push(v)
	all := q.All()
	copy(all[i+1:], all[i:])
	all[i] = v
}

// Pop removes and returns the oldest element. When the queue becomes empty, Pop frees an array larger than maxIdleCapacity. The
// queue must not be empty.
func (q *FIFO[T]) Pop() T {
	v := q.Front()
	q.Advance()
	if len(q.items) == 0 && cap(q.items) > maxIdleCapacity {
		q.items = nil
	}
	return v
}

// Advance removes the oldest element. Unlike Pop, Advance never frees the array. The queue must not be empty.
func (q *FIFO[T]) Advance() {
	var zero T
	q.items[q.head] = zero
	q.head++
	if q.head == len(q.items) {
		q.items = q.items[:0]
		q.head = 0
	}
}

// Truncate removes all but the n oldest elements.
func (q *FIFO[T]) Truncate(n int) { q.items = slices.Delete(q.items, q.head+n, len(q.items)) }
