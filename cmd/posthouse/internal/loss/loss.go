// Package loss describes the messages that an admin operation would, or might, lose. The command line and the web console share
// the package, so that both give the same warnings.
//
// Each loss is a phrase such as "drops 3 messages of billing". The names in a phrase are not escaped.
package loss

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/human"
	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// ExceedsConfirmed reports whether an operation needs another confirmation, because it would drop more than twice the number of
// messages that the user has confirmed. Smaller increases are tolerated, because a busy backlog always drops a few more messages
// than the preview showed.
func ExceedsConfirmed(drops, confirmed uint64) bool { return drops > 2*confirmed }

// PolicyDrops returns the number of messages that a new policy drops from backlogs, and from histories (the messages that are
// retained for replay).
func PolicyDrops(p *admin.PolicyChange) (drops uint64) {
	for _, s := range p.Subscriptions {
		drops += s.Drops
	}
	for _, h := range p.Retention {
		drops += h.Drops
	}
	return drops
}

// ofPurging warns of deleted subscriptions that can still be restored, but that a new policy may erase for good, because the
// policy's per-user caps leave their owners no room for them.
func ofPurging(names []string) (losses []string) {
	for _, name := range names {
		losses = append(losses, fmt.Sprintf("may purge the deleted subscription %s, whose backlog can still be restored", name))
	}
	return losses
}

// OfPolicy describes how a new policy drops, discards or strands messages.
func OfPolicy(p *admin.PolicyChange) (losses []string) {
	add := func(format string, args ...any) { losses = append(losses, fmt.Sprintf(format, args...)) }
	for _, q := range p.OrphanedQueues {
		// The new policy makes the address stop being a queue. Warn even if the queue is empty, because publishers do not notice
		// that messages are no longer stored.
		backlog := human.Plural(q.Messages, "message")
		if q.Error != "" {
			backlog = "an unknown number of messages"
		}
		add("ends the queue %s: new messages are no longer stored, which discards those that find no receiver; "+
			"this detaches %s and freezes %s", q.Address, human.Plural(q.Consumers, "consumer"), backlog)
	}
	losses = append(losses, ofDiscarding(p.Discarding)...)
	for _, setting := range p.Weakened {
		add("can lose messages later, because it changes %s", setting)
	}
	losses = append(losses, ofRetention(p.Retention)...)
	losses = append(losses, ofPurging(p.MayPurge)...)
	for _, s := range p.Subscriptions {
		switch {
		case s.Error != "":
			add("may drop messages of %s, whose backlog is unknown: %s", s.Name, s.Error)
		case s.Expires:
			add("removes %s with %s, because it has been idle for longer than expires-after", s.Name, human.Plural(s.Drops, "message"))
		case s.Drops > 0:
			add("drops %s of %s", human.Plural(s.Drops, "message"), s.Name)
		}
		// Name the lowered limits even after a count, which leaves out what last-value and keep-dropped erase.
		if s.Lowers != "" && !s.Expires {
			losses = append(losses, OfLowering(s.Name, s.Lowers))
		}
	}
	for _, d := range p.DeadLetters {
		if d.To == "" {
			add("drops up to %s of %s that wait for %s", human.Plural(d.Messages, "dead letter"), d.Name, d.From)
		}
	}
	return losses
}

// OfLowering warns that a subscription's limits are lowered, which may drop messages later even if the current backlog fits. The
// second argument is a result of model.Limits.LoweredBy.
func OfLowering(name, lowered string) string {
	return fmt.Sprintf("lowers the limits of %s (%s)", name, lowered)
}

// ofDiscarding describes the address patterns for which a new policy starts to discard messages that have no receiver.
func ofDiscarding(patterns []string) (losses []string) {
	for _, pattern := range patterns {
		losses = append(losses, fmt.Sprintf("makes %s a topic that discards messages that have no subscriber", pattern))
	}
	return losses
}

