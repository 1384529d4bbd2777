package replay

import (
	"cmp"
	"slices"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/router/common/queue"
	"github.com/posthouse/posthouse/waypoint/internal/leader/batch"
	"github.com/posthouse/posthouse/waypoint/internal/leader/message"
	"github.com/posthouse/posthouse/waypoint/internal/loop"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// Backfill lets a subscriber replay messages that are older than anything in its feed, the message log that its cursor reads.
// Such messages may still be in the address's history, which retains messages for replay in feeds of its own, called sources here
// (see shard/history.go). Backfill copies the missing records (message metadata) from the sources to the front of the
// subscriber's feed, so that the cursor can seek there.
//
// Each command prepends one small chunk of records. The whole shard handles one chunk at a time, and reads it outside the
// leader's loop goroutine, so a backfill adds little to any command or to the latency of live messages.
//
// For example, a feed starts at seq 2,001, the history has a message at every seq, and a cursor seeks to 801. Unless the Pacer
// throttles the backfill, three commands prepend the 1,200 records, newest first: 512, 512 and 176.
type Backfill struct {
	machine  *shard.Machine
	epoch    *loop.Epoch
	pacer    *Pacer
	waiting  queue.Fair[string, *backfillRequest] // by user, so that one user cannot stall the others (G15)
	current  *backfillRequest                     // in progress, or nil
	chunk    *shard.Prepend                       // the chunk of current, from the end of its read until Collect
	proposed bool                                 // the chunk of current is in the batch, and Applied has not been called yet
}

// NewBackfill returns an idle backfill, whose reads share pacer with the replays.
func NewBackfill(m *shard.Machine, epoch *loop.Epoch, pacer *Pacer) *Backfill {
	return &Backfill{machine: m, epoch: epoch, pacer: pacer}
}

// backfillRequest asks for one chunk of the messages before the start of a feed, with seq > after.
type backfillRequest struct {
	feed, after uint64
	sources     []shard.HistorySource
	done        func(error)
}

// MaxBackfillMessages bounds the history records that are read for one chunk. If the feed has a selector, message.ChunkBytes also
// bounds the payloads that are read.
const MaxBackfillMessages = 512

// Extend prepends one chunk to the target's feed, using only messages with seq > after. It calls done when the chunk has been
// applied, or has been ignored because the feed or a source changed since the read.
func (f *Backfill) Extend(t *Target, after uint64, done func(error)) {
	f.waiting.Push(t.cursor.Payer, &backfillRequest{t.feed.ID, after, t.history.Sources, done})
	// If a request is in progress, Backfill.finish starts the next read.
	if f.current == nil {
		f.read()
	}
}

// read starts reading the chunk of the next request.
func (f *Backfill) read() {
	f.current = f.waiting.Pop()
	req := *f.current
	feed, ok := f.machine.Feed(req.feed)
	if !ok || feed.Trimmed.Seq <= req.after {
		// The feed has been deleted, or an earlier request has extended it far enough.
		f.epoch.Post(func() { f.finish(nil) })
		return
	}
	paced := f.pacer.Active()
	n := MaxBackfillMessages
	if paced {
		n = pacedBackfillMessages
	}
	f.pacer.readForBackfill(paced, func(m *shard.Machine) {
		chunk, err := readBackfill(m, &feed, req, n)
		f.epoch.Post(func() {
			f.chunk = chunk
			if err != nil {
				f.finish(err)
			}
		})
	})
}

func (f *Backfill) finish(err error) {
	done := f.current.done
	f.current = nil
	if !f.waiting.IsEmpty() {
		f.read()
	}
	done(err)
}

// Collect adds the chunk that has been read, if there is one, to the batch.
func (f *Backfill) Collect(b *batch.Batch) {
	if f.chunk != nil {
		b.Cmd.Prepend = append(b.Cmd.Prepend, f.chunk)
		b.Size += 2 * batch.OpBytes * len(f.chunk.Messages)
		f.chunk = nil
		f.proposed = true
	}
}

// Applied completes the request whose chunk was in the batch, and starts the next request.
func (f *Backfill) Applied() {
	if f.proposed {
		f.proposed = false
		f.finish(nil)
	}
}

// FailAll fails all requests when this replica stops being the leader.
func (f *Backfill) FailAll(err error) {
	if f.current != nil {
		f.current.done(err)
	}
	for !f.waiting.IsEmpty() {
		f.waiting.Pop().done(err)
	}
}

// sourcedMessage is a message of a backfill, and the index of the source that it was read from.
type sourcedMessage struct {
	shard.Message
	source int
}

// readBackfill reads about n messages from the sources: the newest messages before the start of feed. The returned chunk has the
// messages that match the feed's address and selector. If a source deletes old messages during the read, the chunk may be
// incomplete. That is harmless, because the state machine detects the source's change and ignores the chunk.
func readBackfill(m *shard.Machine, feed *shard.Feed, req backfillRequest, n int) (*shard.Prepend, error) {
	chunk := &shard.Prepend{Feed: feed.ID, After: req.after, Through: feed.Trimmed.Seq}
	var all []sourcedMessage
	for _, source := range req.sources {
		if source.Floor >= chunk.Through {
			continue // the source retains nothing from before the start of the feed
		}
		messages, after, err := readSource(m, feed, source, max(chunk.After, source.Floor), max(n/len(req.sources), 1))
		if err != nil {
			return nil, err
		}
		if after > source.Floor {
			// readSource stopped before the source's oldest retained message (source.Floor), and its result is complete only for
			// seq > after. A chunk must have every message in its range, so start the range there for all sources.
			chunk.After = after
		}
		for _, msg := range messages {
			all = append(all, sourcedMessage{msg, len(chunk.Sources)})
		}
		chunk.Sources = append(chunk.Sources, &pb.ShardPrepend_Source{Feed: source.Feed, Floor: source.Floor})
	}

	// Sort newest first and remove duplicates. Two sources have the same message if their patterns overlap.
	slices.SortFunc(all, func(a, b sourcedMessage) int { return cmp.Compare(b.Seq, a.Seq) })
	all = slices.CompactFunc(all, func(a, b sourcedMessage) bool { return a.Seq == b.Seq })
	var size shard.Totals
	for _, msg := range all {
		if msg.Seq <= chunk.After {
			break // The remaining messages are too old: a later source raised chunk.After after they were read.
		}
		prepended := msg.Prepended()
		prepended.Source = uint32(msg.source)
		chunk.Messages = append(chunk.Messages, prepended)
		size = size.Add(msg.Range().Totals())
	}
	// Each record has the feed's running totals (its cumulative count and bytes). The totals of prepended records count down from
	// the start of the feed, and must not go below zero. To leave room for that, a new feed's totals start at the size of all
	// histories instead of at zero (shard/history.go). If the chunk still does not fit, fail the seek, because the state machine
	// would not apply the chunk.
	if !feed.Trimmed.Totals.Covers(size) {
		return nil, rpc.Errorf(amqp.ErrCondPreconditionFailed, "the messages up to sequence %d cannot be replayed to this subscription; "+
			"choose a later position", chunk.Through)
	}
	return chunk, nil
}

// readSource reads the newest n messages of a source that precede the start of feed and have seq > after, or fewer if there are
// not that many. It returns those that match the feed's address and selector, newest first. The second result is the seq above
// which no matching message is missing. That seq is after, or higher if n or message.ChunkBytes has cut the read short.
func readSource(m *shard.Machine, feed *shard.Feed, source shard.HistorySource, after uint64, n int) ([]shard.Message, uint64, error) {
	messages, err := m.MessagesBefore(source.Feed, after, feed.Trimmed.Seq, n)
	if err != nil {
		return nil, 0, err
	}
	if len(messages) == n {
		// The source may have older messages, so the result is complete only from the oldest message that was read.
		after = messages[n-1].Seq - 1
	}
	for i := range messages {
		messages[i].Address = cmp.Or(messages[i].Address, source.Address) // only a pattern's feed stores the address
	}
	messages = slices.DeleteFunc(messages, func(msg shard.Message) bool {
		// Omit the messages of other addresses. Also omit the copies that an operator's redelivery has made of dropped messages:
		// a copy was not published, so it is not part of a history.
		return msg.Copy != nil || !model.Subscribes(feed.Address, msg.Address)
	})
	if feed.Selector == "" {
		return messages, after, nil
	}
	// A selector needs the payloads, so the payload size also bounds the chunk.
	size := 0
	for i := range messages {
		size += messages[i].PayloadLen()
		if size >= message.ChunkBytes {
			after = messages[i].Seq - 1
			messages = messages[:i+1]
			break
		}
	}
	messages, err = message.Select(m, feed.Selector, messages)
	return messages, after, err
}
