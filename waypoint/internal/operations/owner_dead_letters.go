package operations

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math"
	"slices"
	"strings"

	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/admin"
	"github.com/posthouse/posthouse/waypoint/internal/deadletter"
	"github.com/posthouse/posthouse/waypoint/internal/meta"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// A user's own dead letters are those that come from the user's subscriptions or from a queue, and whose original address the user
// may receive from now. Reading them needs no permission on the dead-letter queue, because in a shared queue that permission would
// also expose the letters of the other users.

// usesDeadLetterQueue reports whether the user may receive from a dead-letter queue, or the policy may send the user's dead letters
// there. address may also be spelled as in a rule, such as "failed.${user}".
func (v OwnerView) usesDeadLetterQueue(p *model.Policy, address string) bool {
	to := p.DeadLetterAddressOfQueue(address)
	if to == "" || v.visible(admin.QueueOwner, address) {
		return to != ""
	}
	if source, ofQueue := strings.CutPrefix(address, model.DeadLetterQueue(to, model.QueueOwner, "")); ofQueue && address != to {
		return v.visible(admin.QueueOwner, source)
	}
	if address != to && address != model.DeadLetterQueue(to, v.user.User, "") {
		return false // another user's queue
	}
	receivable := v.user.Patterns(auth.Receive)
	return slices.ContainsFunc(append([]model.Rule{p.Default}, p.Rules...), func(r model.Rule) bool {
		overlaps := func(pattern string) bool { return model.Overlap(pattern, cmp.Or(r.Pattern, "#")) }
		return r.DeadLetterAddress == to && slices.ContainsFunc(receivable, overlaps)
	})
}

// resolveReadable is like resolve, but also finds the user's dead-letter queues.
func (v OwnerView) resolveReadable(ctx context.Context, ref admin.SubscriptionRef) (_ admin.SubscriptionRef, err error) {
	defer v.admin.translate(ctx, &err)
	resolved, refusal := v.resolve(ctx, ref)
	if !errors.Is(refusal, admin.ErrForbidden) || cmp.Or(ref.Owner, admin.QueueOwner) != admin.QueueOwner {
		return resolved, refusal
	}
	policy, err := v.admin.Policy(ctx)
	if err != nil {
		return ref, err
	}
	queue := &pb.SubscriptionRef{Id: ref.ID, Name: ref.Name, Owner: admin.QueueOwner}
	s, err := v.admin.findOne(ctx, &pb.ListSubscriptionsRequest{Ref: queue})
	if err != nil || !s.Queue || !v.usesDeadLetterQueue(&policy.Policy, s.Address) {
		return ref, refusal
	}
	return pinnedRef(&s), nil
}

// DeadLetterQueues lists the user's dead-letter queues, up to admin.OwnerPageSize of them.
func (v OwnerView) DeadLetterQueues(ctx context.Context) ([]admin.DeadLetterQueue, error) {
	queues, err := v.admin.deadLetterQueues(ctx, admin.OwnerPageSize, v.usesDeadLetterQueue)
	for _, q := range queues {
		if q.Subscription != nil {
			*q.Subscription = v.redact(*q.Subscription)
		}
	}
	return queues, err
}

// readOwnLetters sends peek to the shard of a dead-letter queue, restricted to the user's own dead letters.
func (v OwnerView) readOwnLetters(ctx context.Context, queue *admin.Subscription, peek *pb.PeekRequest) (*pb.PeekResponse, error) {
	switch policy, err := v.admin.Policy(ctx); {
	case err != nil:
		return nil, err
	case !queue.Queue || !v.usesDeadLetterQueue(&policy.Policy, queue.Address):
		return nil, admin.Errorf(admin.ErrForbidden, "%q is not a dead-letter queue of user %q", queue.Name, v.user.User)
	case policy.HasBuiltinSizes():
		return nil, errNeedsUpgrade // an older leader would return the letters of all users
	}
	peek.Sub, peek.LettersOf, peek.Origins = queue.ID, v.user.User, v.user.Patterns(auth.Receive)
	return rpc.Call[*pb.PeekResponse](ctx, v.admin.cfg.Leaders, queue.Shard, peek)
}

