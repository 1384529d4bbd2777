package storeclient

import (
	"errors"
	"fmt"
	"io"
	"slices"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// upload is a large publish whose tail is being sent to the shard. A large message consists of a head, which is its start, and a
// tail, which is the rest. The tail is sent in parts as the publisher supplies the bytes, so that the client never buffers the
// whole message. For example, a tail of 10 MiB takes at least 40 parts of 256 KiB, of which at most 8 (2 MiB) are in memory at a
// time.
//
// Once all parts are committed, the head enters the publish stream (this router's numbered publishes to the shard) like any other
// publish. Until then the publish has no sequence number, so a failure always means that the message is not stored.
//
// A publisher's next large message may begin its upload as soon as this tail is read (store.Publish.TailRead), so that the leader
// always has parts to fill its commands with. Its head waits for this message's result; see awaitsPredecessor.
//
// For a message in a transaction, the head travels with the transaction instead. The finished upload waits in shard.uploaded
// until the transaction ends.
//
// Invariants:
//   - The field parts holds the tail's bytes from offset committed to offset size, in order. Only the last part can be open,
//     which means that it still takes bytes.
//   - A part stays in memory until committed, because a new leader may need the part and a tail can be read only once.
//   - An upload's ID is valid only in the publish stream that assigned the ID.
//
// shard.mu guards all fields. Only the shard's goroutine reads and closes the tail, without the lock.
type upload struct {
	entry
	tail      store.Tail
	stream    uint64        // the stream that assigned the upload's ID; 0 until a part is sent
	parts     []*uploadPart // the parts that have been read from the tail and are not yet committed
	sent      int           // how many of those parts have been sent to the current leader
	committed uint64        // bytes committed, which is the offset of parts[0]
	size      uint64        // bytes read
	idle      bool          // the tail has no bytes to read until its OnReadable callback clears this flag
	eof       bool          // the tail has been read to its end
	ended     bool          // removeUpload was called, because the upload has finished or failed
	// lastProgress is when the wait for the leader began: at the last commit of a part, or when a part was sent while no other
	// part was outstanding.
	lastProgress time.Time

	shard    *shard                  // never changes
	tailRead func(store.Predecessor) // nil once called; owned by the shard's goroutine
	after    *upload                 // the upload whose result this one's head must wait for, or nil
	answered bool                    // the message has its result; set only if tailRead was
	outage   *completion             // the rejection for later messages, if the result was an outage or store.Unknown
}

// predecessorReceipt is the receipt of a large message that others may follow. shard.complete passes its result to
// shard.uploadAnswered.
type predecessorReceipt struct {
	store.Receipt
	upload *upload
}

// uploadPart is a buffered piece of a tail. A closed part takes no more bytes and can be sent.
type uploadPart struct {
	offset uint64
	n      int
	closed bool
	b      *[rpc.MaxPartBytes]byte
}

const (
	// maxUploadParts bounds the uncommitted parts of one upload.
	maxUploadParts = 8
	// minPartBytes keeps a slow publisher from causing many tiny parts, each of which costs a log entry. A smaller part is sent
	// only at the end of the tail, or while memory is scarce.
	minPartBytes = 64 << 10
)

// newUpload returns the upload for a publish with a tail.
func (s *shard) newUpload(p *store.Publish, noLease bool) *upload {
	u := &upload{entry: newEntry(p, noLease), tail: p.Tail, shard: s, tailRead: p.TailRead}
	if p.TailRead != nil {
		u.receipt = predecessorReceipt{p.Receipt, u}
	}
	// The shards differ only if a router without a lease has chosen the wrong one, which refuses the message.
	if after, ok := p.After.(*upload); ok && after.shard == s {
		u.after = after
	}
	p.Tail.OnReadable(func() {
		s.mu.Lock()
		u.idle = false
		s.mu.Unlock()
		s.wakeUp()
	})
	return u
}

// addUpload registers an upload. The caller holds s.mu.
func (s *shard) addUpload(u *upload) {
	s.uploads = append(s.uploads, u)
	s.uploadHeadBytes += u.bytes()
}

// expireUploads rejects the uploads that have waited too long for a leader, and returns when the next upload would time out. If
// an upload was abandoned, expireUploads also sends the list of active uploads, so that the leader discards all others.
//
// session is nil while there is no leader to send to. shard.step must call expireUploads before sending anything else. The caller
// holds s.mu.
func (s *shard) expireUploads(session *rpc.Session, now time.Time) (next time.Time) {
	for _, u := range slices.Clone(s.uploads) {
		since := u.lastProgress
		timeout := publishTimeout
		switch {
		case session != nil && u.sent == 0:
			continue // No timeout applies, because the upload waits for its publisher or for memory, not for the leader.
		case u.stream == 0:
			// No part was ever sent, so the timeout is the same as for any unsent publish.
			since = u.since
			timeout = u.unsentTimeout(s.client.cfg.LeaderTimeout)
		}
		if session == nil && s.disconnectedAt.After(since) {
			// Start the timeout no earlier than the end of the session. Before then, the upload may have been waiting for its
			// publisher rather than for a leader.
			since = s.disconnectedAt
		}
		if at := since.Add(timeout); !at.After(now) {
			s.rejectUpload(u)
		} else if next.IsZero() || at.Before(next) {
			next = at
		}
	}
	if session != nil && s.stream.uploadsChanged {
		s.stream.uploadsChanged = false
		session.Send(&pb.ActiveUploads{Uploads: s.activeUploads()})
	}
	return next
}

// activeUploads returns the IDs of the uploads that the shard must retain: the unfinished uploads, and the uploads of unanswered
// publishes and transactions.
func (s *shard) activeUploads() (live []uint64) {
	for _, u := range s.uploads {
		if u.stream != 0 {
			live = append(live, u.upload)
		}
	}
	for _, u := range s.uploaded {
		// s.uploaded holds the finished uploads of transactions. Skip an upload that belongs to an earlier, expired publish
		// stream: upload IDs restart with each stream, so its ID could now name another upload.
		if u.stream == s.stream.id {
			live = append(live, u.upload)
		}
	}
	for _, l := range s.stream.deferralBuffers {
		for i := range l.waiting {
			if id := l.waiting[i].upload; id != 0 {
				live = append(live, id)
			}
		}
	}
	for i := range s.stream.len() {
		if id := s.stream.at(i).upload; id != 0 {
			live = append(live, id)
		}
	}
	slices.Sort(live)
	return live
}

// pumpUploads releases ended uploads and advances each other upload by at most one part. It reports whether more work
// is ready. The caller must not hold s.mu, because reading a tail takes connection locks.
func (s *shard) pumpUploads(session *rpc.Session) (more bool) {
	s.mu.Lock()
	list := slices.Clone(s.uploads)
	ended := s.endedUploads
	// Serve first the upload that has gone longest without progress, because all uploads compete for part buffers (uploadBudget).
	// In order of arrival, the earlier uploads would take every free buffer, and a new upload would starve until they had ended.
	slices.SortStableFunc(list, func(a, b *upload) int { return a.lastProgress.Compare(b.lastProgress) })
	s.endedUploads = nil
	s.mu.Unlock()
	for _, u := range ended {
		u.release(&s.client.uploadBudget)
	}
	if session == nil {
		return false
	}
	for _, u := range list {
		more = s.read(u) || more
		s.mu.Lock()
		// The session or the upload may have ended while the lock was released.
		if s.session == session && !u.ended {
			more = s.sendParts(u, session) || more
		}
		isRead := u.eof && !u.ended
		s.mu.Unlock()
		if isRead && u.tailRead != nil {
			u.tailRead(u)
			u.tailRead = nil
		}
	}
	return more
}

// read reads from the tail into the open part, or into a new part if the budget allows. It reports whether more may be readable.
func (s *shard) read(u *upload) (more bool) {
	s.mu.Lock()
	p := u.openPart(&s.client.uploadBudget)
	if p == nil {
		s.mu.Unlock()
		return false
	}
	// Set idle before Read. OnReadable may fire during Read to clear the flag, and setting the flag afterwards would lose that
	// wakeup.
	u.idle = true
	s.mu.Unlock()
	n, err := u.tail.Read(p.b[p.n:])
	s.mu.Lock()
	defer s.mu.Unlock()
	if u.ended {
		// The upload ended during the read. The next pumpUploads frees the parts.
		return false
	}
	p.n += n
	u.size += uint64(n)
	if p.n == len(p.b) {
		// The read filled the part, so more bytes may already be available, for which OnReadable will not fire. Read again
		// without waiting.
		u.idle = false
	}
	if p.n == 0 {
		// Free the empty part, so that an idle publisher does not hold a buffer.
		u.parts = u.parts[:len(u.parts)-1]
		p.free(&s.client.uploadBudget)
	}
	switch {
	case errors.Is(err, io.EOF):
		u.eof = true
	case err != nil: // the publisher aborted the message and expects no result
		s.abortUpload(u)
		return false
	}
	return !u.idle
}

// openPart returns the part to read into, or nil if there is nothing to read or no memory.
func (u *upload) openPart(budget *uploadBudget) *uploadPart {
	if u.idle || u.eof || u.ended {
		return nil
	}
	n := len(u.parts)
	if n > 0 && !u.parts[n-1].closed {
		return u.parts[n-1]
	}
	// While memory is scarce, each upload may hold only one part, so that more uploads make progress.
	if n >= maxUploadParts || (n > 0 && budget.scarce()) || !budget.acquire() {
		return nil
	}
	p := &uploadPart{offset: u.size, b: partBuffers.Get().(*[rpc.MaxPartBytes]byte)}
	u.parts = append(u.parts, p)
	return p
}

func (p *uploadPart) free(budget *uploadBudget) {
	partBuffers.Put(p.b)
	p.b = nil
	budget.release()
}

// uploadAnswered records the result of a large message for those that follow it. The caller must not hold s.mu.
func (s *shard) uploadAnswered(u *upload, c *completion) {
	s.mu.Lock()
	defer s.mu.Unlock()
	u.answered = true
	switch {
	case c.result.Kind == store.Unknown:
		// The later messages have no number yet, so they are certainly not stored.
		err := localRefusal(s.id, model.ReasonNoQuorum, retryAfter)
		u.outage = &completion{result: store.Result{Err: err}, reason: model.ReasonNoQuorum}
	case store.IsOutage(c.result.Err):
		u.outage = &completion{result: c.result, reason: c.reason}
	}
	s.wakeUp()
}

// awaitsPredecessor reports whether u's head must stay out of the stream because of an earlier message of the publisher. The head
// waits for that message's result, because after an outage or store.Unknown the publisher resends the message, which u must not
// overtake (G3). In that case the rejection for u is returned too. The earlier tail is completely read, so only the leader can
// prolong the wait.
func (u *upload) awaitsPredecessor() (waits bool, outage *completion) {
	for u.after != nil && u.after.answered && u.after.outage == nil {
		u.after = u.after.after // a message that was refused for good may have had a predecessor of its own
	}
	if u.after == nil {
		return false, nil
	}
	return true, u.after.outage
}

// sendParts sends the closed parts. Once the whole tail is committed, sendParts moves the publish to the stream. It reports whether
// the upload has ended. The caller holds s.mu.
func (s *shard) sendParts(u *upload, session *rpc.Session) (done bool) {
	waits, outage := u.awaitsPredecessor()
	if outage != nil {
		s.refuseUpload(u, outage.result.Err, outage.reason)
		return true
	}
	if n := len(u.parts); n > 0 {
		p := u.parts[n-1]
		// Close the last part if it is full or the tail has ended. Otherwise close it early (flush) only if no earlier part is
		// waiting for its commit, and the part has at least minPartBytes. While memory is scarce, a smaller part is flushed too,
		// because the commit frees its buffer.
		flush := n == 1 && (p.n >= minPartBytes || s.client.uploadBudget.scarce())
		p.closed = p.closed || p.n == len(p.b) || u.eof || flush
	}
	for u.sent < len(u.parts) && u.parts[u.sent].closed {
		if u.stream == 0 {
			s.stream.lastUpload++
			u.stream = s.stream.id
			u.upload = s.stream.lastUpload
		}
		if u.sent == 0 {
			// The wait for the leader begins now. Until now the upload waited for its publisher or for memory.
			u.lastProgress = time.Now()
		}
		p := u.parts[u.sent]
		session.Send(&rpc.UploadPart{Upload: u.upload, Offset: p.offset, Address: u.address, User: u.user, Payload: p.b[:p.n]})
		u.sent++
	}
	if !u.eof || len(u.parts) > 0 || waits {
		return false
	}
	s.removeUpload(u)
	u.tailSize = u.size
	u.since = time.Now()
	if _, inTransaction := u.receipt.(partReceipt); inTransaction {
		// The message belongs to a transaction, so the head does not enter the stream. The transaction will send the head, with a
		// reference to this upload.
		s.uploaded = append(s.uploaded, u)
		s.stream.results = append(s.stream.results, completion{receipt: u.receipt, result: store.Result{Kind: store.Committed}})
	} else {
		s.stream.push(u.entry)
	}
	return true
}

// uploadForTransaction starts to upload the tail of a transaction's message, and calls receipt once the shard has stored the
// whole tail or refused the upload. The caller must run on a goroutine from Client.spawn, because the shard is not closed while
// such a goroutine runs. The caller must call endTransactionUploads later.
func (s *shard) uploadForTransaction(p *store.Publish, receipt partReceipt) *upload {
	u := s.newUpload(&store.Publish{Address: p.Address, User: p.User, Tail: p.Tail, Receipt: receipt}, false)
	s.mu.Lock()
	s.addUpload(u)
	s.mu.Unlock()
	s.wakeUp()
	return u
}

// endTransactionUploads removes the uploads of a finished transaction from the list of active uploads. The leader then discards
// the uploads, except for those that the transaction has already taken over in that shard.
func (s *shard) endTransactionUploads(uploads []*upload) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, u := range uploads {
		if !u.ended {
			s.removeUpload(u)
		}
	}
	s.uploaded = slices.DeleteFunc(s.uploaded, func(u *upload) bool { return slices.Contains(uploads, u) })
	s.stream.uploadsChanged = true
	s.wakeUp()
}

