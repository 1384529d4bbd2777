package operations

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/posthouse/posthouse/router/amqp/selector"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/admin"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// electionWait bounds the wait for a Raft group that may have no quorum. After that, this node reports what it knows locally.
// When this node asks meta's leader about a subscription, that leader in turn asks the subscription's shard. It waits for the
// shard a little less than electionWait, so that its report of an unreachable shard arrives before this node gives up.
const electionWait = 4 * time.Second

// Diagnose explains why no messages flow to a subscriber. It works without a quorum, if this node's replica of meta has
// the subscription.
func (a *Admin) Diagnose(ctx context.Context, ref admin.SubscriptionRef) (d admin.Diagnosis, err error) {
	defer a.translate(ctx, &err)
	short, cancel := context.WithTimeout(ctx, electionWait)
	defer cancel()
	if problem := a.leaderProblem(short, rpc.MetaGroup); problem != "" {
		return a.diagnoseLocally(short, ref, problem)
	}
	s, err := a.find(short, metaRef(ref))
	if _, refused := errors.AsType[*rpc.Error](err); refused {
		return d, err
	} else if err != nil {
		return a.diagnoseLocally(short, ref, "no response from meta's leader: "+err.Error())
	}
	a.explainBrokers(ctx, &s)
	explainRefusals(&s, a.nodes.Refusals(ctx, s.Address))
	d = admin.Diagnosis{Name: s.Name, Reasons: s.BlockedReasons}
	if s.AttachedNode != "" {
		d.Client = a.nodes.Subscriber(ctx, &s)
	}
	d.Text = diagnosisText(&s, d.Client)
	return d, nil
}

// explainRefusals adds the most recent refused publish, refusals[0], to s.BlockedReasons, unless s was created after that
// refusal.
func explainRefusals(s *admin.Subscription, refusals []admin.Refusal) {
	if len(refusals) == 0 || refusals[0].Last.Before(s.Created) {
		return
	}
	r := refusals[0]
	text := fmt.Sprintf("refused %s to %q, the last %s ago", countMessages(r.Messages), r.Address, elapsed(r.Last.UnixMilli()))
	if r.User == "" {
		text += ", from another user: ask an operator for the reason" // OwnerView.refusals has removed the details.
	} else {
		text += fmt.Sprintf(", from user %s (container %q) at node %s: %s", r.User, r.ContainerID, r.Node, r.Error)
	}
	// The reason "no messages yet" advises the operator to check the address. That would mislead here, because messages were
	// published, but refused. So remove the reason, unless it reports messages that the selector did not match (Unmatched).
	s.BlockedReasons = slices.DeleteFunc(s.BlockedReasons, func(b admin.BlockedReason) bool {
		return b.Reason == rpc.StallNoMessagesYet && b.Unmatched == 0
	})
	s.BlockedReasons = append(s.BlockedReasons, admin.BlockedReason{Reason: admin.ReasonRefused, Text: text})
}

// diagnoseLocally diagnoses from this node's replica of meta when meta's leader is unavailable. The replica may be stale, so a
// subscription that is not in the replica is reported as unavailable rather than missing.
func (a *Admin) diagnoseLocally(ctx context.Context, ref admin.SubscriptionRef, problem string) (admin.Diagnosis, error) {
	name, shard, ok := a.findLocally(metaRef(ref))
	if !ok {
		return admin.Diagnosis{}, admin.Errorf(admin.ErrUnavailable, "%s", problem)
	}
	problem = cmp.Or(a.leaderProblem(ctx, shard), problem)
	return admin.Diagnosis{Name: name, Text: problem, Reasons: []admin.BlockedReason{{Reason: rpc.StallNoQuorum, Text: problem}}}, nil
}

// leaderProblem describes why a group has no leader. It returns "" if the group has a leader, or if this node cannot tell.
func (a *Admin) leaderProblem(ctx context.Context, group uint32) string {
	cluster, _ := a.nodes.Cluster(ctx)
	for _, g := range cluster.Groups {
		switch {
		case g.ID != group || g.Leader != "":
		case cluster.Version == 0 && cluster.Degraded: // the node has not formed or joined a cluster
			return cluster.Conditions[0].Message
		default:
			return g.Problem
		}
	}
	return ""
}

