package shard

import "slices"

// publishStream is a router's numbered stream of publishes into the shard. There is one for each incarnation of a router.
type publishStream struct {
	id         uint64
	owner      streamOwner
	last       uint64
	lastActive int64
	refused    []Refused // not acknowledged, by N
	uploads    partsList
	dirty      bool
}

// streamOwner is an incarnation of a router.
type streamOwner struct {
	router      string
	incarnation uint64
}

// acknowledge drops the refusals up to through, calling fn for each.
func (l *publishStream) acknowledge(through uint64, fn func(n uint64)) {
	i := 0
	for i < len(l.refused) && l.refused[i].Number <= through {
		fn(l.refused[i].Number)
		i++
	}
	l.refused = slices.Delete(l.refused, 0, i)
}

func (l *publishStream) describe() PublishStream {
	return PublishStream{ID: l.id, Router: l.owner.router, Incarnation: l.owner.incarnation, Last: l.last, LastActive: l.lastActive, Refused: len(l.refused)}
}