// handleUploadAck frees the committed parts of an upload, or rejects the upload if the leader reports a refusal.
func (s *shard) handleUploadAck(session *rpc.Session, m *pb.UploadAck) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.session != session {
		return nil
	}
	i := slices.IndexFunc(s.uploads, func(u *upload) bool { return u.stream != 0 && u.upload == m.Upload })
	if i < 0 {
		return nil // the upload has ended meanwhile
	}
	u := s.uploads[i]
	if m.Refusal != nil {
		s.refuseUpload(u, refusalError(s.id, m.Refusal), model.Reason(m.Refusal.Reason))
		return nil
	}
	for u.sent > 0 && u.parts[0].offset+uint64(u.parts[0].n) <= m.Through {
		p := u.parts[0]
		u.committed = p.offset + uint64(p.n)
		u.parts = slices.Delete(u.parts, 0, 1)
		u.sent--
		u.lastProgress = time.Now()
		p.free(&s.client.uploadBudget)
	}
	if m.Through > u.committed {
		return fmt.Errorf("shard %d acknowledged %d bytes of upload %d, but only %d were sent", s.id, m.Through, m.Upload, u.committed)
	}
	return nil
}

// resumeUploads continues each upload in a new session, from the first uncommitted part. If the publish stream has expired
// meanwhile, the committed parts are gone. An upload then restarts if all its bytes are still in memory, and is rejected
// otherwise. The caller holds s.mu.
func (s *shard) resumeUploads() {
	for _, u := range slices.Clone(s.uploads) {
		u.sent = 0
		u.lastProgress = time.Now()
		switch {
		case u.stream == 0 || u.stream == s.stream.id:
			// The upload has not started, or its committed parts are still valid.
		case u.committed == 0:
			// The stream has expired, but all bytes read so far are still in u.parts, so start again. sendParts assigns a new ID.
			u.stream = 0
			u.upload = 0
		default:
			// The committed parts are gone with the stream, and the tail cannot be read twice.
			s.rejectUpload(u)
		}
	}
	// The last list of active uploads may have been lost with the previous session, so resend the list if the stream has ever had
	// an upload.
	s.stream.uploadsChanged = s.stream.lastUpload > 0
}

