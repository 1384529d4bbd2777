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

// publishStream is the ordered, numbered sequence of durable publishes from this router to one shard. It is a passive
// state machine: the shard locks it, sends its items and calls the receipts in results.
//
// From the front, the queue holds canceled entries, then the other numbered entries (both are resent to each new
// leader), then entries without a number. Numbers follow queue order, so entry i has number first()+i.
type publishStream struct {
	shard uint32
	id    uint64 // assigned by the shard; 0 until then
	last  uint64 // the highest sequence number assigned

	queue    queue.FIFO[entry]
	numbered int
	canceled int
	sent     int // how many numbered entries the current leader has been sent
	bytes    int64

	deferralBuffers map[rpc.Publisher]*deferralBuffer // see deferred.go

	lastUpload     uint64 // the highest upload ID assigned
	uploadsChanged bool   // the shard must be sent the list of active uploads

	ackRefusals uint64 // if not 0, refusals up to this number are to be acknowledged

	results []completion // receipts to call after unlocking
}

// entry is a publish, or a transaction's part, that waits for its result.
type entry struct {
	address        string
	payload        []byte
	receipt        store.Receipt // nil once it has been given store.Unknown
	since          time.Time     // when it was first sent, or until then when it was enqueued
	upload         uint64        // ID of the upload that holds the tail of a large message, or 0
	tailSize       uint64
	key            *model.DedupKey
	origin         *model.Origin
	client         selector.ClientHash
	user           string
	deferralBuffer *deferralBuffer // that it came from, or nil
	resumes        bool            // see rpc.PublishItem.Resumes
	moved          bool            // it only keeps the number of an entry that was moved to a lane
	waits          bool            // see store.Publish.Wait
	toQueue        bool            // the address must be a queue
	noLease        bool            // see rpc.PublishItem.NoLease
	targetSub      uint64          // see store.Publish.TargetSub
	cancel         <-chan struct{}

	// See store.Publish.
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

// unsentTimeout returns how long the entry waits for a leader if it has never been sent.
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

// first returns the sequence number of the front entry, if that is numbered.
func (ps *publishStream) first() uint64 { return ps.last - uint64(ps.numbered) + 1 }

// push adds an entry to its publisher's lane, if there is one, and otherwise to the stream.
func (ps *publishStream) push(e entry) {
	if len(ps.deferralBuffers) > 0 {
		if buf := ps.deferralBuffers[e.publisher()]; buf != nil {
			buf.push(e)
			return
		}
	}
	ps.append(e)
}

// release stops counting an entry that leaves the stream or drops its payload.
func (ps *publishStream) release(e *entry) {
	ps.bytes -= e.bytes()
	e.deferralBuffer.release(e)
}

func (ps *publishStream) append(e entry) {
	ps.queue.Push(e)
	ps.bytes += e.bytes()
}

// pop removes the front entry and completes it, unless it has timed out or was moved before.
func (ps *publishStream) pop(result store.Result, reason model.Reason) {
	e := ps.at(0)
	ps.release(e)
	if e.receipt != nil {
		ps.results = append(ps.results, completion{e.receipt, result, reason})
	}
	if e.upload != 0 && result.Kind != store.Committed {
		// The shard may still hold the tail, and drops it when the list of active uploads omits it.
		ps.uploadsChanged = true
	}
	ps.queue.Advance()
	// These three counts start at the front, so each loses the entry if it included it.
	ps.numbered--
	ps.canceled = max(ps.canceled-1, 0)
	ps.sent = max(ps.sent-1, 0)
}

// handleWelcome reconciles the stream with a new leader. Entries up to the leader's last number are completed, and
// later ones will be resent. An unmatched publish whose result was lost completes as committed, because the shard does
// not record which publishes were unmatched. The exception is a broker rule's publish with hasReceiver.
//
// After an error the session must be closed, and the next one opens a new stream.
func (ps *publishStream) handleWelcome(w *pb.Welcome) error {
	ps.sent = 0
	if w.Stream != ps.id {
		// This is the first session, or the shard has expired the old stream and cannot say what it has stored of it.
		ps.reset()
		ps.id = w.Stream
		ps.last = w.LastSeq
		if w.LastSeq > 0 && len(w.Refused) > 0 {
			// No entry waits for these refusals, so let the shard discard them.
			ps.ackRefusals = w.LastSeq
		}
		return nil
	}
	// The leader's last number must lie between the last answered and the last assigned one. Otherwise the two sides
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
			// The message is from an external broker, and the lost result may have been Unmatched. Perhaps only a
			// history has it, so that broker must keep it unless a non-durable receiver accepts it.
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
		// A deferral is not a result. The first one moves all of the publisher's entries to a lane and leaves
		// placeholders, so pop calls no receipt, and the deferrals of the later placeholders move nothing.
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
			// The shard keeps each refusal, for the next Welcome, until the client acknowledges it.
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

// reset abandons the stream. Numbered entries complete as unknown, and the others wait for a new stream.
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
	// The uploaded tails are gone with the stream.
	ps.rejectUnsent(localRefusal(ps.shard, model.ReasonNoQuorum, retryAfter), func(e entry) bool { return e.upload != 0 })
}

// next appends up to maxBytes of unsent entries to items, or one larger entry, numbering those that are sent for the
// first time. The items alias the entries' payloads.
func (ps *publishStream) next(items []rpc.PublishItem, maxBytes int, now time.Time) []rpc.PublishItem {
	for first := ps.sent; ps.id != 0 && ps.sent < ps.len(); {
		e := ps.at(ps.sent)
		// The first entry is taken whatever its size, or a large one would never be sent.
		if maxBytes -= int(e.bytes()); maxBytes < 0 && ps.sent > first {
			break
		}
		if ps.sent == ps.numbered {
			// The entry is sent for the first time. From now on it may be stored, and publishTimeout applies.
			ps.last++
			ps.numbered++
			e.since = now
		}
		item := e.item()
		item.StreamSeq = ps.first() + uint64(ps.sent)
		// An entry that has timed out, was moved or was withdrawn must not be stored. Its number is still sent, so that
		// the sequence has no hole.
		item.Canceled = ps.sent < ps.canceled || e.moved || e.withdrawn()
		items = append(items, item)
		ps.sent++
	}
	return items
}

// rejectUnsent rejects the unnumbered entries that match. They were never sent, so they are certainly not stored.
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

// reject completes a publish that was never numbered. The caller removes it.
func (ps *publishStream) reject(e *entry, err *amqp.Error, reason model.Reason) {
	ps.results = append(ps.results, completion{e.receipt, store.Result{Kind: store.Rejected, Err: err}, reason})
}

// retryAfter is the delay suggested to publishers when there is no better estimate.
const retryAfter = time.Second

// expireUnanswered completes the entries sent up to the given time as unknown. Each drops its payload but keeps its
// number, so that the sequence has no hole.
func (ps *publishStream) expireUnanswered(before time.Time) {
	for ps.canceled < ps.numbered && !ps.at(ps.canceled).since.After(before) {
		e := ps.at(ps.canceled)
		ps.release(e)
		// A placeholder has no receipt. Its publish has moved to a lane.
		if !e.moved {
			ps.results = append(ps.results, completion{e.receipt, store.Result{Kind: store.Unknown, Err: unknownError(ps.shard)}, 0})
		}
		// The leader may still defer it, and with it the publisher's later entries.
		*e = entry{since: e.since, upload: e.upload, user: e.user, client: e.client, moved: e.moved}
		ps.bytes += e.bytes()
		ps.canceled++
	}
}

// nextDeadline returns when the oldest sent or the oldest unsent entry times out.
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
