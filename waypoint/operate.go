package waypoint

import (
	"context"
	"encoding/json"
	"fmt"

	"github.com/posthouse/posthouse/waypoint/client"
	"github.com/posthouse/posthouse/waypoint/meta"
)

// ClientStatus describes this node's agent: its lease, its lanes.
func (w *Waypoint) ClientStatus() client.Status { return w.client.Status() }

// Subscriptions asks meta's leader, wherever it is, for operators' requests. Every call may be made at any node.
func (w *Waypoint) Subscriptions() meta.Client { return meta.Client{Caller: w.hub} }

// AskShard asks a shard's leader, wherever it is, an operator's request (peer.OpPeek and others), again and again until it answers or ctx
// ends. Refusals are of type *peer.Error.
func (w *Waypoint) AskShard(ctx context.Context, shard uint32, op string, in, out any) error {
	body, err := json.Marshal(in)
	if err != nil {
		return fmt.Errorf("%s: %w", op, err)
	}
	answer, err := w.hub.CallLeader(ctx, shard, op, body)
	if err != nil {
		return err
	}
	return json.Unmarshal(answer, out)
}

// Known finds a subscription in this node's own replica of meta, which may be behind: for when meta's leader can't be asked.
func (w *Waypoint) Known(ref meta.Ref) (name string, shard uint32, ok bool) {
	if w.meta == nil {
		return "", 0, false
	}
	s, ok := w.meta.machine.Named(ref)
	if !ok {
		return "", 0, false
	}
	slots := w.meta.machine.Slots()
	return s.Name(), slots.Shard(s.Address), true
}

// List returns all subscriptions with their statistics.
func (w *Waypoint) List(ctx context.Context) ([]meta.Info, error) {
	return w.list(ctx, meta.ListRequest{Stats: true, AnyOwner: true})
}

// ListDeleted returns the deleted subscriptions that can still be undeleted.
func (w *Waypoint) ListDeleted(ctx context.Context) ([]meta.Info, error) {
	return w.list(ctx, meta.ListRequest{Stats: true, AnyOwner: true, Deleted: true})
}

func (w *Waypoint) list(ctx context.Context, request meta.ListRequest) ([]meta.Info, error) {
	var all []meta.Info
	for {
		page, err := w.Subscriptions().List(ctx, request)
		if err != nil {
			return nil, err
		}
		all = append(all, page.Subscriptions...)
		if request.After = page.Next; page.Next == 0 {
			return all, nil
		}
	}
}
