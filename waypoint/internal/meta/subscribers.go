package meta

import "github.com/posthouse/posthouse/waypoint/internal/rpc"

// subscriberIndex tracks whether each address has no durable subscription, one or several. If there is exactly one, routers also
// need the hash of its name; see rpc.Subscribers. Each entry keeps the XOR of all the hashes, which is the right hash whenever
// one subscription remains.
type subscriberIndex map[string]struct {
	count int32
	names rpc.Subscribers // the XOR of the rpc.SoleSubscriber values of the subscriptions
}

// add adds s to the index if n is 1, and removes s if n is -1. Queues are left out, because routers learn of queues separately.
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
