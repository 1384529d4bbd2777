package httpapi

import (
	"cmp"
	"context"
	"errors"
	"strings"

	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/waypoint"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// ownerRoute is like route, but also lets users below the required level act on their own subscriptions and queues. The handler
// all serves callers that have the level. The handler own serves everyone else, through a view of only what the caller owns.
func ownerRoute[Request, Response any](api *server, pattern string, level auth.Level, op operation,
	all func(context.Context, Request) (Response, error), own func(waypoint.OwnerView, context.Context, Request) (Response, error)) {
	op.openToOwners = true
	op.description = strings.TrimSpace(op.description + " A user without the role may do this " +
		cmp.Or(op.ownerScope, "for its own subscriptions, and for the queues that it may receive from") + ".")
	route(api, pattern, level, op, func(ctx context.Context, req Request) (Response, error) {
		caller := callerOf(ctx).permissions
		if caller.Level >= level {
			return all(ctx, req)
		}
		response, err := own(api.admin.OwnedBy(caller), ctx, req)
		if errors.Is(err, admin.ErrForbidden) {
			err = admin.Errorf(admin.ErrForbidden, "%v; anything else requires the role %s", err, level)
		}
		return response, err
	})
}

// auditOwn records an owner's request that may have dropped messages. No such record is omitted, so a flood of them slows the
// user down instead.
func (s *server) auditOwn(ctx context.Context, isDryRun bool, body any, err error) {
	c := callerOf(ctx)
	attrs := []any{"request", c.request, "body", redactedJSON(body)}
	switch {
	case isDryRun:
	case err == nil:
		s.guard.AuditDeletion(context.WithoutCancel(ctx), c.actor, "owner action", attrs...)
	case errors.Is(err, admin.ErrUnavailable): // the request may have taken effect despite the error
		s.guard.AuditDeletion(context.WithoutCancel(ctx), c.actor, "owner action failed", append(attrs, "error", err.Error())...)
	}
}

func (s *server) seekOwn(view waypoint.OwnerView, ctx context.Context, req admin.SeekRequest) (admin.SeekResult, error) {
	result, err := view.Seek(ctx, req)
	s.auditOwn(ctx, req.DryRun, req, err)
	return result, err
}

func (s *server) setOwnLimits(view waypoint.OwnerView, ctx context.Context, req setLimitsRequest) (any, error) {
	if req.DryRun {
		return view.PreviewLimits(ctx, req.SetLimitsRequest)
	}
	result, err := view.SetLimits(ctx, req.SetLimitsRequest)
	s.auditOwn(ctx, false, req, err)
	return result, err
}

func (s *server) requeueOwn(view waypoint.OwnerView, ctx context.Context, req admin.RequeueRequest) (admin.RequeueResult, error) {
	result, err := view.Requeue(ctx, req)
	s.auditOwn(ctx, req.DryRun, req, err)
	return result, err
}

// redeliverOwn redelivers one page of an owner's dropped messages, and writes an audit record. Such records are rate-limited,
// because any user can cause them.
//
// A call that redelivered nothing because the backlog is full is not recorded, because a caller that polls for room would use up
// the rate limit. Any other call that reports 0 messages is recorded: the result may come from an internal retry whose first
// attempt did redeliver messages.
func (s *server) redeliverOwn(view waypoint.OwnerView, ctx context.Context, req admin.RedeliverRequest) (admin.RedeliverPage, error) {
	page, err := view.Redeliver(ctx, req)
	foundNoRoom := page.Full != "" && page.Messages == 0
	switch c := callerOf(ctx); {
	case req.DryRun, foundNoRoom:
	case err == nil:
		s.guard.Note(c.actor, "owner action", "request", c.request, "messages", page.Messages)
	case errors.Is(err, admin.ErrUnavailable):
		// Record this failure, because the redelivery may have taken effect despite the error.
		s.guard.Note(c.actor, "owner action failed", "request", c.request, "error", err.Error())
	}
	return page, err
}
