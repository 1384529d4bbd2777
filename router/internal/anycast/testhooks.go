package anycast

// This file exposes internal state to the tests of package router, which drive whole routers. Product code must not use it.

// TestingState is a snapshot of a balancer.
type TestingState struct {
	// Waiting, Unsettled and Lent count the messages that have no consumer, that have no outcome, and that may come back.
	Waiting, Unsettled, Lent int
	// Credit holds the unused credit from each other router.
	Credit []int
}

// TestingState returns a snapshot of x.
func (x *anycast) TestingState() TestingState {
	x.mu.Lock()
	defer x.mu.Unlock()
	s := TestingState{Waiting: x.waiting.len()}
	for _, n := range x.unsettled {
		s.Unsettled += n
	}
	for _, remote := range x.remotes {
		s.Lent += remote.lent
		s.Credit = append(s.Credit, remote.credit)
	}
	return s
}
