package console

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"time"

	"github.com/posthouse/posthouse/waypoint/admin"
)

// overview is the data of overview.html. Each part of the page has a separate error, because operators need the page most when
// part of the cluster is down.
type overview struct {
	Rates                admin.NetworkRates
	RatesError           error
	In, Out              float32 // messages per second
	Connections          int
	Published, Delivered *chart

	Search      admin.SearchResult
	SearchError error

	Placement []placementRow
	Moves     []moveRow
}

// searchWait bounds the wait for the overview's list of subscriptions. With very many subscriptions, the node's first scan of
// them is slow, and must not hold up the rest of the overview.
const searchWait = 3 * time.Second

func loadOverview(r *request) (any, error) {
	if errors.Is(r.ClusterError, admin.ErrForbidden) {
		return nil, r.ClusterError
	}
	o := &overview{SearchError: r.checkQuorum()}
	concurrently(
		func() { o.Rates, o.RatesError = r.api.Rates(r.ctx) },
		func() {
			if o.SearchError == nil {
				ctx, cancel := context.WithTimeout(r.ctx, searchWait)
				defer cancel()
				o.Search, o.SearchError = r.api.Search(ctx, admin.SearchRequest{Limit: 6})
			}
		},
	)
	o.Placement = placementRows(r.Cluster)
	o.Moves = moveRows(r.Cluster)
	for _, n := range o.Rates.Nodes {
		o.In, o.Out, o.Connections = o.In+latest(n.In), o.Out+latest(n.Out), o.Connections+n.Connections
	}
	nodes := slices.Concat(o.Rates.Nodes, o.Rates.LastKnown)
	// The charts assign colors in the order of the node names. Include each unreachable node, even if no rates are known for it,
	// so that the colors of the other nodes do not shift.
	for _, u := range o.Rates.Unreachable {
		if !slices.ContainsFunc(nodes, func(n admin.NodeRates) bool { return n.Node == u.Node }) {
			nodes = append(nodes, admin.NodeRates{Node: u.Node})
		}
	}
	slices.SortFunc(nodes, func(a, b admin.NodeRates) int { return cmp.Compare(a.Node, b.Node) })
	o.Published = rateChart("Messages published per second", nodes, func(n *admin.NodeRates) []float32 { return n.In })
	o.Delivered = rateChart("Messages delivered per second", nodes, func(n *admin.NodeRates) []float32 { return n.Out })
	return o, nil
}

func latest(rates []float32) float32 {
	if len(rates) == 0 {
		return 0
	}
	return rates[len(rates)-1]
}
