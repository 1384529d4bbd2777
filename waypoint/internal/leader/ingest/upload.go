package ingest

import (
	"slices"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/router/common/queue"
	"github.com/posthouse/posthouse/waypoint/internal/leader/batch"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// This file receives messages that are too large to publish in one piece. Such a message consists of a head (the first bytes) and
// a tail (the remainder). The router first uploads the tail in parts, and then publishes the head with the upload's number. The
// leader adds the parts to its batches (Raft commands), and the state machine records how much of each upload is stored, so that
// a new leader can continue the upload.
//
// The leader checks the subscriptions' limits when the first part arrives. Two checks must wait for the publish: the limits of
// subscriptions with a selector or pattern, and whether the final size alone exceeds a max-bytes.
//
// An upload ends when the message is published or refused, when the router omits the upload from its list of live uploads
// (RetainUploads), or when the publish stream is deleted.

// upload holds the queued parts of one large message.
type upload struct {
	stream      *Stream
	number      uint64
	parts       []*rpc.UploadPart
	proposedEnd uint64 // the offset after the upload's last part in the batch; 0 if the batch has none
}

// liveUploads lists the uploads that a session's router still wants.
type liveUploads struct {
	stream  *Stream
	numbers []uint64 // sorted
}

// key identifies the upload in the state machine.
func (u *upload) key() shard.UploadID {
	return shard.UploadID{Stream: u.stream.id, Upload: u.number}
}

// discard releases the upload's queued parts.
func (u *upload) discard() {
	stream := u.stream
	for _, part := range u.parts {
		stream.queuedBytes.Add(-partBytes(part))
	}
	u.parts = nil
	delete(stream.uploads, u.number)
}

// QueuePart takes ownership of a part of a large message. It resets the session if the part is invalid.
func (in *Ingest) QueuePart(s *Stream, part *rpc.UploadPart) {
	if part.Upload == 0 || len(part.Payload) == 0 || len(part.Payload) > rpc.MaxPartBytes {
		s.Reset("an upload part is empty, too large, or has no upload number")
		return
	}
	u := s.uploads[part.Upload]
	if u == nil {
		u = &upload{stream: s, number: part.Upload}
		s.uploads[part.Upload] = u
		in.uploads.Push(u)
	}
	u.parts = append(u.parts, part)
}

// RetainUploads ends the session's uploads that are not in numbers, which must be sorted. Queued parts are discarded immediately.
// The stored parts are looked up and deleted only by the next batch (collectAborts), because the command in flight may still
// store more parts. If that next batch also adds parts, they are not deleted, because the state machine applies a command's
// aborts before its parts.
func (in *Ingest) RetainUploads(s *Stream, numbers []uint64) {
	if !slices.IsSorted(numbers) {
		s.Reset("the list of uploads is not sorted")
		return
	}
	for number, u := range s.uploads {
		if _, live := slices.BinarySearch(numbers, number); !live {
			u.discard()
		}
	}
	in.liveUploads = append(in.liveUploads, liveUploads{s, numbers})
}

// HasAborts reports whether an upload has been refused midway, so that a batch is needed to delete the upload's stored parts.
func (in *Ingest) HasAborts() bool { return len(in.aborts) > 0 }

func (in *Ingest) collectAborts(b *batch.Batch) {
	for _, live := range in.liveUploads {
		if live.stream.Closed {
			continue // the next session sends the list again
		}
		stream := live.stream.id
		for _, u := range in.cfg.Machine.Uploads(stream) {
			if _, ok := slices.BinarySearch(live.numbers, u.Number); !ok {
				in.aborts = append(in.aborts, shard.UploadID{Stream: stream, Upload: u.Number})
			}
		}
	}
	for _, abort := range in.aborts {
		in.endedUploads[abort] = struct{}{}
	}
	b.Cmd.AbortUpload = append(b.Cmd.AbortUpload, in.aborts...)
	in.liveUploads, in.aborts = queue.Emptied(in.liveUploads), queue.Emptied(in.aborts)
}

// completeUpload ends the upload that a publish refers to, if any, and reports whether the publish's whole tail is stored.
// An incomplete tail is a router bug that resending cannot fix, so the caller refuses the publish.
func (in *Ingest) completeUpload(s *Stream, item *rpc.PublishItem) bool {
	if item.Upload == 0 {
		return item.TailSize == 0
	}
	key := shard.UploadID{Stream: s.id, Upload: item.Upload}
	if _, ended := in.endedUploads[key]; ended {
		return false
	}
	in.endedUploads[key] = struct{}{}
	stored := in.cfg.Machine.UploadedBytes(s.id, item.Upload)
	return stored == item.TailSize && stored > 0
}

// CollectParts adds parts to the batch, round-robin over the uploads. At least one part is added if any is ready, so that
// publishes cannot starve uploads. Further parts take only the room that the publishes have left, so uploads cannot displace
// publishes either (G15).
func (in *Ingest) CollectParts(b *batch.Batch) {
	if in.uploads.Len() == 0 {
		return
	}
	in.backpressure.Poll()
	in.uploadLimiter.Measure()
	for in.uploads.Len() > 0 && (len(b.Cmd.Part) == 0 || b.Size < in.cfg.CommandBytes) {
		u := in.uploads.Pop()
		if len(u.parts) == 0 {
			continue // the upload was discarded
		}
		part := u.parts[0]
		stream := u.stream
		u.parts[0] = nil
		u.parts = u.parts[1:]
		stream.queuedBytes.Add(-partBytes(part))
		if in.collectPart(b, u, part) {
			b.Size += int(partBytes(part))
		}
		if len(u.parts) > 0 {
			in.uploads.Push(u)
		} else if stream.uploads[u.number] == u {
			delete(stream.uploads, u.number)
		}
	}
}

// collectPart adds an upload's next part to the batch, and reports whether the part was added. A part that is already stored or
// in the batch is skipped. If the part is refused, the whole upload ends. If bytes are missing before the part's offset, the
// session is reset.
func (in *Ingest) collectPart(b *batch.Batch, u *upload, part *rpc.UploadPart) bool {
	s := u.stream
	stored := in.cfg.Machine.UploadedBytes(s.id, u.number)
	next := max(stored, u.proposedEnd)
	if part.Offset < next {
		// The router has resent a part, so skip the part and report how much is stored. No report is needed here if the batch has
		// parts of this upload, because partsApplied then sends one.
		if u.proposedEnd == 0 {
			s.Send(&pb.UploadAck{Upload: u.number, Through: stored})
		}
		return false
	}
	if _, ended := in.endedUploads[u.key()]; ended {
		// The batch already aborts or publishes this upload. For example, an earlier part was refused, and the router sent this
		// part before it learned of the refusal. A gap in the offsets is then not the router's fault, so refuse the part instead
		// of resetting the session.
		s.Send(&pb.UploadAck{Upload: u.number, Refusal: &pb.Refusal{Condition: rpc.OverLimit, Reason: uint32(model.ReasonCanceled)}})
		u.discard()
		return false
	}
	refusal := in.admitPart(b, s, part, next == 0)
	if refusal == nil {
		refusal = in.uploadLimiter.Admit(u.key(), s.Payer(part.User), len(part.Payload))
	}
	if refusal != nil {
		if next > 0 {
			// Earlier parts are stored or in this batch, so make the next batch delete them.
			in.aborts = append(in.aborts, u.key())
		}
		s.Send(&pb.UploadAck{Upload: u.number, Refusal: refusal})
		u.discard()
		return false
	}
	// A gap in the offsets is a protocol error. Check for it only after admitPart, because a part that follows a refused part
	// also leaves a gap, and must get a refusal instead of a reset.
	if part.Offset > next {
		s.Reset("gap in an upload")
		return false
	}
	b.Cmd.Part = append(b.Cmd.Part, shard.Part{Stream: s.id, Upload: u.number, Offset: part.Offset, Payload: part.Payload})
	in.proposedUploads = append(in.proposedUploads, u)
	u.proposedEnd = part.Offset + uint64(len(part.Payload))
	return true
}

// admitPart returns the refusal for a part, or nil. An upload's first part is checked like a publish. A later part is refused
// only if the node refuses publishes for lack of disk space, because the remaining space must not go to an upload that may never
// complete.
func (in *Ingest) admitPart(b *batch.Batch, s *Stream, part *rpc.UploadPart, first bool) *pb.Refusal {
	switch refusal := in.backpressure.NodeRefusal(); {
	case refusal != nil && (first || model.Reason(refusal.Reason) == model.ReasonDisk):
		return refusal
	case !first:
		return nil
	case part.Offset != 0:
		// The leader has no earlier part of this upload, but the part does not start at offset 0. So the earlier parts were
		// refused or aborted.
		return &pb.Refusal{Condition: rpc.OverLimit, Reason: uint32(model.ReasonCanceled)}
	case !s.MayPublish(part.Address, nil):
		return unauthorizedRefusal()
	}
	// Check the part as if it were a whole message for the address's unfiltered feed, whose subscriptions have no selector or
	// pattern. The message's final size is unknown, so only this part has to fit their limits. Subscriptions with a selector or
	// pattern are checked when the head is published, after the last part.
	stored, _ := in.cfg.Machine.FindFeed(shard.Unfiltered(part.Address))
	p := &publish{item: rpc.PublishItem{Address: part.Address, Payload: part.Payload}}
	t := &batchFeed{ID: stored.ID, Head: stored.Head, view: shard.Unfiltered(part.Address)}
	t.offered = p.sizeIn(t)
	in.loadLimits(b, t)
	if refusal := in.checkSize(p, t.asSlice(), 0); refusal != nil {
		return refusal
	}
	refusal := in.checkLimits(p, t.asSlice(), 0)
	in.reportQuotas(t)
	return refusal
}

// partsApplied reports the progress of the batch's uploads.
func (in *Ingest) partsApplied() {
	for _, u := range in.proposedUploads {
		// An upload is listed once per part, but needs only one acknowledgment.
		if u.proposedEnd != 0 {
			u.proposedEnd = 0
			u.stream.Send(&pb.UploadAck{Upload: u.number, Through: in.cfg.Machine.UploadedBytes(u.stream.id, u.number)})
		}
	}
	in.proposedUploads = queue.Emptied(in.proposedUploads)
}
