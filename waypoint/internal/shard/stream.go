package shard

// publishStream is the sequence of numbered publishes from one router incarnation to the shard.
type publishStream struct {
	id         uint64
	owner      streamOwner
	last       uint64
	lastActive int64
	fence      uint64    // the stream's transactions with numbers up to fence can no longer commit
	refused    []Refused // refusals that the router has not acknowledged, sorted by number
	uploads    partsList
	dirty      bool
}

// streamOwner identifies a router incarnation.
type streamOwner struct {
	router      string
	incarnation uint64
}

func (s *publishStream) describe() PublishStream {
	return PublishStream{ID: s.id, Router: s.owner.router, Incarnation: s.owner.incarnation, Last: s.last,
		LastActive: s.lastActive, Refused: len(s.refused)}
}
