package ingest

import (
	"github.com/posthouse/posthouse/router/common/queue"
	"github.com/posthouse/posthouse/waypoint/internal/leader/batch"
	"github.com/posthouse/posthouse/waypoint/internal/leader/work"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// This file fills the leader's next batch (one Raft command) with publishes. Each router has a session with the leader, in which
// it sends a Stream of consecutively numbered items. An item is usually a publish, or a transaction's part: the transaction's
// publishes and outcomes in this shard. An admitted message is stored in feeds, which are the logs that subscriptions read.

// senderQuantum is how many bytes one session adds to a batch before the next session is served.
const senderQuantum = 64 << 10

// publish is one publish in a batch.
type publish struct {
	stream *Stream    // nil unless the publish is an item of a publish stream
	part   *batchPart // set for a transaction's part; the fields after item are then unused
	item   rpc.PublishItem
	feed   *batchFeed   // the address's unfiltered feed
	into   []*batchFeed // the feeds that store the message
	payer  string       // the user that is charged for the publish
	// deferred means that the publish is refused for now, so that other publishers get a turn. The router resends the publish
	// later. A deferred publish is not matched to any feed, so publish.feed is nil.
	deferred bool
	complete bool // false if the publish refers to an upload that is not completely stored
	denied   bool // the router is not authorized to publish the message
	decided  bool // the publish belongs to a transaction that has already committed, so it cannot be refused

	// receiversDecide is set if the message comes from an external broker, no durable subscription takes it, and the router has a
	// non-durable receiver for it. The publish is then acknowledged as unmatched, so that this receiver decides the outcome.
	receiversDecide bool
}

// sizeIn returns what the publish adds to the totals of feed t.
func (p *publish) sizeIn(t *batchFeed) shard.Totals {
	size := shard.Size(len(p.item.Payload) + int(p.item.TailSize))
	return size.WithAddress(t.view.Recorded(p.item.Address))
}

// HasPublishes reports whether publishes, or prepared parts of committed transactions, wait for a batch.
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
			// The session's next item must wait for a later batch. Put the session back into in.senders only after this for loop,
			// which would otherwise retry the item forever.
			waiting = append(waiting, s)
		default:
			in.senders.Push(s)
		}
	}
	for _, s := range waiting {
		in.senders.Push(s)
	}
}

// CollectPublishes fills the batch with publishes, and admits or refuses each publish. There are three passes:
//
//  1. Take publishes and match them to feeds, which gives an upper bound on each feed's growth.
//  2. Find the subscriptions that this growth may take to a limit, and decide on the publishes in order.
//  3. Evict, in the same command, the messages that the admitted messages push over a limit (G6).
//
// For example, a batch offers 10 messages to a backlog of 995 with a max-messages of 1,000. With overflow reject, pass 2 admits 5
// and refuses 5. With drop-oldest and no consumer, pass 2 admits all 10, and pass 3 evicts the oldest 5.
func (in *Ingest) CollectPublishes(b *batch.Batch) {
	feeds := batchFeeds{}
	in.cooldowns.StartBatch(in.cfg.Epoch.Now())
	// Two sources fill a batch: the sessions' publishes, and decided parts (the prepared parts of committed transactions). Either
	// source could fill every batch and starve the other, so they take turns going first.
	in.decidedFirst = !in.decidedFirst
	if in.decidedFirst {
		in.takeDecidedParts(b, feeds)
	}
	in.takeFromSessions(b, feeds)
	in.takeDecidedParts(b, feeds)
	if len(in.proposedPublishes) == 0 {
		// Nothing was taken, but waitsForChurn may have added feeds to in.proposedFeeds while checking an item that must wait.
		// Applied normally resets in.proposedFeeds and in.work. Reset them here, because without publishes there may be no
		// command, and so no call to Applied.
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
			in.churn.limits.Grows(t.ID)
			t.feed = in.dispatch.Appending(b, t.ID, t.Messages[len(t.Messages)-1].Seq)
		}
	}
}

