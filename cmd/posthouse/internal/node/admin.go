package node

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promhttp"

	"github.com/posthouse/posthouse/router"
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/waypoint/admin"
	"github.com/posthouse/posthouse/waypoint/meta"
	"github.com/posthouse/posthouse/waypoint/model"
	"github.com/posthouse/posthouse/waypoint/rpc"
)

// adminServer answers the API. It is served by every node alike: what another one has to say is asked of it.
type adminServer struct {
	node     *Node
	gatherer prometheus.Gatherer
}

// answerWithin bounds the work on a request.
const answerWithin = 15 * time.Second

func (a *adminServer) handler() http.Handler {
	mux := http.NewServeMux()
	handle := func(pattern string, f func(r *http.Request) (any, error)) {
		mux.HandleFunc(pattern, func(w http.ResponseWriter, r *http.Request) {
			ctx, cancel := context.WithTimeout(r.Context(), answerWithin)
			defer cancel()
			if _, err := number("id", r.URL.Query().Get("id"), 0); err != nil {
				write(w, nil, err) // it is left out where nobody means one, and must not be then
				return
			}
			if err := refuseDryRun(r, pattern); err != nil {
				write(w, nil, err)
				return
			}
			answer, err := f(r.WithContext(ctx))
			write(w, answer, a.withReason(r.Context(), err))
		})
	}
	handle("GET "+admin.PathNode, func(*http.Request) (any, error) { return a.node.view(), nil })
	handle("GET "+admin.PathCluster, func(r *http.Request) (any, error) { return a.node.cluster(r.Context()) })
	handle("GET "+admin.PathNetwork, a.network)
	handle("GET "+admin.PathNetworkPaths, a.network)
	handle("GET "+admin.PathNetworkTrace, a.network)
	handle("GET "+admin.PathTraffic, a.network)
	handle("GET "+admin.PathSubscriptions, a.list)
	handle("POST "+admin.PathSubscriptions, a.create)
	handle("GET "+admin.PathSubscriptions+"/{name}", a.show)
	a.handleOperations(handle)
	handle("PATCH "+admin.PathSubscriptions+"/{name}", a.set)
	handle("DELETE "+admin.PathSubscriptions+"/{name}", a.remove)
	a.handleConnections(mux, handle)
	handle("GET "+admin.PathPolicy, a.policy)
	handle("PUT "+admin.PathPolicy, a.setPolicy)
	handle("GET "+admin.PathExplain, a.explain)
	handle("GET "+admin.PathUsers, a.users)
	handle("GET "+admin.PathHealth, func(*http.Request) (any, error) { return map[string]string{"status": "ok"}, nil })
	handle("GET "+admin.PathReady, func(*http.Request) (any, error) {
		if view := a.node.view(); !view.Ready {
			return nil, &statusError{http.StatusServiceUnavailable, admin.Error{Condition: "posthouse:not-ready", Message: fmt.Sprintf("not ready: %s", joined(view.Reasons))}}
		}
		return map[string]string{"status": "ready"}, nil
	})
	handle("/v1/", func(r *http.Request) (any, error) {
		return nil, &statusError{http.StatusNotFound, admin.Error{Condition: string(amqp.ErrCondNotFound), Message: fmt.Sprintf("%s %s: there is no such request", r.Method, r.URL.Path)}}
	})
	mux.Handle("GET "+admin.PathAMQP, a.node.web.listener)
	mux.Handle("GET /{$}", a.node.web.listener) // where clients go that name no path
	mux.Handle("GET "+admin.PathMetrics, promhttp.HandlerFor(a.gatherer, promhttp.HandlerOpts{}))
	return newBrowserGuard(a.node.cfg).wrap(mux)
}

// statusError is an answer that is not 2xx.
type statusError struct {
	status int
	body   admin.Error
}

func (e *statusError) Error() string { return e.body.Message }

func badRequest(format string, args ...any) error {
	return &statusError{http.StatusBadRequest, admin.Error{Condition: string(amqp.ErrCondInvalidField), Message: fmt.Sprintf(format, args...)}}
}

func write(w http.ResponseWriter, answer any, err error) {
	status := http.StatusOK
	if err != nil {
		e := asStatus(err)
		status, answer = e.status, e.body
	}
	w.Header().Set("Content-Type", "application/json")
	w.WriteHeader(status)
	json.NewEncoder(w).Encode(answer)
}

// asStatus finds the HTTP status for what the waypoint says.
func asStatus(err error) *statusError {
	var status *statusError
	if errors.As(err, &status) {
		return status
	}
	var refused *rpc.Error
	if !errors.As(err, &refused) {
		return &statusError{http.StatusServiceUnavailable, admin.Error{Condition: "posthouse:unavailable", Message: fmt.Sprintf("meta's leader can't be asked now: %v", err)}}
	}
	code := http.StatusBadRequest
	switch amqp.Symbol(refused.Condition) {
	case amqp.ErrCondNotFound:
		code = http.StatusNotFound
	case amqp.ErrCondUnauthorizedAccess:
		code = http.StatusForbidden
	case amqp.ErrCondResourceLocked, amqp.ErrCondPreconditionFailed, amqp.ErrCondResourceDeleted: // the last: it is being removed
		code = http.StatusConflict
	case amqp.ErrCondResourceLimitExceeded:
		code = http.StatusTooManyRequests
	}
	return &statusError{code, admin.Error{Condition: refused.Condition, Message: refused.Error()}}
}

