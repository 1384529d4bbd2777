package ingest

import (
	"github.com/posthouse/posthouse/raft/clustertime"
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/leader/message"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// setHeadFields copies a message's expiry, delivery delay, group, priority and last-value key (together, message.Head) from the
// payload into op, the operation that will store the message. It returns a refusal if the delivery delay is too long.
func (in *Ingest) setHeadFields(op *shard.StreamPublish, p *publish) *pb.Refusal {
	head := message.ParseHead(op.Address, op.Payload, in.cfg.Raft)
	// p.decided marks a publish of a committed transaction, which cannot be refused any more. Its delay was checked when the
	// transaction was prepared.
	if head.Delay != (shard.Delay{}) && !p.decided {
		if refusal := in.checkDelay(p, head.Delay); refusal != nil {
			return refusal
		}
	}
	op.Expiry = head.Expiry
	op.Delay = head.Delay
	op.Group = head.Group
	op.Priority = head.Priority
	op.ValueKey = p.valueKey(&head)
	return nil
}

// valueKey returns the last-value key of a publish, or zero for none. In a last-value backlog, a message replaces the older
// messages that have the same key. Two kinds of message get no key:
//   - A delayed message, because it cannot serve as the current value yet.
//   - A dead letter or a requeued message. Such a message is old although it joins the end of the backlog, so it could replace a
//     newer value.
func (p *publish) valueKey(head *message.Head) model.Digest {
	if head.Delay != (shard.Delay{}) || rpc.IsMoved(p.item.User) || p.item.TargetSub != 0 {
		return model.Digest{}
	}
	return head.ValueKey
}

// parseValueKey is valueKey for a publish whose head is not parsed yet.
func (in *Ingest) parseValueKey(p *publish) model.Digest {
	head := message.ParseHead(p.item.Address, p.item.Payload, in.cfg.Raft)
	return p.valueKey(&head)
}

// checkDelay refuses a delayed message that max-age would drop before the message is due. If the address has a queue, the queue's
// max-age decides. Otherwise the longest max-age among the subscriptions decides, because one subscription's short max-age must
// not keep the message from the other subscriptions (guarantee G6).
func (in *Ingest) checkDelay(p *publish, d shard.Delay) *pb.Refusal {
	delay := max(d.Millis, d.Until-clustertime.WallNow(in.cfg.Raft))
	limit := in.ageLimitFor(p)
	if limit.Sub == 0 || delay < limit.Millis {
		return nil
	}
	cur, _ := in.cfg.Machine.Cursor(limit.Sub)
	return &pb.Refusal{
		Condition: string(amqp.ErrCondPreconditionFailed), Reason: uint32(model.ReasonDelay), Subscription: cur.Name,
		Limit: uint64(limit.Millis), Used: uint64(delay),
	}
}

// ageLimitFor returns the max-age that bounds the delay of a publish.
func (in *Ingest) ageLimitFor(p *publish) (longest shard.AgeLimit) {
	for _, t := range p.into {
		if t.ageLimit == nil { // The search visits all subscriptions of the feed, so the result is cached for the batch.
			t.ageLimit = new(in.cfg.Machine.AgeLimit(t.ID))
		}
		if t.ageLimit.Queue {
			return *t.ageLimit
		}
		if t.ageLimit.Millis > longest.Millis {
			longest = *t.ageLimit
		}
	}
	return longest
}
