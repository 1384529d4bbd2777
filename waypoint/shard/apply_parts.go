package shard

import "slices"

// appendPart keeps a part that is its upload's next one. Any other is left out: what the upload has then says where to go on.
func (t *applyContext) appendPart(p *Part) {
	l := t.m.streams[p.Stream]
	if l == nil || p.Upload == 0 || len(p.Payload) == 0 {
		return
	}
	t.touchStream(l)
	i, found := l.uploads.find(p.Upload)
	switch {
	case found && p.Offset != l.uploads[i].size, !found && p.Offset != 0:
		return
	case !found:
		t.m.last.seq++
		l.uploads = slices.Insert(l.uploads, i, partsEntry{p.Upload, partsRef{id: t.m.last.seq}})
	}
	u := &l.uploads[i]
	for payload := range slices.Chunk(p.Payload, maxPartRecordBytes) {
		t.value = (&partRecord{payload}).append(t.value[:0])
		t.set(t.value, keyPart, u.id, u.size)
		u.size += uint64(len(payload))
	}
	t.setProto(u.record(), keyUpload, l.id, u.number)
}

func (t *applyContext) abortUpload(x *AbortUpload) {
	l := t.m.streams[x.Stream]
	if l == nil {
		return
	}
	t.touchStream(l)
	if parts := t.takeUpload(l, x.Upload); parts.id != 0 {
		t.deleteParts(parts.id)
	}
}

// takeUpload ends an upload, if there is one. Its parts are whoever's gets their id.
func (t *applyContext) takeUpload(l *publishStream, number uint64) (parts partsRef) {
	if i, found := l.uploads.find(number); found {
		parts = l.uploads[i].partsRef
		l.uploads = slices.Delete(l.uploads, i, i+1)
		t.delete(keyUpload, l.id, number)
	}
	return parts
}

func (t *applyContext) deleteParts(id uint64) { t.deleteAll(keyPart, id) }

// deleteUploads deletes all uploads of a lane.
func (t *applyContext) deleteUploads(l *publishStream) {
	for _, u := range l.uploads {
		t.deleteParts(u.id)
	}
	if len(l.uploads) > 0 {
		t.deleteAll(keyUpload, l.id)
	}
}

// recordTail notes that the topic's last message goes on in parts.
func (t *applyContext) recordTail(topic *topic, parts partsRef) {
	topic.tails = append(topic.tails, partsEntry{topic.head.Seq, parts})
	t.setProto(parts.record(), keyTail, topic.id, topic.head.Seq)
}

// deleteTails deletes the parts of a topic's messages from one position through another.
func (t *applyContext) deleteTails(topic *topic, from, through uint64) {
	first, _ := topic.tails.find(from)
	end := first
	for ; end < len(topic.tails) && topic.tails[end].number <= through; end++ {
		t.releaseParts(topic.tails[end].id)
		t.delete(keyTail, topic.id, topic.tails[end].number)
	}
	topic.tails = slices.Delete(topic.tails, first, end)
}