// ofRetention describes the retained messages that a new policy deletes.
func ofRetention(changes []admin.RetentionChange) (losses []string) {
	add := func(format string, args ...any) { losses = append(losses, fmt.Sprintf(format, args...)) }
	for _, h := range changes {
		switch {
		case h.Error != "":
			add("may delete messages that %s retains for replay: %s", h.Pattern, h.Error)
		case h.Drops > 0 && len(h.Except) > 0:
			add("deletes up to %s that %s retains for replay, except those of %s",
				human.Plural(h.Drops, "message"), h.Pattern, strings.Join(h.Except, ", "))
		case h.Drops > 0:
			add("deletes %s that %s retains for replay", human.Plural(h.Drops, "message"), h.Pattern)
		}
	}
	return losses
}

// Requeue is the preview of a requeue, which moves dead letters out of a dead-letter queue. Each dead letter goes back to its
// origin (the subscription that dead-lettered it), or is published to an address that the request names.
type Requeue struct {
	// Selected is the number of dead letters. If the queue is too long to read, it is an upper bound, unless AtLeast is set.
	Selected uint64
	// AtLeast means that Selected counts only the owner's letters that were read. The rest of the queue may belong to other users.
	AtLeast bool
	// Losses describe the destinations that lack room and would drop messages. A full destination that refuses requeued messages
	// instead appears only in Problems.
	Losses []string
	// Problems holds the Losses, and the reasons why dead letters would stay in the dead-letter queue.
	Problems []string
	// Fails reports that at least one dead letter is certain to stay in the queue, so the requeue would end with an error.
	Fails bool
}

func (p *Requeue) addFailure(reason string) {
	p.Problems = append(p.Problems, reason)
	p.Fails = true
}

// OfRequeue previews the move of the dead letters that req selects from queue. If a dry run of req fails, OfRequeue returns that
// error.
func OfRequeue(ctx context.Context, api *admin.Client, queue *admin.Subscription, req admin.RequeueRequest) (p Requeue, err error) {
	req.DryRun = true
	checked, err := api.Requeue(ctx, req)
	if err != nil {
		return p, err
	}
	m, err := countMoves(ctx, api, queue, req, checked.Own)
	if err != nil {
		return p, err
	}
	p.Selected, p.AtLeast = m.total.Messages, m.isPartial
	if checked.Own {
		p.checkOwnLetters(ctx, api, req, checked)
	} else if req.To == "" {
		p.checkOrigins(ctx, api, req, m.addresses)
	}
	if req.To == "" && m.foreign > 0 {
		p.addFailure("cannot move " + human.Plural(m.foreign, "message") + " that no subscription has dead-lettered; use --to")
	}
	destinations, missing, err := m.destinations(ctx, api, model.CanonicalQueue(req.To))
	for _, name := range missing {
		p.addFailure("cannot move the dead letters for " + name + ", because no such queue or subscription exists")
	}
	for _, to := range destinations {
		if req.To != "" {
			p.checkRoom(&to, m.total, m.unread.Messages == 0 && to.Selector == "", true)
			continue
		}
		ref := admin.SubscriptionRef{Name: to.Name, Owner: to.Owner}
		// Detect a subscription that was deleted and created again after it produced a dead letter. Allow a second of skew,
		// because the two times come from different leaders.
		isRecreated := !to.Queue && to.Created.Sub(m.oldest[ref]) > time.Second
		if isRecreated {
			p.addFailure("cannot move the dead letters for " + to.Name + " from before it was created again; use --to")
		}
		p.checkRoom(&to, sum(m.byOrigin[ref], m.unread), m.unread.Messages == 0, false)
	}
	return p, err
}

