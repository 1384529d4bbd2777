package shard

import (
	"slices"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
)

// openStream creates the publish stream of a router incarnation (one run of the router's process). The stream numbers that
// router's publishes to this shard. The operation is idempotent, so a router that missed the response gets the same stream again.
func (ac *applyContext) openStream(i int, x *OpenStream) {
	m := ac.m
	owner := streamOwner{x.Router, x.Incarnation}
	s := m.streamsByOwner[owner]
	switch {
	case x.Router == "":
		ac.fault("OpenStream", i, 0, "missing router name")
		ac.result.Streams = append(ac.result.Streams, PublishStream{})
		return
	case s == nil:
		m.last.stream++
		s = &publishStream{id: m.last.stream, owner: owner}
		m.streams[s.id] = s
		m.streamsByOwner[owner] = s
	}
	ac.touchStream(s)
	ac.result.Streams = append(ac.result.Streams, s.describe())
}

func (ac *applyContext) deleteStream(id uint64) {
	m := ac.m
	s := m.streams[id]
	if s == nil {
		return
	}
	delete(m.streams, id)
	delete(m.streamsByOwner, s.owner)
	ac.delete(keyStream, id)
	if len(s.refused) > 0 {
		ac.deleteAll(keyRefusal, id)
	}
	ac.deleteUploads(s)
}

func (ac *applyContext) ackRefusals(x *AckRefusals) {
	s := ac.m.streams[x.Stream]
	if s == nil {
		return
	}
	ac.touchStream(s)
	n := 0
	for ; n < len(s.refused) && s.refused[n].Number <= x.Through; n++ {
		ac.delete(keyRefusal, x.Stream, s.refused[n].Number)
	}
	s.refused = slices.Delete(s.refused, 0, n)
}

// publish carries out p.Decision, which is what the leader decided to do with the publish before proposing it, such as to store
// or to refuse the message. publish applies p only if p.Number is the stream's next number, so a publish that is proposed twice
// takes effect once.
func (ac *applyContext) publish(p *StreamPublish) PublishResult {
	if p.Stream == 0 {
		// A publish without a stream belongs to a transaction part (this shard's share of a transaction). The part as a whole has
		// already consumed one number of its stream, so there is no number to check; see transactions.go.
		return ac.unnumberedPublish(p)
	}
	// In a command, a transaction part is followed directly by its unnumbered publishes. p is numbered, so if a part was being
	// committed, all of that part's publishes have been applied. Finish the part.
	ac.endPart()
	s := ac.m.streams[p.Stream]
	if s == nil {
		return PublishResult{Status: StatusUnknownStream}
	}
	ac.touchStream(s)
	switch {
	case p.Number <= s.last:
		return PublishResult{Status: StatusRepeated}
	case p.Number != s.last+1:
		return PublishResult{Status: StatusOutOfOrder}
	}
	// The number is consumed whatever the outcome, so that the stream's next publish can follow.
	s.last = p.Number
	if p.Decision == DecisionTransaction {
		return ac.transaction(s, p)
	}
	if p.Decision == DecisionNotice {
		// A notice carries no message. It reports that a source (a subscription in another cluster that forwards to this shard)
		// has dropped messages. Reserve a seq (a number from the shard's sequence counter), which recordOrigin uses as the ID of
		// the source if the source is new.
		ac.m.last.seq++
		ac.recordOrigin(p.Origin, false)
		return PublishResult{Status: StatusNotice}
	}
	// A large message has only its start in the publish's payload. The rest, called the tail, was uploaded ahead of this publish.
	// Take the tail out of the stream's uploads, whatever the leader has decided. The message may be stored only if the whole
	// tail has arrived.
	parts := ac.takeUpload(s, p.Upload)
	complete := parts.size == p.TailSize
	store := p.Decision == DecisionStore || p.Decision == DecisionStoreSelected
	if store && complete {
		if out, stored := ac.store(p, parts); stored {
			if p.Origin != nil {
				ac.recordOrigin(p.Origin, true)
			}
			return out
		}
	}
	if parts.id != 0 {
		// The message was not stored, so nothing refers to the uploaded tail. Delete the tail.
		ac.deleteParts(parts.id)
	}
	switch {
	case p.Decision == DecisionRefuse:
		return ac.refuse(s, p.Number, p.refusal())
	case p.Decision == DecisionDuplicate && (ac.m.Sources.hasStored(p.Origin) || ac.m.isDuplicate(p.Address, p.Key)):
		return PublishResult{Status: StatusDuplicate}
	case p.Decision == DecisionVoid, p.Decision == DecisionDuplicate, store && !complete:
		// The message is not stored, so the publisher must not get the outcome accepted (G1). The three cases are:
		//   - The router abandoned the publish.
		//   - The leader judged the publish a duplicate, but the original is not stored.
		//   - The tail is incomplete.
		return ac.refuse(s, p.Number, &pb.Refusal{Reason: uint32(model.ReasonCanceled)})
	case p.Origin != nil && p.Decision == DecisionNoSubscribers:
		// A forwarded message that has no subscribers is accepted without being stored, but its origin is still recorded. No seq
		// was assigned to the message, so reserve one. recordOrigin uses that seq as the ID if it has to create a source or a
		// page of the source's checksums.
		ac.m.last.seq++
		ac.recordOrigin(p.Origin, false)
	case p.Origin != nil:
		// The leader decided to store this forwarded message, but this command has since deleted the last subscription for it.
		// Refuse the message, so that it stays in the source cluster.
		return ac.refuse(s, p.Number, &pb.Refusal{Reason: uint32(model.ReasonUnwanted)})
	}
	// The leader found no subscription, or the last subscription was deleted after the leader's decision.
	return PublishResult{Status: StatusNoSubscribers}
}

