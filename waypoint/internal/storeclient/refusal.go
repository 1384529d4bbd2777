package storeclient

import (
	"cmp"
	"fmt"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// Keys in the info map of a rejection.
const (
	infoSubscription amqp.Symbol = "subscription"
	infoReason       amqp.Symbol = "reason"
	infoLimit        amqp.Symbol = "limit"
	infoUsed         amqp.Symbol = "used"
	infoRetryAfter   amqp.Symbol = "retry-after-ms"
	infoShard        amqp.Symbol = "shard"
)

// refusalError converts a shard's refusal into the error for the publisher.
func refusalError(shard uint32, r *pb.Refusal) *amqp.Error {
	r = cmp.Or(r, new(pb.Refusal))
	reason := model.Reason(r.Reason)
	e := &amqp.Error{Condition: amqp.Symbol(r.Condition), Info: map[amqp.Symbol]any{infoReason: reason.String(), infoShard: shard}}
	if e.Condition == "" {
		e.Condition = amqp.ErrCondResourceLimitExceeded
	}
	if r.Subscription != "" {
		e.Info[infoSubscription] = r.Subscription
	}
	if r.Limit != 0 || r.Used != 0 {
		e.Info[infoLimit] = r.Limit
		e.Info[infoUsed] = r.Used
	}
	if r.RetryAfterMs != 0 {
		e.Info[infoRetryAfter] = r.RetryAfterMs
	}
	switch {
	case reason == model.ReasonLimit && r.Subscription != "" && r.Limit+r.Used == 0:
		e.Description = fmt.Sprintf("the backlog of %s is full; consume from it, or raise its limits", r.Subscription)
	case reason == model.ReasonLimit && r.Subscription != "" && float64(r.Used) <= 0.9*float64(r.Limit):
		// The backlog is at no more than 90% of its limit (shard.LowMark), so the subscription does not count as full. Only this
		// message or transaction is too large.
		e.Description = fmt.Sprintf("the backlog of %s has no room for a message or transaction of this size (%d of %d are used); "+
			"consume from it, or raise the limit", r.Subscription, r.Used, r.Limit)
	case reason == model.ReasonLimit && r.Subscription != "":
		e.Description = fmt.Sprintf("the backlog of %s stopped at its limit (%d of %d); "+
			"consume until it is down to 90%%, or raise the limit", r.Subscription, r.Used, r.Limit)
	case reason == model.ReasonTransactionSize && r.LimitName == "":
		e.Description = fmt.Sprintf("not committed: the transaction's messages, times the selectors and patterns of their subscriptions, "+
			"are too much work for one commit (%d messages, of which %d fit); commit more often", r.Used, r.Limit)
	case reason == model.ReasonTransactionSize:
		e.Description = fmt.Sprintf("not committed: the transaction is larger than the %s of subscription %s (%d, but the limit is %d); "+
			"commit more often, or raise the limit", r.LimitName, r.Subscription, r.Used, r.Limit)
	case reason == model.ReasonSize && r.Subscription != "":
		e.Description = fmt.Sprintf("not stored: the message (at least %d bytes) is larger than the max-bytes of %s (%d); "+
			"raise the limit with `posthouse subscription set %s --max-bytes SIZE`",
			r.Used, r.Subscription, r.Limit, model.HintArgument(r.Subscription, "NAME"))
	case reason == model.ReasonDelay:
		e.Description = fmt.Sprintf("not stored: the max-age of %s (%s) would drop the message before its delay (%s) ends; "+
			"shorten the delay, or raise the limit with `posthouse subscription set %s --max-age DURATION`",
			r.Subscription, model.FormatDuration(time.Duration(r.Limit)*time.Millisecond), model.FormatDuration(time.Duration(r.Used)*time.Millisecond),
			model.HintArgument(r.Subscription, "NAME"))
	case r.LimitName == rpc.LimitDiskShare:
		e.Description = fmt.Sprintf("not stored: disk space is low and this user stores most of the messages, so it may fill each "+
			"backlog only up to %d bytes; consume or purge its backlogs, or add disk space", r.Limit)
	case r.LimitName == rpc.LimitUploadSpace:
		e.Description = fmt.Sprintf("not stored: unfinished large messages take more of the disks (%d bytes) than remains available "+
			"(%d bytes); send fewer of them at a time, or add disk space", r.Used, r.Limit)
	case reason == model.ReasonDisk && r.Subscription != "":
		e.Description = fmt.Sprintf("not stored: disk space is low, so the backlog of %s may not grow beyond %d bytes; "+
			"consume, purge or remove it, give it a max-bytes, or add disk space", r.Subscription, r.Limit)
	case reason == model.ReasonDisk && r.Nodes != "":
		e.Description = "not stored: the disk is full on " + r.Nodes + "; consume or purge a backlog, or add disk space"
	case reason == model.ReasonRemoved:
		e.Description = "not stored: the queue or subscription was just deleted; publish the message again"
	case reason == model.ReasonUnwanted && r.Subscription != "":
		// This description and the next are worded for a broker rule that moves messages here from an external broker. A
		// forwarding rule (between two Posthouse clusters) can get the same refusal, but supplies its own text.
		e.Description = fmt.Sprintf("it stays at the broker, because its subscription %s is removed; undelete that, "+
			"or add a subscription or a receiver that takes it", r.Subscription)
	case reason == model.ReasonUnwanted:
		e.Description = "it stays at the broker, because there is no subscription or receiver, or no selector matches it, and a history " +
			"does not count; add one that takes it, or use a rule with discard-unmatched"
	case reason == model.ReasonStale:
		e.Description = "not stored: its subscription has used this number before; forward it under a new source name"
	case reason == model.ReasonOriginsFull:
		e.Description = "not stored: the memory for recognizing forwarded messages is full; raise `memory`"
	case reason == model.ReasonUnauthorized:
		e.Description = "not stored: the address or the message's user-id is not granted to this router; see `posthouse router ls`"
	case reason == model.ReasonDeliveryLost:
		e.Description = "not committed: a message that the transaction settles no longer belongs to its link; it was " +
			"returned after the ack-timeout, given to another consumer, or dropped"
	case reason == model.ReasonTransactionTimeout:
		e.Description = "not committed: the commit took too long; repeat the transaction"
	case reason == model.ReasonOutOfOrder:
		e.Description = "not stored: an earlier attempt was not stored, and a later message from this producer has been; " +
			"publish it as a new message"
	default:
		e.Description = "not stored: " + reason.String()
	}
	return e
}

// localRefusal returns the error for a publish that the client rejects without sending it to the shard.
//
// A network fault is reported as amqp:internal-error (AMQP 2.8.15), because amqp:resource-limit-exceeded would blame the
// publisher.
func localRefusal(shard uint32, reason model.Reason, retryAfter time.Duration) *amqp.Error {
	condition, text := amqp.ErrCondInternalError, "not stored: "+reason.String()
	switch reason {
	case model.ReasonNoQuorum:
		text = "not stored: the cluster has no quorum, or this router cannot reach it"
	case model.ReasonStreamFull:
		condition, text = amqp.ErrCondResourceLimitExceeded, "not stored: too many messages are waiting to be stored"
	case model.ReasonSize:
		condition, text = amqp.ErrCondMessageSizeExceeded, fmt.Sprintf("a stored message may have at most %d bytes", rpc.MaxInlineBytes)
	case model.ReasonPartitioned:
		text = "not delivered: this router is partitioned and cannot tell whether the message must be stored"
	}
	e := &amqp.Error{Condition: condition, Description: text, Info: map[amqp.Symbol]any{infoReason: reason.String()}}
	if shard != 0 {
		e.Info[infoShard] = shard
	}
	if retryAfter > 0 {
		e.Info[infoRetryAfter] = uint32(retryAfter.Milliseconds())
	}
	return e
}

var (
	// errNoQuorum rejects a publish or a transaction that needs the store while the store cannot be reached. That includes a
	// publish to an address that may be durable, before meta (the Raft group for metadata) has sent the address table.
	errNoQuorum = localRefusal(0, model.ReasonNoQuorum, retryAfter)
	// errQueueRemoved rejects a publish to an address whose queue was removed recently; see tombstoneInterest.
	errQueueRemoved = &amqp.Error{
		Condition:   amqp.ErrCondResourceDeleted,
		Description: "not stored: the queue at this address was removed; create it again, or set type: topic in the policy",
		Info:        map[amqp.Symbol]any{infoReason: model.ReasonRemoved.String()},
	}
	errQueueBound = amqp.Errorf(amqp.ErrCondNotAllowed,
		"not stored: this queue was bound to an exchange, and takes none by its name; publish to /exchanges/NAME/KEY")
	// errNoSubscriber rejects a topic publish that a partitioned router can neither store nor deliver.
	errNoSubscriber = &amqp.Error{Condition: errNoQuorum.Condition, Info: errNoQuorum.Info,
		Description: "not delivered: the address has no live subscriber, and this router cannot reach a quorum to store the message"}
)

// unknownError returns the error for a publish with the result store.Unknown, which may or may not have been stored.
func unknownError(shard uint32) *amqp.Error {
	return &amqp.Error{Condition: amqp.ErrCondDetachForced, Description: "it is unknown whether the message was stored",
		Info: map[amqp.Symbol]any{infoReason: "outcome-unknown", infoShard: shard}}
}
