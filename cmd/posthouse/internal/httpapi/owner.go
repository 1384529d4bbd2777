package httpapi

import (
	"context"
	"errors"
	"strings"

	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/waypoint"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// ownerRoute is like route for an operation on subscriptions. all serves the callers that have the level. own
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

// redeliverOwn is OwnerView.Redeliver with a record in the audit log. Any user can cause such records, so their rate is
// limited, and waiting for room must not use it up. Other empty pages are logged, because a retry inside them may have had an effect.
func (s *server) redeliverOwn(view waypoint.OwnerView, ctx context.Context, req admin.RedeliverRequest) (admin.RedeliverPage, error) {
	page, err := view.Redeliver(ctx, req)
	foundNoRoom := page.Full != "" && page.Messages == 0
	switch c := callerOf(ctx); {
	case req.DryRun, foundNoRoom:
	case err == nil:
		s.guard.Note(c.actor, "owner action", "request", c.request, "messages", page.Messages)
	case errors.Is(err, admin.ErrUnavailable):
		// It may have taken effect.
		s.guard.Note(c.actor, "owner action failed", "request", c.request, "error", err.Error())
	}
	return page, err
}
