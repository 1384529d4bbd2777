package anycast

import (
	"iter"

	"github.com/posthouse/posthouse/router/internal/forward/delivery"
	"github.com/posthouse/posthouse/router/internal/forward/subscriber"
	"github.com/posthouse/posthouse/router/internal/forward/table"
)

// A balancer chooses one consumer for each message of an anycast address. Its ready set holds the local consumers that may be
// able to take a message. The set bounds the work of choosing, so that a user with many consumers cannot stall other users (G15).
//
// The choice often runs on the goroutine that serves a connection between routers. All users share that connection, so the work
// must not grow with the number of consumers. A balancer therefore compares only consumers in the ready set, and at most
// maxCandidates of them. For example, if 10,000 consumers are attached and only 3 are in the ready set, the balancer compares 3.
//
//   - A consumer leaves the set when it cannot take a message, and re-enters when it grants credit or sends an outcome.
//   - A consumer can also be blocked by something that ends without a notification, such as a lack of memory. So all consumers
//     re-enter the set once per Group.Tick.

// maxCandidates is the maximum number of local consumers that are compared for one message.
const maxCandidates = 64

type readySet struct {
	list       []*subscriber.Subscriber
	index      map[delivery.Receiver]int // each consumer's position in list
	filledAt   int64                     // Group.ticks plus 1 when all consumers last re-entered; 0 forces a refill
	skipsLocal bool                      // the last value seen of Targets.SkipLocal (local consumers must get nothing)
}

func (s *readySet) add(q *subscriber.Subscriber) {
	if _, known := s.index[q]; !known {
		s.index[q] = len(s.list)
		s.list = append(s.list, q)
	}
}

func (s *readySet) remove(q delivery.Receiver) {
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

// refillLocked adds all local consumers to the ready set, at most once per tick.
func (bl *balancer) refillLocked() {
	now := bl.group.ticks.Load() + 1
	if bl.ready.filledAt == now {
		return
	}
	bl.ready.filledAt = now
	for _, q := range bl.address.Targets().Subscribers {
		bl.ready.add(q)
	}
}

// anyReady returns a local consumer that may be ready, or nil.
func (bl *balancer) anyReady() delivery.Receiver {
	bl.mu.Lock()
	defer bl.mu.Unlock()
	bl.refillLocked()
	if len(bl.ready.list) == 0 {
		return nil
	}
	return bl.ready.list[0]
}

// ConsumerLeft implements table.Balancer.
func (bl *balancer) ConsumerLeft(q *subscriber.Subscriber) {
	bl.mu.Lock()
	defer bl.mu.Unlock()
	bl.ready.remove(q)
	delete(bl.drains, q)
}

// destinationsLocked returns the routers, including this router, that may get a message, ordered by whose turn is next. localOnly
// is set for a message from another router, and excludes all other routers. The result is valid until the next call.
func (bl *balancer) destinationsLocked(localOnly bool) []destination {
	bl.refillLocked()
	destinations := bl.destinations[:0]
	// Include this router, unless the message is from a local publisher and all local credit is reserved for other routers.
	if localOnly || !bl.allReservedLocked() {
		destinations = append(destinations, destination{location: table.Location{Consumers: max(len(bl.ready.list), 1)}})
	}
	if targets := bl.address.Targets(); !localOnly {
		for i, q := range targets.Peers {
			destinations = append(destinations, destination{peer: q, location: targets.Locations[i]})
		}
		bl.fairScheduler.sort(destinations)
	}
	bl.destinations = destinations
	return destinations
}

// candidatesLocked iterates over the receivers of a destination that are compared for one message. The caller must stop iterating
// when the ready set changes.
func (bl *balancer) candidatesLocked(s destination) iter.Seq2[delivery.Receiver, table.Location] {
	return func(yield func(delivery.Receiver, table.Location) bool) {
		if s.peer != nil {
			yield(s.peer, s.location)
			return
		}
		ready := bl.ready.list
		for i := range min(len(ready), maxCandidates) {
			if !yield(ready[(bl.next+i)%len(ready)], table.Location{Consumers: 1}) {
				return
			}
		}
	}
}
