package inspect

import (
	"cmp"
	"context"
	"slices"
	"sync"
	"time"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// maxHops bounds the nodes that one call of TracePaths pings.
const maxHops = 256

// atInterior runs an operation that needs the topology, which only interior routers know. An interior router runs the operation
// locally. An edge sends it to its interior router as the query op.
func atInterior[Request, Response any](ctx context.Context, s *Service, op string, req Request,
	local func(context.Context, Request) (Response, error)) (resp Response, err error) {
	if !s.cfg.Node.Edge() {
		return local(ctx, req)
	}
	upstream := s.router.Parent()
	if upstream == "" {
		return resp, admin.Errorf(admin.ErrUnavailable, noUpstream)
	}
	return call[Response](ctx, s, upstream, op, req)
}

// Network returns the topology.
func (s *Service) Network(ctx context.Context) (admin.Network, error) {
	return atInterior(ctx, s, opNetwork, none{}, s.network)
}

func (s *Service) network(context.Context, none) (admin.Network, error) {
	out := admin.Network{ID: s.cfg.Node.Cluster.ID, Node: s.name, StaleSince: s.staleSince(), DuplicateEdges: s.router.DuplicateEdges()}
	for _, n := range s.router.Nodes() {
		out.Nodes = append(out.Nodes, admin.NetworkNode{
			Name: n.Name, Neighbors: n.Neighbors, Path: n.Path, Cost: n.Cost, Connected: n.Connected, Edges: n.Edges,
		})
	}
	return out, nil
}

type pathsQuery struct{ Address, From string }

func (s *Service) pathsQuery(req admin.PathsRequest) pathsQuery {
	return pathsQuery{model.CanonicalQueue(req.Address), cmp.Or(req.From, s.name)}
}

// Paths returns the routes of a message to an address.
func (s *Service) Paths(ctx context.Context, req admin.PathsRequest) (admin.NetworkPaths, error) {
	return atInterior(ctx, s, opPaths, s.pathsQuery(req), s.paths)
}

var distributionNames = map[store.Distribution]string{
	store.Multicast: "multicast", store.Closest: "closest", store.Balanced: "balanced", store.Queue: "shared",
}

func (s *Service) paths(_ context.Context, q pathsQuery) (out admin.NetworkPaths, err error) {
	switch self, _ := s.router.Path(q.From, q.From); {
	case q.Address == "":
		return out, admin.Errorf(admin.ErrInvalid, "address is required")
	case s.cfg.Store == nil:
		return out, admin.Errorf(admin.ErrInvalid, "node %s is an edge router and has no routes", s.name)
	case self == nil && !slices.Contains(s.router.Edges(), q.From):
		return out, admin.Errorf(admin.ErrNotFound, "node %s not found; see `posthouse network status`", q.From)
	}
	pathTo := func(node string) admin.NetworkPath {
		path, cost := s.router.Path(q.From, node)
		return admin.NetworkPath{Node: node, Path: path, Cost: cost}
	}
	out = admin.NetworkPaths{
		Address: q.Address, From: q.From, Distribution: distributionNames[s.cfg.Store.Distribution(q.Address)], To: []admin.NetworkPath{},
	}
	if namespace, shard, leader, stored := s.cfg.Waypoint.Locate(q.Address); stored {
		out.Store = &admin.StorePath{Namespace: namespace, Shard: shard, NetworkPath: pathTo(leader)}
	}
	nodes, _ := s.router.Receivers(q.Address)
	for _, node := range nodes {
		out.To = append(out.To, pathTo(node))
	}
	return out, nil
}

// TracePaths returns the routes of a message, with the round-trip time from the message's origin to each node on the routes.
func (s *Service) TracePaths(ctx context.Context, req admin.PathsRequest) (admin.NetworkTrace, error) {
	return atInterior(ctx, s, opTracePaths, s.pathsQuery(req), s.tracePaths)
}

func (s *Service) tracePaths(ctx context.Context, q pathsQuery) (out admin.NetworkTrace, err error) {
	if out.NetworkPaths, err = s.paths(ctx, q); err != nil {
		return out, err
	}
	paths := out.To
	if out.Store != nil {
		paths = append([]admin.NetworkPath{out.Store.NetworkPath}, paths...)
	}
	var nodes []string
	for _, p := range paths {
		for _, node := range p.Path {
			if node != q.From && !slices.Contains(nodes, node) {
				nodes = append(nodes, node)
			}
		}
	}
	out.Hops, err = call[[]admin.NetworkHop](ctx, s, q.From, opMeasureHops, nodes)
	return out, err
}

func (s *Service) measureHops(ctx context.Context, nodes []string) ([]admin.NetworkHop, error) {
	hops := make([]admin.NetworkHop, min(len(nodes), maxHops))
	var wg sync.WaitGroup
	for i := range hops {
		wg.Go(func() {
			hops[i].Node = nodes[i]
			start := time.Now()
			if _, err := call[none](ctx, s, nodes[i], opPing, none{}); err != nil {
				hops[i].Error = err.Error()
			} else {
				hops[i].RTTMicros = time.Since(start).Microseconds()
			}
		})
	}
	wg.Wait()
	return hops, nil
}

// Traffic returns the counters of all interior routers. An edge router counts as a client of its interior router.
func (s *Service) Traffic(ctx context.Context) (admin.NetworkTraffic, error) {
	return atInterior(ctx, s, opTraffic, none{}, s.traffic)
}

func (s *Service) traffic(ctx context.Context, _ none) (admin.NetworkTraffic, error) {
	out := admin.NetworkTraffic{ID: s.cfg.Node.Cluster.ID, Node: s.name}
	out.Nodes, out.Unreachable = callInterior[admin.NodeTraffic](ctx, s, opLocalTraffic)
	return out, nil
}

// callInterior sends a query to all interior routers in parallel, so that the responses are from about the same time.
func callInterior[Response any](ctx context.Context, s *Service, op string) (responses []Response, unreachable []admin.Unreachable) {
	names := s.interiorRouters()
	all, errs := make([]Response, len(names)), make([]error, len(names))
	var wg sync.WaitGroup
	for i, name := range names {
		wg.Go(func() { all[i], errs[i] = call[Response](ctx, s, name, op, none{}) })
	}
	wg.Wait()
	responses = []Response{}
	for i, err := range errs {
		if err != nil {
			unreachable = append(unreachable, admin.Unreachable{Node: names[i], Error: err.Error()})
		} else {
			responses = append(responses, all[i])
		}
	}
	return responses, unreachable
}

func (s *Service) localTraffic(context.Context, none) (admin.NodeTraffic, error) {
	t, started := s.router.Traffic(admin.MaxTrafficAddresses), s.cfg.Started
	out := admin.NodeTraffic{
		Node: s.name, Started: started.UTC(),
		// At is derived from the monotonic clock, so that a step of the wall clock does not distort the rates that callers
		// compute.
		At:          started.Add(time.Since(started)).UTC(),
		Connections: t.Connections, Links: t.Links, In: admin.Flow(t.In), Out: admin.Flow(t.Out),
		To: map[string]admin.Flow{}, Addresses: []admin.AddressTraffic{},
	}
	for name, f := range t.To {
		out.To[name] = admin.Flow(f)
	}
	for _, a := range t.Addresses {
		a.Address = truncate(a.Address)
		out.Addresses = append(out.Addresses, admin.AddressTraffic(a))
	}
	return out, nil
}
