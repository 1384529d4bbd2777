package droplog

import (
	"cmp"
	"errors"
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/leader/batch"
	"github.com/posthouse/posthouse/waypoint/internal/leader/ingest"
	"github.com/posthouse/posthouse/waypoint/internal/leader/limiter"
	"github.com/posthouse/posthouse/waypoint/internal/leader/message"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// Redeliverer gives a subscription its dropped messages back, on request. The subscription's drop log lists these messages in
// extents (ranges of consecutive drops). While a dropped message (the original) is still recoverable, the Redeliverer can append
// a copy of it to the backlog.
//
// For each request, the Redeliverer reads a page of originals, outside the leader's loop goroutine. A single Raft command then
// stores the copies that fit, marks the originals as redelivered, and drops the copies from the other subscriptions that share
// the feed (the log of messages). For example, if a page has 100 messages and the backlog has room for 60, the command stores 60
// copies, and the response names the 61st message as the start of the next request.
//
// The copies are not sent as ordinary publishes, the way that requeued dead letters are. Marking the originals would then take a
// second command, so a failover between the two commands would need deduplication. Later copies could also overtake a refused
// copy.
type Redeliverer struct {
	cfg *Config

	pending  []*page // pages that have been read, and wait for a batch
	proposed *page
	hadTurn  bool // The last call of Collect added a page, which kept publishes out of that batch.

	allowance *Allowance // the latest limits on the memory and disk space of the shard's drop logs
	// splits counts the splits of extents that redeliveries have made or attempted since the latest allowance arrived.
	// takeSpareExtent compares the count with Allowance.SpareExtents.
	splits uint64
}

// page is one pb.RedeliverRequest in progress.
type page struct {
	req       *pb.RedeliverRequest
	reply     func(proto.Message, error)
	response  *pb.RedeliverResponse
	originals []shard.Message

	// Set when the page joins a batch.
	copies limiter.FeedAppend
	feed   ingest.Feed
}

// NewRedeliverer returns a redeliverer without requests.
func NewRedeliverer(cfg *Config) *Redeliverer { return &Redeliverer{cfg: cfg} }

// Redeliver handles a request. It calls reply exactly once, on any goroutine.
func (r *Redeliverer) Redeliver(req *pb.RedeliverRequest, reply func(proto.Message, error)) {
	p := &page{req: req, reply: reply, response: new(pb.RedeliverResponse)}
	cur, ok := r.cursorOf(p)
	if !ok {
		return
	}
	if req.DryRun && r.cfg.allowance().DiskIsLow {
		// A real run would copy nothing while the disk is low (see propose), so the dry run reports the same cause.
		p.response.Full = model.CauseDisk.String()
	}
	epoch := r.cfg.Epoch
	r.cfg.ReadVerified(reply, func() error {
		switch err := r.read(p, &cur); {
		case err != nil:
			return err
		case r.cfg.Machine.HasMoved(cur.Sub, cur.Feed):
			return &rpc.UnavailableError{Text: "the subscription has just been edited; repeat the request"}
		case len(p.originals) == 0:
			r.respond(p)
		default:
			epoch.PostOr(func() { r.pending = append(r.pending, p) }, func() { reply(nil, epoch.NotLeader()) })
		}
		return nil
	})
}

// cursorOf returns the cursor of the subscription that p's request names. If the subscription has been removed, cursorOf replies
// with an error and returns false.
func (r *Redeliverer) cursorOf(p *page) (shard.Cursor, bool) {
	cur, ok := r.cfg.Machine.Cursor(p.req.Sub)
	if !ok || cur.Status.Removed {
		p.reply(nil, rpc.Errorf(amqp.ErrCondNotFound, "subscription %d has been removed", p.req.Sub))
		return cur, false
	}
	return cur, true
}

// read finds the originals of a page, up to the first message whose copy would not fit into the backlog. A dry run only counts
// the messages, including the messages that do not fit. read runs off the loop.
func (r *Redeliverer) read(p *page, cur *shard.Cursor) error {
	search, err := message.NewSearch(r.cfg.Machine, p.req.Selector)
	if err != nil {
		return err
	}
	backlog := cur.Backlog.Add(shard.Totals{Messages: p.req.CountedMessages, Bytes: p.req.CountedBytes})
	size := 0
	needsPayload := !p.req.DryRun || p.req.Selector != ""
	drops := message.NewDrops(r.cfg.Machine, r.cfg.Raft, cur, p.req.Filter)
	next, err := drops.ScanRecoverable(p.req.From, func(m *shard.Message, _ *shard.DropExtent) bool {
		totals := m.Range().Totals()
		switch {
		case m.Seq > p.req.Through, size >= r.cfg.CommandBytes, search.Exhausted():
			return false
		case needsPayload && !search.Read(m):
			// Skip the message, because the request's selector does not match, or the payload could not be read.
		case cur.Limits.MaxBytes != 0 && totals.Bytes > cur.Limits.MaxBytes:
			// The message would never fit, and must not block the later messages.
			p.response.TooLarge++
		case p.req.DryRun:
			p.count(totals)
			if p.response.Full == "" && p.fits(cur, backlog, totals) {
				p.response.Fitting++
				backlog = backlog.Add(totals)
			}
		case !p.fits(cur, backlog, totals):
			return false
		default:
			p.originals = append(p.originals, *m)
			backlog = backlog.Add(totals)
			size += len(m.Payload) + len(m.Address) + message.Overhead
		}
		return true
	})
	if next <= p.req.Through {
		p.response.Next = next
	}
	return errors.Join(err, search.Err)
}

func (p *page) count(size shard.Totals) {
	p.response.Messages += size.Messages
	p.response.Bytes += size.Bytes
}

// fits reports whether a backlog has room for a copy of the given size. If not, fits records the cause in the response. Messages
// in flight count toward the backlog here, because if a consumer released them into a backlog full of copies, other messages
// would be evicted.
func (p *page) fits(cur *shard.Cursor, backlog, size shard.Totals) bool {
	filled := backlog.Add(size)
	limits := cur.SizeLimits()
	switch {
	case backlog.Messages == 0:
		// An empty backlog may be filled up to its full limits, whereas the next two cases allow only half of a limit (LeaveRoom)
		// or 90%. Otherwise a message that is larger than that share might never be redelivered.
	case p.req.LeaveRoom:
		filled = filled.Add(filled)
	case cur.Limits.Overflow == model.OverflowReject, cur.Limits.Overflow == model.OverflowSuspend:
		// Copies stop at the low mark (90% of a limit). If they filled the backlog, the next publish would be refused, or would
		// suspend the subscription.
		limits.MaxMessages = cmp.Or(shard.LowMark(limits.MaxMessages), limits.MaxMessages)
		limits.MaxBytes = shard.LowMark(limits.MaxBytes)
	}
	var cause model.Cause
	switch over := shard.Excess(limits, filled); {
	case cur.SuspendCause != 0:
		cause = cur.SuspendCause
	case over.Messages > 0:
		cause = model.CauseMaxMessages
	case over.Bytes > 0:
		cause = cur.BytesCause()
	default:
		return true
	}
	p.response.Full = cause.String()
	return false
}

// Collect adds the next page to the batch, and reports whether a page was added. The batch must then take no publishes, and must
// not change subscriptions. publishesWait says that publishes are waiting for a batch. In that case, Collect adds no page if its
// previous call added one, so that redeliveries do not starve the publishers.
func (r *Redeliverer) Collect(b *batch.Batch, publishesWait bool) bool {
	yields := r.hadTurn && publishesWait
	for !yields && r.proposed == nil && len(r.pending) > 0 {
		p := r.pending[0]
		r.pending[0] = nil // so that the array does not keep the payloads
		r.pending = r.pending[1:]
		if cur, ok := r.cursorOf(p); ok {
			r.propose(b, p, &cur)
		}
	}
	r.hadTurn = r.proposed != nil
	return r.hadTurn
}

// propose adds the copies of a page to the batch, or responds at once if nothing can be copied.
func (r *Redeliverer) propose(b *batch.Batch, p *page, cur *shard.Cursor) {
	if r.cfg.allowance().DiskIsLow {
		p.response.Full = model.CauseDisk.String()
		p.response.Next = p.originals[0].Seq
		r.respond(p)
		return
	}
	feed, _ := r.cfg.Machine.Feed(cur.Feed)
	drops := message.NewDrops(r.cfg.Machine, r.cfg.Raft, cur, nil)
	seq := r.cfg.Machine.LastSeq()
	backlog := cur.Backlog.Add(r.cfg.Reserved(feed.ID))
	erased := erasedBy(b, cur.Sub)
	var previous shard.Range // the last original that was copied
	a := &p.copies
	*a = limiter.FeedAppend{ID: feed.ID, Head: feed.Head}
	for i := range p.originals {
		original := &p.originals[i]
		size := original.Range().Totals()
		// Check the original again, because the drop log and the backlog may have changed since the page was read.
		isErased := slices.ContainsFunc(erased, func(x shard.Range) bool { return x.From <= original.Seq && original.Seq <= x.Through })
		extent, found := drops.NextRecoverable(original.Seq)
		isRecoverable := found && extent.From <= original.Seq
		if isErased || !isRecoverable || !drops.IsReadable(original) {
			continue
		}
		if !p.fits(cur, backlog.Add(a.Added), size) {
			p.response.Next = original.Seq
			break
		}
		if splitsExtent(original.Range(), extent.Range, previous) {
			hasSpareExtent := r.takeSpareExtent()
			// Splitting an extent takes memory. The page's first copy is allowed even if there is none to spare, so that a single
			// message or range can be recovered from a full log.
			isFirstCopy := len(a.Messages) == 0
			if !hasSpareExtent && !isFirstCopy {
				p.response.Full = "memory"
				p.response.Next = original.Seq
				break
			}
		}
		previous = original.Range()
		op := r.copyOf(original, cur.Sub)
		b.Cmd.Redeliver = append(b.Cmd.Redeliver, op)
		b.Size += batch.RangesBytes(1) + len(op.Address) + len(op.Payload)

		seq++
		before := feed.Head.Totals.Add(a.Added)
		a.Added = a.Added.Add(size)
		a.Messages = append(a.Messages, message.Message{
			Seq: seq, Before: before, After: before.Add(size), Copy: new(op.Copy), TailSize: original.TailSize,
			Address: op.Address, Expiry: op.Expiry, Delay: op.Delay, Group: op.Group, Payload: op.Payload,
			Priority: op.Priority,
		})
	}
	if len(a.Messages) == 0 {
		r.respond(p)
		return
	}
	all := shard.Range{From: a.Messages[0].Seq, Through: seq, Before: feed.Head.Totals, After: feed.Head.Totals.Add(a.Added)}
	a.Targeted = []limiter.TargetedMessage{{Sub: cur.Sub, At: all}}
	// Other subscriptions that share the feed must not get the copies. Enforce drops the copies from them, because a.Targeted
	// names only this subscription. Pass an empty limiter.Near (the subscriptions that may reach a limit), because the copies
	// take no subscription over a limit.
	r.cfg.Limiter.Enforce(b, a, new(limiter.Near))
	p.feed = r.cfg.Dispatch.Appending(b, feed.ID, seq)
	r.proposed = p
}

// splitsExtent reports whether redelivering original leaves recoverable messages on both sides of it in its extent. The drop log
// then needs memory for one more recoverable extent. previous is the last message that the same command redelivers, if any.
//
//	extent      1 2 3 4 5
//	original    1           shortens the extent, as does 5
//	original        3       splits the extent into 1-2 and 4-5
//	then              4     only shortens 4-5
//
// splitsExtent compares totals, because neighbors in a feed need not have consecutive seqs.
func splitsExtent(original, extent, previous shard.Range) bool {
	isFirst := original.Before == extent.Before
	isLast := original.After == extent.After
	// The drop log does not reflect this command yet. If original directly follows previous, then original is the first message
	// of what the command leaves of the extent.
	becomesFirst := original.Before == previous.After
	return !isFirst && !isLast && !becomesFirst
}

// takeSpareExtent is called for each redelivery that would split an extent in two. It counts the split, and reports whether the
// allowance has memory for the additional extent. Without that memory, some drop log would have to fold an extent (keep only its
// totals), which makes the extent's messages unrecoverable.
func (r *Redeliverer) takeSpareExtent() bool {
	if latest := r.cfg.allowance(); latest != r.allowance {
		r.allowance = latest
		r.splits = 0
	}
	r.splits++
	return r.splits <= r.allowance.SpareExtents
}

// erasedBy returns the ranges that a batch erases from a drop log.
func erasedBy(b *batch.Batch, sub uint64) (ranges []shard.Range) {
	for _, op := range b.Cmd.EditDrops {
		if op.Sub == sub {
			ranges = append(ranges, op.Ranges...)
		}
	}
	return ranges
}

// copyOf returns the operation that copies a message. The copy gets the remainder of the original's TTL and delivery delay.
func (r *Redeliverer) copyOf(m *shard.Message, sub uint64) shard.Redeliver {
	// The copy inherits the original's age. If the cluster has been down, the timeline may have a clock jump that is not
	// confirmed yet. Count that downtime now (AssumeConfirmed): a later confirmation adds it only to the ages of messages that
	// were stored before the jump, and the copy is stored after the jump.
	age := r.cfg.Raft.Timeline().AssumeConfirmed().Age(m.Time, r.cfg.Raft.Now())
	op := shard.Redeliver{
		Original: m.Range(), Address: m.Address, Expiry: m.Expiry, Group: m.Group, Payload: m.Payload,
		Priority: m.Priority,
	}
	op.Copy = *cmp.Or(m.Copy, &shard.Copy{Sub: sub, Seq: m.Seq})
	op.Copy.Age += uint64(age)
	if m.Expiry.TTL != 0 {
		op.Expiry.TTL = uint32(max(int64(m.Expiry.TTL)-age, 1))
	}
	if m.Delay.Due(m.Time, r.cfg.Raft.Timeline()) > r.cfg.Raft.Now() {
		op.Delay = shard.Delay{Millis: max(m.Delay.Millis-age, 0), Until: m.Delay.Until}
	}
	return op
}

// Applied passes the batch's copies on to dispatch, and responds.
func (r *Redeliverer) Applied(res *shard.Result) {
	p := r.proposed
	// A fault is an operation that the state machine has skipped as invalid. The positions that propose has predicted for the
	// copies may then be wrong, so do not use them. The fault ends the epoch, and FailAll then fails the request.
	if p == nil || len(res.Faults) > 0 {
		return
	}
	r.proposed = nil
	for _, m := range p.copies.Messages {
		m.Time = res.Time
		p.feed.Append(m)
	}
	r.cfg.Dispatch.Grew(p.copies.ID)
	r.cfg.Trimmer.Watch(p.copies.ID) // the originals are no longer recoverable, so the trimmer may be able to delete them
	p.count(p.copies.Added)
	r.respond(p)
}

func (r *Redeliverer) respond(p *page) {
	p.response.Total = r.cfg.Machine.DropLog(p.req.Sub).Redelivered
	p.reply(p.response, nil)
}

// FailAll fails the waiting requests at the end of the epoch.
func (r *Redeliverer) FailAll(err error) {
	for _, p := range r.pending {
		p.reply(nil, err)
	}
	if r.proposed != nil {
		r.proposed.reply(nil, err)
	}
}
