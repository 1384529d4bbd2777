package inspect

import (
	"cmp"
	"errors"
	"maps"
	"slices"
	"strings"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/amqp/selector"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/waypoint/internal/deadletter"
	"github.com/posthouse/posthouse/waypoint/internal/leader/message"
	"github.com/posthouse/posthouse/waypoint/internal/leader/replay"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// Find tells an operator what has happened to a message. It searches an address's stored messages by seq (sequence number) or by
// selector, and reports the state of the first match in each subscription. One call covers one page of the search.
//
// An address's messages are stored in feeds: one ordered log for each address or pattern, and selector, that subscriptions use.
// Find searches all feeds of the address.
//
// Find runs outside the leader's event loop, so it cannot see which messages are in flight. Like Peek, it therefore leaves the
// state empty for a message that is still in a backlog.
func (r *Reader) Find(req *pb.FindRequest) (*pb.FindResponse, error) {
	feeds := r.feedsOf(req.Address)
	subs := r.visibleSubs(feeds, req)
	response := new(pb.FindResponse)
	if len(subs) == 0 || req.Seq > r.machine.LastSeq() {
		return response, nil
	}
	m, err := r.findMessage(feeds, req, response)
	if m == nil || err != nil {
		return response, err
	}
	subs = slices.DeleteFunc(subs, func(sub uint64) bool {
		wasReported := m.Seq == req.Seq && sub <= req.AfterSub
		return wasReported || m.Copy.IsForOther(sub)
	})
	if len(subs) > rpc.MaxPeekMessages {
		subs = subs[:rpc.MaxPeekMessages]
		response.Next = m.Seq
		response.NextAfterSub = subs[len(subs)-1]
	}
	for _, sub := range subs {
		if cur, ok := r.machine.Cursor(sub); ok {
			f, err := r.findInSubscription(&cur, m)
			if err != nil {
				return nil, err
			}
			if origin, isLetter := soughtDeadLetter(req, m); isLetter {
				f.DeadLetterSource = origin.Subscription
				f.DeadLetterReason = origin.Reason
			}
			response.Findings = append(response.Findings, f)
		}
	}
	return response, nil
}

func (r *Reader) feedsOf(address string) []shard.Feed {
	feeds, _ := r.machine.FilteredFeeds(address)
	if t, ok := r.machine.FindFeed(shard.Unfiltered(address)); ok {
		feeds = append(feeds, t)
	}
	return feeds
}

// DeadLetterQueues returns the sorted addresses of the dead-letter queues that may have the message that req asks for. lookUp
// returns the policy's dead-letter address for a message.
func (r *Reader) DeadLetterQueues(req *pb.FindRequest, lookUp func(address string, cause model.Cause) string) []string {
	queues := map[string]bool{}
	// Expired messages can go to another address than failed ones.
	causes := [...]model.Cause{model.CauseRejected, model.CauseExpired}
	for _, cause := range causes {
		// A queue that all subscriptions share may also have the dead letters of a subscription that no longer exists.
		if to := lookUp(req.Address, cause); to != "" && !strings.HasSuffix(to, model.UserVariable) {
			queues[to] = true
		}
	}
	for _, sub := range r.visibleSubs(r.feedsOf(req.Address), req) {
		cur, _ := r.machine.Cursor(sub)
		// Below feature level 3, a seek resets Dropped.
		mayHaveDropped := cur.Dropped.Messages > 0 || cur.Seeks > 0
		owner, source := cur.RuleKey(req.Address)
		for _, cause := range causes {
			if to := lookUp(source, cause); to != "" && mayHaveDropped {
				queues[model.DeadLetterQueue(to, owner, source)] = true
			}
		}
	}
	return slices.Sorted(maps.Keys(queues))
}

// soughtDeadLetter returns the origin of m, and whether m is a dead letter of the address and seq that req asks for.
func soughtDeadLetter(req *pb.FindRequest, m *shard.Message) (deadletter.Origin, bool) {
	if req.DeadLettersOf == "" {
		return deadletter.Origin{}, false
	}
	origin, err := deadletter.Read(m.Payload)
	hasSeq := req.OriginalSeq == 0 || origin.Sequence == req.OriginalSeq
	return origin, err == nil && origin.Address == req.DeadLettersOf && hasSeq
}

// visibleSubs returns the sorted IDs of the subscriptions of feeds that the response may name. Histories and removed
// subscriptions are left out. If req.Owner is set, only that owner's subscriptions and the queue at req.Address remain.
func (r *Reader) visibleSubs(feeds []shard.Feed, req *pb.FindRequest) (subs []uint64) {
	for _, t := range feeds {
		for _, sub := range r.machine.Subscribers(t.ID) {
			cur, ok := r.machine.Cursor(sub)
			isQueue := cur.Owner == model.QueueOwner && cur.Address == req.Address
			isAllowed := req.Owner == nil || cur.Owner == *req.Owner || isQueue
			if ok && isAllowed && !cur.IsHistory() && !cur.Status.Removed {
				subs = append(subs, sub)
			}
		}
	}
	slices.Sort(subs)
	return subs
}

// findMessage returns the message at req.Seq or, if req has a selector, the first match from req.Seq on. The result is nil if
// this page has no match. If the page ends before the feeds do, page.Next is the seq at which the search continues. If a search
// by seq finds no record, for example because the message has been deleted, only the result's Seq is set.
func (r *Reader) findMessage(feeds []shard.Feed, req *pb.FindRequest, page *pb.FindResponse) (found *shard.Message, err error) {
	search, err := message.NewSearch(r.machine, req.Selector)
	if err != nil {
		return nil, err
	}
	search.LettersOf, search.Origins = req.LettersOf, req.Origins
	bySeq := req.Selector == "" && req.DeadLettersOf == ""
	var last uint64
	err = r.scanFeeds(feeds, req.Seq, func(m shard.Message) bool {
		switch {
		case bySeq && m.Seq != req.Seq:
			return false
		case found != nil && m.Seq != last, search.Exhausted():
			page.Next = last + 1
			return false
		case m.Seq == last, m.Address != req.Address:
			// Another feed had the same message, or this feed's pattern has matched another address.
			search.Skip()
		case search.Read(&m):
			if _, isLetter := soughtDeadLetter(req, &m); isLetter || req.DeadLettersOf == "" {
				found = &m
			}
		}
		last = m.Seq
		return !bySeq
	})
	if bySeq && last == 0 {
		found = &shard.Message{Seq: req.Seq}
	}
	page.Searched = search.Searched
	return found, errors.Join(err, search.Err)
}

// An address may have thousands of feeds, one for each selector, and an open iterator pins blocks of the database in memory.
// scanFeeds therefore does not keep an iterator per feed. It reads a batch of records from one feed at a time, and closes the
// iterator after each batch.
const (
	maxBatchRecords = 64
	maxScanRecords  = 4096 // The bound on the batches of all feeds together. Each feed still gets at least one record.
)

// feedBatch holds the next records of a feed.
type feedBatch struct {
	feed    *shard.Feed
	records []shard.Message
}

// scanFeeds calls fn for the records of several feeds in seq order, until fn returns false. Each record has Address set.
func (r *Reader) scanFeeds(feeds []shard.Feed, from uint64, fn func(shard.Message) bool) error {
	batchSize := min(max(maxScanRecords/len(feeds), 1), maxBatchRecords)
	var queue []*feedBatch // sorted by the seq of each batch's first record
	// enqueue inserts a feed's batch into queue. An empty batch is first refilled, starting at the given seq, and is left out if
	// the feed has no more records.
	enqueue := func(b *feedBatch, from uint64) (err error) {
		if len(b.records) == 0 {
			b.records, err = r.readRecords(b.feed, from, batchSize)
		}
		if len(b.records) > 0 {
			i, _ := slices.BinarySearchFunc(queue, b, func(a, b *feedBatch) int { return cmp.Compare(a.records[0].Seq, b.records[0].Seq) })
			queue = slices.Insert(queue, i, b)
		}
		return err
	}
	for i := range feeds {
		if err := enqueue(&feedBatch{feed: &feeds[i]}, from); err != nil {
			return err
		}
	}
	for len(queue) > 0 {
		first := queue[0]
		m := first.records[0]
		if !fn(m) {
			break
		}
		queue = slices.Delete(queue, 0, 1)
		first.records = first.records[1:]
		if err := enqueue(first, m.Seq+1); err != nil {
			return err
		}
	}
	return nil
}

// readRecords reads up to n records of a feed, starting at the given seq. Each record has Address set.
func (r *Reader) readRecords(t *shard.Feed, from uint64, n int) ([]shard.Message, error) {
	it, err := r.machine.Messages(t.ID, from)
	if err != nil {
		return nil, err
	}
	records := make([]shard.Message, 0, n)
	for len(records) < n && it.Next() {
		m := it.Message()
		m.Address = t.View.AddressOf(m.Address)
		records = append(records, m)
	}
	return records, it.Close()
}

// findInSubscription returns the state of a message in a subscription.
//
// The subscription's cursor records which ranges of seqs are settled (acknowledged or dropped), and its drop log records the
// dropped ranges. So a message counts as acknowledged if its seq is settled and is not in the drop log.
//
// All feeds of a shard take their seqs from one counter, so a range also covers messages that the subscription never had. For
// example, if the subscription has acknowledged 10 and 12, the range 10-12 also covers 11, which may belong to another feed. Once
// a message is deleted, it may be impossible to tell whether the subscription had it. The finding is then marked Conditional.
func (r *Reader) findInSubscription(cur *shard.Cursor, m *shard.Message) (*pb.Finding, error) {
	// Commands may be applied between the following reads. One command settles a message and logs the drop, and a later command
	// deletes the message. The reads go in the opposite order (feed, settled state, drop log), so if one read sees a change, the
	// later reads also see the changes that preceded it.
	_, err := r.machine.Message(cur.Feed, m.Seq)
	if err != nil && !errors.Is(err, storage.ErrNotFound) {
		return nil, err
	}
	inFeed := err == nil
	feed, _ := r.machine.Feed(cur.Feed)
	isSettled := r.machine.IsSettled(cur.Sub, m.Seq)
	drops := message.NewDrops(r.machine, r.clock, cur, nil)

	extent, ok := drops.Next(m.Seq)
	isDropped := ok && extent.From <= m.Seq
	// To shrink the drop log, entries are folded into sums, which no longer say which messages were dropped.
	isFolded := slices.ContainsFunc(drops.Folded, func(f shard.FoldedDrops) bool { return f.From <= m.Seq && m.Seq <= f.Through })
	// isKnownUntrimmed means that the feed cannot have deleted a message at this seq: the subscription has not settled the seq,
	// or the seq is above all deleted ranges, or the drop log keeps the message recoverable. If the feed lacks the message
	// nevertheless, the feed never had it.
	isKnownUntrimmed := !isSettled || m.Seq > feed.LastHole || drops.IsRecoverable(m.Seq)

	f := &pb.Finding{Sub: cur.Sub, Name: cur.Name, Owner: cur.Owner, Message: r.peeked(cur, m, nil)}
	switch {
	case m.Seq <= cur.Start.Seq:
		f.Message.State = rpc.MessageNotForIt
	case m.Payload == nil && m.Seq <= r.machine.Recovery():
		// The message is not stored, and its seq is from before the last recovery or restore, which may have lost the message.
		f.Message.State = rpc.MessageUnknown
	case !inFeed && (isKnownUntrimmed || isUnselected(cur, m)):
		f.Message.State = rpc.MessageNotForIt
	case isDropped:
		f.Message.State = rpc.MessageDropped
		f.Message.Cause = extent.Cause.String()
		f.Message.Since = r.clock.Timeline().Wall(extent.Last)
		f.DropState = dropState(drops, &extent, m)
		f.Conditional = !inFeed
		// A seek replays neither copies nor messages whose TTL has expired.
		isReplayed := m.Copy == nil && extent.Cause != model.CauseExpired
		if f.DropState == "erased" && isReplayed {
			f.ReplayFrom = replay.Hint(r.machine, cur)(m.Seq, m.Seq)
		}
	case isSettled && isFolded:
		f.Message.State = rpc.MessageUnknown
	case isSettled:
		f.Message.State = rpc.MessageAcknowledged
		if cur.Superseded > 0 {
			f.Message.State = rpc.MessageMaybeSuperseded
		}
		f.Conditional = !inFeed || (m.Copy == nil && r.machine.MayHaveSettledForOthers(cur.Sub, m.Seq))
	}
	return f, nil
}

// isUnselected reports whether the content of a message is known, and the subscription's selector rejects that content.
func isUnselected(cur *shard.Cursor, m *shard.Message) bool {
	var head amqp.Sections
	if _, err := head.ScanHead(m.Payload); err != nil || m.Payload == nil || cur.Selector == "" {
		return false
	}
	parsed, err := selector.Parse(cur.Selector)
	return err == nil && !parsed.Match(&head)
}

// dropState returns the value of admin.Finding.DropState for a message in a drop extent.
func dropState(drops *message.Drops, extent *shard.DropExtent, m *shard.Message) string {
	switch {
	case extent.Cause == model.CauseRequeued:
		return "requeued"
	case extent.State == shard.DropMoved:
		return "dead-lettered"
	case extent.State == shard.DropRedelivered:
		return "redelivered"
	case drops.IsRetained(extent) && drops.IsReadable(m):
		return "recoverable"
	}
	return "erased"
}
