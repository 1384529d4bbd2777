package meta

import "github.com/posthouse/posthouse/waypoint/internal/rpc"

// subscriberIndex keeps the rpc.Subscribers of each address.
type subscriberIndex map[string]struct {
	count int32
	names rpc.Subscribers // the XOR of each one's rpc.SoleSubscriber
}

// add adds a subscription if n is 1, and removes it if n is -1. Routers know the queues without this index.
func (x subscriberIndex) add(s *Subscription, n int32) {
	isInService := s.HasInterest && !s.State.ended()
	if !isInService || s.isHistory() || s.Identity.Volatile || s.Identity.Queue {
		return
	}
	for _, address := range s.addresses() {
		entry := x[address]
		entry.count += n
		entry.names ^= rpc.SoleSubscriber(s.Name())
		x[address] = entry
		if entry.count == 0 {
			delete(x, address)
		}
	}
}

func (x subscriberIndex) of(address string) rpc.Subscribers {
	switch entry := x[address]; entry.count {
	case 0:
		return rpc.NoSubscribers
	case 1:
		return entry.names
	}
	return rpc.SeveralSubscribers
}
