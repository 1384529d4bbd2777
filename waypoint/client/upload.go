package client

import (
	"errors"
	"fmt"
	"io"
	"slices"
	"time"

	"github.com/posthouse/posthouse/router/store"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/model"
	"github.com/posthouse/posthouse/waypoint/rpc"
)

// upload is a large publish on its way. Its rest goes to the shard ahead, in parts, as its publisher sends it; when all of it is kept the beginning takes the
// lane like any other publish. Until then it has no number, so that what becomes of it is always known: it is not kept.
//
// It is guarded by its shard's lock. Only the shard's goroutine reads, and lets go of it, without that.
type upload struct {
	entry
	from  store.Tail
	lane  uint64        // that its number is of; 0: no leader has heard of it
	parts []*uploadPart // read, and not known to be kept
	sent  int           // of these, how many went to the present leader
	kept  uint64        // bytes before the first of them
	size  uint64        // bytes read
	idle  bool          // there is nothing to read until from says so
	whole bool          // all is read
	over  bool
	moved time.Time // when the leader kept something, or was sent something and had kept all before
}

// uploadPart is a part that is read. A closed one gets no more.
type uploadPart struct {
	at     uint64
	n      int
	closed bool
	b      *[rpc.MaxPartBytes]byte
}

const (
	// uploadParts is how many parts of one upload may wait to be kept.
	uploadParts = 8
	// leastPart is what a part of a slow publisher has at least: each costs the shard an entry. While memory is scarce it may have less.
	leastPart = 64 << 10
)

// newUpload makes an upload of a publish.
func (s *shard) newUpload(p *store.Publish) *upload {
	u := &upload{entry: newEntry(p), from: p.Tail}
	p.Tail.OnReadable(func() {
		s.mu.Lock()
		u.idle = false
		s.mu.Unlock()
		s.kick()
	})
	return u
}

// begin takes an upload in. The lock is held.
func (s *shard) begin(u *upload) {
	s.uploads = append(s.uploads, u)
	s.beginnings += u.bytes()
}

// tendUploads says which uploads the shard may drop, gives those up that no leader takes, and says when it is to be called again. It goes before all else
// that a turn sends. The lock is held.
func (s *shard) tendUploads(session *rpc.Session, now time.Time) (next time.Time) {
	for _, u := range slices.Clone(s.uploads) {
		since, patience := u.moved, s.agent.cfg.UnknownAfter
		switch {
		case session != nil && u.sent == 0:
			continue // its publisher is waited for, or memory
		case u.lane == 0:
			since, patience = u.since, s.agent.cfg.WaitForLeader
		}
		if session == nil && s.lost.After(since) {
			since = s.lost
		}
		if at := since.Add(patience); !at.After(now) {
			s.refuseUpload(u)
		} else if next.IsZero() || at.Before(next) {
			next = at
		}
	}
	if session != nil && s.lane.owesUploads {
		s.lane.owesUploads = false
		session.Send(&pb.ActiveUploads{Uploads: s.liveUploads()})
	}
	return next
}

// liveUploads are those that the lane still needs: of a publish that was sent it is the leader that says when it is done.
func (s *shard) liveUploads() (live []uint64) {
	for _, u := range s.uploads {
		if u.lane != 0 {
			live = append(live, u.upload)
		}
	}
	for i := range s.lane.len() {
		if id := s.lane.at(i).upload; id != 0 {
			live = append(live, id)
		}
	}
	slices.Sort(live)
	return live
}

// carry takes all uploads on by a part at most, and lets go of those that are over. It returns whether there is more to be done at once. The lock is not held:
// who is read takes locks of his own.
func (s *shard) carry(session *rpc.Session) (more bool) {
	s.mu.Lock()
	list, over := slices.Clone(s.uploads), s.over
	s.over = nil
	s.mu.Unlock()
	for _, u := range over {
		u.letGo(&s.agent.parts)
	}
	if session == nil {
		return false
	}
	for _, u := range list {
		more = s.read(u) || more
		s.mu.Lock()
		if s.session == session && !u.over {
			more = s.sendParts(u, session) || more
		}
		s.mu.Unlock()
	}
	return more
}

// read reads on in the part that is open, or a new one if there is room. It returns whether there may be more to read.
func (s *shard) read(u *upload) (more bool) {
	s.mu.Lock()
	p := u.open(&s.agent.parts)
	if p == nil {
		s.mu.Unlock()
		return false
	}
	u.idle = true // until from says otherwise, which it may do at once
	s.mu.Unlock()
	n, err := u.from.Read(p.b[p.n:])
	s.mu.Lock()
	defer s.mu.Unlock()
	if u.over {
		return false
	}
	p.n += n
	u.size += uint64(n)
	if p.n == len(p.b) {
		u.idle = false
	}
	if p.n == 0 {
		u.parts = u.parts[:len(u.parts)-1]
		p.free(&s.agent.parts)
	}
	switch {
	case errors.Is(err, io.EOF):
		u.whole = true
	case err != nil: // its publisher has aborted it, and waits for no answer
		s.endUpload(u)
		return false
	}
	return !u.idle
}

