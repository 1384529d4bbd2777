package shard

import (
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/model"
)

// openLane: a router that did not hear of its lane asks again and gets the same one.
func (ac *applyContext) openStream(i int, x *OpenStream) {
	m := ac.m
	owner := streamOwner{x.Router, x.Incarnation}
	l := m.streamsByOwner[owner]
	switch {
	case x.Router == "":
		ac.fault("LaneOpen", i, 0, "a router has no name")
		ac.result.Streams = append(ac.result.Streams, PublishStream{})
		return
	case l == nil:
		m.last.stream++
		l = &publishStream{id: m.last.stream, owner: owner}
		m.streams[l.id] = l
		m.streamsByOwner[owner] = l
	}
	ac.touchStream(l)
	ac.result.Streams = append(ac.result.Streams, l.describe())
}

func (ac *applyContext) deleteStream(id uint64) {
	m := ac.m
	l := m.streams[id]
	if l == nil {
		return
	}
	delete(m.streams, id)
	delete(m.streamsByOwner, l.owner)
	ac.delete(keyStream, id)
	if len(l.refused) > 0 {
		ac.deleteAll(keyRefusal, id)
	}
	ac.deleteUploads(l)
}

func (ac *applyContext) ackRefusals(x *AckRefusals) {
	l := ac.m.streams[x.Stream]
	if l == nil {
		return
	}
	ac.touchStream(l)
	l.acknowledge(x.Through, func(n uint64) { ac.delete(keyRefusal, x.Stream, n) })
}

// publish takes a publish whose number is its lane's next one. Any other is left out, so that one that was proposed twice is
// in once.
func (ac *applyContext) publish(p *StreamPublish) PublishResult {
	l := ac.m.streams[p.Stream]
	if l == nil {
		return PublishResult{Status: StatusUnknownStream}
	}
	ac.touchStream(l)
	switch {
	case p.Number <= l.last:
		return PublishResult{Status: StatusRepeated}
	case p.Number != l.last+1:
		return PublishResult{Status: StatusOutOfOrder}
	}
	l.last = p.Number
	parts := ac.takeUpload(l, p.Upload)
	complete := parts.size == p.TailSize
	store := p.Decision == DecisionStore || p.Decision == DecisionStoreSelected
	if store && complete {
		if out, stored := ac.store(p, parts); stored {
			return out
		}
	}
	if parts.id != 0 {
		ac.deleteParts(parts.id)
	}
	switch {
	case p.Decision == DecisionRefuse:
		return ac.refuse(l, p.Number, p.refusal())
	case p.Decision == DecisionDuplicate && ac.m.isDuplicate(p.Address, p.Key):
		return PublishResult{Status: StatusDuplicate}
	case p.Decision == DecisionVoid, p.Decision == DecisionDuplicate, store && !complete:
		return ac.refuse(l, p.Number, &pb.Refusal{Reason: uint32(model.ReasonCanceled)})
	}
	return PublishResult{Status: StatusNoSubscribers}
}

func (ac *applyContext) refuse(l *publishStream, n uint64, r *pb.Refusal) PublishResult {
	l.refused = append(l.refused, Refused{Number: n, Refusal: r})
	ac.setProto(&pb.ShardRefusalRecord{MinVersion: pb.BaseVersion, Refusal: r}, keyRefusal, l.id, n)
	return PublishResult{Status: StatusRefused}
}

// storeIn writes the message and nothing else: no cursor, however many there are. parts are what follows its payload.
func (ac *applyContext) storeIn(k target, p *StreamPublish, payload []byte, parts partsRef) {
	m, topic := ac.m, k.topic
	m.last.seq++
	topic.head = Position{Seq: m.last.seq, Totals: topic.head.Totals.Add(p.Size())}
	record := messageRecord{time: m.time, after: topic.head.Totals, expiry: p.Expiry, tail: parts, payload: payload}
	ac.value = record.append(ac.value[:0])
	ac.set(ac.value, keyMessage, topic.id, topic.head.Seq)
	if parts.id != 0 {
		ac.recordTail(topic, parts)
	}
	if p.Key != nil {
		ac.recordDedupKey(topic, p.Key, k.page)
	}
	ac.stored = append(ac.stored, storedMessage{topic: topic, at: topic.head})
	if len(topic.parked) > 0 {
		m.Ages.wake(topic)
	}
	if p.Expiry != (Expiry{}) {
		m.Expiries.observeExpiring(topic, p.Expiry.Deadline(m.time, m.timeline))
	}
}

// touchLane: whatever comes in of a lane says that its router lives.
func (ac *applyContext) touchStream(l *publishStream) {
	l.lastActive = ac.m.time
	if !l.dirty {
		l.dirty = true
		ac.streams = append(ac.streams, l)
	}
}

func (ac *applyContext) writeStream(l *publishStream) {
	l.dirty = false
	if ac.m.streams[l.id] != l {
		return
	}
	r := &ac.streamRecord
	r.MinVersion, r.Router, r.Incarnation = pb.BaseVersion, l.owner.router, l.owner.incarnation
	r.Last, r.LastActive = l.last, l.lastActive
	ac.setProto(r, keyStream, l.id)
}
