package node

import (
	"context"
	"net/http"
	"strconv"

	"github.com/posthouse/posthouse/waypoint/admin"
	"github.com/posthouse/posthouse/waypoint/meta"
)

// tried are the requests that can be asked what they would do. Each looks for that itself (dryRun).
var tried = map[string]bool{
	"PATCH " + admin.PathSubscriptions + "/{name}":                 true,
	"DELETE " + admin.PathSubscriptions + "/{name}":                true,
	"DELETE " + admin.PathSubscriptions + "/{name}/messages":       true,
	"DELETE " + admin.PathSubscriptions + "/{name}/messages/{seq}": true,
	"PUT " + admin.PathPolicy:                                      true,
}

// refuseDryRun refuses to try what can't be tried: whoever only wanted to see what a request does would have done it.
func refuseDryRun(r *http.Request, pattern string) error {
	if r.Method == http.MethodGet || r.Method == http.MethodHead || tried[pattern] {
		return nil
	}
	dry, err := dryRun(r)
	if err == nil && dry {
		err = badRequest("dry-run: %s %s can't be tried; nothing was done", r.Method, r.URL.Path)
	}
	return err
}

// dryRun tells whether a request only asks what it would do. To name it is enough: `?dry-run` is true.
func dryRun(r *http.Request) (bool, error) {
	query := r.URL.Query()
	text := query.Get("dry-run")
	if text == "" {
		return query.Has("dry-run"), nil
	}
	dry, err := strconv.ParseBool(text)
	if err != nil {
		return false, badRequest("dry-run: %q is neither true nor false", text)
	}
	return dry, nil
}

// previewLimits says what a change of limits would do.
func (a *adminServer) previewLimits(ctx context.Context, request meta.SetRequest, err error) (any, error) {
	if err != nil {
		return nil, err
	}
	found, err := a.find(ctx, request.Ref)
	if err != nil {
		return nil, err
	}
	request.Ref = meta.Ref{ID: found.ID, AnyOwner: true}
	p, err := a.node.waypoint.PreviewLimits(ctx, request)
	if err != nil {
		return nil, err
	}
	out := admin.LimitsPreview{Name: found.Name, Before: limitsView(p.Before), After: limitsView(p.After), Expires: p.Ends, Drops: map[string]admin.Amount{}}
	for cause, amount := range p.GivesUp {
		out.Drops[cause] = admin.Amount(amount)
	}
	return out, nil
}
