package node

import (
	"context"
	"encoding/json"
	"errors"
	"net/http"

	"github.com/posthouse/posthouse/router"
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/store"
	"github.com/posthouse/posthouse/waypoint/admin"
	"github.com/posthouse/posthouse/waypoint/model"
	"github.com/posthouse/posthouse/waypoint/rpc"
)

// readPolicies decodes the policy that an edge receives from its interior router.
func readPolicies(document []byte) (router.Policies, error) {
	p, err := model.DecodePolicy(document)
	return store.PolicyView{Policy: p}, err
}

// network answers requests about the network. An edge knows nothing of it, and has the node above it answer.
func (a *adminServer) network(r *http.Request) (any, error) {
	if !a.node.cfg.Edge() {
		return a.ownView(r)
	}
	above := a.node.router.Above()
	if above == "" {
		return nil, &statusError{http.StatusServiceUnavailable, admin.Error{Condition: "posthouse:unavailable", Message: "this node is an edge, and no node above it can be reached (connectors)"}}
	}
	if query := r.URL.Query(); r.URL.Path != admin.PathNetwork && !query.Has("from") {
		query.Set("from", a.node.cfg.Node)
		r.URL.RawQuery = query.Encode()
	}
	var answer json.RawMessage
	err := a.node.questions.ask(r.Context(), above, opNetwork, connectionQuestion{URI: r.URL.RequestURI()}, &answer)
	return answer, unreachable(above, err)
}

func (a *adminServer) ownView(r *http.Request) (any, error) {
	switch r.URL.Path {
	case admin.PathNetwork:
		return a.networkNodes(), nil
	case admin.PathNetworkPaths:
		return a.paths(r)
	case admin.PathNetworkTrace:
		return a.networkTrace(r)
	case admin.PathTraffic:
		return a.networkTraffic(r)
	}
	return nil, badRequest("%s: there is no such view of the network", r.URL.Path)
}

// view answers for an edge below this node.
func (q *questions) view(ctx context.Context, uri string) ([]byte, error) {
	r, err := http.NewRequestWithContext(ctx, http.MethodGet, uri, nil)
	if err != nil {
		return nil, rpc.Errorf(string(amqp.ErrCondInvalidField), "%v", err)
	}
	answer, err := (&adminServer{node: q.node}).ownView(r)
	var status *statusError
	if errors.As(err, &status) {
		return nil, rpc.Errorf(status.body.Condition, "%s", status.body.Message)
	}
	if err != nil {
		return nil, err
	}
	return json.Marshal(answer)
}
