package operations

import (
	"cmp"
	"context"
	"encoding/base64"
	"encoding/json"
	"errors"
	"math"
	"slices"
	"time"
	"unicode/utf8"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/amqp/selector"
	"github.com/posthouse/posthouse/router/amqp/transcript"
	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/router/common/loglimit"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/admin"
	"github.com/posthouse/posthouse/waypoint/internal/deadletter"
	"github.com/posthouse/posthouse/waypoint/internal/meta"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// Peek truncates a text body to peekBodyBytes in the JSON form of a message (admin.Message.Message), and to peekLineBytes in the
// one-line form (admin.Message.Text).
const peekBodyBytes, peekLineBytes = 4096, 256

// Peek returns a page of a subscription's backlog, without consuming the messages. The caller needs the receive permission on the
// subscription's address.
func (a *Admin) Peek(ctx context.Context, caller *auth.Permissions, req admin.PeekRequest) (page admin.Messages, err error) {
	defer a.translate(ctx, &err)
	if req.Selector, err = searchSelector(req.Selector, req.MessageID); err != nil {
		return page, err
	}
	peek := &pb.PeekRequest{From: req.At, Count: uint32(min(cmp.Or(req.Count, 10), rpc.MaxPeekMessages)), Selector: req.Selector}
	peek.DroppedBy = req.DroppedBy
	if req.Own {
		peek.LettersOf = caller.User
	}
	if peek.Dropped, err = peekFilter(req.Dropped, req.DropFilter); err != nil {
		return page, err
	}
	resp, err := a.readBacklog(ctx, caller, req.SubscriptionRef, peek)
	if err != nil {
		return page, err
	}
	page = admin.Messages{Messages: []admin.Message{}, Next: resp.Next, Searched: resp.Searched}
	for _, m := range resp.Messages {
		encoded, err := json.Marshal(transcript.Message(m.Payload, peekBodyBytes))
		if err != nil {
			return page, err
		}
		page.Messages = append(page.Messages, admin.Message{
			Seq: m.Seq, Stored: time.UnixMilli(m.Time).UTC(), Expires: optionalTime(m.Expires), Size: m.Size,
			State: m.State, Since: optionalTime(m.Since), Failures: m.Failed, Address: m.Address, DropInfo: dropInfo(m),
			Message: encoded, Text: transcript.Message(m.Payload, peekLineBytes).String(), DeadLetter: deadLetterView(m.Annotations),
		})
	}
	return page, nil
}

// checkSelector returns an error unless text is empty, or a selector that a user may write.
func checkSelector(text string) error {
	if !utf8.ValidString(text) {
		return invalidf("selector: %.200q is not valid UTF-8", text)
	}
	if err := selector.CheckNoExclusion(text); err != nil {
		return invalidf("%s", err.Description)
	}
	if _, err := selector.Parse(text); err != nil {
		return invalidf("%v", err)
	}
	return nil
}

// Export returns a page of a backlog's encoded messages. If a message is cut short, page.Next and page.NextOffset say where the
// next request continues within that message. The caller needs the receive permission on the subscription's address.
func (a *Admin) Export(ctx context.Context, caller *auth.Permissions, req admin.ExportRequest) (page admin.ExportPage, err error) {
	defer a.translate(ctx, &err)
	count := min(cmp.Or(req.Count, math.MaxInt32), math.MaxInt32)
	peek := &pb.PeekRequest{From: req.At, Count: uint32(count), Whole: true, Offset: req.Offset}
	if peek.Dropped, err = peekFilter(req.Dropped, req.DropFilter); err != nil {
		return page, err
	}
	resp, err := a.readBacklog(ctx, caller, req.SubscriptionRef, peek)
	if err != nil {
		return page, err
	}
	page = admin.ExportPage{Parts: []admin.MessagePart{}, Next: resp.Next}
	for _, m := range resp.Messages {
		part := admin.MessagePart{
			Seq: m.Seq, Address: m.Address, Stored: time.UnixMilli(m.Time).UTC(), Expires: optionalTime(m.Expires), Size: m.Size,
			Data: base64.StdEncoding.EncodeToString(m.Payload), DropInfo: dropInfo(m),
		}
		if m.Seq == req.At {
			part.Offset = min(req.Offset, m.Size)
		}
		page.Parts = append(page.Parts, part)
		if end := part.Offset + uint64(len(m.Payload)); end < m.Size {
			page.Next = m.Seq
			page.NextOffset = end
		}
	}
	return page, nil
}

// readBacklog sends peek to the shard of the subscription that ref names, after checking the caller's receive permission. In a
// dead-letter queue, an owner without that permission gets only its own dead letters, as does any caller if peek.LettersOf is set.
func (a *Admin) readBacklog(ctx context.Context, caller *auth.Permissions, ref admin.SubscriptionRef,
	peek *pb.PeekRequest) (*pb.PeekResponse, error) {
	s, err := a.find(ctx, metaRef(ref))
	if err != nil {
		return nil, err
	}
	isOwner := s.Queue && caller.Level < auth.Operator
	if peek.LettersOf != "" || (isOwner && caller.Check(auth.Receive, s.Address) != nil) {
		return a.OwnedBy(caller).readOwnLetters(ctx, &s, peek)
	}
	if err := a.checkReadable(ctx, caller, &s); err != nil {
		return nil, err
	}
	peek.Sub = s.ID
	return rpc.Call[*pb.PeekResponse](ctx, a.cfg.Leaders, s.Shard, peek)
}

// checkReadable returns an error unless the caller may receive from every address whose messages s may hold.
func (a *Admin) checkReadable(ctx context.Context, caller *auth.Permissions, s *admin.Subscription) error {
	if err := caller.Check(auth.Receive, s.Address); err != nil {
		return admin.Errorf(admin.ErrForbidden, "%v", err)
	}
	return a.checkRemovedAddresses(ctx, caller, s)
}

// checkRemovedAddresses checks the caller's permission to receive from the earlier addresses of s. After an operator has removed
// an address from a subscription, that address's messages may still be in the backlog, and only permitted users may read them
// (G13).
func (a *Admin) checkRemovedAddresses(ctx context.Context, caller *auth.Permissions, s *admin.Subscription) error {
	resp, err := rpc.Call[*pb.StatsResponse](ctx, a.cfg.Leaders, s.Shard, &pb.StatsRequest{Subs: []uint64{s.ID}})
	for _, stats := range resp.GetStats() {
		if denial := caller.Check(auth.Receive, cmp.Or(stats.StoredAddresses, s.Address)); denial != nil {
			return admin.Errorf(admin.ErrForbidden, "%q may have messages from before an edit: %v", s.Name, denial)
		}
	}
	return err
}

// deadLetterView reads a dead letter's origin from the message's annotations. It returns nil if the message is not a dead letter.
func deadLetterView(annotations []byte) *admin.DeadLetter {
	l, err := deadletter.Read(annotations)
	if err != nil {
		return nil
	}
	return &admin.DeadLetter{
		Reason: l.Reason, Error: l.Error, Address: l.Address, Subscription: l.Subscription, Owner: l.Owner,
		Shard: l.Shard, Seq: l.Sequence, Deliveries: l.Deliveries, Time: l.Time,
	}
}

// Skip removes one message from a backlog. Unless req.Erase is set, the message is dead-lettered if the policy has a dead-letter
// address.
func (a *Admin) Skip(ctx context.Context, req admin.SkipRequest) (result admin.DropResult, err error) {
	defer a.translate(ctx, &err)
	if req.Seq == 0 { // with Seq 0, drop would purge the backlog
		return result, invalidf("seq: a message's sequence number is at least 1")
	}
	return a.drop(ctx, req.SubscriptionRef, &pb.DropMessagesRequest{Seq: req.Seq, Erase: req.Erase}, req.DryRun)
}

// Purge drops a backlog up to a position.
func (a *Admin) Purge(ctx context.Context, req admin.PurgeRequest) (_ admin.DropResult, err error) {
	defer a.translate(ctx, &err)
	return a.drop(ctx, req.SubscriptionRef, &pb.DropMessagesRequest{Through: req.Through, Erase: !req.Keep}, req.DryRun)
}

// drop drops the message at req.Seq, or else all messages up to req.Through. If both are 0, the whole backlog is meant. drop then
// sets req.Through to the newest message's sequence number, so that a retry after a leader change does not drop messages that
// were published in the meantime.
func (a *Admin) drop(ctx context.Context, ref admin.SubscriptionRef, req *pb.DropMessagesRequest, dryRun bool) (admin.DropResult, error) {
	s, err := a.findWithLastSeq(ctx, ref)
	if err != nil {
		return admin.DropResult{}, err
	}
	req.Sub = s.ID
	if req.Seq == 0 && req.Through == 0 {
		req.Through = s.LastSeq
	}
	notKept := func(messages, bytes uint64) admin.Amount {
		if req.Seq != 0 || req.Erase {
			return admin.Amount{}
		}
		return unrecoverable(&s, admin.Amount{Messages: messages, Bytes: bytes})
	}
	if dryRun {
		resp, err := rpc.Call[*pb.DryRunDropResponse](ctx, a.cfg.Leaders, s.Shard, &pb.DryRunDropRequest{Drop: req})
		return admin.DropResult{
			Name: s.Name, Messages: resp.GetMessages(), NotFound: resp.GetNotFound(), DryRun: true, Bytes: resp.GetBytes(),
			InFlight: resp.GetInFlight(), DeadLetterAddress: resp.GetDeadLetterAddress(), Erased: resp.GetErased(),
			Unrecoverable: notKept(resp.GetMessages(), resp.GetBytes()),
		}, err
	}
	resp, err := rpc.Call[*pb.DropMessagesResponse](ctx, a.cfg.Leaders, s.Shard, req)
	if err != nil {
		return admin.DropResult{}, err
	}
	// The shard returns how many messages operators have dropped from this subscription in total, so subtract the total from
	// before the request, which is in s.Causes. A count per request would be wrong after a retry, because the first attempt may
	// already have dropped the messages.
	dropped := resp.DroppedByOperator - min(resp.DroppedByOperator, s.Causes[model.CauseOperator.String()])
	if dropped > 0 || resp.Erased > 0 {
		a.log.InfoContext(loglimit.Keep(), "operator dropped messages",
			"subscription", s.Name, "address", s.Address, "messages", dropped, "seq", req.Seq,
			"through", req.Through, "erase", req.Erase, "erased", resp.Erased)
	}
	return admin.DropResult{
		Name: s.Name, Messages: dropped, Erased: resp.Erased, NotFound: resp.NotFound, DeadLetterAddress: resp.DeadLetterAddress,
		Unrecoverable: notKept(dropped, dropped*(s.Bytes/max(s.Messages, 1))), // the shard does not report the size
	}, nil
}

// findWithLastSeq is like find, but fails if the shard's statistics are missing, so that the result's LastSeq is valid.
func (a *Admin) findWithLastSeq(ctx context.Context, ref admin.SubscriptionRef) (admin.Subscription, error) {
	s, err := a.find(ctx, metaRef(ref))
	if err == nil && s.Error != "" {
		err = admin.Errorf(admin.ErrUnavailable, "shard %d is unavailable: %s", s.Shard, s.Error)
	}
	return s, err
}

// DeadLetterQueues lists the queues of the policy's dead-letter addresses. An address that has no queue yet is listed too,
// without a Subscription, and spelled as in the policy's rule, for example "failed.${user}".
func (a *Admin) DeadLetterQueues(ctx context.Context) ([]admin.DeadLetterQueue, error) {
	return a.deadLetterQueues(ctx, math.MaxInt, func(*model.Policy, string) bool { return true })
}

// deadLetterQueues lists the addresses for which shows returns true, with at most limit queues.
func (a *Admin) deadLetterQueues(ctx context.Context, limit int,
	shows func(p *model.Policy, address string) bool) (_ []admin.DeadLetterQueue, err error) {
	defer a.translate(ctx, &err)
	policy, err := a.Policy(ctx)
	if err != nil {
		return nil, err
	}
	queues := []admin.DeadLetterQueue{}
	hasQueue := map[string]bool{}
	err = a.listEach(ctx, &pb.ListSubscriptionsRequest{Owner: meta.Operator, Stats: true}, func(s *pb.SubscriptionInfo) {
		to := policy.DeadLetterAddressOfQueue(s.Address)
		if to != "" && s.State != meta.Removing.String() && len(queues) < limit && shows(&policy.Policy, s.Address) {
			hasQueue[to] = true
			queues = append(queues, admin.DeadLetterQueue{Address: s.Address, Subscription: new(subscriptionView(s))})
		}
	})
	if err != nil {
		return nil, err
	}
	for _, to := range policy.DeadLetterAddresses() {
		if !hasQueue[to] && shows(&policy.Policy, to) {
			queues = append(queues, admin.DeadLetterQueue{Address: to})
		}
	}
	slices.SortFunc(queues, func(x, y admin.DeadLetterQueue) int { return cmp.Compare(x.Address, y.Address) })
	return queues, nil
}

// Requeue moves a batch of dead letters back to their subscriptions, or to another address. The caller needs the receive
// permission on the queue, and the send permission on each destination.
func (a *Admin) Requeue(ctx context.Context, caller *auth.Permissions, req admin.RequeueRequest) (result admin.RequeueResult, err error) {
	defer a.translate(ctx, &err)
	if err := completeRequeue(&req); err != nil {
		return result, err
	}
	s, err := a.find(ctx, metaRef(req.SubscriptionRef))
	if err != nil {
		return result, err
	}
	to := model.CanonicalQueue(req.To)
	switch {
	case req.To == "/":
		return result, invalidf("to: %q is empty without its leading slash", req.To)
	case model.IsPattern(to):
		return result, invalidf("to: %q has a wildcard or a comma; name one address", to)
	case to == s.Address:
		return result, invalidf("to: %q is the dead-letter queue itself", to)
	}
	denial := caller.Check(auth.Receive, s.Address)
	if denial == nil && to != "" {
		denial = caller.Check(auth.Send, to)
	}
	if denial != nil {
		return result, admin.Errorf(admin.ErrForbidden, "%v", denial)
	}
	if err := a.checkRemovedAddresses(ctx, caller, &s); err != nil || req.DryRun {
		return result, err
	}
	// Without req.To, each message goes back to its origin, the address recorded in the dead letter. Only the shard reads that
	// address, so the shard checks it against Origins, the patterns that the caller may send to. Administrators may send
	// anywhere, and are not checked.
	result, err = a.requeue(ctx, caller, &s, &pb.RequeueRequest{
		Sub: s.ID, From: req.At, Through: req.Through, Selector: req.Selector, Count: uint32(req.Count), Subscription: req.Subscription, To: to,
		CheckOrigins: to == "" && caller.Level < auth.Administrator, Origins: caller.Patterns(auth.Send),
	})
	if err == nil {
		a.log.Info("operator requeued dead letters", "address", s.Address, "messages", result.Requeued, "failed", len(result.Failed), "to", to)
	}
	return result, err
}

// completeRequeue validates a request, bounds its count, and adds its message-id to its selector.
func completeRequeue(req *admin.RequeueRequest) (err error) {
	if req.Count < 0 {
		return invalidf("count: %d is negative", req.Count)
	}
	req.Count = min(cmp.Or(req.Count, 100), admin.MaxRequeueCount)
	if err := amqp.CheckPlainAddress(req.To); err != nil {
		return invalidf("to: %v", err)
	}
	req.Selector, err = searchSelector(req.Selector, req.MessageID)
	return err
}

// requeue sends an authorized request to the shard of the dead-letter queue s.
func (a *Admin) requeue(ctx context.Context, caller *auth.Permissions, s *admin.Subscription,
	req *pb.RequeueRequest) (result admin.RequeueResult, err error) {
	resp, err := rpc.Call[*pb.RequeueResponse](ctx, a.cfg.Leaders, s.Shard, req)
	if err != nil {
		return result, err
	}
	result = admin.RequeueResult{Requeued: resp.Requeued, Busy: resp.Busy, Next: resp.Next}
	for _, f := range resp.Failed {
		result.Failed = append(result.Failed, admin.RequeueFailure{Seq: f.Seq, Error: f.Error})
		if f.Denied {
			a.cfg.Guard.Denied(auth.Actor{Via: auth.ViaAdmin, User: caller.User}, errors.New(f.Error), "address", s.Address, "seq", f.Seq)
		}
	}
	return result, nil
}
