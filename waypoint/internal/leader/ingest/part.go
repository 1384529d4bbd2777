package ingest

import (
	"cmp"
	"errors"
	"maps"
	"math"
	"slices"
	"time"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/leader/batch"
	"github.com/posthouse/posthouse/waypoint/internal/leader/limiter"
	"github.com/posthouse/posthouse/waypoint/internal/leader/message"
	"github.com/posthouse/posthouse/waypoint/internal/leader/work"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// This file admits transactions. A transaction can span several shards, and its publishes and consumer outcomes in one shard are
// called a part. The router sends a part as one item of its publish stream. A transaction with a single part commits at once.
// Several parts need a two-phase commit, in which one shard is the decider and the others are participants:
//   - Each participant prepares its part: it stores the part without letting it take effect.
//   - The decider commits its own part, which commits the transaction. The prepared parts are now "decided", and can no longer be
//     refused.
//   - Each participant commits its prepared part.
//
// takePart matches a part's publishes to feeds (the message logs that subscriptions read), decidePart admits the publishes, and
// partApplied acts on the result. Admission is atomic: if any publish is refused, or the part is only prepared, the batch's
// projections (the positions that Ingest.project has predicted for the messages) are rolled back.

// batchPart is a transaction's part in a batch.
type batchPart struct {
	request  *pb.TransactionPart
	items    []rpc.PublishItem
	prepared *preparedPart // set instead of request if the batch commits a part that was prepared earlier
	payer    string        // the user that is charged for the part
	refusal  *pb.Refusal   // set if an upload is missing, or the publishes exceed work.MaxTransaction
	// The numbers of the uploads that hold the tails (the separately stored remainders) of large messages in items.
	uploads []uint64
	// publishes holds the items after they are matched to feeds. In Command.Publish, the part has one operation, which is
	// followed by one operation for each of these publishes. The slice is set to nil if the part is refused or only prepared,
	// because the batch then stores none of the messages.
	publishes []publish
}

// decodePart decodes and validates the payload of a stream item.
func (in *Ingest) decodePart(payload []byte) (*batchPart, error) {
	request, items, err := rpc.DecodeTransactionPart(payload)
	if err != nil {
		return nil, err
	}
	invalid := func(shard uint32) bool { return shard == rpc.MetaGroup || shard > in.cfg.ShardCount }
	// A transaction with a single part has no ID. If there are several parts, only the decider's part lists the participants.
	decides := request.Id != nil && request.Id.Decider == in.cfg.Shard
	badDecider := request.Id != nil && invalid(request.Id.Decider)
	listsParticipants := len(request.Participants) > 0
	badParticipants := slices.ContainsFunc(request.Participants, invalid) || len(request.Participants) > rpc.Slots
	if badDecider || decides != listsParticipants || badParticipants {
		return nil, errors.New("invalid decider or participants")
	}
	return &batchPart{request: request, items: items}, nil
}

// partIsReady decodes the part at the front of a session's queue, and reports whether it can join a batch.
func (in *Ingest) partIsReady(s *Stream, item *rpc.PublishItem) bool {
	if s.part == nil {
		var err error
		if s.part, err = in.decodePart(item.Payload); err != nil {
			in.cfg.Log.Error("a router has sent a malformed transaction", "router", s.Router, "error", err)
			s.Reset("malformed transaction")
			return false
		}
	}
	return s.deliveries.Ready(s.part.request.Outcomes)
}

// takePart adds a part to the batch, and matches the part's publishes to feeds. s is nil if the batch commits a part that was
// prepared earlier.
//
// Work is measured in estimated processor time, and a part is wide if its work reaches work.LongCommand. A publisher may have
// only one wide part in progress on a node, and holds a slot in work.WideSlots meanwhile. takePart returns false, and adds
// nothing, if a new wide part finds that slot taken.
func (in *Ingest) takePart(s *Stream, item rpc.PublishItem, part *batchPart, feeds batchFeeds) (taken bool) {
	workBefore := in.work
	if part.prepared != nil {
		part.payer = part.prepared.Transaction.User
		in.work += work.Times(len(part.prepared.Transaction.Settlements), work.Record)
	} else {
		part.payer = s.Payer(item.User)
		in.work += work.Times(len(part.request.Outcomes), work.Record)
		if !in.completeUploads(s, part) {
			part.refusal = shard.LateRefusal()
			// Discard the items, because their claimed sizes are unverified, and must not count toward any total.
			part.items = nil
		}
	}
	switch fit := in.matchPart(s, part, feeds, in.work+work.MaxTransaction); {
	case fit == len(part.items):
		// The whole part is within work.MaxTransaction.
	case part.prepared != nil && in.cfg.Machine.ReboundSince(part.prepared.PreparedPart):
		// The part exceeds work.MaxTransaction, but a subscription has changed its address or selector since the prepare. The
		// cheaper matchAsPrepared uses the feeds from the time of the prepare, and could miss that subscription, which would lose
		// accepted messages (G1). So match the part again, without a limit on the work.
		in.matchPart(s, part, feeds, math.MaxInt64)
	case part.prepared != nil:
		// Feeds that were created since the prepare have taken the part over work.MaxTransaction. The transaction has committed
		// and cannot be refused, so leave the new feeds out.
		in.matchAsPrepared(part, feeds)
	default:
		part.refusal = tooWideRefusal(fit, len(part.items))
		part.publishes = nil
	}
	isWide := in.work-workBefore >= work.LongCommand && part.refusal == nil
	// For a prepared part, takeDecidedParts has already taken the slot.
	if isWide && part.prepared == nil && !in.wide.Take(item.Publisher()) {
		return false
	}
	if hasKeys(part.publishes) {
		// Count the work of saveProjections, which will copy the batch's deduplication keys so that this part can be rolled back.
		in.work += work.Times(in.keys, work.KeyCopy)
	}
	for i := range part.publishes {
		in.offer(&part.publishes[i])
	}
	in.proposedPublishes = append(in.proposedPublishes, publish{stream: s, item: item, part: part})
	return true
}

// completeUploads ends the uploads that a part's publishes refer to, and reports whether every tail is completely stored. An
// upload is missing if the upload's stream has expired, or if the router has stopped waiting for the part.
func (in *Ingest) completeUploads(s *Stream, part *batchPart) bool {
	for i := range part.items {
		item := &part.items[i]
		// Upload numbers are unique only within a publish stream. If the tail was uploaded in another stream, the same number in
		// this stream may belong to a different message, so treat the upload as missing.
		inOtherStream := item.Upload != 0 && part.request.UploadStream != s.id
		if inOtherStream || !in.completeUpload(s, item) {
			return false
		}
		if item.Upload != 0 {
			part.uploads = append(part.uploads, item.Upload)
		}
	}
	return true
}

func hasKeys(publishes []publish) bool {
	return slices.ContainsFunc(publishes, func(p publish) bool { return p.item.Key != nil })
}

// matchPart matches a part's publishes to feeds, and returns how many publishes fit before the batch's work exceeds limit.
func (in *Ingest) matchPart(s *Stream, part *batchPart, feeds batchFeeds, limit time.Duration) (fit int) {
	part.publishes = make([]publish, 0, len(part.items))
	for _, item := range part.items {
		p := publish{item: item, payer: part.payer, feed: in.feedsOn(feeds, item.Address), complete: true, decided: part.prepared != nil}
		// A prepared part has no session. The publishes were authorized during the prepare.
		p.denied = s != nil && !s.MayPublish(item.Address, item.Payload)
		if !p.denied {
			in.match(&p)
		}
		if in.work > limit {
			break
		}
		part.publishes = append(part.publishes, p)
	}
	return len(part.publishes)
}

// matchAsPrepared matches a decided part without the filtered feeds (those with a selector or pattern) that were created since
// the prepare. It is used if these feeds would take the part over work.MaxTransaction, because the part can no longer be refused.
// Leaving the feeds out is allowed: a new subscription is only promised later messages (G2), and the commit was requested before
// these subscriptions were created.
func (in *Ingest) matchAsPrepared(part *batchPart, feeds batchFeeds) {
	part.publishes = part.publishes[:0]
	for _, item := range part.items {
		t := in.unfilteredFeed(feeds, item.Address)
		p := publish{item: item, payer: part.payer, feed: t, into: t.asSlice(), complete: true, decided: true}
		part.publishes = append(part.publishes, p)
	}
	// The prepare has reserved room in each feed, and each filtered feed's reservation lists the publishes that the feed
	// selected.
	for _, r := range part.prepared.Transaction.Reservations {
		stored, ok := in.cfg.Machine.Feed(r.Feed)
		if !ok {
			continue
		}
		t := in.addFeed(feeds, &stored)
		for _, i := range r.Publishes {
			part.publishes[i].into = append(part.publishes[i].into, t)
		}
	}
}

// takeDecidedParts adds to the batch the prepared parts whose transactions have committed.
func (in *Ingest) takeDecidedParts(b *batch.Batch, feeds batchFeeds) {
	var waiting []*preparedPart
	for !in.batchFull(b) {
		p := in.transactions.nextCommit()
		if p == nil {
			break
		}
		item := rpc.PublishItem{User: p.Transaction.User}
		if p.isWide() && !in.wide.Take(item.Publisher()) {
			waiting = append(waiting, p) // retried in a later batch, by the next tick at the latest
			continue
		}
		b.Size += int(p.PayloadBytes) + batch.OpBytes
		workBefore := in.work
		in.takePart(nil, item, &batchPart{items: p.publishes, prepared: p}, feeds)
		if in.work-workBefore >= work.LongCommand {
			in.cooldowns.Add(item.Publisher())
		}
		if in.batchFull(b) {
			// This user has filled the batch, so other users' parts go first in the next batch.
			in.transactions.endTurn(p.Transaction.User)
		}
	}
	for _, p := range waiting {
		in.transactions.committing.Push(p)
	}
}

// decidePart adds the operation of a part to the command. If the part commits, the operations of the part's publishes follow.
//
// The only way to learn whether all publishes are admitted is to decide each publish, which changes the batch's state. decidePart
// therefore saves that state first. If the part commits, the changes stay. If the part is refused or only prepared, decidePart
// restores the state, and leaves a single operation in the command.
func (in *Ingest) decidePart(b *batch.Batch, p *publish, lastSeq *uint64, nodeRefusal *pb.Refusal) {
	part := p.part
	at := len(b.Cmd.Publish)
	op := shard.StreamPublish{Decision: shard.DecisionTransaction}
	if part.prepared != nil {
		// The decider has committed, so the part needs no checks and no rollback.
		op.Transaction = &shard.Transaction{Step: pb.ShardTransaction_COMMIT_PREPARED, Id: part.prepared.Transaction.Id}
		b.Cmd.Publish = append(b.Cmd.Publish, op)
		in.decidePublishes(b, part, lastSeq, nil)
		in.settlements.Commit(b, part.prepared.Transaction.Settlements)
		return
	}

	op.Stream = p.stream.id
	op.Number = p.item.StreamSeq
	x, refusal := in.checkPart(b, p.stream, part)
	op.Transaction = x
	b.Cmd.Publish = append(b.Cmd.Publish, op)
	before := saveProjections(part.publishes, *lastSeq)
	if refusal == nil {
		// A part that would not fit even into an empty backlog gets a final refusal, so that the client does not retry.
		oversized := before.oversized(part.publishes)
		refusal = in.decidePublishes(b, part, lastSeq, nodeRefusal)
		// Report the part as oversized only if a limit really refused it. The size check above also counts duplicates, which are
		// not stored, so a part that looks oversized may have been admitted.
		if oversized != nil && model.Reason(refusal.GetReason()) == model.ReasonLimit {
			refusal = oversized
		}
	}
	if refusal == nil && x.Step == pb.ShardTransaction_PREPARE {
		// The publishes are not stored yet, but reserve room so that the commit will fit.
		x.Reservations = before.added(part.publishes)
		refusal = in.transactions.reserve(x, len(part.request.Publishes))
	}
	if refusal == nil {
		in.settlements.Lock(x.Settlements)
		if x.Step == pb.ShardTransaction_COMMIT {
			in.settlements.Commit(b, x.Settlements)
			return
		}
	}

	// The part is refused or only prepared, so the command stores none of the publishes, and the feeds are rolled back. The
	// quotas are rolled back only after a refusal, because a prepared part's publishes must count toward the subscriptions'
	// limits for the rest of this batch.
	*lastSeq = before.restore(refusal != nil)
	if refusal != nil {
		op.Decision = shard.DecisionRefuse
		op.Refusal = refusal
		op.Transaction = nil
	} else {
		*lastSeq++ // A prepare uses up one sequence number.
		if len(part.items) > 0 {
			// Store the encoded publishes with the prepare, so that the commit can read them back.
			op.Payload = part.request.Publishes
		}
	}
	clear(b.Cmd.Publish[at:])
	b.Cmd.Publish = append(b.Cmd.Publish[:at], op)
	part.publishes = nil
}

// checkPart returns the operation for a part, or a refusal that does not depend on admitting the part's publishes.
func (in *Ingest) checkPart(b *batch.Batch, s *Stream, part *batchPart) (x *shard.Transaction, refusal *pb.Refusal) {
	if part.refusal != nil {
		return nil, part.refusal
	}
	request := part.request
	x = &shard.Transaction{Id: request.Id, Participants: request.Participants, Uploads: part.uploads}
	if x.Id != nil {
		x.User = part.payer
		if x.Id.Decider != in.cfg.Shard {
			x.Step = pb.ShardTransaction_PREPARE
		}
		if refusal = in.transactions.admit(s, x); refusal != nil {
			return x, refusal
		}
	}
	x.Settlements, refusal = s.deliveries.Check(b, request.Outcomes)
	return x, refusal
}

// decidePublishes adds the operations of a part's publishes to the command, up to the first refusal.
func (in *Ingest) decidePublishes(b *batch.Batch, part *batchPart, lastSeq *uint64, nodeRefusal *pb.Refusal) *pb.Refusal {
	for i := range part.publishes {
		op := in.decide(b, &part.publishes[i], lastSeq, nodeRefusal)
		if op.Decision == shard.DecisionRefuse {
			return op.Refusal
		}
		b.Cmd.Publish = append(b.Cmd.Publish, op)
	}
	return nil
}

// projections is a copy of the state that decide changes in the feeds of a part, so that decidePart can roll back.
type projections struct {
	lastSeq uint64
	feeds   []*batchFeed
	saved   map[*batchFeed]savedFeed
}

type savedFeed struct {
	limiter.FeedAppend
	quotas []quota
	keys   batchKeys
}

func saveProjections(publishes []publish, lastSeq uint64) *projections {
	p := &projections{lastSeq: lastSeq, saved: map[*batchFeed]savedFeed{}}
	copyKeys := hasKeys(publishes)
	for i := range publishes {
		for _, t := range publishes[i].into {
			if _, ok := p.saved[t]; ok {
				continue
			}
			saved := savedFeed{t.FeedAppend, slices.Clone(t.quotas), t.keys}
			// The deduplication keys are maps, which decide changes in place, so a rollback needs a deep copy. A part without
			// keys does not change the maps, and needs no copy.
			if copyKeys {
				saved.keys = batchKeys{}
				for producer, k := range t.keys {
					saved.keys[producer] = &producerKeys{ids: maps.Clone(k.ids), highest: k.highest}
				}
			}
			p.feeds = append(p.feeds, t)
			p.saved[t] = saved
		}
	}
	return p
}

// oversized returns a refusal if publishes would not fit even into the empty backlog of a subscription whose overflow mode is
// reject. A retry cannot help in that case. Call oversized before the publishes are decided.
func (p *projections) oversized(publishes []publish) *pb.Refusal {
	sizes := map[*batchFeed]shard.Totals{}
	for i := range publishes {
		for _, t := range publishes[i].into {
			if len(t.quotas) > 0 {
				sizes[t] = sizes[t].Add(publishes[i].sizeIn(t))
			}
		}
	}
	for _, t := range p.feeds {
		size := sizes[t]
		for _, q := range t.quotas {
			r := &pb.Refusal{Condition: rpc.OverLimit, Subscription: q.cur.Name, Reason: uint32(model.ReasonTransactionSize)}
			switch over := shard.Excess(q.cur.Limits, size); {
			case over.Messages > 0:
				r.LimitName = "max-messages"
				r.Limit = q.cur.Limits.MaxMessages
				r.Used = size.Messages
				return r
			case over.Bytes > 0:
				r.LimitName = "max-bytes"
				r.Limit = q.cur.Limits.MaxBytes
				r.Used = size.Bytes
				return r
			}
		}
	}
	return nil
}

// added returns one reservation per feed, for the messages that decide has added to the feed since saveProjections. The list is
// sorted by feed ID, because matchAsPrepared builds each publish's list of feeds from it, and that list must be sorted.
func (p *projections) added(publishes []publish) (list []*pb.ShardReservation) {
	selected := map[*batchFeed][]uint32{}
	for i := range publishes {
		for _, t := range publishes[i].into {
			if t != publishes[i].feed {
				selected[t] = append(selected[t], uint32(i))
			}
		}
	}
	slices.SortFunc(p.feeds, func(a, b *batchFeed) int { return cmp.Compare(a.ID, b.ID) })
	for _, t := range p.feeds {
		if added := t.Added.Sub(p.saved[t].Added); added.Messages > 0 {
			list = append(list, &pb.ShardReservation{Feed: t.ID, Messages: added.Messages, Bytes: added.Bytes, Publishes: selected[t]})
		}
	}
	return list
}

// restore rolls the feeds back, and returns the saved last seq. The feeds' quotas are rolled back too if the parameter quotas is
// true. It is false for a prepared part, whose messages must still count toward the subscriptions' limits.
func (p *projections) restore(quotas bool) (lastSeq uint64) {
	for t, saved := range p.saved {
		t.FeedAppend = saved.FeedAppend
		t.keys = saved.keys
		if quotas {
			t.quotas = saved.quotas
		}
	}
	return p.lastSeq
}

// partApplied acts on the result of a part. ops[0] and results[0] belong to the part itself, and the part's publishes follow.
func (in *Ingest) partApplied(
	part *batchPart, ops []shard.StreamPublish, results []shard.PublishResult, at int64, payloads *message.Arena,
) {
	for i := range part.publishes {
		op := &ops[1+i]
		result := &results[1+i]
		in.cfg.Metrics.Published(op, result.Status)
		if result.Status == shard.StatusStored {
			in.cacheStored(&part.publishes[i], op, result, at, payloads)
		}
	}
	switch x := ops[0].Transaction; {
	case x == nil:
		in.cfg.Metrics.Transactions.WithLabelValues("refused").Inc()
	case results[0].Status != shard.StatusTransaction:
		// The state machine has skipped the part, because the publish stream is out of sync. publishesApplied resets the session.
		in.settlements.Release(x.Settlements, false)
	case part.prepared != nil:
		// The batch has committed a part that was prepared earlier.
		in.transactions.remove(part.prepared, true)
	case x.Step == pb.ShardTransaction_PREPARE:
		prepared, ok := in.cfg.Machine.Transactions.Prepared(shard.TransactionIDFromProto(x.Id))
		// If the state machine does not have the part, the command that prepared the part has also aborted it. Add a stand-in
		// record anyway, so that Transactions.Applied releases the part's locks.
		if !ok {
			prepared.ShardPreparedRecord = &pb.ShardPreparedRecord{Transaction: x}
		}
		in.transactions.add(prepared)
	default:
		// The part has committed without a prepare. It is either the transaction's only part, or the decider's part, in which
		// case the participants must commit next.
		in.settlements.Release(x.Settlements, true)
		in.cfg.Metrics.TransactionEnded(true)
		if len(x.Participants) > 0 {
			in.transactions.decided(&pb.ShardDecisionRecord{Id: x.Id, Participants: x.Participants, User: x.User})
		}
	}
}

// tooWideRefusal refuses a transaction that exceeds work.MaxTransaction, and reports how many of the part's messages did fit.
func tooWideRefusal(fit, messages int) *pb.Refusal {
	return &pb.Refusal{Condition: rpc.OverLimit, Reason: uint32(model.ReasonTransactionSize), Limit: uint64(fit), Used: uint64(messages)}
}
