package shard

import (
	"cmp"
	"fmt"
	"maps"
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
)

// This file applies clients' transactions to the shard's state. A "part" is the share of a transaction that belongs to one shard:
// messages to publish, and outcomes of deliveries.
//
// Each router numbers its publishes to a shard in a publish stream, so that they are applied in order and only once. A part gets
// the same guarantee by traveling as one publish of the stream, marked DecisionTransaction. The part's messages follow in the
// same Raft command as unnumbered publishes (Stream 0), and are stored only if the part commits. For example, a part with three
// messages that follows publish 41 takes number 42, and the router's next publish is 43.
//
// If a transaction involves several shards, it uses two-phase commit. The participants (all shards but one) first prepare their
// parts. The remaining shard, the decider, then records the decision to commit. If a participant asks for the decision before
// there is one, the decider "fences" the transaction: it promises never to commit it, so that the answer is final.
// ../leader/DESIGN.md describes this protocol.
//
// A prepared part keeps its messages encoded in a single payload. When the part commits, the leader reads that payload and
// proposes the messages again. A stored message points to its bytes in the Raft log, but cannot point into the older entry that
// prepared the part: storage requires the pointers of a feed (a sequence of stored messages) to be in log order.
//
// The tail of a large message (the bytes after its start) arrives ahead of the part, as an upload that belongs to the stream. The
// part takes over these uploads when the part commits or is prepared, so that a prepared part can commit even after the router
// and the stream are gone.

// These are the operations on transactions, which transaction.proto documents: a shard's part, the outcome of one delivery within
// a part, and the cleanup that ends a shard's role in a transaction.
type (
	Transaction    = pb.ShardTransaction
	Settlement     = pb.ShardSettlement
	EndTransaction = pb.ShardEndTransaction
)

// TransactionID is the comparable form of pb.TransactionID.
type TransactionID struct {
	Router         string
	Decider        uint32
	Stream, Number uint64
}

// TransactionIDFromProto converts id, which may be nil.
func TransactionIDFromProto(id *pb.TransactionID) TransactionID {
	return TransactionID{id.GetRouter(), id.GetDecider(), id.GetStream(), id.GetNumber()}
}

// SettlementRange returns the range of the message that s settles.
func SettlementRange(s *Settlement) Range {
	after := Totals{Messages: s.Messages, Bytes: s.Bytes}
	return Range{From: s.Seq, Through: s.Seq, Before: Totals{Messages: s.Messages - 1, Bytes: s.Bytes - s.Size}, After: after}
}

// PreparedPart is a part that waits for the decider's decision. The record is shared and must not be modified.
type PreparedPart struct {
	*pb.ShardPreparedRecord
	// parts is a unique ID, taken from the shard's sequence numbers when the part is prepared. The prepared record is stored
	// under this ID, and so are the chunks of the payload (partsRef.id). The field is named after these chunks, which the package
	// also calls parts.
	parts uint64
}

// tails returns the uploads that the part has taken over.
func (p PreparedPart) tails() (list partsList) {
	for _, u := range p.Uploads {
		list = append(list, partsEntry{u.Number, partsRef{u.Id, u.Bytes}})
	}
	return list
}

// TransactionTable holds the unfinished transactions that involve several shards.
type TransactionTable struct {
	m         *Machine
	prepared  map[TransactionID]PreparedPart
	decisions map[TransactionID]*pb.ShardDecisionRecord
}

func (t *TransactionTable) reset() {
	t.prepared = map[TransactionID]PreparedPart{}
	t.decisions = map[TransactionID]*pb.ShardDecisionRecord{}
}

// Usage returns the numbers of prepared parts and of decisions.
func (t *TransactionTable) Usage() (prepared, decisions int) {
	t.m.mu.RLock()
	defer t.m.mu.RUnlock()
	return len(t.prepared), len(t.decisions)
}

// AllPrepared returns the prepared parts, oldest first.
func (t *TransactionTable) AllPrepared() []PreparedPart {
	t.m.mu.RLock()
	defer t.m.mu.RUnlock()
	return slices.SortedFunc(maps.Values(t.prepared), func(a, b PreparedPart) int { return cmp.Compare(a.parts, b.parts) })
}

// Prepared returns the prepared part of a transaction.
func (t *TransactionTable) Prepared(id TransactionID) (PreparedPart, bool) {
	t.m.mu.RLock()
	defer t.m.mu.RUnlock()
	p, ok := t.prepared[id]
	return p, ok
}