// takeFrom takes up to one quantum of a session's publishes, in order, and matches them to feeds. waits is true if takeFrom has
// stopped at an item that must wait for a later batch.
//
// Every item with the stream's next number joins the batch, even a deferred or canceled item, because the state machine accepts
// only consecutive numbers.
func (in *Ingest) takeFrom(b *batch.Batch, stream *Stream, feeds batchFeeds) (waits bool) {
	firstRepeated := uint64(0)
	taken := 0
	stream.turns.StartQuantum()
	hasQuantum := func() bool { return taken < senderQuantum && stream.turns.HasQuantum() }
	for len(stream.queue) > 0 && !stream.Closed && hasQuantum() && !in.batchFull(b) {
		item := &stream.queue[0][0]
		// While disk space is low, the feeds with a disk limit share a rate limit (churn.go). Once the rate is used up, publishes
		// to these feeds and all transaction parts wait for the next tick.
		if waits = in.waitsForChurn(item, feeds); waits {
			break
		}
		// Only the item with the stream's next number can be deferred or decoded as a part. The switch below handles a lower
		// number (a repeat) and a higher number (a gap).
		isNext := item.StreamSeq == stream.next
		deferred := isNext && stream.turns.Defers(item, stream.lastQueued(), in.cooldowns.Remaining(item) > 0)
		isPart := isNext && item.Transaction && !item.Canceled && !deferred
		// A transaction's part must wait while a consumer link that its outcomes refer to is still attaching. partIsReady also
		// decodes the part into stream.part, and resets the session if the part is malformed.
		if waits = isPart && !in.partIsReady(stream, item); waits {
			break
		}
		stream.pop()
		size := publishBytes(item)
		stream.queuedBytes.Add(-size)
		switch {
		case item.StreamSeq < stream.next:
			// The router has resent a number that is already used. The item must not be stored again, so ackRepeated acknowledges
			// it below.
			if firstRepeated == 0 {
				firstRepeated = item.StreamSeq
			}
			continue
		case item.StreamSeq > stream.next:
			// Storing the item would let it overtake the missing items (G3). Reset the session instead. The Welcome message that
			// starts the next session tells the router which number to resume from.
			stream.Reset("gap in the publish stream")
			return false
		}
		stream.next++
		workBefore := in.work
		if isPart && !in.takePart(stream, *item, stream.part, feeds) {
			// The part is wide (expensive to process), and a publisher may have only one wide part in progress on a node. The
			// leader of another shard on this node is already processing one for this publisher, so defer this part.
			deferred = true
			stream.turns.StartDeferring(item.Publisher())
			in.cooldowns.Begin(item.Publisher(), work.WideRetryDelay)
		}
		switch {
		case deferred:
			// The command records only a refusal, so the payload does not count toward the command's size.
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
		// If this item alone is enough work to make the command slow, its publisher gets a cooldown: the publisher's next items
		// are deferred for a while, so that other users get a turn (work.Cooldowns).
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

// feedsForNext is feedsOn for the batch's next publish. It saves the lookup if the previous publish has the same address.
func (in *Ingest) feedsForNext(feeds batchFeeds, address string) *batchFeed {
	if n := len(in.proposedPublishes); n > 0 {
		if t := in.proposedPublishes[n-1].feed; t != nil && t.selectedLoaded && t.view.Address == address {
			return t
		}
	}
	return in.feedsOn(feeds, address)
}

// takePublish adds a single publish to the batch.
func (in *Ingest) takePublish(s *Stream, item *rpc.PublishItem, feeds batchFeeds) {
	p := publish{stream: s, item: *item, payer: s.Payer(item.User), feed: in.feedsForNext(feeds, item.Address)}
	p.complete = in.completeUpload(s, item)
	if !p.complete {
		p.item.TailSize = 0 // The upload is incomplete, so the claimed size is unverified, and must not count toward any total.
	}
	p.denied = !item.Canceled && !s.MayPublish(item.Address, item.Payload)
	if !item.Canceled && !p.denied {
		in.match(&p)
		in.offer(&p)
		in.offerOrigin(&p)
	}
	in.proposedPublishes = append(in.proposedPublishes, p)
}
