package shard

import (
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/model"
)

// openLane: a router that did not hear of its lane asks again and gets the same one.
func (t *applyContext) openStream(i int, x *OpenStream) {
	m := t.m
	owner := streamOwner{x.Router, x.Incarnation}
	l := m.streamsByOwner[owner]
	switch {
	case x.Router == "":
		t.fault("LaneOpen", i, 0, "a router has no name")
		t.result.Streams = append(t.result.Streams, PublishStream{})
		return
	case l == nil:
		m.last.stream++
		l = &publishStream{id: m.last.stream, owner: owner}
		m.streams[l.id] = l
		m.streamsByOwner[owner] = l
	}
	t.touchStream(l)
	t.result.Streams = append(t.result.Streams, l.describe())
}

func (t *applyContext) deleteStream(id uint64) {
	m := t.m
	l := m.streams[id]
	if l == nil {
		return
	}
	delete(m.streams, id)
	delete(m.streamsByOwner, l.owner)
	t.delete(keyStream, id)
	if len(l.refused) > 0 {
		t.deleteAll(keyRefusal, id)
	}
	t.deleteUploads(l)
}

func (t *applyContext) ackRefusals(x *AckRefusals) {
	l := t.m.streams[x.Stream]
	if l == nil {
		return
	}
	t.touchStream(l)
	l.acknowledge(x.Through, func(n uint64) { t.delete(keyRefusal, x.Stream, n) })
}

// publish takes a publish whose number is its lane's next one. Any other is left out, so that one that was proposed twice is
// in once.
func (t *applyContext) publish(p *Publish) PublishResult {
	l := t.m.streams[p.Stream]
	if l == nil {
		return PublishResult{Status: StatusUnknownStream}
	}
	t.touchStream(l)
	switch {
	case p.Number <= l.last:
		return PublishResult{Status: StatusRepeated}
	case p.Number != l.last+1:
		return PublishResult{Status: StatusOutOfOrder}
	}
	l.last = p.Number
	parts := t.takeUpload(l, p.Upload)
	whole := parts.size == p.TailSize
	keeps := p.Decision == DecisionStore || p.Decision == DecisionStoreSelected
	if keeps && whole {
		if out, kept := t.store(p, parts); kept {
			return out
		}
	}
	if parts.id != 0 {
		t.deleteParts(parts.id)
	}
	switch {
	case p.Decision == DecisionRefuse:
		return t.refuse(l, p.Number, p.refusal())
	case p.Decision == DecisionDuplicate && t.m.isDuplicate(p.Address, p.Key):
		return PublishResult{Status: StatusDuplicate}
	case p.Decision == DecisionVoid, p.Decision == DecisionDuplicate, keeps && !whole:
		return t.refuse(l, p.Number, &pb.Refusal{Reason: uint32(model.ReasonCanceled)})
	}
	return PublishResult{Status: StatusNoSubscribers}
}

func (t *applyContext) refuse(l *publishStream, n uint64, r *pb.Refusal) PublishResult {
	l.refused = append(l.refused, Refused{Number: n, Refusal: r})
	t.setProto(&pb.ShardRefusalRecord{MinVersion: pb.BaseVersion, Refusal: r}, keyRefusal, l.id, n)
	return PublishResult{Status: StatusRefused}
}

// storeIn writes the message and nothing else: no cursor, however many there are. parts are what follows its payload.
func (t *applyContext) storeIn(k target, p *Publish, payload []byte, parts partsRef) {
	m, topic := t.m, k.topic
	m.last.seq++
	topic.head = Position{Seq: m.last.seq, Totals: topic.head.Totals.Add(p.Size())}
	record := messageRecord{time: m.time, after: topic.head.Totals, expiry: p.Expiry, tail: parts, payload: payload}
	t.value = record.append(t.value[:0])
	t.set(t.value, keyMessage, topic.id, topic.head.Seq)
	if parts.id != 0 {
		t.recordTail(topic, parts)
	}
	if p.Key != nil {
		t.recordDedupKey(topic, p.Key, k.page)
	}
	t.stored = append(t.stored, storedMessage{topic: topic, at: topic.head})
	if len(topic.parked) > 0 {
		m.wake(topic)
	}
	if p.Expiry != (Expiry{}) {
		m.rouse(topic, p.Expiry.Deadline(m.time, m.timeline))
	}
}

// touchLane: whatever comes in of a lane says that its router lives.
func (t *applyContext) touchStream(l *publishStream) {
	l.lastActive = t.m.time
	if !l.dirty {
		l.dirty = true
		t.streams = append(t.streams, l)
	}
}

func (t *applyContext) writeStream(l *publishStream) {
	l.dirty = false
	if t.m.streams[l.id] != l {
		return
	}
	r := &t.streamRecord
	r.MinVersion, r.Router, r.Incarnation = pb.BaseVersion, l.owner.router, l.owner.incarnation
	r.Last, r.LastActive = l.last, l.lastActive
	t.setProto(r, keyStream, l.id)
}