// Decisions returns the decisions, in order of stream and number. The caller must not modify the records.
func (t *TransactionTable) Decisions() []*pb.ShardDecisionRecord {
	t.m.mu.RLock()
	defer t.m.mu.RUnlock()
	return slices.SortedFunc(maps.Values(t.decisions), func(a, b *pb.ShardDecisionRecord) int {
		return cmp.Or(cmp.Compare(a.Id.GetStream(), b.Id.GetStream()), cmp.Compare(a.Id.GetNumber(), b.Id.GetNumber()))
	})
}

// Committed reports whether this shard, as the decider, has committed a transaction and still has the decision record.
func (t *TransactionTable) Committed(id TransactionID) bool {
	t.m.mu.RLock()
	defer t.m.mu.RUnlock()
	return t.decisions[id] != nil
}

// MayRecord reports whether x, arriving in the given publish stream, may still be prepared, or, if this shard is the decider, be
// recorded as committed. The result is false if the shard already has that record. To commit, x must also have a number above
// publishStream.fence, because the decider has promised not to commit the stream's transactions up to that number.
func (t *TransactionTable) MayRecord(stream uint64, x *Transaction) bool {
	t.m.mu.RLock()
	defer t.m.mu.RUnlock()
	s := t.m.streams[stream]
	return s != nil && t.mayRecord(s, x)
}

func (t *TransactionTable) mayRecord(s *publishStream, x *Transaction) bool {
	id := TransactionIDFromProto(x.Id)
	_, prepared := t.prepared[id]
	switch {
	case id.Router != s.owner.router:
		// A router may record only its own transactions.
		return false
	case x.Step == pb.ShardTransaction_PREPARE:
		return !prepared
	}
	// This shard is the decider. A transaction may commit only in the stream that its ID names, because the fence is stored in
	// that stream and is deleted when the stream expires. A fenced transaction could otherwise commit in the router's next
	// stream.
	return id.Stream == s.id && id.Number > s.fence && t.decisions[id] == nil
}

// ReadPayload reads the payload of a prepared part, or returns storage.ErrNotFound if the part no longer exists.
func (t *TransactionTable) ReadPayload(p PreparedPart) ([]byte, error) {
	payload := make([]byte, 0, p.PayloadBytes)
	for uint64(len(payload)) < p.PayloadBytes {
		chunk, err := t.m.readParts(p.parts, uint64(len(payload)))
		if err != nil {
			return nil, err
		}
		payload = append(payload, chunk...)
	}
	return payload, nil
}

// LateRefusal returns the refusal of a part that MayRecord does not allow.
func LateRefusal() *pb.Refusal {
	return &pb.Refusal{Condition: "amqp:transaction:timeout", Reason: uint32(model.ReasonTransactionTimeout)}
}

// transaction prepares, commits or refuses the part in p, which is the next numbered publish of the stream s.
func (ac *applyContext) transaction(s *publishStream, p *StreamPublish) PublishResult {
	t, x := &ac.m.Transactions, p.Transaction
	prepare := x.Step == pb.ShardTransaction_PREPARE
	// A transaction within one shard commits at once and leaves no record.
	needsRecord := prepare || len(x.Participants) > 0
	switch {
	case needsRecord && !t.mayRecord(s, x):
		return ac.refuse(s, p.Number, LateRefusal())
	case !s.uploads.hasAll(x.Uploads):
		// An upload of the part is missing, because the router has stopped waiting for the part and has aborted the uploads.
		return ac.refuse(s, p.Number, LateRefusal())
	case prepare:
		ac.prepare(s, p)
		return PublishResult{Status: StatusTransaction}
	case len(x.Participants) > 0:
		// This shard is the decider. The record tells the prepared participants that the transaction has committed.
		record := &pb.ShardDecisionRecord{MinVersion: pb.BaseVersion, Id: x.Id, Participants: x.Participants, User: x.User}
		t.decisions[TransactionIDFromProto(x.Id)] = record
		ac.setProto(record, keyDecision, x.Id.Stream, x.Id.Number)
	}
	return ac.commit(x, ac.takeUploads(s, x.Uploads))
}

// takeUploads removes the uploads with the given numbers from the stream, and returns them. The caller must attach each upload to
// a message or delete it.
func (ac *applyContext) takeUploads(s *publishStream, numbers []uint64) (list partsList) {
	for _, number := range slices.Compact(slices.Sorted(slices.Values(numbers))) {
		list = append(list, partsEntry{number, ac.takeUpload(s, number)})
	}
	return list
}

