package shard

import "slices"

// part keeps a part that is its upload's next one. Any other is left out: what the upload has then says where to go on.
func (t *turn) part(p *Part) {
	l := t.m.lanes[p.Lane]
	if l == nil || p.Upload == 0 || len(p.Payload) == 0 {
		return
	}
	t.touchLane(l)
	i, found := l.uploads.find(p.Upload)
	switch {
	case found && p.Offset != l.uploads[i].Bytes, !found && p.Offset != 0:
		return
	case !found:
		t.m.header.LastSeq++
		l.uploads = slices.Insert(l.uploads, i, inParts{p.Upload, PartsRecord{ID: t.m.header.LastSeq}})
	}
	u := &l.uploads[i]
	for payload := range slices.Chunk(p.Payload, recordBytes) {
		t.value = AppendPart(t.value[:0], payload)
		t.set(t.value, KeyPart, u.ID, u.Bytes)
		u.Bytes += uint64(len(payload))
	}
	t.value = u.Append(t.value[:0])
	t.set(t.value, KeyUpload, l.id, u.number)
}

func (t *turn) dropUpload(x *DropUpload) {
	l := t.m.lanes[x.Lane]
	if l == nil {
		return
	}
	t.touchLane(l)
	if parts := t.takeUpload(l, x.Upload); parts.ID != 0 {
		t.deleteParts(parts.ID)
	}
}

// takeUpload ends an upload, if there is one. Its parts are whoever's gets their id.
func (t *turn) takeUpload(l *lane, number uint64) (parts PartsRecord) {
	if i, found := l.uploads.find(number); found {
		parts = l.uploads[i].PartsRecord
		l.uploads = slices.Delete(l.uploads, i, i+1)
		t.delete(KeyUpload, l.id, number)
	}
	return parts
}

func (t *turn) deleteParts(id uint64) { t.deleteAll(KeyPart, id) }

// forgetUploads deletes all uploads of a lane.
func (t *turn) forgetUploads(l *lane) {
	for _, u := range l.uploads {
		t.deleteParts(u.ID)
	}
	if len(l.uploads) > 0 {
		t.deleteAll(KeyUpload, l.id)
	}
}

// keepLarge notes that the topic's last message goes on in parts.
func (t *turn) keepLarge(topic *topic, parts PartsRecord) {
	topic.large = append(topic.large, inParts{topic.head.Seq, parts})
	t.value = parts.Append(t.value[:0])
	t.set(t.value, KeyLarge, topic.id, topic.head.Seq)
}

// deleteLarge deletes the parts of a topic's messages from one position through another.
func (t *turn) deleteLarge(topic *topic, from, through uint64) {
	first, _ := topic.large.find(from)
	end := first
	for ; end < len(topic.large) && topic.large[end].number <= through; end++ {
		t.releaseParts(topic.large[end].ID)
		t.delete(KeyLarge, topic.id, topic.large[end].number)
	}
	topic.large = slices.Delete(topic.large, first, end)
}
