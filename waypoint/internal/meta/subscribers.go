package meta

import "github.com/posthouse/posthouse/waypoint/internal/rpc"

// subscriberIndex tracks whether each address has no durable subscription, one or several. Routers need this for the forwarding
// rules that check whether an address has subscribers. If there is exactly one subscription, routers also get the hash of its
// name, so that a rule can ignore the subscription of the rule for the opposite direction; see rpc.Subscribers.
//
// An entry keeps only the XOR of the hashes. Removing a subscription XORs its hash out again, so when one subscription remains,
// the XOR is that subscription's hash.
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
