package leader

import (
	"slices"

	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/model"
	"github.com/posthouse/posthouse/waypoint/rpc"
	"github.com/posthouse/posthouse/waypoint/shard"
)

// upload is the parts of a large message that have come in and wait for a turn. How much is kept says the state.
type upload struct {
	s      *session
	number uint64
	parts  []*rpc.UploadPart
	taken  uint64 // where those end that are in the command; 0: none are
}

// keeping is what a session's agent has said to want of its lane's uploads.
type keeping struct {
	s    *session
	live []uint64
}

// uploaded queues a part for a turn.
func (r *reign) uploaded(s *session, m *rpc.UploadPart) {
	if m.Upload == 0 || len(m.Payload) == 0 || len(m.Payload) > rpc.MaxPartBytes {
		r.reset(s, "a part of a message is empty, too large, or of no upload")
		return
	}
	u := s.uploads[m.Upload]
	if u == nil {
		u = &upload{s: s, number: m.Upload}
		if s.uploads == nil {
			s.uploads = map[uint64]*upload{}
		}
		s.uploads[m.Upload] = u
		r.uploads.push(u)
	}
	u.parts = append(u.parts, m)
}

// keepUploads notes which uploads are wanted. What is kept of others is looked at when nothing is in flight that may add to it, and before
// anything that has come since.
func (r *reign) keepUploads(s *session, live []uint64) {
	if !slices.IsSorted(live) {
		r.reset(s, "uploads are out of order")
		return
	}
	for number, u := range s.uploads {
		if _, is := slices.BinarySearch(live, number); !is {
			u.forget()
		}
	}
	r.keeping = append(r.keeping, keeping{s, live})
}

// forget drops what waits of an upload.
func (u *upload) forget() {
	for _, m := range u.parts {
		u.s.waiting.Add(-partBytes(m))
	}
	u.parts = nil
	delete(u.s.uploads, u.number)
}

// dropUploads adds to the command what is wanted no more.
func (r *reign) dropUploads(t *turn) {
	for _, x := range r.keeping {
		if x.s.over {
			continue // the next session says it again
		}
		for _, u := range r.m.Uploads(x.s.lane) {
			if _, is := slices.BinarySearch(x.live, u.Number); !is {
				r.drops = append(r.drops, shard.AbortUpload{Stream: x.s.lane, Upload: u.Number})
			}
		}
	}
	for _, x := range r.drops {
		t.endUpload(x)
	}
	t.cmd.AbortUpload = append(t.cmd.AbortUpload, r.drops...)
	clear(r.keeping)
	r.keeping, r.drops = r.keeping[:0], r.drops[:0]
}

// endUpload notes that the command ends an upload; false if it did already.
func (t *turn) endUpload(x shard.AbortUpload) bool {
	if _, ended := t.ended[x]; ended {
		return false
	}
	if t.ended == nil {
		t.ended = map[shard.AbortUpload]struct{}{}
	}
	t.ended[x] = struct{}{}
	return true
}

// whole says whether all is kept of what a publish says to have uploaded. If not, its router is wrong, and would be again in another session.
func (r *reign) whole(t *turn, s *session, item *rpc.PublishItem) bool {
	if item.Upload == 0 {
		return item.TailSize == 0
	}
	there := r.m.UploadedBytes(s.lane, item.Upload)
	return t.endUpload(shard.AbortUpload{Stream: s.lane, Upload: item.Upload}) && there == item.TailSize && there > 0
}

// takeParts adds parts to the command, of all uploads in turns: one in any case, and up to a quarter of a command of them where publishes leave room.
// So neither waits for the other.
func (r *reign) takeParts(t *turn) {
	if r.uploads.len() == 0 {
		return
	}
	r.lookAtPressure()
	most, bytes := r.l.cfg.CommandBytes, 0
	for r.uploads.len() > 0 && (bytes == 0 || bytes < most/4 && t.bytes < most) {
		u := r.uploads.pop()
		if len(u.parts) == 0 {
			continue // it was given up, or its session has ended
		}
		m := u.parts[0]
		u.parts[0] = nil
		u.parts = u.parts[1:]
		u.s.waiting.Add(-partBytes(m))
		if r.takePart(t, u, m) {
			bytes += int(partBytes(m))
			t.bytes += int(partBytes(m))
		}
		if len(u.parts) > 0 {
			r.uploads.push(u)
		} else if u.s.uploads[u.number] == u {
			delete(u.s.uploads, u.number)
		}
	}
}

// takePart adds a part to the command, if it is its upload's next one and may be kept. Others are answered at once, by what the state has.
func (r *reign) takePart(t *turn, u *upload, m *rpc.UploadPart) bool {
	stored := r.m.UploadedBytes(u.s.lane, u.number)
	next := max(stored, u.taken)
	if m.Offset < next {
		if u.taken == 0 {
			u.s.say(&pb.UploadAck{Upload: u.number, Through: stored})
		}
		return false
	}
	refusal := r.refusesPart(t, m, next == 0)
	switch {
	case refusal == nil && m.Offset > next:
		r.reset(u.s, "a part of a message is missing")
		return false
	case refusal != nil:
		if stored > 0 {
			r.drops = append(r.drops, shard.AbortUpload{Stream: u.s.lane, Upload: u.number})
		}
		u.s.say(&pb.UploadAck{Upload: u.number, Refusal: refusal})
		u.forget()
		return false
	}
	t.cmd.Part = append(t.cmd.Part, shard.Part{Stream: u.s.lane, Upload: u.number, Offset: m.Offset, Payload: m.Payload})
	t.parts = append(t.parts, u)
	u.taken = m.Offset + uint64(len(m.Payload))
	return true
}

// refusesPart says why a part is not kept, nil if it is. With its first part a message is admitted, or not; what comes later is refused only
// for want of disk, so that what may never be whole does not take the last of it.
func (r *reign) refusesPart(t *turn, m *rpc.UploadPart, first bool) *pb.Refusal {
	pressed := r.pressureRefusal()
	switch {
	case pressed != nil && (first || model.Reason(pressed.Reason) == model.ReasonDisk):
		return pressed
	case !first:
		return nil
	case m.Offset != 0:
		// Its beginning was refused, or went with something that its router should know of.
		return &pb.Refusal{Condition: condLimit, Reason: uint32(model.ReasonCanceled)}
	}
	// How large it becomes is not known: there must be room for what there is of it.
	at := r.topicsOn(m.Address) // its own: who selects has to see its beginning first
	at.most = shard.Size(len(m.Payload))
	r.lookAt(t, at)
	refusal := r.refusedBy(at.itself(), 0, at.most)
	if refusal == nil {
		return nil
	}
	for _, j := range at.rejectors {
		if j.refused {
			r.mayRefuse(at.id, j.cur.Sub)
		}
	}
	f := refusal
	return f
}

// partsApplied tells how much is kept.
func (r *reign) partsApplied(t *turn) {
	for _, u := range t.parts {
		if u.taken != 0 {
			u.taken = 0
			u.s.say(&pb.UploadAck{Upload: u.number, Through: r.m.UploadedBytes(u.s.lane, u.number)})
		}
	}
}

// partBytes is what a part that waits takes.
func partBytes(m *rpc.UploadPart) int64 { return int64(len(m.Payload) + len(m.Address) + 64) }
