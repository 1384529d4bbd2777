package storeclient

import (
	"cmp"
	"fmt"
	"slices"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/amqp/selector"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/router/common/queue"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// publishStream is the ordered sequence of durable publishes from this router to one shard. The publishes are numbered so that a
// leader change neither loses nor duplicates a message. The stream only keeps state. The type shard, which owns the stream, does
// the locking, sends the publishes, and passes each result to the publish's callback (store.Receipt).
//
// Each publish is an entry of a queue, and gets its number when first sent. From the front, the queue holds:
//  1. Canceled entries, which have timed out and keep only their numbers.
//  2. The other numbered entries. These and the canceled entries are resent to each new leader.
//  3. Entries that were never sent, and have no number.
//
// Numbers follow queue order, so entry i has number first()+i. For example, suppose that entries 11 to 15 are unanswered when the
// leader fails. If the new leader opens the session with a Welcome whose LastSeq is 13, the stream completes 11 to 13, and
// resends 14 and 15.
type publishStream struct {
	shard uint32
	id    uint64 // assigned by the shard's leader; 0 until then
	last  uint64 // the highest sequence number assigned

	queue    queue.FIFO[entry]
	numbered int // how many entries at the front of queue have a number, including the canceled entries
	canceled int // how many entries at the front of queue have timed out
	sent     int // how many numbered entries have been sent to the current leader
	bytes    int64

	// deferralBuffers holds the entries of each publisher that the leader has deferred (told to wait); see deferred.go.
	deferralBuffers map[rpc.Publisher]*deferralBuffer

	lastUpload     uint64 // the highest ID assigned to an upload
	uploadsChanged bool   // the leader must be sent the list of active uploads, so that it discards the others

	// The shard remembers each publish that it has refused, so that a new leader can repeat the refusal in its Welcome.
	// ackRefusals is the entry number up to which the client must next tell the shard to forget the refusals, or 0.
	ackRefusals uint64

	results []completion // receipts to call after unlocking
}

// entry is a publish, or a transaction's part, that waits for its result.
type entry struct {
	address        string
	payload        []byte
	receipt        store.Receipt // nil once the entry has completed as store.Unknown
	since          time.Time     // when the entry was first sent or, if still unsent, enqueued
	upload         uint64        // ID of the upload that holds the tail of a large message, or 0
	tailSize       uint64
	key            *model.DedupKey
	origin         *model.Origin
	client         selector.ClientHash
	user           string
	deferralBuffer *deferralBuffer // the buffer that the entry came from, or nil
	resumes        bool            // the first entry resent after a deferral; tells the leader to end the deferral
	// The publish has moved to a deferral buffer, and this entry is only a placeholder that keeps the number.
	moved bool
	// waits is set if the publisher has asked to wait during an outage (store.Publish.Wait). While there is no leader, the unsent
	// entry then waits for at least publishTimeout before it is rejected (see unsentTimeout), unless shard.stop rejects it first.
	waits     bool
	toQueue   bool   // the address must be a queue
	noLease   bool   // the router had no lease, so it may have chosen the wrong shard
	targetSub uint64 // if not 0, only this subscription gets the message
	cancel    <-chan struct{}

	// These fields are copied from store.Publish, which describes them.
	discardUnmatched, hasReceiver bool
	deadLetterOf                  uint64
}

func newEntry(p *store.Publish, noLease bool) entry {
	return entry{
		address: p.Address, payload: p.Payload, receipt: p.Receipt, since: time.Now(), user: p.User, waits: p.Wait != store.NoWait,
		key: p.Key, client: p.Client, toQueue: p.Type == store.QueueType, noLease: noLease, targetSub: p.TargetSub, cancel: p.Cancel,
		discardUnmatched: p.DiscardUnmatched, hasReceiver: p.HasReceiver, origin: p.Origin, deadLetterOf: p.DeadLetterOf,
	}
}

// item returns the entry's wire form, without a number.
func (e *entry) item() rpc.PublishItem {
	_, isPart := e.receipt.(partReceipt)
	return rpc.PublishItem{
		ToQueue: e.toQueue, NoLease: e.noLease, Transaction: isPart, Address: e.address, Payload: e.payload,
		Upload: e.upload, TailSize: e.tailSize, Key: e.key, Client: e.client, TargetSub: e.targetSub, User: e.user, Resumes: e.resumes,
		DiscardUnmatched: e.discardUnmatched, HasReceiver: e.hasReceiver, Origin: e.origin, DeadLetterOf: e.deadLetterOf,
	}
}

// unsentTimeout returns how long an entry that was never sent waits for a leader.
func (e *entry) unsentTimeout(leaderTimeout time.Duration) time.Duration {
	if e.waits {
		return max(publishTimeout, leaderTimeout)
	}
	return leaderTimeout
}

// withdrawn reports whether the caller has canceled the publish.
func (e *entry) withdrawn() bool {
	select {
	case <-e.cancel:
		return true
	default:
		return false
	}
}

// entryOverhead is the memory charged for an entry in addition to its address, user and payload.
const entryOverhead = 64

func (e *entry) bytes() int64 {
	return int64(len(e.payload)+len(e.address)+len(e.user)+e.origin.Bytes()) + entryOverhead
}

// completion is a receipt and the result to give it.
type completion struct {
	receipt store.Receipt
	result  store.Result
	reason  model.Reason // for store.Rejected
}

func (ps *publishStream) len() int { return ps.queue.Len() }

func (ps *publishStream) at(i int) *entry { return &ps.queue.All()[i] }

// first returns the sequence number of the front entry, provided that the entry is numbered.
func (ps *publishStream) first() uint64 { return ps.last - uint64(ps.numbered) + 1 }

// push adds an entry to its publisher's deferral buffer if the publisher is deferred, and otherwise to the stream.
func (ps *publishStream) push(e entry) {
	if len(ps.deferralBuffers) > 0 {
		if buf := ps.deferralBuffers[e.publisher()]; buf != nil {
			buf.push(e)
			return
		}
	}
	ps.append(e)
}

// release stops counting the bytes of an entry. It is called when the entry leaves the stream, or when the entry's payload is
// dropped.
func (ps *publishStream) release(e *entry) {
	ps.bytes -= e.bytes()
	e.deferralBuffer.release(e)
}

func (ps *publishStream) append(e entry) {
	ps.queue.Push(e)
	ps.bytes += e.bytes()
}

// pop removes the front entry and completes it with result. An entry that has timed out, or is a placeholder, has no receipt to
// complete.
func (ps *publishStream) pop(result store.Result, reason model.Reason) {
	e := ps.at(0)
	ps.release(e)
	if e.receipt != nil {
		ps.results = append(ps.results, completion{e.receipt, result, reason})
	}
	if e.upload != 0 && result.Kind != store.Committed {
		// The shard may still hold the uploaded tail. Resend the list of active uploads, without this upload, so that the shard
		// discards the tail.
		ps.uploadsChanged = true
	}
	ps.queue.Advance()
	// numbered, canceled and sent each count entries from the front of the queue, so none may include the popped entry any more.
	ps.numbered--
	ps.canceled = max(ps.canceled-1, 0)
	ps.sent = max(ps.sent-1, 0)
}

// handleWelcome reconciles the stream with a new leader. Entries up to w.LastSeq are completed, and later entries will be resent.
//
// The Welcome lists the refused publishes, but not the publishes that matched no subscription. Those therefore complete as
// Committed instead of Unmatched, unless entry.hasReceiver is set.
//
// After an error the caller must close the session. The next session opens a new stream.
func (ps *publishStream) handleWelcome(w *pb.Welcome) error {
	ps.sent = 0
	if w.Stream != ps.id {
		// This is the first session, or the shard has expired the old stream and no longer knows which entries were stored.
		ps.reset()
		ps.id = w.Stream
		ps.last = w.LastSeq
		if w.LastSeq > 0 && len(w.Refused) > 0 {
			// The Welcome lists refusals, but after the reset no numbered entry waits for a result. Acknowledge the refusals, so
			// that the shard can forget them.
			ps.ackRefusals = w.LastSeq
		}
		return nil
	}
	// w.LastSeq must lie between the last answered number and the last assigned number. Otherwise the client and the leader
	// disagree on what the numbers mean, and resending could duplicate or lose messages.
	leaderIsAhead := w.LastSeq > ps.last
	leaderIsBehind := w.LastSeq+1 < ps.first()
	if leaderIsAhead || leaderIsBehind {
		err := fmt.Errorf("shard %d has committed %d publishes of stream %d, but %d to %d are unanswered", ps.shard, w.LastSeq,
			ps.id, ps.first(), ps.last)
		ps.reset()
		return err
	}
	refused := make(map[uint64]*pb.Refusal, len(w.Refused))
	for _, r := range w.Refused {
		refused[r.StreamSeq] = cmp.Or(r.Refusal, new(pb.Refusal))
	}
	for ps.numbered > 0 && ps.first() <= w.LastSeq {
		refusal := refused[ps.first()]
		if refusal == nil && ps.at(0).hasReceiver {
			// The message comes from an external broker, which would delete its own copy after the result Committed. The Welcome
			// does not say whether any subscription has stored the message, so report Unmatched. The broker then keeps the
			// message unless a non-durable receiver accepts it.
			ps.pop(store.Result{Kind: store.Unmatched}, 0)
			continue
		}
		ps.complete(refusal)
	}
	if len(w.Refused) > 0 {
		ps.ackRefusals = w.LastSeq
	}
	return nil
}

// complete completes the front entry: as rejected if there is a refusal, and otherwise as committed.
func (ps *publishStream) complete(r *pb.Refusal) {
	if r == nil {
		ps.pop(store.Result{Kind: store.Committed}, 0)
		return
	}
	if model.Reason(r.Reason) == model.ReasonDeferred {
		// The leader has deferred the publisher, so the publish has no result yet, and the stream will resend it later. At the
		// first such refusal, deferPublisher moves all of the publisher's entries to a deferral buffer, and leaves placeholders
		// without receipts in the queue. The leader also refuses the publisher's later entries that were already sent, and those
		// refusals only pop the placeholders.
		if e := ps.at(0); !e.moved {
			ps.deferPublisher(e.publisher(), time.Duration(r.RetryAfterMs)*time.Millisecond)
		}
		ps.pop(store.Result{}, 0)
		return
	}
	ps.pop(store.Result{Kind: store.Rejected, Err: refusalError(ps.shard, r)}, model.Reason(r.Reason))
}

// handleAck completes the entries that the leader has acknowledged.
func (ps *publishStream) handleAck(m *rpc.PublishAck) error {
	first := ps.first()
	if m.Through >= first+uint64(ps.sent) {
		return fmt.Errorf("shard %d acknowledged publishes up to %d, but only %d to %d were sent", ps.shard, m.Through, first,
			first+uint64(ps.sent)-1)
	}
	if m.Through < first {
		return nil // already completed by a Welcome
	}
	except := make(map[uint64]*rpc.PublishException, len(m.Exceptions))
	for i := range m.Exceptions {
		x := &m.Exceptions[i]
		except[x.StreamSeq] = x
		if !x.Unmatched() {
			// Acknowledge the refusal. Until then the shard keeps the refusal, in order to repeat it in the next Welcome.
			ps.ackRefusals = m.Through
		}
	}
	for n := first; n <= m.Through; n++ {
		switch x := except[n]; {
		case x == nil:
			ps.complete(nil)
		case x.Unmatched():
			ps.pop(store.Result{Kind: store.Unmatched}, 0)
		default:
			ps.complete(x.Refusal)
		}
	}
	return nil
}

// reset abandons the stream. Numbered entries complete as unknown, and unnumbered entries wait for a new stream.
func (ps *publishStream) reset() {
	for ps.numbered > 0 {
		ps.pop(store.Result{Kind: store.Unknown, Err: unknownError(ps.shard)}, 0)
	}
	ps.id = 0
	ps.last = 0
	ps.canceled = 0
	ps.sent = 0
	ps.ackRefusals = 0
	ps.lastUpload = 0
	ps.uploadsChanged = false
	ps.requeueAllDeferred()
	// The shard discards uploaded tails with their stream, so entries that refer to an upload cannot be sent.
	ps.rejectUnsent(localRefusal(ps.shard, model.ReasonNoQuorum, retryAfter), func(e entry) bool { return e.upload != 0 })
}

// next appends up to maxBytes of unsent entries to items, or a single larger entry. It numbers the entries that are sent for the
// first time. The items alias the entries' payloads.
func (ps *publishStream) next(items []rpc.PublishItem, maxBytes int, now time.Time) []rpc.PublishItem {
	for first := ps.sent; ps.id != 0 && ps.sent < ps.len(); {
		e := ps.at(ps.sent)
		// The first entry is taken whatever its size, or a large entry would never be sent.
		if maxBytes -= int(e.bytes()); maxBytes < 0 && ps.sent > first {
			break
		}
		if ps.sent == ps.numbered {
			// The entry is sent for the first time, so give it a number. From now on the shard may store the entry, and
			// publishTimeout runs.
			ps.last++
			ps.numbered++
			e.since = now
		}
		item := e.item()
		item.StreamSeq = ps.first() + uint64(ps.sent)
		// An entry that has timed out, was deferred or was withdrawn must not be stored under this number. The number is still
		// sent, so that the sequence has no hole.
		item.Canceled = ps.sent < ps.canceled || e.moved || e.withdrawn()
		items = append(items, item)
		ps.sent++
	}
	return items
}

// rejectUnsent rejects the unnumbered entries that match. An unnumbered entry was never sent, and so is certainly not stored.
func (ps *publishStream) rejectUnsent(err *amqp.Error, match func(entry) bool) {
	left := slices.DeleteFunc(ps.queue.All()[ps.numbered:], func(e entry) bool {
		if !match(e) {
			return false
		}
		ps.release(&e)
		ps.reject(&e, err, model.ReasonNoQuorum)
		return true
	})
	ps.queue.Truncate(ps.numbered + len(left))
}

// reject completes a publish that was never numbered. The caller removes the entry.
func (ps *publishStream) reject(e *entry, err *amqp.Error, reason model.Reason) {
	ps.results = append(ps.results, completion{e.receipt, store.Result{Kind: store.Rejected, Err: err}, reason})
}

// retryAfter is the delay suggested to publishers when there is no better estimate.
const retryAfter = time.Second

// expireUnanswered gives the result store.Unknown to the entries that were first sent at or before the given time. Each entry
// drops its payload but keeps its number, so that the sequence has no hole.
func (ps *publishStream) expireUnanswered(before time.Time) {
	for ps.canceled < ps.numbered && !ps.at(ps.canceled).since.After(before) {
		e := ps.at(ps.canceled)
		ps.release(e)
		// A placeholder has no receipt, because the publish has moved to a deferral buffer.
		if !e.moved {
			ps.results = append(ps.results, completion{e.receipt, store.Result{Kind: store.Unknown, Err: unknownError(ps.shard)}, 0})
		}
		// Keep the publisher's identity. The leader may still answer this entry with a deferral, which applies to the publisher's
		// later entries too.
		*e = entry{since: e.since, upload: e.upload, user: e.user, client: e.client, moved: e.moved}
		ps.bytes += e.bytes()
		ps.canceled++
	}
}

// nextDeadline returns the earlier of two timeouts: that of the oldest numbered entry that is not canceled, and that of the
// oldest entry that was never sent. ok is false if neither entry exists.
func (ps *publishStream) nextDeadline(leaderTimeout time.Duration) (at time.Time, ok bool) {
	if ps.canceled < ps.numbered {
		at, ok = ps.at(ps.canceled).since.Add(publishTimeout), true
	}
	if ps.numbered < ps.len() {
		e := ps.at(ps.numbered)
		if t := e.since.Add(e.unsentTimeout(leaderTimeout)); !ok || t.Before(at) {
			at, ok = t, true
		}
	}
	return at, ok
}