// Requeue moves a batch of the user's own dead letters back to their origins, and leaves the other messages alone.
func (v OwnerView) Requeue(ctx context.Context, req admin.RequeueRequest) (result admin.RequeueResult, err error) {
	defer v.admin.translate(ctx, &err)
	if req.SubscriptionRef, err = v.resolveReadable(ctx, req.SubscriptionRef); err != nil {
		return result, err
	}
	if err := completeRequeue(&req); err != nil {
		return result, err
	}
	if req.To != "" {
		// The letters keep their user-id, so the user could otherwise publish in the name of their senders.
		return result, admin.Errorf(admin.ErrForbidden, "to: an owner can only return dead letters to where they came from")
	}
	queue, err := v.admin.find(ctx, metaRef(req.SubscriptionRef))
	if err != nil {
		return result, err
	}
	page, err := v.readOwnLetters(ctx, &queue,
		&pb.PeekRequest{From: req.At, Count: uint32(req.Count), Selector: req.Selector, DroppedBy: req.Subscription})
	if err != nil {
		return result, err
	}
	through := cmp.Or(req.Through, math.MaxUint64)
	letters := slices.DeleteFunc(page.Messages, func(m *pb.PeekedMessage) bool { return m.Seq > through })
	seqs, denied, err := v.sortLetters(ctx, queue.Address, letters)
	if err == nil && len(seqs) > 0 && !req.DryRun {
		result, err = v.admin.requeue(ctx, v.user, &queue,
			&pb.RequeueRequest{Sub: queue.ID, From: seqs[0], Through: seqs[len(seqs)-1], Count: uint32(len(seqs)), Seqs: seqs})
	}
	result.Own, result.Failed = true, append(result.Failed, denied...)
	if result.Next == 0 && page.Next <= through { // otherwise the leader has stopped within the page
		result.Next = page.Next
	}
	return result, err
}

// sortLetters separates the dead letters that the user may requeue from the others. As with Admin.Redeliver, the user needs the send
// permission unless the destination is the user's own subscription. The owner that a letter names does not prove that, because the
// subscription may have been handed over or removed, and because whoever may send to the queue can forge a letter.
//
// A requeued letter is appended to a feed that other subscriptions can share, and those get it too if they seek back, whether into a
// history or within their backlog. So the user also needs the permission if a history would keep the letter, or if the user could
// have forged it.
func (v OwnerView) sortLetters(ctx context.Context, queue string,
	letters []*pb.PeekedMessage) (seqs []uint64, denied []admin.RequeueFailure, err error) {
	policy, err := v.admin.Policy(ctx)
	if err != nil {
		return nil, nil, err
	}
	deny := func(seq uint64, address, reason string) {
		text := fmt.Sprintf("requeuing it requires the send permission on %q, because %s", address, reason)
		denied = append(denied, admin.RequeueFailure{Seq: seq, Error: text})
	}
	addresses := map[uint64]string{} // by subscription ID; empty unless the subscription is the user's
	for _, m := range letters {
		origin, unreadable := deadletter.Read(m.Annotations)
		if _, isKnown := addresses[origin.ID]; !isKnown && origin.Owner == v.user.User {
			s, err := v.admin.findOne(ctx, &pb.ListSubscriptionsRequest{Ref: byID(origin.ID)})
			if err != nil && !isRefusal(err, admin.ErrNotFound) {
				return nil, nil, err
			}
			if addresses[origin.ID] = ""; s.Owner == v.user.User && s.State == meta.Active.String() && !s.NonDurable {
				addresses[origin.ID] = s.Address
			}
		}
		isOwn := addresses[origin.ID] != "" && model.Subscribes(addresses[origin.ID], origin.Address)
		retains := func(r model.Rule) bool { return r.Retains() && model.Subscribes(r.Pattern, origin.Address) }
		switch {
		case unreadable != nil:
			denied = append(denied, admin.RequeueFailure{Seq: m.Seq, Error: "its annotations are too large to check; ask an operator"})
		case v.user.Check(auth.Send, origin.Address) == nil:
			seqs = append(seqs, m.Seq)
		case !isOwn:
			deny(m.Seq, origin.Address, "it does not return to one of your durable subscriptions")
		case slices.ContainsFunc(policy.Rules, retains):
			deny(m.Seq, origin.Address, "the address has a history, from which other subscriptions could replay it")
		case v.user.Check(auth.Send, queue) == nil:
			deny(m.Seq, origin.Address, "you may send to the dead-letter queue, and so could have written the letter yourself")
		default:
			seqs = append(seqs, m.Seq)
		}
	}
	return seqs, denied, nil
}