// rejectUpload rejects an upload for lack of a leader. The caller holds s.mu.
func (s *shard) rejectUpload(u *upload) {
	s.refuseUpload(u, localRefusal(s.id, model.ReasonNoQuorum, retryAfter), model.ReasonNoQuorum)
}

// refuseUpload rejects an upload with err. The caller holds s.mu.
func (s *shard) refuseUpload(u *upload, err *amqp.Error, reason model.Reason) {
	s.stream.reject(&u.entry, err, reason)
	s.abortUpload(u)
}

// abortUpload ends an upload and tells the shard to discard the parts. The caller holds s.mu.
func (s *shard) abortUpload(u *upload) {
	s.removeUpload(u)
	shardMayHaveParts := u.stream != 0 && u.stream == s.stream.id
	s.stream.uploadsChanged = s.stream.uploadsChanged || shardMayHaveParts
	s.wakeUp()
}

// removeUpload unregisters an upload. The shard's goroutine may be reading the tail, so that goroutine releases the upload later.
// The caller holds s.mu.
func (s *shard) removeUpload(u *upload) {
	s.uploads = slices.DeleteFunc(s.uploads, func(o *upload) bool { return o == u })
	s.uploadHeadBytes -= u.bytes()
	u.ended = true
	s.endedUploads = append(s.endedUploads, u)
}

func (u *upload) release(budget *uploadBudget) {
	for _, p := range u.parts {
		p.free(budget)
	}
	u.parts = nil
	u.tail.Close()
}