// endPart finishes the part that is being committed, if any, and deletes the tails of the part's messages that were not stored.
func (ac *applyContext) endPart() {
	ac.committing = false
	for _, tail := range ac.partTails {
		ac.deleteParts(tail.id)
	}
	ac.partTails = nil
}

// storeFromPart stores a publish of the part that is being committed. It returns false if the message has no feed, or if the tail
// is missing or incomplete.
func (ac *applyContext) storeFromPart(p *StreamPublish) (out PublishResult, stored bool) {
	var tail partsRef
	i, hasTail := ac.partTails.find(p.Upload)
	if hasTail {
		tail = ac.partTails[i].partsRef
	}
	if tail.size != p.TailSize {
		return out, false
	}
	out, stored = ac.store(p, tail)
	if stored && hasTail {
		// The stored message owns the tail, so endPart must not delete the tail.
		ac.partTails = slices.Delete(ac.partTails, i, i+1)
	}
	return out, stored
}

// unnumberedPublish applies a publish with Stream 0, which belongs to no publish stream. Such a publish either commits a prepared
// part, or is one of the messages of the part that precedes it in the command.
func (ac *applyContext) unnumberedPublish(p *StreamPublish) PublishResult {
	switch {
	case p.Decision == DecisionTransaction:
		ac.endPart()
		if p.Transaction.Step == pb.ShardTransaction_COMMIT_PREPARED {
			if part, ok := ac.takePrepared(p.Transaction.Id); ok {
				return ac.commit(part.Transaction, part.tails())
			}
		}
		// The part is no longer prepared, because it has already been committed or aborted. ac.committing stays false, so the
		// part's publishes, which follow in the command, are not stored.
		return PublishResult{Status: StatusRepeated}
	case !ac.committing:
		// This publish belongs to a part that was refused or ignored. Skip the publish too, because a part is applied as a whole
		// or not at all.
		return PublishResult{Status: StatusUnknownStream}
	case p.Decision == DecisionDuplicate:
		return PublishResult{Status: StatusDuplicate}
	case p.Decision == DecisionStore || p.Decision == DecisionStoreSelected:
		if out, stored := ac.storeFromPart(p); stored {
			return out
		}
	}
	// No subscription wanted the publish, or storeFromPart found no feed or an incomplete tail.
	return PublishResult{Status: StatusNoSubscribers}
}

// commit applies the settlements (the outcomes of deliveries) of x. It also sets ac.committing, so that unnumberedPublish stores
// the part's messages, which follow in the command. tails holds the tails of the large messages among them.
func (ac *applyContext) commit(x *Transaction, tails partsList) PublishResult {
	var acked []Range
	for i, s := range x.Settlements {
		if s.Failures == 0 {
			acked = AppendRange(acked, SettlementRange(s))
		} else {
			ac.failDelivery(&FailDelivery{Sub: s.Sub, Seq: s.Seq, Count: s.Count, Failures: s.Failures})
		}
		if len(s.Annotations) > 0 {
			ac.annotate(&Annotate{Sub: s.Sub, Seq: s.Seq, Annotations: s.Annotations})
		}
		// Consecutive acknowledgements of one subscription are merged into ranges and settled together.
		lastOfSub := i+1 == len(x.Settlements) || x.Settlements[i+1].Sub != s.Sub
		if lastOfSub {
			ac.settle("Transaction", i, s.Sub, acked, 0)
			acked = acked[:0]
		}
	}
	ac.committing = true
	ac.partTails = tails
	return PublishResult{Status: StatusTransaction}
}

// prepare records a part and the part's payload, under a newly allocated seq.
func (ac *applyContext) prepare(s *publishStream, p *StreamPublish) {
	m := ac.m
	m.last.seq++
	parts := partsRef{id: m.last.seq}
	ac.writeParts(&parts, p.Payload, p.PayloadOffset)
	record := &pb.ShardPreparedRecord{
		MinVersion: pb.BaseVersion, Transaction: p.Transaction, PayloadBytes: parts.size, Time: m.time, Incarnation: s.owner.incarnation,
	}
	for _, u := range ac.takeUploads(s, p.Transaction.Uploads) {
		record.Uploads = append(record.Uploads, &pb.ShardPreparedUpload{Number: u.number, Id: u.id, Bytes: u.size})
	}
	m.Transactions.prepared[TransactionIDFromProto(p.Transaction.Id)] = PreparedPart{record, parts.id}
	ac.setProto(record, keyPrepared, parts.id)
}

