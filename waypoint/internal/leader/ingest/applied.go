package ingest

import (
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/leader/batch"
	"github.com/posthouse/posthouse/waypoint/internal/leader/message"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// publishesApplied runs once the batch's Raft command has been applied. It acknowledges the publishes to the routers that sent
// them, and passes the stored messages on to dispatch, which delivers them to consumers.
func (in *Ingest) publishesApplied(b *batch.Batch, res *shard.Result) {
	// Each router's Stream of numbered publishes gets one cumulative acknowledgment. The acknowledgment lists as exceptions the
	// publishes that were refused, and those that are unmatched, which means that no subscription takes the message.
	var payloads message.Arena
	acks := map[*Stream]*rpc.PublishAck{}
	var s *Stream
	var ack *rpc.PublishAck // the acknowledgment for s
	next := 0               // the index in b.Cmd.Publish
	for i := range in.proposedPublishes {
		p := &in.proposedPublishes[i]
		op := &b.Cmd.Publish[next]
		result := &res.Publish[next]
		if p.part == nil {
			in.cfg.Metrics.Published(op, result.Status)
		} else {
			in.partApplied(p.part, b.Cmd.Publish[next:], res.Publish[next:], res.Time, &payloads)
			// In the command, a part that commits is followed by one operation for each of its publishes. Skip these.
			next += len(p.part.publishes)
		}
		next++
		if p.stream == nil {
			// p commits this shard's part of a transaction, which was prepared earlier in a two-phase commit. The commit did not
			// come from a Stream, so there is no number to acknowledge.
			continue
		}
		if p.stream != s {
			s = p.stream
			if ack = acks[s]; ack == nil {
				ack = new(rpc.PublishAck)
				acks[s] = ack
			}
		}
		ack.Through = p.item.StreamSeq
		switch result.Status {
		case shard.StatusStored, shard.StatusNoSubscribers:
			stored := result.Status == shard.StatusStored
			if stored {
				in.cacheStored(p, op, result, res.Time, &payloads)
			}
			// A stored message can still be unmatched, for example if it comes from an external broker and is stored only for
			// replay.
			if p.isUnmatched(stored) {
				// An exception without a refusal means "unmatched". The router then lets its non-durable receivers determine the
				// outcome.
				ack.Exceptions = append(ack.Exceptions, rpc.PublishException{StreamSeq: p.item.StreamSeq})
			}
		case shard.StatusDuplicate, shard.StatusTransaction, shard.StatusNotice: // a success, so no exception is listed
		case shard.StatusRefused:
			refusal := &pb.Refusal{Condition: rpc.OverLimit, Reason: uint32(model.ReasonCanceled)}
			// op.Refusal is nil if the router canceled the publish, or if the state machine refused it.
			if op.Refusal != nil {
				refusal = op.Refusal
			}
			ack.Exceptions = append(ack.Exceptions, rpc.PublishException{StreamSeq: p.item.StreamSeq, Refusal: refusal})
		default:
			// The state machine has ignored the item, because the stream no longer exists, or the item's number is not the
			// stream's next number. Acknowledge nothing, and end the session.
			ack.Through = 0
			s.Reset("the publish stream is out of sync")
		}
	}
	for s, ack := range acks {
		if ack.Through > 0 {
			s.SendPublishAck(ack)
		}
	}
	for _, t := range in.proposedFeeds {
		if t.feed != nil {
			in.dispatch.Grew(t.ID)
			in.alarms.FeedGrew(t.ID)
		}
		in.reportQuotas(t)
	}
}

// cacheStored appends a stored message to the cache of each feed that stores the message. A feed is the log of the messages for
// one address and selector. An address has an unfiltered feed, and may have filtered feeds for selectors and patterns.
func (in *Ingest) cacheStored(p *publish, op *shard.StreamPublish, result *shard.PublishResult, storedAt int64, payloads *message.Arena) {
	// The loop walks p.into (the feeds that store the message) and result.FilteredFeeds in step. The two lists have the same
	// order, but the second omits the unfiltered feed, p.feed.
	selected := result.FilteredFeeds
	var payload []byte
	for _, t := range p.into {
		location := result.Location
		if t != p.feed {
			location = selected[0]
			selected = selected[1:]
		}
		if t.feed == nil || location.Feed == 0 {
			continue
		}
		at := location.At
		m := message.Message{
			Seq: at.Seq, Time: storedAt, Expiry: op.Expiry, Delay: op.Delay, Group: op.Group, Priority: op.Priority, ValueKey: op.ValueKey,
			Before: at.Totals.Sub(p.sizeIn(t)), After: at.Totals, TailSize: op.TailSize,
		}
		m.Shared = len(p.into) > 1
		m.Address = t.view.Recorded(op.Address)
		if t.feed.HasLinks() {
			// The payload is cached only for a feed that has a consumer attached. All feeds of the message share one copy.
			if payload == nil {
				payload = payloads.Copy(p.item.Payload)
			}
			m.Payload = payload
		}
		t.feed.Append(m)
	}
}
