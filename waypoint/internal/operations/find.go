package operations

import (
	"context"
	"regexp"
	"strconv"
	"strings"
	"unicode/utf8"

	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/admin"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// Find returns a message's state in each subscription, one page at a time. The caller needs the receive permission on the
// address.
func (a *Admin) Find(ctx context.Context, caller *auth.Permissions, req admin.FindRequest) (admin.Findings, error) {
	return a.findMessage(ctx, caller, req, new(pb.FindRequest))
}

// Find is like Admin.Find, but covers only the user's own subscriptions and the queues that the user may receive from. In
// another dead-letter queue, it covers the user's own dead letters.
func (v OwnerView) Find(ctx context.Context, req admin.FindRequest) (admin.Findings, error) {
	find := &pb.FindRequest{Owner: &v.user.User}
	address := model.CanonicalQueue(req.Address)
	if model.CanonicalQueue(req.DeadLettersOf) != "" && !v.visible(admin.QueueOwner, address) {
		policy, err := v.admin.Policy(ctx)
		if err != nil {
			return admin.Findings{}, err
		}
		// Until the upgrade is finished, an older leader would search the letters of all users.
		if v.usesDeadLetterQueue(&policy.Policy, address) && !policy.HasBuiltinSizes() {
			find.LettersOf, find.Origins = v.user.User, v.user.Patterns(auth.Receive)
		}
	}
	return v.admin.findMessage(ctx, v.user, req, find)
}

// findMessage completes find from req, and sends it to the shard.
func (a *Admin) findMessage(ctx context.Context, caller *auth.Permissions, req admin.FindRequest,
	find *pb.FindRequest) (page admin.Findings, err error) {
	defer a.translate(ctx, &err)
	address := model.CanonicalQueue(req.Address)
	isValid := address != "" && !model.IsPattern(address) && utf8.ValidString(address)
	// If the permission is missing and the address is also invalid, the error depends on the caller. Admin.Find returns the
	// validation error below. OwnerView.Find, which sets Owner and serves users without an admin role, only says that access is
	// denied.
	denial := caller.Check(auth.Receive, address)
	if denial != nil && find.LettersOf == "" && (isValid || find.Owner != nil) {
		return page, admin.Errorf(admin.ErrForbidden, "%v", denial)
	}
	if !isValid {
		return page, invalidf("address: %.200q is not one address; name the one that the message was published to", address)
	}
	find.Address, find.Seq, find.AfterSub = address, req.Seq, req.After
	find.DeadLettersOf, find.OriginalSeq = model.CanonicalQueue(req.DeadLettersOf), req.OriginalSeq
	switch {
	case req.MessageID == "" && req.Seq == 0 && req.OriginalSeq == 0:
		return page, invalidf("message-id and seq are both missing; give one of them")
	case !utf8.ValidString(find.DeadLettersOf), find.DeadLettersOf == "" && req.OriginalSeq != 0:
		return page, invalidf("dead-letters-of: %.200q is not an address; name the one that the message was published to", req.DeadLettersOf)
	}
	if find.Selector, err = searchSelector("", req.MessageID); err != nil {
		return page, err
	}
	current, slots, err := a.policyAndSlots(ctx)
	if err != nil {
		return page, err
	}
	resp, err := rpc.Call[*pb.FindResponse](ctx, a.cfg.Leaders, slots.Shard(current.Policy.Namespace(address)), find)
	if err != nil {
		return page, err
	}
	page = admin.Findings{Findings: []admin.Finding{}, Next: resp.Next, NextAfter: resp.NextAfterSub, Searched: resp.Searched}
	page.DeadLetterQueues = resp.DeadLetterQueues
	for _, f := range resp.Findings {
		if f.Message.Seq == 0 {
			// A leader of release 0.1.0 ignores OriginalSeq, and looks for the message at seq 0 instead.
			return page, admin.Errorf(admin.ErrConflict, "a search of dead letters by seq needs all members upgraded; search by message-id")
		}
		page.Findings = append(page.Findings, admin.Finding{
			Seq: f.Message.Seq, ID: f.Sub, Name: f.Name, Owner: f.Owner,
			State: f.Message.State, Conditional: f.Conditional, DropState: f.DropState, DropInfo: dropInfo(f.Message),
			ReplayFrom: f.ReplayFrom, DeadLetterSource: f.DeadLetterSource, DeadLetterReason: f.DeadLetterReason,
		})
	}
	return page, nil
}

// truncatedID matches the end of a value that Peek has shortened.
var truncatedID = regexp.MustCompile(`\.\.\.\(\d+[ -]bytes\)"?$`)

// searchSelector validates selector, and adds a condition that matches id, which is a message-id as Peek prints it. Either
// argument may be empty. Peek prints the string ID "7" with quotes and the number 7 without, but a shell removes the quotes when
// the user passes the ID back. The condition therefore matches an ID of any type that has the given text.
func searchSelector(selector, id string) (string, error) {
	if err := checkSelector(selector); err != nil || id == "" {
		return selector, err
	}
	if truncatedID.MatchString(id) {
		return "", invalidf("message-id: %.300q is truncated; `posthouse subscription message` shows the whole ID", id)
	}
	literal := func(text string) string { return "'" + strings.ReplaceAll(text, "'", "''") + "'" }
	match := "amqp.message_id = " + literal(id)
	if unquoted, err := strconv.Unquote(id); err == nil {
		match += " OR amqp.message_id = " + literal(unquoted)
	}
	if digits, ok := strings.CutPrefix(id, "0x"); ok {
		match += " OR JMSMessageID = " + literal("ID:AMQP_BINARY:"+strings.ToUpper(digits))
	}
	if selector != "" {
		match = "(" + match + ") AND (" + selector + ")"
	}
	if err := checkSelector(match); err != nil {
		return "", invalidf("message-id: cannot search for %.100q: %v", id, err)
	}
	return match, nil
}
