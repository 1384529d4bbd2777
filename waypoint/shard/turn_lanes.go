package shard

// openLane: a router that did not hear of its lane asks again and gets the same one.
func (t *turn) openLane(i int, x *LaneOpen) {
	m := t.m
	owner := laneOwner{x.Router, x.Boot}
	l := m.owners[owner]
	switch {
	case x.Router == "":
		t.fault("LaneOpen", i, 0, "a router has no name")
		t.result.Lanes = append(t.result.Lanes, Lane{})
		return
	case l == nil:
		m.header.LastLane++
		l = &lane{id: m.header.LastLane, owner: owner}
		m.lanes[l.id] = l
		m.owners[owner] = l
	}
	t.touchLane(l)
	t.result.Lanes = append(t.result.Lanes, l.describe())
}

func (t *turn) forgetLane(id uint64) {
	m := t.m
	l := m.lanes[id]
	if l == nil {
		return
	}
	delete(m.lanes, id)
	delete(m.owners, l.owner)
	t.delete(KeyLane, id)
	if len(l.refused) > 0 {
		t.deleteAll(KeyRefusal, id)
	}
	t.forgetUploads(l)
}

func (t *turn) ackRefusals(x *AckRefusals) {
	l := t.m.lanes[x.Lane]
	if l == nil {
		return
	}
	t.touchLane(l)
	l.acknowledge(x.Through, func(n uint64) { t.delete(KeyRefusal, x.Lane, n) })
}

// publish takes a publish whose number is its lane's next one. Any other is left out, so that one that was proposed twice is
// in once.
func (t *turn) publish(p *Publish) PublishResult {
	l := t.m.lanes[p.Lane]
	if l == nil {
		return PublishResult{Status: StatusNoLane}
	}
	t.touchLane(l)
	switch {
	case p.N <= l.last:
		return PublishResult{Status: StatusRepeated}
	case p.N != l.last+1:
		return PublishResult{Status: StatusJumped}
	}
	l.last = p.N
	parts := t.takeUpload(l, p.Upload)
	whole := parts.Bytes == p.Rest
	keeps := p.Verdict == Keep || p.Verdict == Selected
	if keeps && whole {
		if out, kept := t.keep(p, parts); kept {
			return out
		}
	}
	if parts.ID != 0 {
		t.deleteParts(parts.ID)
	}
	switch {
	case p.Verdict == Refuse:
		return t.refuse(l, p.N, *p.refusal())
	case p.Verdict == Known && t.m.knows(p.Address, p.Key):
		return PublishResult{Status: StatusKnown}
	case p.Verdict == Void, p.Verdict == Known, keeps && !whole:
		return t.refuse(l, p.N, Refusal{Reason: ReasonVoid})
	}
	return PublishResult{Status: StatusNoView}
}

func (t *turn) refuse(l *lane, n uint64, r Refusal) PublishResult {
	l.refused = append(l.refused, Refused{N: n, Refusal: r})
	t.value = r.AppendRecord(t.value[:0])
	t.set(t.value, KeyRefusal, l.id, n)
	return PublishResult{Status: StatusRefused}
}

// keepIn writes the message and nothing else: no cursor, however many there are. parts are what follows its payload.
func (t *turn) keepIn(k keeper, p *Publish, payload []byte, parts PartsRecord) {
	m, topic := t.m, k.topic
	m.header.LastSeq++
	topic.head = Position{Seq: m.header.LastSeq, Totals: topic.head.Totals.Add(p.Size())}
	record := MessageRecord{Time: m.time, At: topic.head.Totals, TTL: p.Life.TTL, Until: p.Life.Until,
		Parts: parts, Payload: payload}
	t.value = record.Append(t.value[:0])
	t.set(t.value, KeyMessage, topic.id, topic.head.Seq)
	if parts.ID != 0 {
		t.keepLarge(topic, parts)
	}
	if p.Key != nil {
		t.remember(topic, p.Key, k.page)
	}
	t.kept = append(t.kept, keptMessage{topic: topic, at: topic.head})
	if len(topic.parked) > 0 {
		m.wake(topic)
	}
	if p.Life != (Life{}) {
		m.rouse(topic, p.Life.Expires(m.time, m.timeline))
	}
}

// touchLane: whatever comes in of a lane says that its router lives.
func (t *turn) touchLane(l *lane) {
	l.active = t.m.time
	if !l.dirty {
		l.dirty = true
		t.lanes = append(t.lanes, l)
	}
}

func (t *turn) writeLane(l *lane) {
	l.dirty = false
	if t.m.lanes[l.id] != l {
		return
	}
	record := l.record()
	t.value = record.Append(t.value[:0])
	t.set(t.value, KeyLane, l.id)
}