// copyReservations updates the prepared parts when an edit of a subscription forks a feed (creates a second feed from the
// original). A prepared part has a reservation in each feed that will store its messages, which counts these messages toward the
// feed's limits until the commit. The commit will now store the messages in both feeds, so the fork needs the same reservations
// as the original.
func (ac *applyContext) copyReservations(original, fork *feed) {
	prepared := ac.m.Transactions.prepared
	// Visit the parts in sorted order, because map order would make the writes differ between replicas.
	byParts := func(a, b PreparedPart) int { return cmp.Compare(a.parts, b.parts) }
	for _, p := range slices.SortedFunc(maps.Values(prepared), byParts) {
		i := slices.IndexFunc(p.Transaction.Reservations, func(r *pb.ShardReservation) bool { return r.Feed == original.id })
		if i < 0 {
			continue
		}
		reserved := p.Transaction.Reservations[i]
		record := proto.CloneOf(p.ShardPreparedRecord) // Change a clone, because the leader may be reading the record without the lock.
		// The copy omits ShardReservation.Publishes, the list of the part's publishes that match the feed. The leader does not
		// need the list here: if a subscription's addresses or selector have changed since the prepare (see ReboundSince), the
		// leader matches the publishes against the feeds again when it commits the part.
		copied := &pb.ShardReservation{Feed: fork.id, Messages: reserved.Messages, Bytes: reserved.Bytes}
		record.Transaction.Reservations = append(record.Transaction.Reservations, copied)
		prepared[TransactionIDFromProto(record.Transaction.Id)] = PreparedPart{record, p.parts}
		ac.setProto(record, keyPrepared, p.parts)
	}
}

// takePrepared deletes and returns a prepared part, if the part exists. The caller must store or delete the part's tails.
func (ac *applyContext) takePrepared(id *pb.TransactionID) (PreparedPart, bool) {
	t, key := &ac.m.Transactions, TransactionIDFromProto(id)
	p, ok := t.prepared[key]
	if !ok {
		return p, false
	}
	delete(t.prepared, key)
	ac.delete(keyPrepared, p.parts)
	if p.PayloadBytes > 0 {
		ac.deleteParts(p.parts)
	}
	return p, true
}

func (ac *applyContext) endTransaction(x *EndTransaction) {
	t, id := &ac.m.Transactions, TransactionIDFromProto(x.Id)
	switch x.Action {
	case pb.ShardEndTransaction_ABORT:
		if part, ok := ac.takePrepared(x.Id); ok {
			for _, u := range part.Uploads {
				ac.deleteParts(u.Id)
			}
		}
	case pb.ShardEndTransaction_FENCE:
		// Raise the stream's fence, so that the decider refuses to commit this transaction and the stream's earlier transactions.
		// A transaction that has already committed stays committed. A stream that does not exist needs no fence, because a
		// transaction can commit only in its own stream, and stream IDs are never reused.
		if s := ac.m.streams[id.Stream]; s != nil && s.owner.router == id.Router && t.decisions[id] == nil {
			s.fence = max(s.fence, id.Number)
			ac.touchStream(s)
		}
	case pb.ShardEndTransaction_FORGET:
		// All participants have applied the decision, so the decider can delete the record.
		if t.decisions[id] != nil {
			delete(t.decisions, id)
			ac.delete(keyDecision, id.Stream, id.Number)
		}
	}
}

func (t *TransactionTable) restorePrepared(parts, _ uint64, value []byte) error {
	record := new(pb.ShardPreparedRecord)
	if err := unmarshalRecord(value, record); err != nil {
		return err
	}
	if record.Transaction.GetId() == nil || parts > t.m.last.seq {
		return fmt.Errorf("%w: the prepared transaction has no ID, or its key exceeds the last seq", storage.ErrCorrupt)
	}
	t.prepared[TransactionIDFromProto(record.Transaction.Id)] = PreparedPart{record, parts}
	return nil
}

func (t *TransactionTable) restoreDecision(_, _ uint64, value []byte) error {
	record := new(pb.ShardDecisionRecord)
	err := unmarshalRecord(value, record)
	t.decisions[TransactionIDFromProto(record.Id)] = record
	return err
}