func (a *adminServer) list(r *http.Request) (any, error) {
	ctx, cancel := a.looking(r.Context())
	defer cancel()
	list := a.node.waypoint.List
	if r.URL.Query().Get("deleted") == "true" {
		list = a.node.waypoint.ListDeleted
	}
	infos, err := list(ctx)
	if err != nil {
		return nil, err
	}
	all := make([]admin.Subscription, len(infos))
	for i := range infos {
		all[i] = subscriptionView(&infos[i])
	}
	return all, nil
}

// ref is the subscription that a path names: owner is needed only where several have one of that name, and id where that does not tell them
// apart either, as of deleted ones.
func ref(r *http.Request) meta.Ref {
	owner := r.URL.Query().Get("owner")
	id, _ := number("id", r.URL.Query().Get("id"), 0) // every request's is looked at before (handler)
	return meta.Ref{ID: id, Name: r.PathValue("name"), Owner: owner, AnyOwner: owner == ""}
}

func (a *adminServer) find(ctx context.Context, ref meta.Ref) (admin.Subscription, error) {
	return a.findOne(ctx, meta.ListRequest{Ref: &ref, Stats: true, AnyOwner: true})
}

func (a *adminServer) findOne(ctx context.Context, request meta.ListRequest) (admin.Subscription, error) {
	page, err := a.node.waypoint.Subscriptions().List(ctx, request)
	if err != nil {
		return admin.Subscription{}, err
	}
	if len(page.Subscriptions) == 0 {
		return admin.Subscription{}, &statusError{http.StatusNotFound, admin.Error{Condition: string(amqp.ErrCondNotFound), Message: fmt.Sprintf("there is no subscription %q; `posthouse subscription ls` lists all", request.Ref.Name)}}
	}
	return subscriptionView(&page.Subscriptions[0]), nil
}

func (a *adminServer) show(r *http.Request) (any, error) {
	ctx, cancel := a.looking(r.Context())
	defer cancel()
	return a.find(ctx, ref(r))
}

func decode(r *http.Request) (admin.CreateSubscriptionRequest, model.Limits, error) {
	var in admin.CreateSubscriptionRequest
	if err := decodeBody(r, &in); err != nil {
		return in, model.Limits{}, err
	}
	limits, err := limitsOf(in.Limits)
	return in, limits, err
}

func decodeBody(r *http.Request, in any) error {
	d := json.NewDecoder(http.MaxBytesReader(nil, r.Body, 64<<10))
	d.DisallowUnknownFields()
	if err := d.Decode(in); err != nil && !errors.Is(err, io.EOF) { // none says nothing
		return badRequest("the request's body: %v", err)
	}
	return nil
}

func (a *adminServer) create(r *http.Request) (any, error) {
	in, limits, err := decode(r)
	if err != nil {
		return nil, err
	}
	in.Address = amqp.CanonicalAddress(in.Address)
	if in.Name == "" || in.Address == "" {
		return nil, badRequest("name and address: a subscription needs both")
	}
	if in.Owner == "" {
		in.Owner = router.Anonymous
	}
	info, err := a.node.waypoint.Subscriptions().Create(r.Context(), meta.CreateRequest{Owner: in.Owner, Name: in.Name, Address: in.Address, Selector: in.Selector, Limits: limits})
	if err != nil {
		return nil, err
	}
	return a.find(r.Context(), meta.Ref{ID: info.ID, AnyOwner: true})
}

func (a *adminServer) set(r *http.Request) (any, error) {
	in, limits, err := decode(r)
	if err != nil {
		return nil, err
	}
	if in.Name != "" || in.Address != "" || in.Owner != "" {
		return nil, badRequest("only limits can be changed: name, address and owner are what they are")
	}
	request := meta.SetRequest{Ref: ref(r), Limits: limits, Reset: in.Reset}
	if dry, err := dryRun(r); err != nil || dry {
		return a.previewLimits(r.Context(), request, err)
	}
	info, err := a.node.waypoint.Subscriptions().Set(r.Context(), request)
	if err != nil {
		return nil, err
	}
	return a.find(r.Context(), meta.Ref{ID: info.ID, AnyOwner: true})
}

func (a *adminServer) remove(r *http.Request) (any, error) {
	dry, err := dryRun(r)
	if err != nil {
		return nil, err
	}
	ref, subscriptions := ref(r), a.node.waypoint.Subscriptions()
	found, err := a.find(r.Context(), ref)
	if r.URL.Query().Get("now") != "true" {
		if err != nil {
			return nil, err
		}
		if found.Owner == meta.Operator && (found.Messages > 0 || found.Error != "") {
			return nil, &rpc.Error{Condition: string(amqp.ErrCondPreconditionFailed), Description: fmt.Sprintf(
				"%q is kept for all receivers there, and can't come back once it is removed: its backlog (%s) would be gone for good; say now (--now) if that is meant", found.Name, messages(found.Messages))}
		}
		if dry {
			return found, nil
		}
		if err := subscriptions.Drop(r.Context(), meta.Ref{ID: found.ID, AnyOwner: true}); err != nil {
			return nil, err
		}
		deleted, err := a.findOne(r.Context(), meta.ListRequest{Ref: &meta.Ref{ID: found.ID, AnyOwner: true}, AnyOwner: true, Deleted: true})
		if err == nil { // else it can't come back
			found.Deleted, found.DeletedUntil = deleted.Deleted, deleted.DeletedUntil
		}
		return found, nil
	}
	if err != nil {
		// Perhaps it was removed, and could come back.
		deleted, none := a.findOne(r.Context(), meta.ListRequest{Ref: &ref, Stats: true, AnyOwner: true, Deleted: true})
		if none != nil {
			return nil, err
		}
		found = deleted
	}
	if dry {
		return found, nil
	}
	return found, subscriptions.DropNow(r.Context(), meta.Ref{ID: found.ID, AnyOwner: true})
}