// open is the part that is to be read into; nil if there is nothing to read, or no room.
func (u *upload) open(budget *partBudget) *uploadPart {
	if u.idle || u.whole || u.over {
		return nil
	}
	n := len(u.parts)
	if n > 0 && !u.parts[n-1].closed {
		return u.parts[n-1]
	}
	if n >= uploadParts || n > 0 && budget.scarce() || !budget.take() {
		return nil
	}
	p := &uploadPart{at: u.size, b: partBuffers.Get().(*[rpc.MaxPartBytes]byte)}
	u.parts = append(u.parts, p)
	return p
}

func (p *uploadPart) free(budget *partBudget) {
	partBuffers.Put(p.b)
	p.b = nil
	budget.give(1)
}

// sendParts sends what is read, and puts the publish into the lane when all is kept. It returns whether it did that. The lock is held.
func (s *shard) sendParts(u *upload, session *rpc.Session) (kept bool) {
	if n := len(u.parts); n > 0 {
		p := u.parts[n-1]
		alone := n == 1 && (p.n >= leastPart || s.agent.parts.scarce())
		p.closed = p.closed || p.n == len(p.b) || u.whole || alone
	}
	for u.sent < len(u.parts) && u.parts[u.sent].closed {
		if u.lane == 0 {
			s.lane.uploads++
			u.lane, u.upload = s.lane.id, s.lane.uploads
		}
		if u.sent == 0 {
			u.moved = time.Now()
		}
		p := u.parts[u.sent]
		session.Send(&rpc.UploadPart{Upload: u.upload, Offset: p.at, Address: u.address, Payload: p.b[:p.n]})
		u.sent++
	}
	if !u.whole || len(u.parts) > 0 {
		return false
	}
	s.removeUpload(u)
	u.rest, u.since = u.size, time.Now()
	s.lane.put(u.entry)
	return true
}

// stored takes the leader's word that parts are kept, or that none of them will be.
func (s *shard) stored(session *rpc.Session, m *pb.UploadAck) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.session != session {
		return nil
	}
	i := slices.IndexFunc(s.uploads, func(u *upload) bool { return u.lane != 0 && u.upload == m.Upload })
	if i < 0 {
		return nil // given up meanwhile
	}
	u := s.uploads[i]
	if m.Refusal != nil {
		s.lane.out = append(s.lane.out, answered{u.receipt, store.Result{Kind: store.Rejected, Err: refusalError(s.id, m.Refusal)}, model.Reason(m.Refusal.Reason)})
		s.endUpload(u)
		return nil
	}
	for u.sent > 0 && u.parts[0].at+uint64(u.parts[0].n) <= m.Through {
		p := u.parts[0]
		u.kept = p.at + uint64(p.n)
		u.parts = slices.Delete(u.parts, 0, 1)
		u.sent--
		u.moved = time.Now()
		p.free(&s.agent.parts)
	}
	if m.Through > u.kept {
		return fmt.Errorf("shard %d has kept %d bytes of upload %d, of which it was sent %d", s.id, m.Through, m.Upload, u.kept)
	}
	return nil
}

// reopenUploads goes on with the uploads in a new session: from the first part that is not known to be kept, or, if their lane is forgotten, from the beginning. Those
// that are not in memory any more from there are refused. The lock is held.
func (s *shard) reopenUploads() {
	for _, u := range slices.Clone(s.uploads) {
		u.sent, u.moved = 0, time.Now()
		switch {
		case u.lane == 0 || u.lane == s.lane.id:
		case u.kept == 0:
			u.lane, u.upload = 0, 0
		default:
			s.refuseUpload(u)
		}
	}
	s.lane.owesUploads = s.lane.uploads > 0
}

// refuseUpload refuses what can't be kept. The lock is held.
func (s *shard) refuseUpload(u *upload) {
	s.lane.out = append(s.lane.out, answered{u.receipt, store.Result{Kind: store.Rejected, Err: localRefusal(s.id, model.ReasonNoQuorum, retryAfter)}, model.ReasonNoQuorum})
	s.endUpload(u)
}

// endUpload gives an upload up: the shard is told to drop it. The lock is held.
func (s *shard) endUpload(u *upload) {
	s.removeUpload(u)
	s.lane.owesUploads = s.lane.owesUploads || u.lane != 0 && u.lane == s.lane.id
	s.kick()
}

// removeUpload takes an upload out. What it holds is let go of by the shard's goroutine, which may be reading. The lock is held.
func (s *shard) removeUpload(u *upload) {
	s.uploads = slices.DeleteFunc(s.uploads, func(o *upload) bool { return o == u })
	s.beginnings -= u.bytes()
	u.over = true
	s.over = append(s.over, u)
}

func (u *upload) letGo(budget *partBudget) {
	for _, p := range u.parts {
		p.free(budget)
	}
	u.parts = nil
	u.from.Close()
}

// refuseUploaded refuses what has no number and names an upload of a lane that is forgotten.
func (l *lane) refuseUploaded() {
	queue := l.queue[l.head:]
	left := slices.DeleteFunc(queue, func(e entry) bool {
		if e.upload == 0 {
			return false
		}
		l.bytes -= e.bytes()
		l.out = append(l.out, answered{e.receipt, store.Result{Kind: store.Rejected, Err: localRefusal(l.shard, model.ReasonNoQuorum, retryAfter)}, model.ReasonNoQuorum})
		return true
	})
	l.queue = l.queue[:l.head+len(left)]
}
