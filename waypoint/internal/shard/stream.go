package shard

import "slices"

// publishStream is the sequence of numbered publishes from one router incarnation to the shard.
type publishStream struct {
	id         uint64
	owner      streamOwner
	last       uint64
	lastActive int64
	refused    []Refused // not yet acknowledged, in order of number
	uploads    partsList
	dirty      bool
}

// streamOwner identifies a router incarnation.
type streamOwner struct {
	router      string
	incarnation uint64
}

// acknowledge removes the refusals with numbers up to and including through, and calls fn for each.
func (s *publishStream) acknowledge(through uint64, fn func(n uint64)) {
	i := 0
	for i < len(s.refused) && s.refused[i].Number <= through {
		fn(s.refused[i].Number)
		i++
	}
	s.refused = slices.Delete(s.refused, 0, i)
}

func (s *publishStream) describe() PublishStream {
	return PublishStream{ID: s.id, Router: s.owner.router, Incarnation: s.owner.incarnation, Last: s.last,
		LastActive: s.lastActive, Refused: len(s.refused)}
}