// diagnosisText joins a subscription's blocked reasons and a description of the client c into one line. c may be nil.
func diagnosisText(s *admin.Subscription, c *admin.ClientInfo) string {
	var texts []string
	for _, r := range s.BlockedReasons {
		texts = append(texts, r.String())
	}
	switch {
	case s.State != "active" && s.State != stateEditing:
		texts = append(texts, "the subscription is "+s.State)
	case len(texts) == 0:
		texts = append(texts, fmt.Sprintf("not blocked: %d of %s in flight", s.InFlight, countMessages(s.Messages)))
	}
	if s.Expires != nil {
		texts = append(texts, expiryText(s))
	}
	if s.IdleNamesakes > 0 {
		texts = append(texts, fmt.Sprintf("other subscriptions with this link name but another container ID store messages without a "+
			"subscriber (%d): if the application generates its container ID, it misses what is published between its runs, "+
			"so set a fixed one", s.IdleNamesakes))
	}
	if c != nil {
		client := fmt.Sprintf("the client is %s, user %s, at %s (connection %s)", c.ContainerID, c.User, c.Remote, c.Connection)
		if c.Stalled != "" {
			client += ", where " + c.Stalled
		}
		texts = append(texts, client)
	}
	return strings.Join(texts, "; ")
}

// expiryText announces s.Expires, which must be set.
func expiryText(s *admin.Subscription) string {
	return fmt.Sprintf("its client has closed it, or did not ask to keep it, so it expires with its backlog at %s unless a subscriber "+
		"attaches; `%s --expires-after none` keeps it", s.Expires.Format(time.RFC3339), s.HintCommand("set"))
}

// blockedReasons lists the reasons that meta and the shard's leader report for a subscription.
func blockedReasons(i *pb.SubscriptionInfo) (list []admin.BlockedReason) {
	if i.Stats == nil && i.ShardUnreachable {
		text := i.StatsError
		if namesShard := strings.HasPrefix(text, rpc.GroupName(i.Shard)); !namesShard {
			text = fmt.Sprintf("shard %d has no leader: %s", i.Shard, text)
		}
		list = append(list, admin.BlockedReason{Reason: rpc.StallNoQuorum, Text: text})
	}
	for _, s := range i.Stats.GetStalls() {
		r := admin.BlockedReason{Reason: s.Reason, Text: stallText(i, s), Seq: s.Seq, Since: optionalTime(s.Since)}
		r.Command = stallCommand(i, s)
		if s.Reason == rpc.StallNoMessagesYet {
			r.Unmatched = s.Count
		}
		if s.Until != rpc.UntilResumed {
			r.Until = optionalTime(s.Until)
		}
		list = append(list, r)
	}
	if limit := i.Stats.GetDiskLimit(); limit > 0 {
		limits := rpc.Limits(i.Limits)
		text := fmt.Sprintf("disk space is low and this backlog is among the largest, so %s applies at %d bytes: "+
			"consume or purge it, or add disk space", limits.Enforced().Overflow, limit)
		if !limits.IsBounded() {
			text += fmt.Sprintf("; it has no size limit, so `%s --max-bytes SIZE` also ends this", model.HintCommand("set", i.Name, i.Owner))
		}
		list = append(list, admin.BlockedReason{Reason: rpc.StallDisk, Text: text})
	}
	if i.QueueDisabled {
		list = insertRootCause(list, admin.BlockedReason{
			Reason: rpc.StallNotQueue, Command: model.HintCommand("rm", i.Name, model.QueueOwner),
			Text: fmt.Sprintf("%q is no longer a queue: make it one again in the policy, or delete its backlog", i.Address),
		})
	}
	return list
}