// checkRoom records a problem if the destination subscription lacks room for the moved dead letters. isExact means that
// moved.Messages is an exact count rather than an upper bound. isPublish means that the dead letters arrive as new messages, so
// the destination's overflow mode applies as for any publish.
func (p *Requeue) checkRoom(to *admin.Subscription, moved admin.Amount, isExact, isPublish bool) {
	tooMany := to.Limits.MaxMessages > 0 && to.Messages+moved.Messages > to.Limits.MaxMessages
	// tooLarge may be a false alarm, because moved.Bytes includes the dead-letter annotations and so is only an upper bound.
	tooLarge := to.Limits.MaxBytes > 0 && to.Bytes+moved.Bytes > to.Limits.MaxBytes
	isStopped := to.Overflowing != nil
	if !tooMany && !tooLarge && !isStopped {
		return
	}
	overflow := to.Limits.Enforced().Overflow
	text := fmt.Sprintf("%s has no room for %s, and its overflow is %s; raise its limits first",
		to.Name, human.Plural(moved.Messages, "message"), overflow)
	if isStopped && overflow == model.OverflowSuspend {
		text = to.Name + " is suspended; resume it first"
	}
	switch drops := overflow == model.OverflowDropOldest || (isPublish && overflow != model.OverflowReject); {
	case drops:
		text = "drops messages: " + text
		p.Losses = append(p.Losses, text)
		p.Problems = append(p.Problems, text)
	case isStopped || (tooMany && isExact):
		p.addFailure("cannot move all dead letters: " + text)
	default:
		p.Problems = append(p.Problems, "may not move all dead letters: "+text)
	}
}

// moves counts the dead letters that a requeue selects.
type moves struct {
	byOrigin  map[admin.SubscriptionRef]admin.Amount
	oldest    map[admin.SubscriptionRef]time.Time // when each origin's first message was dead-lettered
	addresses map[string]bool                     // the addresses that the dead letters were originally published to
	foreign   uint64                              // messages that are not dead letters, and so have no origin
	unread    admin.Amount                        // messages beyond the first maxPages pages, whose origins are unknown
	total     admin.Amount                        // includes unread
	isPartial bool                                // an owner's count has ended after maxPages pages, and leaves unread empty
}

const (
	// maxPages bounds how much of a dead-letter queue a preview reads.
	maxPages = 20
	// maxAddresses bounds the original addresses on which a preview checks the caller's permission.
	maxAddresses = 20
)

func countMoves(ctx context.Context, api *admin.Client, queue *admin.Subscription, req admin.RequeueRequest, own bool) (moves, error) {
	m := moves{byOrigin: map[admin.SubscriptionRef]admin.Amount{}, oldest: map[admin.SubscriptionRef]time.Time{}, addresses: map[string]bool{}}
	unread := admin.Amount{Messages: queue.Messages, Bytes: queue.Bytes}
	peek := admin.PeekRequest{
		SubscriptionRef: req.SubscriptionRef, At: req.At, Count: 100,
		Selector: req.Selector, MessageID: req.MessageID, DroppedBy: req.Subscription, Own: own,
	}
	for range maxPages {
		page, err := api.Peek(ctx, peek)
		if err != nil {
			return m, err
		}
		unselected := page.Searched - min(page.Searched, uint64(len(page.Messages)))
		unread.Messages -= min(unread.Messages, unselected)
		for _, letter := range page.Messages {
			unread.Messages -= min(unread.Messages, 1)
			unread.Bytes -= min(unread.Bytes, letter.Size)
			origin := cmp.Or(letter.DeadLetter, new(admin.DeadLetter))
			if letter.Seq > req.Through {
				continue
			}
			size := admin.Amount{Messages: 1, Bytes: letter.Size}
			m.total = sum(m.total, size)
			if origin.Subscription == "" {
				m.foreign++
				continue
			}
			ref := admin.SubscriptionRef{Name: origin.Subscription, Owner: origin.Owner}
			m.byOrigin[ref] = sum(m.byOrigin[ref], size)
			m.oldest[ref] = cmp.Or(m.oldest[ref], origin.Time)
			m.addresses[origin.Address] = true
		}
		if page.Next == 0 || page.Next > req.Through {
			return m, nil
		}
		peek.At = page.Next
	}
	if own {
		m.isPartial = true
		return m, nil
	}
	m.unread = unread
	m.total = sum(m.total, unread)
	return m, nil
}

