package shard

import (
	"slices"

	"github.com/posthouse/posthouse/storage"
)

// appendPart stores one part (chunk) of an upload. A router sends only the start of a large message in the publish itself. The
// rest, called the tail, goes ahead of the publish as an upload; see parts.go.
//
// A part is ignored unless it starts exactly where the upload's stored bytes end. The router then resumes from the upload's
// stored size.
func (ac *applyContext) appendPart(p *Part) {
	s := ac.m.streams[p.Stream]
	if s == nil || p.Upload == 0 || len(p.Payload) == 0 {
		return
	}
	ac.touchStream(s)
	i, found := s.uploads.find(p.Upload)
	switch {
	case found && p.Offset != s.uploads[i].size, !found && p.Offset != 0:
		// The part repeats stored bytes, or an earlier part is missing.
		return
	case !found:
		// The first part starts the upload, and assigns the ID under which all its parts are stored. The ID is taken from the
		// shard's counter of sequence numbers, so that it is never reused.
		ac.m.last.seq++
		s.uploads = slices.Insert(s.uploads, i, partsEntry{p.Upload, partsRef{id: ac.m.last.seq}})
	}
	u := &s.uploads[i]
	ac.writeParts(&u.partsRef, p.Payload, p.PayloadOffset)
	ac.setProto(u.record(), keyUpload, s.id, u.number)
}

// writeParts appends data to the stored bytes that parts refers to. offset is the position of data in the Raft entry.
func (ac *applyContext) writeParts(parts *partsRef, data []byte, offset int) {
	for payload := range slices.Chunk(data, maxPartRecordBytes) {
		ac.setReference(storage.NewPointer(ac.result.Index, offset, payload), nil, keyPart, parts.id, parts.size)
		offset += len(payload)
		parts.size += uint64(len(payload))
	}
}

func (ac *applyContext) abortUpload(x UploadID) {
	s := ac.m.streams[x.Stream]
	if s == nil {
		return
	}
	ac.touchStream(s)
	if parts := ac.takeUpload(s, x.Upload); parts.id != 0 {
		ac.deleteParts(parts.id)
	}
}

// takeUpload ends an upload, if the upload exists, and returns its parts. The caller must attach the parts to a message or delete
// them.
func (ac *applyContext) takeUpload(s *publishStream, number uint64) (parts partsRef) {
	if i, found := s.uploads.find(number); found {
		parts = s.uploads[i].partsRef
		s.uploads = slices.Delete(s.uploads, i, i+1)
		ac.delete(keyUpload, s.id, number)
	}
	return parts
}

func (ac *applyContext) deleteParts(id uint64) { ac.deleteReferences(keyPart, id, 0, ^uint64(0)) }

// deleteUploads deletes all uploads of a stream.
func (ac *applyContext) deleteUploads(s *publishStream) {
	for _, u := range s.uploads {
		ac.deleteParts(u.id)
	}
	if len(s.uploads) > 0 {
		ac.deleteAll(keyUpload, s.id)
	}
}

// recordTail records parts as the tail of the newest message in a feed (a log of stored messages).
func (ac *applyContext) recordTail(feed *feed, parts partsRef) {
	feed.tails = append(feed.tails, partsEntry{feed.head.Seq, parts})
	ac.setProto(parts.record(), keyTail, feed.id, feed.head.Seq)
}

// deleteTails releases the tails of the feed's messages in [from, through].
func (ac *applyContext) deleteTails(feed *feed, from, through uint64) {
	first, _ := feed.tails.find(from)
	end := first
	for ; end < len(feed.tails) && feed.tails[end].number <= through; end++ {
		ac.releaseParts(feed.tails[end].id)
		ac.delete(keyTail, feed.id, feed.tails[end].number)
	}
	feed.tails = slices.Delete(feed.tails, first, end)
}
