package anycast

import (
	"cmp"
	"slices"

	"github.com/posthouse/posthouse/router/internal/forward/delivery"
	"github.com/posthouse/posthouse/router/internal/forward/neighbor"
	"github.com/posthouse/posthouse/router/internal/forward/table"
)

// destination is a router with consumers, as a candidate for one message.
type destination struct {
	peer     delivery.Receiver // nil for this router
	location table.Location
	due      float64 // see turns
}

// fairScheduler orders the sites whose consumers have equal scores, so that each consumer gets the same share wherever it is.
//
// This is start-time fair queueing. A message puts its site's next turn off by one divided by its number of consumers,
// and the site that is due first goes first. A site that was busy or absent is not owed the turns that it has missed.
type fairScheduler struct {
	now float64                       // when the site that got the last message was due
	due map[delivery.Receiver]float64 // by site.peer
}

// sort puts the sites in the order of their turns.
func (t *fairScheduler) sort(destinations []destination) {
	for i := range destinations {
		destinations[i].due = max(t.due[destinations[i].peer], t.now)
	}
	slices.SortStableFunc(destinations, func(a, b destination) int { return cmp.Compare(a.due, b.due) })
}

// take records that a site has got a message.
func (t *fairScheduler) take(s destination) {
	t.now = s.due
	t.due[s.peer] = s.due + 1/float64(s.location.Consumers)
}

// prune forgets the other routers that are not in peers.
func (t *fairScheduler) prune(peers []*neighbor.Link) {
	for peer := range t.due {
		if peer != nil && indexOf(peers, peer) < 0 {
			delete(t.due, peer)
		}
	}
}
