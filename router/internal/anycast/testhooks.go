package anycast

// This file exposes internal state to the tests that drive whole routers. Product code must not use it.

// TestingState is a snapshot of a balancer.
type TestingState struct {
	// Unsettled counts the messages that have no outcome, and Tentative the messages that another router may still send back.
	Unsettled, Tentative int
	// Ready counts the local consumers that are considered for the next message.
	Ready int
	// Credit holds, for each other router, the credit that the router has granted and that this balancer has not used.
	Credit []int
}

// TestingState returns a snapshot of the balancer.
func (bl *balancer) TestingState() TestingState {
	bl.mu.Lock()
	defer bl.mu.Unlock()
	s := TestingState{Ready: len(bl.ready.list)}
	for _, n := range bl.unsettled {
		s.Unsettled += n
	}
	for _, remote := range bl.remotes {
		s.Tentative += remote.tentative
		s.Credit = append(s.Credit, remote.credit)
	}
	return s
}
