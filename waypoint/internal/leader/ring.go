package leader

import "sort"

// ring is a FIFO queue with access by index; index 0 is the oldest element. Its buffer grows and shrinks as needed.
type ring[T any] struct {
	buf   []T // its length is zero or a power of two
	start int
	n     int
}

// minRingSize is the size below which a buffer does not shrink.
const minRingSize = 16

func (q *ring[T]) len() int { return q.n }

// at returns a pointer to element i, which is valid until the next push or pop.
func (q *ring[T]) at(i int) *T { return &q.buf[(q.start+i)&(len(q.buf)-1)] }

func (q *ring[T]) push(v T) {
	if q.n == len(q.buf) {
		q.resize(max(1, 2*q.n))
	}
	q.n++
	*q.at(q.n - 1) = v
}

func (q *ring[T]) pop() T {
	var zero T
	v := *q.at(0)
	*q.at(0) = zero
	q.start = (q.start + 1) & (len(q.buf) - 1)
	q.n--
	// Shrinking at a quarter, not at half, keeps alternating pushes and pops from resizing each time.
	if len(q.buf) > minRingSize && q.n <= len(q.buf)/4 {
		q.resize(len(q.buf) / 2)
	}
	return v
}

func (q *ring[T]) resize(size int) {
	list := make([]T, size)
	for i := range q.n {
		list[i] = *q.at(i)
	}
	q.buf = list
	q.start = 0
}

// search returns the first index that satisfies f, or the length if there is none. f must be monotonic.
func (q *ring[T]) search(f func(*T) bool) int {
	return sort.Search(q.n, func(i int) bool { return f(q.at(i)) })
}
