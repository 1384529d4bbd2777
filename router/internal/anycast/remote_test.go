package anycast

import (
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/forward/delivery"
	"github.com/posthouse/posthouse/router/internal/forward/neighbor"
	"github.com/posthouse/posthouse/router/internal/forward/table"
)

// A job returned by a node that has since been forgotten is queued again.
func TestJobReturnsFromForgottenNode(t *testing.T) {
	x, q := newTestBalancer("forgotten")
	x.unsettled[q], x.remotes[q] = 1, &remoteState{tentative: 1}
	d := &delivery.Delivery{Tentative: true, Seq: 1}
	d.Assign(x)
	q.Outcome(&endpoint.Outcome{Cookie: d, Final: true}, nil)
	if x.waiting.len() != 1 {
		t.Errorf("%d jobs are waiting, want 1", x.waiting.len())
	}
}

// A returned job can be reassigned as soon as it is queued, so it must already be subtracted, exactly once, from its
// old node.
func TestReturnedJobIsCountedOnce(t *testing.T) {
	x, q := newTestBalancer("elsewhere")
	x.unsettled[q], x.remotes[q] = 2, &remoteState{tentative: 2, requestedAt: time.Now()}
	d := &delivery.Delivery{Tentative: true, Seq: 1}
	d.Assign(x)
	q.Outcome(&endpoint.Outcome{Cookie: d, Final: true}, nil)
	if x.unsettled[q] != 1 || x.remotes[q].tentative != 1 || d.Tentative || x.waiting.len() != 1 {
		t.Errorf("got %d unsettled, %d lent and %d waiting, want 1 each", x.unsettled[q], x.remotes[q].tentative, x.waiting.len())
	}
}

// unreachable stands in for a network in which no other router is connected.
type unreachable struct{}

func (unreachable) RequestCredit(_, _ string, _ CreditRequest) {}
func (unreachable) GrantCredit(_, _ string, _ int) bool        { return false }

// newTestBalancer returns the balancer of an address whose only consumer is the returned link, which takes no messages.
func newTestBalancer(node string) (*balancer, *neighbor.Link) {
	addresses := table.New(table.Config{Node: "a"})
	addresses.Connect(table.Hooks{
		SetInterest: func(string, uint64) {},
		NewBalancer: func(a *table.Address) table.Balancer {
			return NewGroup(unreachable{}, NearTimeout).NewBalancer(a, store.Balanced)
		},
	})
	link := &neighbor.Link{Node: node, Edge: true}
	addresses.SetEdgeInterest(link, "jobs", true)
	return At(addresses.Find("jobs")), link
}