// insertRootCause inserts cause at the front of list, because the other reasons are only symptoms. If the first reason is that
// the backlog is at a limit, cause goes second instead.
func insertRootCause(list []admin.BlockedReason, cause admin.BlockedReason) []admin.BlockedReason {
	if len(list) > 0 && rpc.IsLimitStall(list[0].Reason) {
		return slices.Insert(list, 1, cause)
	}
	return slices.Insert(list, 0, cause)
}

// stallCommand returns the CLI command that remedies a stall (the shard's reason why messages are not delivered), or "".
func stallCommand(i *pb.SubscriptionInfo, s *pb.Stall) string {
	sub := admin.Subscription{Name: i.Name, Owner: i.Owner, Bound: i.Bound}
	switch s.Reason {
	case rpc.StallPoison, rpc.StallHeld, rpc.StallTooLarge:
		return sub.HintCommand("skip") + " SEQ"
	case rpc.StallSlowConsumer:
		return "posthouse link ls --stalled"
	case rpc.StallSuspended:
		return sub.HintCommand("resume")
	case rpc.StallPaused:
		if s.Until == rpc.UntilResumed {
			return sub.HintCommand("resume")
		}
	}
	return ""
}

// stallText describes a stall to an operator, with the remedy if any.
func stallText(i *pb.SubscriptionInfo, s *pb.Stall) string {
	count := countMessages(s.Count)
	oldest := ""
	if s.Seq != 0 {
		oldest = fmt.Sprintf(", the oldest (%d)", s.Seq)
		if s.Since != 0 {
			oldest += " for " + elapsed(s.Since)
			if node := cmp.Or(s.Router, i.Router); node != "" {
				oldest += " at node " + node
			}
		}
	}
	switch s.Reason {
	case rpc.StallPaused:
		if s.Until == rpc.UntilResumed {
			return "paused by an operator until it is resumed"
		}
		return "paused by an operator until " + time.UnixMilli(s.Until).UTC().Format(time.RFC3339)
	case rpc.StallSuspended:
		return fmt.Sprintf("suspended by its limit %s ago, %s dropped since: make room, and resume it", elapsed(s.Since), count)
	case rpc.StallPoison:
		return fmt.Sprintf("message %d has failed %d times: fix the consumer, or skip the message", s.Seq, s.Count)
	case rpc.StallEmpty:
		return "there is nothing to deliver"
	case rpc.StallNoMessagesYet:
		return noMessagesYetText(i, s)
	case rpc.StallNoConsumer:
		return "no subscriber is attached"
	case rpc.StallConsumerBusy:
		if s.Detail == rpc.DetailOverdue {
			return "a consumer has exceeded the ack-timeout, and gets at most one message at a time until it acknowledges one in time"
		}
		if s.Count == 0 {
			return "the client grants no credit"
		}
		return fmt.Sprintf("the client grants no credit and has %s unacknowledged%s", count, oldest)
	case rpc.StallUnacked:
		switch {
		case s.Detail == rpc.DetailHandover:
			return fmt.Sprintf("the active consumer waits for its predecessor, which has %s unacknowledged%s", count, oldest)
		case s.Detail == rpc.DetailSuspects:
			return fmt.Sprintf("messages that may have crashed a consumer are retried one at a time, with %s unacknowledged%s", count, oldest)
		case s.Detail == rpc.DetailPartial:
			// The rest of the backlog cannot be sent yet, for example because it is delayed or parked.
			return fmt.Sprintf("everything that can be sent now is delivered, with %s unacknowledged%s", count, oldest)
		case s.Limit == 0:
			// The leader sets Limit only when max-in-flight causes the stall.
			return fmt.Sprintf("everything is delivered, with %s unacknowledged%s", count, oldest)
		}
		return fmt.Sprintf("max-in-flight is reached, with %s unacknowledged%s", count, oldest)
	case rpc.StallHeld:
		return heldText(s)
	case rpc.StallMemory:
		return fmt.Sprintf("the node's memory for dispatch is nearly used up, and this subscription has its share (%d bytes, %s passed "+
			"over), so it looks no further ahead: raise `memory`, or consume the largest backlogs that the node's log names", s.Size, count)
	case rpc.StallParked:
		return fmt.Sprintf("the client marked %s undeliverable on this link; another link must attach", count) + standbyText(s)
	case rpc.StallUnselected:
		return fmt.Sprintf("no active consumer's selector matches %s, from message %d on", count, s.Seq) + standbyText(s)
	case rpc.StallReserved:
		return reservedText(s)
	case rpc.StallTooLarge:
		return fmt.Sprintf("message %d has %d bytes, but the receiver's max-message-size is %d (%s too large in all): "+
			"attach a receiver with a higher limit, or skip the message",
			s.Seq, s.Size, s.Limit, count)
	case rpc.StallBackoff:
		return fmt.Sprintf("%s to be retried, of which the next (%d) is due in %s (redelivery-delay)", count, s.Seq, remaining(s.Until))
	case rpc.StallDelayed:
		if s.Detail == rpc.DetailClock {
			return count + " with a delivery delay, or expired by an outage or clock jump that takes five minutes to confirm"
		}
		return fmt.Sprintf("%s with a delivery delay, of which the next (%d) is due in %s", count, s.Seq, remaining(s.Until))
	case rpc.StallAwaitingRouter:
		return "waiting for a node that may have messages in flight to reconnect, or for its lease to expire"
	case rpc.StallSlowReader:
		return "the delivery buffer of the client's node is full: its clients read too slowly"
	case rpc.StallSlowConsumer:
		return fmt.Sprintf("a consumer at node %s holds %s, and has not acknowledged message %d for %s: "+
			"if it is hung, set an ack-timeout, or find and restart it", s.Router, count, s.Seq, elapsed(s.Since))
	case rpc.StallDeadLetters:
		return fmt.Sprintf("the dead-letter queue has not accepted %s for %s: %s", count, elapsed(s.Since), s.Detail)
	case rpc.StallTransaction:
		return fmt.Sprintf("transactions have locked %s; the oldest (%d) has waited %s for the decision of shard %s",
			count, s.Seq, elapsed(s.Since), s.Detail)
	case rpc.StallRefusing:
		if s.Count <= shard.LowMark(s.Limit) {
			return fmt.Sprintf("large messages or transactions are rejected, because they do not fit into the backlog (%s, %d of %d); "+
				"raise the limit, or consume if the backlog has messages", s.Detail, s.Count, s.Limit)
		}
		return fmt.Sprintf("publishes are rejected: the backlog is at its limit (%s, %d of %d); %s",
			s.Detail, s.Count, s.Limit, limitRemedy(s))
	case rpc.StallDropping:
		if i.Stats.GetSuspendCause() != "" {
			return fmt.Sprintf("new messages are dropped: the backlog has reached its limit (%s); %s", s.Detail, limitRemedy(s))
		}
		return fmt.Sprintf("the backlog has dropped messages in the last minute (%s); if that continues, %s", s.Detail, limitRemedy(s))
	case rpc.StallFull:
		if s.Detail == model.CauseMaxMessages.String() {
			return fmt.Sprintf("the backlog has no room for another message (%s, %d of %d); %s", s.Detail, s.Count, s.Limit, limitRemedy(s))
		}
		return fmt.Sprintf("the backlog has no room for another message of its average size (%s, %d of %d); %s",
			s.Detail, s.Count, s.Limit, limitRemedy(s))
	}
	return s.Reason
}

