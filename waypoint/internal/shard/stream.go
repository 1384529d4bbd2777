package shard

// publishStream is the shard's state for the publishes from one router incarnation (one run of a router's process). The publishes
// are numbered, and the shard accepts only the next number, so a publish that is proposed twice takes effect once.
type publishStream struct {
	id         uint64
	owner      streamOwner
	last       uint64    // the number of the last applied publish
	lastActive int64     // when the stream was last used, in milliseconds on the Raft group's clock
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
