package endpoint

// list is an intrusive doubly linked list. It holds a link's unsettled deliveries, oldest first.
type list[T any, P listElem[T]] struct {
	first, last *T
	n           int
}

// listNode is embedded in list elements.
type listNode[T any] struct {
	prev, next *T
}

func (l *listNode[T]) node() *listNode[T] { return l }

type listElem[T any] interface {
	*T
	node() *listNode[T]
}

func (l *list[T, P]) pushBack(e *T) {
	k := P(e).node()
	k.prev = l.last
	k.next = nil
	l.n++
	if l.last == nil {
		l.first = e
	} else {
		P(l.last).node().next = e
	}
	l.last = e
}

func (l *list[T, P]) remove(e *T) {
	k := P(e).node()
	if k.prev == nil {
		l.first = k.next
	} else {
		P(k.prev).node().next = k.next
	}
	if k.next == nil {
		l.last = k.prev
	} else {
		P(k.next).node().prev = k.prev
	}
	k.prev = nil
	k.next = nil
	l.n--
}
