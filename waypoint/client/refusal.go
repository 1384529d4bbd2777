package client

import (
	"cmp"
	"fmt"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/model"
	"github.com/posthouse/posthouse/waypoint/rpc"
)

// Keys of the info map of an error.
const (
	infoSubscription amqp.Symbol = "subscription"
	infoReason       amqp.Symbol = "reason"
	infoLimit        amqp.Symbol = "limit"
	infoUsed         amqp.Symbol = "used"
	infoRetryAfter   amqp.Symbol = "retry-after-ms"
	infoShard        amqp.Symbol = "shard"
)

// refusalError is what a publisher is told of a refusal.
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
	case reason == model.ReasonLimit && r.Subscription != "":
		e.Description = fmt.Sprintf("subscription %s has %d of %d and refuses more", r.Subscription, r.Used, r.Limit)
	case reason == model.ReasonRemoved:
		e.Description = "not kept: what was kept of the address has just been removed; publish it again"
	case reason == model.ReasonOutOfOrder:
		e.Description = "not kept: it was refused or wanted by nobody before, the answer was lost, and a later message is kept by now; publish it again"
	default:
		e.Description = "not kept: " + reason.String()
	}
	return e
}

// localRefusal is a refusal that the agent itself decides on, for messages that never had a number.
//
// The condition is amqp:internal-error where the fault is the network's: "operator intervention might be necessary to
// resume normal operation" (2.8.15). amqp:resource-limit-exceeded would blame the publisher.
func localRefusal(shard uint32, reason model.Reason, retryAfter time.Duration) *amqp.Error {
	condition, text := amqp.ErrCondInternalError, "not kept: "+reason.String()
	switch reason {
	case model.ReasonNoQuorum:
		text = "not stored: the cluster has no quorum, or this router cannot reach it"
	case model.ReasonStreamFull:
		condition, text = amqp.ErrCondResourceLimitExceeded, "not kept: too much waits to be kept already"
	case model.ReasonSize:
		condition, text = amqp.ErrCondMessageSizeExceeded, fmt.Sprintf("a message that is to be kept may have %d bytes", rpc.MaxInlineBytes)
	case model.ReasonPartitioned:
		text = "this router is cut off and can't tell whether the message must be kept"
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
	// errNoQuorum rejects a publish to an address that is or may be durable before the router has reached meta.
	errNoQuorum = localRefusal(0, model.ReasonNoQuorum, retryAfter)
	// errNoSubscriber rejects a topic publish that a partitioned router can neither store nor deliver.
	errNoSubscriber = &amqp.Error{Condition: errNoQuorum.Condition, Info: errNoQuorum.Info,
		Description: "not delivered: the address has no live subscriber, and this router cannot reach a quorum to store the message"}
)

// unknownError goes with an answer of unknown outcome.
func unknownError(shard uint32) *amqp.Error {
	return &amqp.Error{Condition: amqp.ErrCondDetachForced, Description: "whether the message is kept is not known",
		Info: map[amqp.Symbol]any{infoReason: "outcome-unknown", infoShard: shard}}
}