// checkOrigins checks the caller's permission to return dead letters to their origins, which requires the send permission on each
// address that they were originally published to. It records a failure for each forbidden address. req must be a dry run.
func (p *Requeue) checkOrigins(ctx context.Context, api *admin.Client, req admin.RequeueRequest, addresses map[string]bool) {
	if caller, err := api.WhoAmI(ctx); err == nil && maySendAnywhere(caller) {
		return
	}
	for i, address := range slices.Sorted(maps.Keys(addresses)) {
		if i == maxAddresses {
			p.Problems = append(p.Problems, fmt.Sprintf("needs the send permission on %d more of the original addresses, which was not checked",
				len(addresses)-i))
			return
		}
		// Test the send permission with a dry run that names the address as its destination. Only ErrForbidden matters, because
		// the real request does not name a destination.
		req.To = address
		if _, err := api.Requeue(ctx, req); errors.Is(err, admin.ErrForbidden) {
			p.addFailure("cannot move the dead letters of " + address + ", which requires the send permission on it")
		}
	}
}

// checkOwnLetters records a failure if an owner may not move one of its dead letters. The node checks each letter in an owner's dry
// run, whose first page is checked.
func (p *Requeue) checkOwnLetters(ctx context.Context, api *admin.Client, req admin.RequeueRequest, checked admin.RequeueResult) {
	for page := 1; len(checked.Failed) == 0 && checked.Next != 0 && page < maxPages; page++ {
		req.At = checked.Next
		checked, _ = api.Requeue(ctx, req) // an error ends the check
	}
	if len(checked.Failed) > 0 {
		p.addFailure(fmt.Sprintf("cannot move dead letter %d: %s", checked.Failed[0].Seq, checked.Failed[0].Error))
	}
}

func maySendAnywhere(caller admin.Identity) bool {
	isOpen := caller.User == auth.Anonymous && !caller.LoginRequired
	return isOpen || slices.Contains(caller.Roles, auth.Administrator.String())
}

// destinations returns the subscriptions that would receive the dead letters, and the names of the destinations that do not
// exist. If an address is given, the letters go to its subscriptions. Otherwise they go back to their origins.
func (m *moves) destinations(ctx context.Context, api *admin.Client, to string) (found []admin.Subscription, missing []string, err error) {
	if to != "" {
		found, err = api.Subscriptions(ctx, admin.ListSubscriptionsRequest{})
		found = slices.DeleteFunc(found, func(s admin.Subscription) bool { return !model.Subscribes(s.Address, to) })
		if err != nil || len(found) > 0 {
			return found, nil, err
		}
		policy, err := api.Policy(ctx)
		if err != nil {
			return nil, nil, err
		}
		policy.Prepare()
		if policy.For(to).IsQueue() {
			return nil, nil, nil // not missing, because the first message creates the queue
		}
		return nil, []string{to}, nil
	}
	byName := func(a, b admin.SubscriptionRef) int { return cmp.Compare(a.Name, b.Name) }
	for _, ref := range slices.SortedFunc(maps.Keys(m.byOrigin), byName) {
		switch s, err := api.Subscription(ctx, ref); {
		case err == nil:
			found = append(found, s)
		case errors.Is(err, admin.ErrNotFound), errors.Is(err, admin.ErrForbidden): // an owner is not told whether it exists
			missing = append(missing, ref.Name)
		default:
			return nil, nil, err
		}
	}
	return found, missing, nil
}

func sum(a, b admin.Amount) admin.Amount {
	return admin.Amount{Messages: a.Messages + b.Messages, Bytes: a.Bytes + b.Bytes}
}

// OfBrokerRule warns of the backlogs that a broker rule can overfill. Such a rule takes messages from an external broker, and
// keeps doing so while any backlog of its address has room. Another backlog of the address may be full, and then drops messages.
func OfBrokerRule(change admin.BrokerRuleChange) (losses []string) {
	for _, b := range change.MayDrop {
		losses = append(losses, fmt.Sprintf("lets the rule %s drop messages of %s (overflow %s), if that is full while another backlog "+
			"of %s has room; with the overflow reject the rule would wait", change.Name, b.Name, b.Overflow, change.Address))
	}
	return losses
}

