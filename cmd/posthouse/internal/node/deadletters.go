package node

import (
	"errors"
	"net/http"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/waypoint/admin"
	"github.com/posthouse/posthouse/waypoint/deadletter"
	"github.com/posthouse/posthouse/waypoint/meta"
	"github.com/posthouse/posthouse/waypoint/rpc"
)

// deadLetters lists where dead letters go, and what there is of them.
func (a *adminServer) deadLetters(r *http.Request) (any, error) {
	policy, err := a.node.waypoint.Subscriptions().Policy(r.Context())
	if err != nil {
		return nil, err
	}
	policy.Policy.Prepare()
	out := []admin.DeadLetterQueue{}
	for _, address := range policy.Policy.DeadLetterAddresses() {
		s, err := a.find(r.Context(), meta.Ref{Name: address, Owner: meta.Operator})
		missing := (*rpc.Error)(nil)
		switch {
		case err == nil:
			out = append(out, admin.DeadLetterQueue{Address: address, Subscription: &s})
		case errors.As(err, &missing) && missing.Condition == string(amqp.ErrCondNotFound):
			out = append(out, admin.DeadLetterQueue{Address: address})
		default:
			return nil, err
		}
	}
	return out, nil
}

// deadLetterView says where a message comes from; nil if it is no dead letter.
func deadLetterView(payload []byte) *admin.DeadLetter {
	l, err := deadletter.Read(payload)
	if err != nil {
		return nil
	}
	return &admin.DeadLetter{Reason: l.Reason, Error: l.Error, Address: l.Address, Subscription: l.Subscription, Owner: l.Owner, Shard: l.Shard, Seq: l.Sequence, Deliveries: l.Deliveries, Time: l.Time}
}

// requeue sends dead letters back to the subscriptions that have given them up.
func (a *adminServer) requeue(r *http.Request) (any, error) {
	var in admin.RequeueRequest
	if err := decodeBody(r, &in); err != nil {
		return nil, err
	}
	if in.Count < 0 {
		return nil, badRequest("count: %d is below 0", in.Count)
	}
	if in.Count == 0 {
		in.Count = rpc.MaxPeekMessages
	}
	s, err := a.find(r.Context(), ref(r))
	if err != nil {
		return nil, err
	}
	if in.To == "/" {
		return nil, badRequest("to: %q is empty without its leading slash", in.To)
	}
	in.To = amqp.CanonicalAddress(in.To)
	if in.To == s.Address {
		return nil, badRequest("to: %q is where they are", in.To)
	}
	request := rpc.RequeueRequest{Sub: s.ID, From: in.At, Through: in.Through, Count: in.Count, Subscription: in.Subscription, To: in.To}
	var got rpc.RequeueResponse
	if err := a.node.waypoint.AskShard(r.Context(), s.Shard, rpc.OpRequeue, request, &got); err != nil {
		return nil, err
	}
	out := admin.RequeueResult{Requeued: got.Requeued, Busy: got.Busy, Next: got.Next}
	for _, f := range got.Failed {
		out.Failed = append(out.Failed, admin.RequeueFailure(f))
	}
	a.node.log.Info("an operator has sent dead letters back", "address", s.Address, "messages", got.Requeued, "failed", len(got.Failed), "to", in.To)
	return out, nil
}
