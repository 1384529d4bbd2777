package queue

// Fair is a queue that serves its keys round-robin, and the elements of each key in FIFO order. For example, after a1, a2 and a3
// are pushed for key a, and then b1 for key b, Pop returns a1, b1, a2, a3. The zero value is ready for use.
type Fair[K comparable, V any] struct {
	keys   Ring[K] // the keys that have elements, in round-robin order
	values map[K][]V
}

// IsEmpty reports whether the queue has no elements.
func (q *Fair[K, V]) IsEmpty() bool { return q.keys.Len() == 0 }

// Push appends v to the elements of a key.
func (q *Fair[K, V]) Push(key K, v V) {
	if q.values == nil {
		q.values = map[K][]V{}
	}
	if len(q.values[key]) == 0 {
		q.keys.Push(key)
	}
	q.values[key] = append(q.values[key], v)
}

// Pop removes and returns the oldest element of the next key. The queue must not be empty.
func (q *Fair[K, V]) Pop() V {
	key := q.keys.Pop()
	values := q.values[key]
	oldest := values[0]
	clear(values[:1]) // so that the backing array does not keep the element alive
	if len(values) == 1 {
		delete(q.values, key)
	} else {
		q.values[key] = values[1:]
		q.keys.Push(key)
	}
	return oldest
}