// emptyGracePeriod is how long a new subscription may stay empty before the diagnosis suggests a mistake. Until then, the
// publishers have probably not started yet.
const emptyGracePeriod = 5 * time.Minute

// noMessagesYetText describes a subscription that has never had a message.
func noMessagesYetText(i *pb.SubscriptionInfo, s *pb.Stall) string {
	if s.Count > 0 { // s.Count is the number of recently published messages that the selector did not match.
		return fmt.Sprintf("its selector matches nothing: %s recently published to %q, none matching %s; %s",
			countMessages(s.Count), i.Address, i.Selector, selector.Explain(i.Selector))
	}
	advise := func(suspects string) string {
		if time.Since(time.UnixMilli(i.CreatedAt)) < emptyGracePeriod {
			return ""
		}
		return "; check " + suspects
	}
	if i.Bound {
		return "no message has matched a binding in " + elapsed(i.CreatedAt) + advise("its bindings and the routing keys")
	}
	what, suspects := "nothing", "the address"
	// If the subscription has a selector, messages may have been published without matching it although s.Count is 0, because
	// each new leader counts from 0. So the text then claims only that nothing matching was stored.
	if i.Selector != "" {
		what, suspects = "nothing that matches "+i.Selector, "the address and the selector; "+selector.Explain(i.Selector)
	}
	kind := "subscription"
	if i.Queue {
		kind = "queue"
	}
	text := fmt.Sprintf("%s has been stored for %q since the %s was created %s ago", what, i.Address, kind, elapsed(i.CreatedAt))
	text += advise(suspects)
	looksLikePattern := func(address string) bool { return strings.ContainsAny(address, "*#") && !model.IsPattern(address) }
	if model.AnyElement(i.Address, looksLikePattern) {
		text += " (* and # are wildcards only as whole segments)"
	}
	return text
}

