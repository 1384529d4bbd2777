package httpapi

import (
	"context"
	"errors"
	"strings"

	"github.com/posthouse/posthouse/router/auth"
	"github.com/posthouse/posthouse/waypoint"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// ownerRoute is like route for an operation that reads subscriptions. all serves the callers that have the level. own
// serves any other user, and sees only that user's subscriptions and queues.
func ownerRoute[Request, Response any](api *server, pattern string, level auth.Level, op operation,
	all func(context.Context, Request) (Response, error), own func(waypoint.OwnerView, context.Context, Request) (Response, error)) {
	op.openToOwners = true
	op.description = strings.TrimSpace(op.description +
		" A user without the role may do this for its own subscriptions, and for the queues that it may receive from.")
	route(api, pattern, level, op, func(ctx context.Context, req Request) (Response, error) {
		caller := callerOf(ctx).permissions
		if caller.Level >= level {
			return all(ctx, req)
		}
		response, err := own(api.admin.OwnedBy(caller), ctx, req)
		if errors.Is(err, admin.ErrForbidden) {
			err = admin.Errorf(admin.ErrForbidden, "%v; for another user's, this requires the role %s", err, level)
		}
		return response, err
	})
}
