package node

import (
	"context"
	"net/http"
	"slices"
	"sync"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/store"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// networkNodes is who is there, and how they are reached.
func (a *adminServer) networkNodes() admin.Network {
	out := admin.Network{ID: a.node.cfg.Cluster.ID, Node: a.node.cfg.Node, StaleSince: a.node.unconfirmed(), DuplicateEdges: a.node.router.Twins()}
	for _, n := range a.node.router.Nodes() {
		out.Nodes = append(out.Nodes, admin.NetworkNode(n))
	}
	return out
}

var distributions = map[store.Distribution]string{store.Multicast: "multicast", store.Closest: "closest", store.Balanced: "balanced", store.Queue: "shared"}

// networkTrace is where a message would go, and how long it takes to each node on the way, from the one where the message is published.
func (a *adminServer) networkTrace(r *http.Request) (*admin.NetworkTrace, error) {
	paths, err := a.paths(r)
	if err != nil {
		return nil, err
	}
	ways := paths.To
	if paths.Store != nil {
		ways = append([]admin.NetworkPath{paths.Store.NetworkPath}, ways...)
	}
	var nodes []string
	for _, w := range ways {
		for _, node := range w.Path {
			if node != paths.From && !slices.Contains(nodes, node) {
				nodes = append(nodes, node)
			}
		}
	}
	out := &admin.NetworkTrace{NetworkPaths: *paths, Hops: []admin.NetworkHop{}}
	err = a.node.questions.ask(r.Context(), paths.From, opHops, connectionQuestion{Nodes: nodes}, &out.Hops)
	return out, unreachable(paths.From, err)
}

// maxHops is how many nodes are asked for one trace.
const maxHops = 256

// hops asks nodes for nothing, and takes the time.
func (q *questions) hops(ctx context.Context, nodes []string) []admin.NetworkHop {
	hops := make([]admin.NetworkHop, min(len(nodes), maxHops))
	var all sync.WaitGroup
	for i := range hops {
		all.Go(func() {
			began := time.Now()
			err := q.ask(ctx, nodes[i], opPing, struct{}{}, nil)
			hops[i] = admin.NetworkHop{Node: nodes[i], RTTMicros: time.Since(began).Microseconds()}
			if err != nil {
				hops[i] = admin.NetworkHop{Node: nodes[i], Error: err.Error()}
			}
		})
	}
	all.Wait()
	return hops
}

// paths is where a message would go.
func (a *adminServer) paths(r *http.Request) (*admin.NetworkPaths, error) {
	query := r.URL.Query()
	address, from := amqp.CanonicalAddress(query.Get("address")), query.Get("from")
	if address == "" {
		return nil, badRequest("address: is missing; ask e.g. ?address=orders")
	}
	if from == "" {
		from = a.node.cfg.Node
	}
	n := a.node.router
	if path, _ := n.Path(from, from); path == nil && !slices.Contains(n.Edges(), from) {
		return nil, &statusError{http.StatusNotFound, admin.Error{Condition: string(amqp.ErrCondNotFound), Message: "node " + from + " is not known here; `posthouse network status` lists all"}}
	}
	to := func(node string) admin.NetworkPath {
		path, cost := n.Path(from, node)
		return admin.NetworkPath{Node: node, Path: path, Cost: cost}
	}
	agent := a.node.waypoint
	out := &admin.NetworkPaths{Address: address, From: from, Distribution: distributions[a.node.waypoint.Store().Distribution(address)], To: []admin.NetworkPath{}}
	if shard, leader, kept := agent.Locate(address); kept {
		out.Store = &admin.StorePath{Shard: shard, NetworkPath: to(leader)}
	}
	nodes, _ := n.Receivers(address)
	for _, node := range nodes {
		out.To = append(out.To, to(node))
	}
	return out, nil
}
