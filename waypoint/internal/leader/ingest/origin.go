package ingest

import (
	"maps"
	"slices"
	"time"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/leader/batch"
	"github.com/posthouse/posthouse/waypoint/internal/leader/work"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// This file admits the messages that a forwarding rule ("rule" below) brings from another cluster. A rule resends messages after
// a failure, so the leader must detect duplicates and messages that arrive out of order.
//
// Each forwarded message has a model.Origin, which names its source (the forwarding subscription in the other cluster) and has a
// checksum that identifies the message. The leader compares the origin with the checksums that the shard has stored for that
// source (shard.SourceTable), and with the earlier messages of the batch. In other respects the message is an ordinary publish,
// except that admitForwarded can make the rule wait.
//
// An origin also counts the messages that the source has dropped. The shard reports these drops to its subscribers as gaps
// (reports of missing messages). A notice is an item of a publish stream that has an origin but no message, and only reports the
// source's state.

const (
	// A source is forgotten only if the SourceTable is more than half full, and the source has sent nothing for sourceIdleTime.
	sourceIdleTime     = 90 * 24 * time.Hour
	sourceScanInterval = time.Hour
	// checksumWork is the estimated work per compared checksum. It covers the lookups in offerOrigin, checkOrigin and Apply.
	checksumWork = 2 * time.Nanosecond
	// consumerProgressTimeout is how long a forwarding rule waits for room in a full subscription whose consumer acknowledges
	// nothing.
	consumerProgressTimeout = 30 * time.Second
)

// batchSources holds what a batch adds to the SourceTable.
type batchSources struct {
	// isStored has a key for each forwarded message that the batch accepts. The value is true if the message is stored, and false
	// if no subscription takes the message. In both cases, the source's next message is then in order (checkOrigin).
	isStored map[forwardedID]bool
	growth   shard.SourceGrowth
	// drops has, for each source, the last origin in the batch for whose drops offerOrigin has added work. Later messages with
	// the same drops and patterns do not add that work again, unless they are notices.
	drops map[model.Digest]*model.Origin
}

type forwardedID struct {
	source               model.Digest
	generation, checksum uint64
}

func (p *publish) isForwarded() bool { return p.stream != nil && p.item.Origin != nil }

// returnsThrough reports whether a subscription forwards to the cluster that p comes from.
func (p *publish) returnsThrough(cur *shard.Cursor) bool {
	return p.isForwarded() && slices.Contains(p.item.Origin.ReverseBacklogs, cur.Name)
}

// offerOrigin adds the estimated work of a forwarded message to the batch's total, which is limited so that one user's messages
// cannot delay other users for long (G15). That work is the lookup in the SourceTable and, if the source has new drops, reporting
// the drops as gaps, which may visit every subscription.
func (in *Ingest) offerOrigin(p *publish) {
	o := p.item.Origin
	if o == nil {
		return
	}
	known := in.cfg.Machine.Sources.Find(o)
	in.work += work.Times(known.Compared, checksumWork)
	// The source's drops cause gaps in the subscriptions that match o.Patterns, so keep only the patterns that the router may
	// publish to. Edit a copy, because the router may still read the original.
	if len(o.Patterns) > 0 {
		o = new(*o)
		p.item.Origin = o
		o.Patterns = slices.DeleteFunc(slices.Clone(o.Patterns), func(pattern string) bool { return !p.stream.MayPublish(pattern, nil) })
	}
	hasGapUpdate := known.CatchesUp || o.Drops != known.Drops
	if previous := in.sources.drops[o.Source]; previous != nil {
		hasGapUpdate = o.Drops != previous.Drops || !slices.Equal(o.Patterns, previous.Patterns)
	}
	// The rest adds the work of updating the subscriptions' gaps. A notice counts even without new drops, because the notice may
	// show that the source has been replaced (Origin.Backlog).
	if !hasGapUpdate && !o.IsNotice() {
		return
	}
	if in.sources.drops == nil {
		in.sources.drops = map[model.Digest]*model.Origin{}
	}
	in.sources.drops[o.Source] = o
	in.work += work.Times(known.Cursors*len(o.Patterns), work.Record)
}

// checkOrigin sets op.Origin, and reports whether a forwarded message is already stored or must be refused.
func (in *Ingest) checkOrigin(p *publish, op *shard.StreamPublish) (duplicate bool, _ *pb.Refusal) {
	op.Origin = &shard.Origin{Origin: *p.item.Origin, User: p.payer}
	o := &op.Origin.Origin
	table := &in.cfg.Machine.Sources
	known := table.Find(o)
	_, followsInBatch := in.sources.isStored[forwardedID{o.Source, o.Generation, o.After}]
	var reason model.Reason
	switch {
	case known.IsStale:
		reason = model.ReasonStale
	case known.HasMessage, in.sources.isStored[forwardedID{o.Source, o.Generation, o.Checksum}]:
		return true, nil
	case !known.HasPredecessor && !followsInBatch:
		reason = model.ReasonOutOfOrder
	case !table.Reserve(p.payer, &in.sources.growth, &known, in.cfg.SourceBytes):
		reason = model.ReasonOriginsFull
	default:
		return false, nil
	}
	return false, &pb.Refusal{Condition: rpc.OverLimit, Reason: uint32(reason)}
}

// admitForwarded returns a refusal if the forwarding rule should wait instead of overflowing a backlog. The rule waits if no
// durable subscription has room for the message, and at least one full subscription is expected to make room.
//
// The refusal goes back to the forwarding rule, which resends the message later. A rule for an external broker gets a deferral
// instead, which keeps the message in the router's publish stream for a retry. A deferral does not suit forwarding rules, because
// the deferred messages of many clusters could fill that stream.
func (in *Ingest) admitForwarded(b *batch.Batch, p *publish) *pb.Refusal {
	var fullRefusal *pb.Refusal
	for _, t := range p.into {
		size := p.sizeIn(t)
		// The subscription that had room for the previous message probably still has room, which saves the search.
		if t.withRoom != nil && !p.returnsThrough(t.withRoom) && in.hasRoom(b, t, t.withRoom, p) {
			return nil
		}
		for _, sub := range in.cfg.Machine.Subscribers(t.ID) {
			switch cur, ok := in.cfg.Machine.Cursor(sub); {
			case !ok || !isDurable(&cur) || p.returnsThrough(&cur):
			case cur.Limits.MaxBytes != 0 && size.Bytes > cur.Limits.MaxBytes:
				// The message would not fit into an empty backlog, so waiting for this subscription cannot help.
			case in.hasRoom(b, t, &cur, p):
				// One subscription with room is enough, because a full backlog must not affect other subscribers (G6).
				t.withRoom = &cur
				return nil
			case in.isConsumerProgressing(&cur) && !in.overflows.isOverflowing(&cur, in.cfg.Raft.Now()):
				fullRefusal = &pb.Refusal{Condition: rpc.OverLimit, Reason: uint32(model.ReasonLimit), Subscription: cur.Name}
			}
		}
	}
	return fullRefusal
}

// isConsumerProgressing reports whether the consumer of a full subscription can be expected to make room. That is assumed for
// consumerProgressTimeout after the last acknowledgment, or longer while a consumer is attached (see below).
func (in *Ingest) isConsumerProgressing(cur *shard.Cursor) bool {
	now := in.cfg.Raft.Now()
	since := cur.AckedAt
	if in.cfg.HasSubscriber(cur.Sub) {
		// A consumer is attached, but its last acknowledgment may be old merely because no messages arrived during an outage. So
		// the timeout starts when a rule first finds the subscription full after that acknowledgment.
		if in.foundFullAt[cur.Sub] <= cur.AckedAt {
			in.foundFullAt[cur.Sub] = now
		}
		since = in.foundFullAt[cur.Sub]
	}
	return since != 0 && now-since < consumerProgressTimeout.Milliseconds()
}

func isDurable(cur *shard.Cursor) bool {
	return !cur.IsHistory() && !model.IsReaderName(cur.Name) && !cur.Status.Removed
}

// noteOrigin records the decision on a forwarded message for the later messages of the batch.
func (in *Ingest) noteOrigin(op *shard.StreamPublish, lastSeq *uint64) {
	o := op.Origin
	switch {
	case o == nil, op.Decision == shard.DecisionDuplicate:
		return
	case op.Decision == shard.DecisionRefuse:
		op.Origin = nil
		return
	case op.Decision == shard.DecisionNoSubscribers:
		*lastSeq++ // The state machine uses up a seq for a forwarded message even if no subscription takes the message.
	}
	if in.sources.isStored == nil {
		in.sources.isStored = map[forwardedID]bool{}
	}
	in.sources.isStored[forwardedID{o.Source, o.Generation, o.Checksum}] = op.Decision == shard.DecisionStore
}

func isNotice(item *rpc.PublishItem) bool { return item.Origin != nil && item.Origin.IsNotice() }

// takeNotice adds a notice to the batch. A notice only reports the state of its source, so it has no message and no feed.
func (in *Ingest) takeNotice(s *Stream, item *rpc.PublishItem) {
	p := publish{stream: s, item: *item, payer: s.Payer(item.User)}
	in.offerOrigin(&p)
	p.denied = len(p.item.Origin.Patterns) == 0
	in.proposedPublishes = append(in.proposedPublishes, p)
}

// decideNotice admits or refuses a notice, as decide does for a publish. It increments *lastSeq for an accepted notice, because
// the state machine uses up a seq for the notice.
func (in *Ingest) decideNotice(p *publish, lastSeq *uint64, nodeRefusal *pb.Refusal) shard.StreamPublish {
	op := shard.StreamPublish{Stream: p.stream.id, Number: p.item.StreamSeq}
	table := &in.cfg.Machine.Sources
	known := table.Find(p.item.Origin)
	switch {
	case nodeRefusal != nil:
		p.refuse(&op, nodeRefusal)
	case !table.Reserve(p.payer, &in.sources.growth, &known, in.cfg.SourceBytes):
		p.refuse(&op, &pb.Refusal{Condition: rpc.OverLimit, Reason: uint32(model.ReasonOriginsFull)})
	default:
		op.Decision = shard.DecisionNotice
		op.Origin = &shard.Origin{Origin: *p.item.Origin, User: p.payer}
		*lastSeq++
	}
	return op
}

// collectIdleSources periodically deletes idle sources from the SourceTable. It also resets in.overflows, and removes the
// subscriptions without a consumer from in.foundFullAt.
func (in *Ingest) collectIdleSources(b *batch.Batch) {
	if now := in.cfg.Epoch.Now(); now.After(in.nextSourceScan) {
		in.nextSourceScan = now.Add(sourceScanInterval)
		b.Cmd.DeleteSource = in.cfg.Machine.Sources.Idle(in.cfg.Raft.Now()-sourceIdleTime.Milliseconds(), in.cfg.SourceBytes/2)
		in.overflows = newOverflowWatch()
		maps.DeleteFunc(in.foundFullAt, func(sub uint64, _ int64) bool { return !in.cfg.HasSubscriber(sub) })
	}
}