// limitRemedy returns the remedy for a stall at a limit.
func limitRemedy(s *pb.Stall) string {
	if s.Detail == model.CauseExpired.String() {
		return "consume faster, or set a dead-letter address and dead-letter-expired"
	}
	if rpc.IsFailureStall(s) {
		return "check the consumers, or set a dead-letter address"
	}
	if s.Detail == model.CauseDisk.String() {
		return "consume faster, or add disk space"
	}
	return "consume faster, or raise " + s.Detail
}

// reservedText describes messages that wait because the consumers that could take them are busy (rpc.StallReserved).
func reservedText(s *pb.Stall) string {
	cause := "no consumer that could take them has credit and room in its window"
	if s.Detail == rpc.DetailGroup {
		cause = "the consumer that has their message group must grant credit or acknowledge its messages"
	}
	return fmt.Sprintf("%s waiting, from message %d on: %s", countMessages(s.Count), s.Seq, cause)
}

// heldText describes messages that are held back behind a failing message (rpc.StallHeld).
func heldText(s *pb.Stall) string {
	where := "to keep the order"
	switch {
	case s.Limit == 1:
		where = "in its message group"
	case s.Limit > 1:
		where = fmt.Sprintf("in its message group and %d other groups", s.Limit-1)
	}
	return fmt.Sprintf("message %d has been failing for %s, with %s held back %s: fix the consumer, "+
		"set max-deliveries, or skip the message", s.Seq, elapsed(s.Since), countMessages(s.Count), where)
}

func standbyText(s *pb.Stall) string {
	if s.Detail == rpc.DetailStandby {
		return " (other consumers stand by: max-active-consumers)"
	}
	return ""
}

func countMessages(n uint64) string {
	if n == 1 {
		return "1 message"
	}
	return fmt.Sprintf("%d messages", n)
}

// elapsed formats the time since a Unix time in milliseconds.
func elapsed(since int64) string {
	return max(time.Since(time.UnixMilli(since)), 0).Round(time.Second).String()
}

// remaining formats the time until a Unix time in milliseconds.
func remaining(until int64) string {
	return max(time.Until(time.UnixMilli(until)), 0).Round(100 * time.Millisecond).String()
}

// findLocally finds a subscription in this node's replica of meta, which may be stale.
func (a *Admin) findLocally(ref *pb.SubscriptionRef) (name string, shard uint32, ok bool) {
	m := a.cfg.Member
	if m == nil {
		return "", 0, false
	}
	s := m.Meta.Named(ref)
	if s == nil {
		return "", 0, false
	}
	return s.Name(), m.Meta.Shard(s.Address), true
}
