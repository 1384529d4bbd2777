package shard

import "slices"

// appendPart keeps a part that is its upload's next one. Any other is left out: what the upload has then says where to go on.
func (ac *applyContext) appendPart(p *Part) {
	l := ac.m.streams[p.Stream]
	if l == nil || p.Upload == 0 || len(p.Payload) == 0 {
		return
	}
	ac.touchStream(l)
	i, found := l.uploads.find(p.Upload)
	switch {
	case found && p.Offset != l.uploads[i].size, !found && p.Offset != 0:
		return
	case !found:
		ac.m.last.seq++
		l.uploads = slices.Insert(l.uploads, i, partsEntry{p.Upload, partsRef{id: ac.m.last.seq}})
	}
	u := &l.uploads[i]
	for payload := range slices.Chunk(p.Payload, maxPartRecordBytes) {
		ac.value = (&partRecord{payload}).append(ac.value[:0])
		ac.set(ac.value, keyPart, u.id, u.size)
		u.size += uint64(len(payload))
	}
	ac.setProto(u.record(), keyUpload, l.id, u.number)
}

func (ac *applyContext) abortUpload(x *AbortUpload) {
	l := ac.m.streams[x.Stream]
	if l == nil {
		return
	}
	ac.touchStream(l)
	if parts := ac.takeUpload(l, x.Upload); parts.id != 0 {
		ac.deleteParts(parts.id)
	}
}

// takeUpload ends an upload, if there is one. Its parts are whoever's gets their id.
func (ac *applyContext) takeUpload(l *publishStream, number uint64) (parts partsRef) {
	if i, found := l.uploads.find(number); found {
		parts = l.uploads[i].partsRef
		l.uploads = slices.Delete(l.uploads, i, i+1)
		ac.delete(keyUpload, l.id, number)
	}
	return parts
}

func (ac *applyContext) deleteParts(id uint64) { ac.deleteAll(keyPart, id) }

// deleteUploads deletes all uploads of a lane.
func (ac *applyContext) deleteUploads(l *publishStream) {
	for _, u := range l.uploads {
		ac.deleteParts(u.id)
	}
	if len(l.uploads) > 0 {
		ac.deleteAll(keyUpload, l.id)
	}
}

// recordTail notes that the topic's last message goes on in parts.
func (ac *applyContext) recordTail(topic *topic, parts partsRef) {
	topic.tails = append(topic.tails, partsEntry{topic.head.Seq, parts})
	ac.setProto(parts.record(), keyTail, topic.id, topic.head.Seq)
}

// deleteTails deletes the parts of a topic's messages from one position through another.
func (ac *applyContext) deleteTails(topic *topic, from, through uint64) {
	first, _ := topic.tails.find(from)
	end := first
	for ; end < len(topic.tails) && topic.tails[end].number <= through; end++ {
		ac.releaseParts(topic.tails[end].id)
		ac.delete(keyTail, topic.id, topic.tails[end].number)
	}
	topic.tails = slices.Delete(topic.tails, first, end)
}
