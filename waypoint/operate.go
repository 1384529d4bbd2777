package waypoint

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"

	"github.com/posthouse/posthouse/raft"
	"github.com/posthouse/posthouse/waypoint/client"
	"github.com/posthouse/posthouse/waypoint/meta"
	"github.com/posthouse/posthouse/waypoint/rpc"
)

// Group is one of this node's replicas, for operators.
type Group struct {
	ID      uint32 // 0 is meta
	Status  raft.Status
	Reports []raft.Report // of all members, as far as this replica has heard
}

// Groups describes this node's replicas, meta first; none if it keeps nothing. It does not block.
func (w *Waypoint) Groups() []Group {
	if w.meta == nil {
		return nil
	}
	groups := []Group{{ID: w.meta.group.ID(), Status: w.meta.group.Status(), Reports: w.meta.group.Reports()}}
	for _, s := range w.shards {
		groups = append(groups, Group{ID: s.id, Status: s.group.Status(), Reports: s.group.Reports()})
	}
	return groups
}

// Behind lists the groups whose replica at this node has not caught up since it was started: while there is one, no other node should be
// stopped.
func (w *Waypoint) Behind() (groups []uint32) {
	if w.meta == nil {
		return nil
	}
	if !w.meta.group.CaughtUp() {
		groups = append(groups, w.meta.group.ID())
	}
	for _, s := range w.shards {
		if !s.group.CaughtUp() {
			groups = append(groups, s.id)
		}
	}
	return groups
}

// ClientStatus describes this node's agent: its lease, its lanes.
func (w *Waypoint) ClientStatus() client.Status { return w.client.Status() }

// Subscriptions asks meta's leader, wherever it is, for operators' requests. Every call may be made at any node.
func (w *Waypoint) Subscriptions() meta.Client { return meta.Client{Caller: w.hub} }

// HandleNode sets who answers what other nodes ask of this node itself (AskNode). It must not block; nil takes it away.
func (w *Waypoint) HandleNode(h rpc.Handler) { w.hub.Handle(rpc.NodeGroup, h) }

// AskNode asks a node, once, what only it knows. It blocks until the answer or the end of ctx. An error other than *peer.Error leaves open
// whether the request had an effect.
func (w *Waypoint) AskNode(ctx context.Context, node, op string, body []byte) ([]byte, error) {
	answer, err := w.hub.Call(ctx, node, rpc.NodeGroup, op, body)
	var nobody *rpc.NotLeaderError
	if errors.As(err, &nobody) {
		return nil, errors.New("it is starting, or of a version that can't be asked")
	}
	return answer, err
}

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

// HoldAgain has a subscription that its limit has suspended hold what is published from here on. It blocks until that is so, whoever leads its shard, or
// ctx ends.
func (w *Waypoint) HoldAgain(ctx context.Context, shard uint32, sub uint64) error {
	_, err := meta.RemoteShards(w.hub).Change(ctx, shard, rpc.UpdateCursorsRequest{Resume: []uint64{sub}})
	return err
}

// List gives all subscriptions with their figures, ListDeleted those that were deleted and can come back.
func (w *Waypoint) List(ctx context.Context) ([]meta.Info, error) {
	return w.list(ctx, meta.ListRequest{Stats: true, AnyOwner: true})
}

func (w *Waypoint) ListDeleted(ctx context.Context) ([]meta.Info, error) {
	return w.list(ctx, meta.ListRequest{Stats: true, AnyOwner: true, Deleted: true})
}

// Users says what each user's durable subscriptions take of its caps. It blocks until the answer or the end of ctx.
func (w *Waypoint) Users(ctx context.Context) ([]meta.UserUsage, error) {
	now, err := w.Subscriptions().Policy(ctx)
	if err != nil {
		return nil, err
	}
	all, err := w.list(ctx, meta.ListRequest{AnyOwner: true})
	if err != nil {
		return nil, err
	}
	now.Policy.Prepare()
	return meta.UsageOf(&now.Policy, all), nil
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
