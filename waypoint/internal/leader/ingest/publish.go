package ingest

import (
	"github.com/posthouse/posthouse/router/common/queue"
	"github.com/posthouse/posthouse/waypoint/internal/leader/batch"
	"github.com/posthouse/posthouse/waypoint/internal/leader/work"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// senderQuantum is how many bytes one session adds to a batch before the next session is served.
const senderQuantum = 64 << 10

// publish is one publish in a batch.
type publish struct {
	stream   *Stream    // nil unless it is an item of a publish stream
	part     *batchPart // set, instead of the fields after item, if it is a transaction's part
	item     rpc.PublishItem
	feed     *batchFeed   // the address's topic without a selector
	into     []*batchFeed // the topics that store it
	payer    string       // the user that is charged for it
	deferred bool         // its publisher has used up its turn; it has no topic
	complete bool         // false if it refers to an upload that is not completely stored
	denied   bool         // its router may not publish it
	decided  bool         // its transaction has committed, so nothing refuses it

	receiversDecide bool // it is from a broker, and only a non-durable receiver can justify taking it
}

// sizeIn returns what a publish adds to the totals of one of its topics.
func (p *publish) sizeIn(t *batchFeed) shard.Totals {
	size := shard.Size(len(p.item.Payload) + int(p.item.TailSize))
	return size.WithAddress(t.view.Recorded(p.item.Address))
}

// HasPublishes reports whether publishes or decided transactions wait for a batch.
func (in *Ingest) HasPublishes() bool { return in.senders.Len()+in.transactions.committing.Len() > 0 }

// ProposedItems returns how many items of publish streams the batch has. A transaction's part is one item.
func (in *Ingest) ProposedItems() (n int) {
	for i := range in.proposedPublishes {
		if in.proposedPublishes[i].stream != nil {
			n++
		}
	}
	return n
}

// batchFull reports whether the batch takes no more publishes.
func (in *Ingest) batchFull(b *batch.Batch) bool {
	return b.Size >= in.cfg.CommandBytes || in.work >= work.MaxBatch
}

// takeFromSessions takes publishes round-robin over the sessions, until the batch is full.
func (in *Ingest) takeFromSessions(b *batch.Batch, feeds batchFeeds) {
	var waiting []*Stream
	for in.senders.Len() > 0 && !in.batchFull(b) {
		s := in.senders.Pop()
		switch waits := in.takeFrom(b, s, feeds); {
		case len(s.queue) == 0 || s.Closed:
			s.queue = nil
			s.sending = false
		case waits:
			// The session rejoins senders after the loop, which would otherwise spin on it.
			waiting = append(waiting, s)
		default:
			in.senders.Push(s)
		}
	}
	for _, s := range waiting {
		in.senders.Push(s)
	}
}

// CollectPublishes fills the batch with publishes, and decides on each.
//
// It works in three passes. The first takes publishes and matches them to topics, which gives each topic an upper bound
// on its growth. The second finds the subscriptions that this growth may take to a limit, and decides on the publishes
// in order. The third evicts what the admitted messages push over a limit, in the same command (G6).
func (in *Ingest) CollectPublishes(b *batch.Batch) {
	feeds := batchFeeds{}
	in.cooldowns.StartBatch(in.cfg.Epoch.Now())
	// Either source can fill every batch, so they go first in turn.
	in.decidedFirst = !in.decidedFirst
	if in.decidedFirst {
		in.takeDecidedParts(b, feeds)
	}
	in.takeFromSessions(b, feeds)
	in.takeDecidedParts(b, feeds)
	if len(in.proposedPublishes) == 0 {
		// Items that wait may have looked up topics, and no command may follow to reset this.
		in.proposedFeeds = queue.Emptied(in.proposedFeeds)
		in.work = 0
		return
	}

	lastSeq := in.cfg.Machine.LastSeq()
	in.backpressure.Poll()
	nodeRefusal := in.backpressure.NodeRefusal()
	publishRefusal := in.backpressure.PublishRefusal()
	in.diskShare = in.cfg.DiskShare()
	for _, t := range in.proposedFeeds {
		in.loadLimits(b, t)
	}
	in.chargeLimits()
	for i := range in.proposedPublishes {
		if p := &in.proposedPublishes[i]; p.part != nil {
			in.decidePart(b, p, &lastSeq, nodeRefusal)
		} else {
			b.Cmd.Publish = append(b.Cmd.Publish, in.decide(b, p, &lastSeq, publishRefusal))
		}
	}
	in.churn.charge(b, in.proposedFeeds)
	for _, t := range in.proposedFeeds {
		if len(t.Messages) > 0 {
			in.limiter.Enforce(b, &t.FeedAppend, &t.near)
			t.feed = in.dispatch.Appending(b, t.ID, t.Messages[len(t.Messages)-1].Seq)
		}
	}
}

// takeFrom takes up to one quantum of a session's publishes, in order, and matches them to topics. It reports
// whether it has stopped at an item that has to wait for a later batch.
//
// Every item with the stream's next number joins the batch, even a deferred or canceled one, because the state machine
// accepts only consecutive numbers.
func (in *Ingest) takeFrom(b *batch.Batch, stream *Stream, feeds batchFeeds) (waits bool) {
	firstRepeated := uint64(0)
	taken := 0
	stream.turns.StartQuantum()
	hasQuantum := func() bool { return taken < senderQuantum && stream.turns.HasQuantum() }
	for len(stream.queue) > 0 && !stream.Closed && hasQuantum() && !in.batchFull(b) {
		item := &stream.queue[0][0]
		// Topics with a disk limit share a rate. Once it is used up, their publishes and all transaction parts wait.
		if waits = in.waitsForChurn(item, feeds); waits {
			break
		}
		// Only the next item is examined. The switch below deals with repeats and gaps.
		isNext := item.StreamSeq == stream.next
		deferred := isNext && stream.turns.Defers(item, stream.lastQueued(), in.cooldowns.Remaining(item) > 0)
		isPart := isNext && item.Transaction && !item.Canceled && !deferred
		// A part waits while the links of its outcomes are attaching. partIsReady also decodes it into stream.part,
		// and resets the session if it is malformed.
		if waits = isPart && !in.partIsReady(stream, item); waits {
			break
		}
		stream.pop()
		size := publishBytes(item)
		stream.queuedBytes.Add(-size)
		switch {
		case item.StreamSeq < stream.next:
			// The router has resent a number that is used. The item must not be stored again, and ackRepeated answers
			// it.
			if firstRepeated == 0 {
				firstRepeated = item.StreamSeq
			}
			continue
		case item.StreamSeq > stream.next:
			// Storing the item would let it overtake the missing ones (G3). The next Welcome says where to resume.
			stream.Reset("gap in the publish stream")
			return false
		}
		stream.next++
		workBefore := in.work
		if isPart && !in.takePart(stream, *item, stream.part, feeds) {
			// Another leader on this node has a wide transaction of the same publisher in progress.
			deferred = true
			stream.turns.StartDeferring(item.Publisher())
			in.cooldowns.Begin(item.Publisher(), work.WideRetryDelay)
		}
		switch {
		case deferred:
			// The command records only a refusal, so the payload does not count toward its size.
			size = batch.OpBytes
			numbered := rpc.PublishItem{StreamSeq: item.StreamSeq, User: item.User, Client: item.Client}
			p := publish{stream: stream, item: numbered, deferred: true}
			in.proposedPublishes = append(in.proposedPublishes, p)
		case !isPart && isNotice(item):
			in.takeNotice(stream, item)
		case !isPart:
			in.takePublish(stream, item, feeds)
		}
		stream.part = nil
		stream.turns.Charge(item, in.work-workBefore)
		// This item alone makes the command long, so its publisher rests afterwards; see work.Rests.
		if in.work-workBefore >= work.LongCommand && !deferred {
			in.cooldowns.Add(item.Publisher())
		}
		taken += int(size)
		b.Size += int(size)
	}
	if firstRepeated != 0 && firstRepeated < stream.next {
		in.ackRepeated(stream, firstRepeated)
	}
	return waits
}

// takePublish adds a single publish to the batch.
func (in *Ingest) takePublish(s *Stream, item *rpc.PublishItem, feeds batchFeeds) {
	p := publish{stream: s, item: *item, payer: s.Payer(item.User), feed: in.feedsOn(feeds, item.Address)}
	p.complete = in.completeUpload(s, item)
	if !p.complete {
		p.item.TailSize = 0 // it is unverified, and must not count toward any total
	}
	p.denied = !item.Canceled && !s.MayPublish(item.Address, item.Payload)
	if !item.Canceled && !p.denied {
		in.match(&p)
		in.offer(&p)
		in.offerOrigin(&p)
	}
	in.proposedPublishes = append(in.proposedPublishes, p)
}