// refuse records the refusal of publish n. The record stays until the router acknowledges the refusal, so that a new leader can
// repeat the answer.
func (ac *applyContext) refuse(s *publishStream, n uint64, r *pb.Refusal) PublishResult {
	s.refused = append(s.refused, Refused{Number: n, Refusal: r})
	ac.setProto(&pb.ShardRefusalRecord{MinVersion: pb.BaseVersion, Refusal: r}, keyRefusal, s.id, n)
	return PublishResult{Status: StatusRefused}
}

// storeIn appends a message to k.feed, under the seq that the caller has just assigned (Machine.last.seq). The feed's
// subscriptions share the record, so nothing is written per subscription. parts is the message's tail, and shared means that
// other feeds store the message too.
func (ac *applyContext) storeIn(k target, p *StreamPublish, payload storage.Pointer, parts partsRef, shared bool) {
	record := messageRecord{expiry: p.Expiry, delay: p.Delay, group: p.Group, priority: p.Priority, valueKey: p.ValueKey, tail: parts, shared: shared}
	ac.appendMessage(k.feed, record, p.Address, payload)
	if p.Key != nil {
		ac.recordDedupKey(k.feed, p.Key, k.page)
	}
}

// appendMessage fills in a record's time, address and totals, and stores the record at the shard's last seq.
func (ac *applyContext) appendMessage(feed *feed, record messageRecord, address string, payload storage.Pointer) {
	m := ac.m
	record.time = m.time
	if feed.pattern {
		record.address = address
	}
	size := Size(int(payload.Length) + int(record.tail.size)).WithAddress(record.address)
	record.after = feed.head.Totals.Add(size)
	feed.head = Position{Seq: m.last.seq, Totals: record.after}
	ac.value = record.append(ac.value[:0])
	ac.setReference(payload, ac.value, keyMessage, feed.id, feed.head.Seq)
	if record.tail.id != 0 {
		ac.recordTail(feed, record.tail)
	}
	ac.stored = append(ac.stored, storedMessage{feed: feed, at: feed.head})
	if feed.stored().Messages == 1 {
		m.updateNonEmpty(feed)
	}
	m.changes.record(feed)
	m.Expiries.messageStored(feed, record.expiry)
}

// touchStream marks a stream as dirty, and records that its router is alive.
func (ac *applyContext) touchStream(s *publishStream) {
	s.lastActive = ac.m.time
	if !s.dirty {
		s.dirty = true
		ac.streams = append(ac.streams, s)
	}
}

func (ac *applyContext) writeStream(s *publishStream) {
	s.dirty = false
	if ac.m.streams[s.id] != s {
		// This command has deleted the stream.
		return
	}
	r := &ac.streamRecord
	r.MinVersion = pb.BaseVersion
	r.Router = s.owner.router
	r.Incarnation = s.owner.incarnation
	r.Last = s.last
	r.LastActive = s.lastActive
	r.Fence = s.fence
	ac.setProto(r, keyStream, s.id)
}