// OfUnmatched returns a warning if a broker rule has the option discard-unmatched. Such a rule discards a message from the broker
// if no queue or durable subscription receives the message.
func OfUnmatched(change admin.BrokerRuleChange) []string {
	if !change.DiscardUnmatched {
		return nil
	}
	return []string{fmt.Sprintf("lets the rule %s discard the broker's messages that no queue or durable subscription of %s "+
		"gets; a history keeps them only within its limits", change.Name, change.Address)}
}

// OfResuming returns a warning if a resumed subscription is about to be suspended again, or "" if the backlog has room.
func OfResuming(s *admin.Subscription) string {
	// A backlog counts as full from 95% of its limit. max-bytes is reached when the next message does not fit, so a full backlog
	// can be slightly below the limit.
	const nearlyFull = 0.95
	if s.Limits.Overflow != model.OverflowSuspend || s.Used() < nearlyFull {
		return ""
	}
	return "the backlog is still at its limit, so new messages will suspend it again and be dropped; consume it, or raise its limits"
}

// OfRedelivery checks the result of a redelivery, which returns dropped messages to a subscription. The error says which messages
// were left out and what to do, and is nil if the redelivery is complete.
func OfRedelivery(r admin.Redelivery) error {
	left := human.Plural(r.Remaining, "message")
	switch {
	case r.Full == model.CauseSuspended.String():
		return fmt.Errorf("%s left, because the subscription is suspended; consume its backlog, resume it, and redeliver again", left)
	case r.Full == model.CauseDisk.String():
		return fmt.Errorf("%s left, because a disk is nearly short; free disk space, and redeliver again", left)
	case r.Full == admin.FullOfRuns:
		return fmt.Errorf("%s left, because the selection is too scattered to record without losing other drops; "+
			"redeliver without a selector, or raise memory", left)
	case r.Full != "":
		return fmt.Errorf("%s left, because the backlog is full; raise %s and redeliver again, "+
			"or use `posthouse subscription redeliver --follow` while a consumer runs", left, r.Full)
	case r.TooLarge > 0:
		return fmt.Errorf("%s left, each larger than max-bytes; raise it, and redeliver again", human.Plural(r.TooLarge, "message"))
	case r.Redelivered < r.Selected.Messages:
		return fmt.Errorf("%s ceased to be recoverable meanwhile; see `posthouse subscription drops`",
			human.Plural(r.Selected.Messages-r.Redelivered, "message"))
	}
	return nil
}

// AndRecoverable returns a phrase such as " and 3 recoverable drops", to append to the description of a backlog that is lost
// together with n dropped messages that could still have been redelivered. The result is "" if n is 0.
func AndRecoverable(n uint64) string {
	if n == 0 {
		return ""
	}
	return " and " + human.Plural(n, "recoverable drop")
}

// OfUnrecoverable warns of the dropped messages that a purge or a seek cannot keep. The result is empty if all are kept.
func OfUnrecoverable(lost admin.Amount) []string {
	if lost.Messages == 0 {
		return nil
	}
	return []string{fmt.Sprintf("erases about %s, oldest first, beyond what keep-dropped-bytes, the quota and the disk allow to stay "+
		"recoverable", human.Plural(lost.Messages, "dropped message"))}
}

// OfReducedRetention describes a change that lowers keep-dropped or keep-dropped-bytes, or turns last-value on. The phrases have
// no numbers, because admin.LimitsPreview does not count the affected messages.
func OfReducedRetention(p admin.LimitsPreview) (losses []string) {
	if p.After.KeepDroppedMS < p.Before.KeepDroppedMS || p.After.KeepDroppedBytes < p.Before.KeepDroppedBytes {
		losses = append(losses, "erases the recoverable drops of "+p.Name+" beyond the new keep-dropped and keep-dropped-bytes")
	}
	if p.Before.StartsLastValue(p.After) {
		losses = append(losses, "permanently discards all but the newest message for each key in "+p.Name)
	}
	return losses
}

// OfEdit describes the drops that broker rules can cause once an edited subscription has its new addresses.
func OfEdit(edit admin.SubscriptionEdit) (losses []string) {
	for _, rule := range edit.BrokerRules {
		losses = append(losses, OfBrokerRule(rule)...)
	}
	return losses
}
