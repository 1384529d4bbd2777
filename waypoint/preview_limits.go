package waypoint

import (
	"context"
	"fmt"

	"github.com/posthouse/posthouse/waypoint/meta"
	"github.com/posthouse/posthouse/waypoint/model"
	"github.com/posthouse/posthouse/waypoint/rpc"
)

// LimitsPreview says what a change of a subscription's limits would do.
type LimitsPreview struct {
	Before, After model.Limits
	Ends          bool                  // it is removed at once: nobody has been attached for longer than it may then be
	GivesUp       map[string]rpc.Amount // at once, by cause
}

// PreviewLimits says what Set would do, and is refused as that would be. It changes nothing, and blocks until the answer or the end of ctx.
func (w *Waypoint) PreviewLimits(ctx context.Context, in meta.SetRequest) (p LimitsPreview, err error) {
	page, err := w.Subscriptions().List(ctx, meta.ListRequest{Ref: &in.Ref, AnyOwner: in.AnyOwner, Owner: in.Owner})
	if err != nil {
		return p, err
	}
	in.DryRun = true
	would, err := w.Subscriptions().Set(ctx, in)
	if err != nil {
		return p, err
	}
	p.Before, p.After = page.Subscriptions[0].Limits, would.Limits
	p.Ends = endsBy(&would, p.After)
	question := rpc.DryRunLimitsRequest{Limits: []rpc.CursorLimits{{Sub: would.ID, Limits: would.Limits}}}
	var out rpc.DryRunLimitsResponse
	if err := w.AskShard(ctx, would.Shard, rpc.OpWouldGiveUp, question, &out); err != nil {
		return p, err
	}
	if len(out.Causes) != 1 {
		return p, fmt.Errorf("shard %d does not say what limits would give up", would.Shard)
	}
	p.GivesUp = out.Causes[0]
	return p, nil
}
