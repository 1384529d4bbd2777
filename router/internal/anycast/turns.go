package anycast

import (
	"cmp"
	"slices"

	"github.com/posthouse/posthouse/router/internal/forward/delivery"
	"github.com/posthouse/posthouse/router/internal/forward/neighbor"
	"github.com/posthouse/posthouse/router/internal/forward/table"
)

// site is a router with consumers, as a candidate for one message.
type site struct {
	peer     delivery.Receiver // nil for this router
	location table.Location
	due      float64 // see turns
}

// turns orders the sites whose consumers have equal scores, so that each consumer gets the same share wherever it is.
//
// This is start-time fair queueing. A message puts its site's next turn off by one divided by its number of consumers,
// and the site that is due first goes first. A site that was busy or absent is not owed the turns that it has missed.
type turns struct {
	now float64                       // when the site that got the last message was due
	due map[delivery.Receiver]float64 // by site.peer
}

// sort puts the sites in the order of their turns.
func (t *turns) sort(sites []site) {
	for i := range sites {
		sites[i].due = max(t.due[sites[i].peer], t.now)
	}
	slices.SortStableFunc(sites, func(a, b site) int { return cmp.Compare(a.due, b.due) })
}

// take records that a site has got a message.
func (t *turns) take(s site) {
	t.now = s.due
	t.due[s.peer] = s.due + 1/float64(s.location.Consumers)
}

// prune forgets the other routers that are not in peers.
func (t *turns) prune(peers []*neighbor.Link) {
	for peer := range t.due {
		if peer != nil && indexOf(peers, peer) < 0 {
			delete(t.due, peer)
		}
	}
}
