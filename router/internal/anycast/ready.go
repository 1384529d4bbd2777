package anycast

import "github.com/posthouse/posthouse/router/internal/forward"

// The work of choosing a consumer (G15).
//
// It is often done on a connection between routers, which all users share, so it must not grow with the number of
// consumers. A balancer therefore considers only those that may be ready, and at most maxCandidates of them.
//
//   - A consumer leaves the set when it cannot take a message, and enters it with new credit or an outcome.
//   - Other obstacles, such as a lack of memory, end without notice. So all consumers enter again once per tick.

// maxCandidates is how many local consumers are compared for one message.
const maxCandidates = 64

// readySet holds the local consumers that may be able to take a message.
type readySet struct {
	list     []*forward.SendQueue
	index    map[*forward.SendQueue]int // into list
	filledAt int64                      // Group.ticks plus 1 when all consumers last entered
	yields   bool                       // the last Targets.LocalYields
}

func (s *readySet) add(q *forward.SendQueue) {
	if _, known := s.index[q]; !known {
		s.index[q] = len(s.list)
		s.list = append(s.list, q)
	}
}

// remove moves the last consumer into the place of q.
func (s *readySet) remove(q *forward.SendQueue) {
	i, known := s.index[q]
	if !known {
		return
	}
	last := len(s.list) - 1
	s.list[i] = s.list[last]
	s.index[s.list[i]] = i
	s.list[last] = nil
	s.list = s.list[:last]
	delete(s.index, q)
}

// refillLocked lets all local consumers enter the ready set, unless they have done so in this tick.
func (bl *balancer) refillLocked() {
	now := bl.group.ticks.Load() + 1
	if bl.ready.filledAt == now {
		return
	}
	bl.ready.filledAt = now
	for _, q := range bl.address.Targets().Queues {
		if !q.Remote() {
			bl.ready.add(q)
		}
	}
}

// anyReady returns a local consumer that may be ready, or nil.
func (bl *balancer) anyReady() *forward.SendQueue {
	bl.mu.Lock()
	defer bl.mu.Unlock()
	bl.refillLocked()
	if len(bl.ready.list) == 0 {
		return nil
	}
	return bl.ready.list[0]
}

// ConsumerLeft implements forward.Balancer.
func (bl *balancer) ConsumerLeft(q *forward.SendQueue) {
	bl.mu.Lock()
	defer bl.mu.Unlock()
	bl.ready.remove(q)
	delete(bl.drains, q)
}

// candidates are the queues that are compared for one message: some ready consumers, and then the other routers.
type candidates struct {
	local   []*forward.SendQueue // valid until the ready set changes
	routers []*forward.SendQueue
	targets *forward.Targets
}

func (bl *balancer) candidatesLocked(localOnly bool) candidates {
	bl.refillLocked()
	c := candidates{targets: bl.address.Targets()}
	if !localOnly {
		c.routers = c.targets.Peers()
		if bl.allReservedLocked() {
			return c
		}
	}
	c.local = bl.ready.list
	if n := len(c.local); n > maxCandidates {
		// Move on to the next consumers after each full round.
		rounds := bl.next / (maxCandidates + len(c.routers))
		parts := (n + maxCandidates - 1) / maxCandidates
		first := min(rounds%parts*maxCandidates, n-maxCandidates)
		c.local = c.local[first : first+maxCandidates]
	}
	return c
}

func (c *candidates) len() int { return len(c.local) + len(c.routers) }

func (c *candidates) at(i int) (*forward.SendQueue, forward.Location) {
	if i < len(c.local) {
		return c.local[i], forward.Location{Consumers: 1}
	}
	i -= len(c.local)
	return c.routers[i], c.targets.Locations[i]
}
