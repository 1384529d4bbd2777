package ingest

import (
	"slices"
	"time"

	"github.com/posthouse/posthouse/router/model"
	"github.com/posthouse/posthouse/waypoint/internal/leader/batch"
	"github.com/posthouse/posthouse/waypoint/internal/leader/cond"
	"github.com/posthouse/posthouse/waypoint/internal/leader/work"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// A message that another cluster forwards has a model.Origin. The leader compares it with what the shard has stored
// from the same source (shard.SourceTable), and with the earlier messages of the batch.

const (
	// A source is forgotten only if the table is more than half full, and nothing has come from it for sourceIdleTime.
	sourceIdleTime     = 90 * 24 * time.Hour
	sourceScanInterval = time.Hour
	// checksumWork is the work of comparing a checksum, in offerOrigin, checkOrigin and Apply together.
	checksumWork = 2 * time.Nanosecond
)

// batchSources holds what a batch adds to the SourceTable.
type batchSources struct {
	stored map[forwardedID]uint64 // the checksums
	growth shard.SourceGrowth
	drops  map[model.Digest]*model.Origin // the last that offerOrigin has counted
}

type forwardedID struct {
	source             model.Digest
	generation, number uint64
}

func (s *batchSources) has(o *model.Origin, number uint64) bool {
	_, ok := s.stored[forwardedID{o.Source, o.Generation, number}]
	return ok
}

func (s *batchSources) add(o *shard.Origin) {
	if s.stored == nil {
		s.stored = map[forwardedID]uint64{}
	}
	s.stored[forwardedID{o.Source, o.Generation, o.Number}] = o.Checksum
}

func (p *publish) isForwarded() bool { return p.stream != nil && p.item.Origin != nil }

// returnsThrough reports whether a subscription forwards to the cluster that p comes from.
func (p *publish) returnsThrough(cur *shard.Cursor) bool {
	return p.isForwarded() && slices.Contains(p.item.Origin.Returns, cur.Name)
}

// offerOrigin counts the work of looking a forwarded message up, and of adding its new drops to gaps, which may visit
// every subscription (G15).
func (in *Ingest) offerOrigin(p *publish) {
	o := p.item.Origin
	if o == nil {
		return
	}
	known := in.cfg.Machine.Sources.Find(o)
	in.work += work.Times(known.Compared, checksumWork)
	// A router that is limited by a grant must not cause gaps outside it. The router may still read the original.
	if len(o.Patterns) > 0 {
		o = new(*o)
		p.item.Origin = o
		o.Patterns = slices.DeleteFunc(slices.Clone(o.Patterns), func(pattern string) bool { return !p.stream.MayPublish(pattern, nil) })
	}
	hasNews := known.CatchesUp || o.Drops != known.Drops
	if previous := in.sources.drops[o.Source]; previous != nil {
		hasNews = o.Drops != previous.Drops || !slices.Equal(o.Patterns, previous.Patterns)
	}
	// A notice may also show that its backlog is a new one.
	if !hasNews && !o.IsNotice() {
		return
	}
	if in.sources.drops == nil {
		in.sources.drops = map[model.Digest]*model.Origin{}
	}
	in.sources.drops[o.Source] = o
	in.work += work.Times(known.Cursors*len(o.Patterns), work.Record)
}

// checkOrigin sets the operation's origin, and reports whether a forwarded message is stored already or must be
// refused.
func (in *Ingest) checkOrigin(p *publish, op *shard.StreamPublish) (duplicate bool, _ *pb.Refusal) {
	op.Origin = &shard.Origin{Origin: *p.item.Origin, User: p.payer}
	o := &op.Origin.Origin
	table := &in.cfg.Machine.Sources
	known := table.Find(o)
	checksum, inBatch := in.sources.stored[forwardedID{o.Source, o.Generation, o.Number}]
	var reason model.Reason
	switch {
	case known.IsStale, inBatch && checksum != o.Checksum:
		reason = model.ReasonStale
	case known.HasMessage, inBatch:
		return true, nil
	case !known.HasPredecessor && !in.sources.has(o, o.After):
		reason = model.ReasonOutOfOrder
	case !table.Reserve(p.payer, &in.sources.growth, &known, in.sources.has(o, o.Number-1), in.cfg.SourceBytes):
		reason = model.ReasonOriginsFull
	default:
		return false, nil
	}
	return false, &pb.Refusal{Condition: cond.Limit, Reason: uint32(reason)}
}

func isNotice(item *rpc.PublishItem) bool { return item.Origin != nil && item.Origin.IsNotice() }

// takeNotice adds a notice to the batch. It has no topic.
func (in *Ingest) takeNotice(s *Stream, item *rpc.PublishItem) {
	p := publish{stream: s, item: *item, payer: s.Payer(item.User)}
	in.offerOrigin(&p)
	p.denied = len(p.item.Origin.Patterns) == 0
	in.proposedPublishes = append(in.proposedPublishes, p)
}

// decideNotice is decide for a notice. Unless that is refused, it takes the seq after *lastSeq, as in Apply.
func (in *Ingest) decideNotice(p *publish, lastSeq *uint64, nodeRefusal *pb.Refusal) shard.StreamPublish {
	op := shard.StreamPublish{Stream: p.stream.id, Number: p.item.StreamSeq}
	table := &in.cfg.Machine.Sources
	known := table.Find(p.item.Origin)
	switch {
	case nodeRefusal != nil:
		p.refuse(&op, nodeRefusal)
	case !table.Reserve(p.payer, &in.sources.growth, &known, false, in.cfg.SourceBytes):
		p.refuse(&op, &pb.Refusal{Condition: cond.Limit, Reason: uint32(model.ReasonOriginsFull)})
	default:
		op.Decision = shard.DecisionNotice
		op.Origin = &shard.Origin{Origin: *p.item.Origin, User: p.payer}
		*lastSeq++
	}
	return op
}

// collectIdleSources makes room in the SourceTable.
func (in *Ingest) collectIdleSources(b *batch.Batch) {
	if now := in.cfg.Epoch.Now(); now.After(in.nextSourceScan) {
		in.nextSourceScan = now.Add(sourceScanInterval)
		b.Cmd.DeleteSource = in.cfg.Machine.Sources.Idle(in.cfg.Raft.Now()-sourceIdleTime.Milliseconds(), in.cfg.SourceBytes/2)
	}
}
