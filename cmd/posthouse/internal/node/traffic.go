package node

import (
	"net/http"
	"sync"
	"time"

	"github.com/posthouse/posthouse/waypoint/admin"
)

// networkTraffic asks all nodes at once: what they count is to be of the same time. Edges are not asked: they count as clients of the nodes above them.
func (a *adminServer) networkTraffic(r *http.Request) (any, error) {
	names := a.node.questions.members()
	answers, errs := make([]admin.NodeTraffic, len(names)), make([]error, len(names))
	var all sync.WaitGroup
	for i := range names {
		all.Go(func() { errs[i] = a.node.questions.ask(r.Context(), names[i], opTraffic, struct{}{}, &answers[i]) })
	}
	all.Wait()
	out := admin.NetworkTraffic{ID: a.node.cfg.Cluster.ID, Node: a.node.cfg.Node, Nodes: []admin.NodeTraffic{}}
	for i, err := range errs {
		if err != nil {
			out.Unreachable = append(out.Unreachable, admin.Unreachable{Node: names[i], Error: err.Error()})
			continue
		}
		out.Nodes = append(out.Nodes, answers[i])
	}
	return out, nil
}

// traffic is what has gone through this node.
func (n *Node) traffic() admin.NodeTraffic {
	t := n.router.Traffic(admin.MaxTrafficAddresses)
	out := admin.NodeTraffic{
		Node: n.cfg.Node, Started: n.started.UTC(), At: n.started.Add(time.Since(n.started)).UTC(), // a clock that is set makes no rates
		Connections: t.Connections, Links: t.Links, In: admin.Flow(t.In), Out: admin.Flow(t.Out), To: map[string]admin.Flow{}, Addresses: []admin.AddressTraffic{},
	}
	for name, f := range t.To {
		out.To[name] = admin.Flow(f)
	}
	for _, x := range t.Addresses {
		x.Address = shown(x.Address)
		out.Addresses = append(out.Addresses, admin.AddressTraffic(x))
	}
	return out
}
