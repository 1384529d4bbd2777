package storeclient

import (
	"slices"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// fakeParts is a fakeShard's state for large messages.
type fakeParts struct {
	uploads map[uint64]map[uint64][]byte // by stream and upload
	tails   map[uint64][]byte            // tails to deliver, by position
	mute    bool                         // ignore fetches
}

func (s *fakeShard) upload(stream, id uint64) []byte { return s.parts.uploads[stream][id] }

func (s *fakeShard) uploadCount() (n int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, u := range s.parts.uploads {
		n += len(u)
	}
	return n
}

func (l *fakeLeader) part(m *rpc.UploadPart) {
	sh := l.shard
	if l.silent {
		return
	}
	if sh.parts.uploads[l.deferralBuffer] == nil {
		sh.parts.uploads[l.deferralBuffer] = map[uint64][]byte{}
	}
	f := keep
	if l.parts != nil {
		f = l.parts(m)
	}
	have := sh.parts.uploads[l.deferralBuffer][m.Upload]
	switch {
	case f == lost:
		l.silent = true
		return
	case f == refuse:
		delete(sh.parts.uploads[l.deferralBuffer], m.Upload)
		l.session.Send(&pb.UploadAck{Upload: m.Upload,
			Refusal: &pb.Refusal{Condition: "amqp:resource-limit-exceeded", Subscription: "s", Reason: uint32(model.ReasonLimit),
				Limit: 10, Used: 11}})
		return
	case m.Offset > uint64(len(have)) || len(m.Payload) > rpc.MaxPartBytes || len(m.Payload) == 0:
		sh.w.t.Errorf("part of %d bytes at %d, after %d", len(m.Payload), m.Offset, len(have))
	case m.Offset == uint64(len(have)):
		sh.parts.uploads[l.deferralBuffer][m.Upload] = append(have, m.Payload...)
	}
	if f == keepSilent || f == keepUnanswered {
		l.silent = f == keepSilent
		return
	}
	l.session.Send(&pb.UploadAck{Upload: m.Upload, Through: max(m.Offset+uint64(len(m.Payload)), uint64(len(have)))})
}

// whole returns a publish's head and tail, and consumes its upload.
func (l *fakeLeader) whole(item *rpc.PublishItem) string {
	if item.Upload == 0 {
		return string(item.Payload)
	}
	tail, ok := l.shard.parts.uploads[l.deferralBuffer][item.Upload]
	if !ok || uint64(len(tail)) != item.TailSize {
		l.shard.w.t.Errorf("publish %d names %d bytes of upload %d, which has %d", item.StreamSeq, item.TailSize, item.Upload, len(tail))
	}
	delete(l.shard.parts.uploads[l.deferralBuffer], item.Upload)
	return string(item.Payload) + string(tail)
}

func (l *fakeLeader) uploads(m *pb.ActiveUploads) {
	for id := range l.shard.parts.uploads[l.deferralBuffer] {
		if !slices.Contains(m.Uploads, id) {
			delete(l.shard.parts.uploads[l.deferralBuffer], id)
		}
	}
}

func (l *fakeLeader) fetch(m *pb.FetchTail) {
	tail, ok := l.shard.parts.tails[m.Seq]
	if l.shard.parts.mute {
		return
	}
	if !ok {
		l.session.Send(&rpc.TailChunk{Sub: m.Sub, Gen: m.Gen, Seq: m.Seq, Offset: m.Offset, Gone: true})
		return
	}
	if m.Bytes > rpc.MaxFetchBytes || m.Bytes == 0 {
		l.shard.w.t.Errorf("invalid fetch of %d bytes", m.Bytes)
	}
	for at, end := m.Offset, min(m.Offset+m.Bytes, uint64(len(tail))); at < end; {
		n := min(end-at, rpc.MaxPartBytes)
		l.session.Send(&rpc.TailChunk{Sub: m.Sub, Gen: m.Gen, Seq: m.Seq, Offset: at, Payload: tail[at : at+n]})
		at += n
	}
}
