package anycast

import (
	"cmp"
	"slices"

	"github.com/posthouse/posthouse/router/internal/forward/delivery"
	"github.com/posthouse/posthouse/router/internal/forward/neighbor"
	"github.com/posthouse/posthouse/router/internal/forward/table"
)

// A destination is a router with consumers, either this router or a peer, as a candidate for one message.
type destination struct {
	peer     delivery.Receiver // nil for this router
	location table.Location
	due      float64 // virtual time of the destination's next turn; see fairScheduler
}

// fairScheduler decides which router gets the next message when several are equally good (have the same score; see scoreLocked).
// The goal is that each consumer gets the same share of the messages, regardless of the consumer's router.
//
// The algorithm is start-time fair queueing. Each destination is due at a virtual time, and the destination that is due first
// goes first. A message postpones the destination's next turn by 1 divided by the destination's number of consumers. For example,
// if router A has 1 consumer and router B has 3, a message postpones A by 1 and B by 1/3, so B gets three of every four messages.
// A destination that was busy or absent does not catch up on missed turns.
type fairScheduler struct {
	now float64                       // the due time of the destination that got the last message
	due map[delivery.Receiver]float64 // due times, by destination.peer
}

func (t *fairScheduler) sort(destinations []destination) {
	for i := range destinations {
		destinations[i].due = max(t.due[destinations[i].peer], t.now)
	}
	slices.SortStableFunc(destinations, func(a, b destination) int { return cmp.Compare(a.due, b.due) })
}

func (t *fairScheduler) take(s destination) {
	t.now = s.due
	t.due[s.peer] = s.due + 1/float64(s.location.Consumers)
}

// prune forgets the due times of all remote routers except the given peers.
func (t *fairScheduler) prune(peers []*neighbor.Link) {
	for peer := range t.due {
		if peer != nil && indexOf(peers, peer) < 0 {
			delete(t.due, peer)
		}
	}
}
