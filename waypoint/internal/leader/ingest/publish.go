package ingest

import (
	"math"
	"slices"

	"github.com/posthouse/posthouse/router/model"
	"github.com/posthouse/posthouse/waypoint/internal/leader/batch"
	"github.com/posthouse/posthouse/waypoint/internal/leader/capacity"
	"github.com/posthouse/posthouse/waypoint/internal/leader/cond"
	"github.com/posthouse/posthouse/waypoint/internal/leader/disk"
	"github.com/posthouse/posthouse/waypoint/internal/leader/limiter"
	"github.com/posthouse/posthouse/waypoint/internal/leader/message"
	"github.com/posthouse/posthouse/waypoint/internal/leader/pressure"
	"github.com/posthouse/posthouse/waypoint/internal/leader/queue"
	"github.com/posthouse/posthouse/waypoint/internal/leader/work"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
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
	topic    *batchTopic   // the address's topic without a selector
	into     []*batchTopic // the topics that store it
	payer    string        // the user that is charged for it
	deferred bool          // its publisher has used up its turn; it has no topic
	complete bool          // false if it refers to an upload that is not completely stored
	denied   bool          // its router may not publish it
	decided  bool          // its transaction has committed, so nothing refuses it

	receiversDecide bool // it is from a broker, and only a non-durable receiver can justify taking it
}

// batchTopic is a topic that the publishes of a batch may be stored in. Its id is 0 if it has no subscription.
type batchTopic struct {
	limiter.TopicAppend
	view        shard.View
	cursors     int
	topic       Topic          // nil until the batch stores something in it
	selector    *topicSelector // nil until it is needed
	offered     shard.Totals   // of all publishes that match it, whether or not they are admitted
	recordBytes uint64         // the part of added that is not payload
	refusal     *pb.Refusal    // of all publishes, because a subscription has reached its limit
	shareUsed   uint64         // the largest backlog to which ingest.diskShare applies, in bytes
	hasShare    bool           // there is such a backlog
	near        limiter.Near
	quotas      []quota // for near.Reject
	slackQuotas []quota // the rest of near.Reject; see splitQuotas
	hasTargeted bool    // a publish for only some subscriptions is offered
	firstOffer  int     // the index in ingest.proposedPublishes of the first publish or part that is offered
	keys        batchKeys
	ageLimit    *shard.AgeLimit // nil until it is needed; see ingest.ageLimitFor
	withRoom    *shard.Cursor   // the subscription that had room for the last message from a broker; see admitFromBroker

	byName map[subscriptionName]uint64 // its subscriptions; nil until offerEcho needs them

	// Only for the topic without a selector.
	selected         []*batchTopic  // the address's topics with a selector or a matching pattern
	producer, scoped model.Digest   // the last argument and result of scopeProducer
	self             [1]*batchTopic // backs asSlice
	selectedLoaded   bool
	queueLoaded      bool
	queue            uint64 // see queueOn
}

// asSlice returns a slice of only t, without allocating, or nil if t has no subscription.
func (t *batchTopic) asSlice() []*batchTopic {
	if t.ID == 0 {
		return nil
	}
	t.self[0] = t
	return t.self[:]
}

// sizeIn returns what a publish adds to the totals of one of its topics.
func (p *publish) sizeIn(t *batchTopic) shard.Totals {
	size := shard.Size(len(p.item.Payload) + int(p.item.TailSize))
	if t.view.Address == p.item.Address {
		return size
	}
	return size.WithAddress(p.item.Address) // t is the topic of a pattern
}

// hasSubscription reports whether t's address has any subscription, with or without a selector or a pattern.
func (t *batchTopic) hasSubscription() bool { return t.ID != 0 || len(t.selected) > 0 }

// find returns the address's topic with the given ID, which must exist.
func (t *batchTopic) find(id uint64) *batchTopic {
	for _, s := range t.selected {
		if s.ID == id {
			return s
		}
	}
	return t
}

// batchTopics holds the topics of one batch. Several addresses can share the topic of a pattern.
type batchTopics map[shard.View]*batchTopic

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
func (in *Ingest) takeFromSessions(b *batch.Batch, topics batchTopics) {
	var waiting []*Stream
	for in.senders.Len() > 0 && !in.batchFull(b) {
		s := in.senders.Pop()
		switch waits := in.takeFrom(b, s, topics); {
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
	topics := batchTopics{}
	in.rests.StartBatch(in.cfg.Epoch.Now())
	// Either source can fill every batch, so they go first in turn.
	in.decidedFirst = !in.decidedFirst
	if in.decidedFirst {
		in.takeDecidedParts(b, topics)
	}
	in.takeFromSessions(b, topics)
	in.takeDecidedParts(b, topics)
	if len(in.proposedPublishes) == 0 {
		// Items that wait may have looked up topics, and no command may follow to reset this.
		in.proposedTopics = queue.Emptied(in.proposedTopics)
		in.work = 0
		return
	}

	lastSeq := in.cfg.Machine.LastSeq()
	in.backpressure.Poll()
	nodeRefusal := in.backpressure.NodeRefusal()
	in.diskShare = in.cfg.DiskShare()
	for _, t := range in.proposedTopics {
		in.loadLimits(b, t)
	}
	in.chargeLimits()
	for i := range in.proposedPublishes {
		if p := &in.proposedPublishes[i]; p.part != nil {
			in.decidePart(b, p, &lastSeq, nodeRefusal)
		} else {
			b.Cmd.Publish = append(b.Cmd.Publish, in.decide(b, p, &lastSeq, nodeRefusal))
		}
	}
	in.churn.charge(b, in.proposedTopics)
	for _, t := range in.proposedTopics {
		if len(t.Messages) > 0 {
			in.limiter.Enforce(b, &t.TopicAppend, &t.near)
			t.topic = in.dispatch.Appending(b, t.ID, t.Messages[len(t.Messages)-1].Seq)
		}
	}
}

// takeFrom takes up to one quantum of a session's publishes, in order, and matches them to topics. It reports
// whether it has stopped at an item that has to wait for a later batch.
//
// Every item with the stream's next number joins the batch, even a deferred or canceled one, because the state machine
// accepts only consecutive numbers.
func (in *Ingest) takeFrom(b *batch.Batch, stream *Stream, topics batchTopics) (waits bool) {
	firstRepeated := uint64(0)
	taken := 0
	stream.turns.StartQuantum()
	hasQuantum := func() bool { return taken < senderQuantum && stream.turns.HasQuantum() }
	for len(stream.queue) > 0 && !stream.Closed && hasQuantum() && !in.batchFull(b) {
		item := &stream.queue[0][0]
		// Topics with a disk limit share a rate. Once it is used up, their publishes and all transaction parts wait.
		if waits = in.waitsForChurn(item, topics); waits {
			break
		}
		// Only the next item is examined. The switch below deals with repeats and gaps.
		isNext := item.StreamSeq == stream.next
		deferred := isNext && stream.turns.Defers(item, stream.lastQueued(), in.rests.Remaining(item) > 0)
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
		if isPart && !in.takePart(stream, *item, stream.part, topics) {
			// Another leader on this node has a wide transaction of the same publisher in progress.
			deferred = true
			stream.turns.StartDeferring(item.Publisher())
			in.rests.Begin(item.Publisher(), work.WideRetryDelay)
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
			in.takePublish(stream, item, topics)
		}
		stream.part = nil
		stream.turns.Charge(item, in.work-workBefore)
		// This item alone makes the command long, so its publisher rests afterwards; see work.Rests.
		if in.work-workBefore >= work.LongCommand && !deferred {
			in.rests.Add(item.Publisher())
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
func (in *Ingest) takePublish(s *Stream, item *rpc.PublishItem, topics batchTopics) {
	p := publish{stream: s, item: *item, payer: s.Payer(item.User), topic: in.topicsOn(topics, item.Address)}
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

// topicsOn returns an address's unfiltered topic, which refers to its other topics. It adds them to the batch.
func (in *Ingest) topicsOn(topics batchTopics, address string) *batchTopic {
	t := in.unfilteredTopic(topics, address)
	if !t.selectedLoaded {
		t.selectedLoaded = true
		filtered, compared := in.cfg.Machine.FilteredTopics(address)
		for i := range filtered {
			t.selected = append(t.selected, in.addTopic(topics, &filtered[i]))
		}
		in.work += work.Times(compared, work.Segment) // also for the patterns that do not match
		in.work += work.Times(len(t.selected), work.ViewLookup+work.Address(address))
	}
	return t
}

// unfilteredTopic is topicsOn without looking for the other topics.
func (in *Ingest) unfilteredTopic(topics batchTopics, address string) *batchTopic {
	view := shard.Unfiltered(address)
	if t := topics[view]; t != nil {
		return t
	}
	stored, _ := in.cfg.Machine.FindTopic(view)
	stored.View = view // even if it does not exist
	return in.addTopic(topics, &stored)
}

// addTopic adds a topic to the batch, unless it is there already.
func (in *Ingest) addTopic(topics batchTopics, stored *shard.Topic) *batchTopic {
	t := topics[stored.View]
	if t == nil {
		t = &batchTopic{TopicAppend: limiter.TopicAppend{ID: stored.ID, Head: stored.Head}, view: stored.View, cursors: stored.Cursors}
		topics[stored.View] = t
		in.proposedTopics = append(in.proposedTopics, t)
	}
	return t
}

// loadLimits finds the subscriptions that the offered publishes may take to a limit.
func (in *Ingest) loadLimits(b *batch.Batch, t *batchTopic) {
	if t.offered == (shard.Totals{}) {
		return
	}
	t.refusal = in.backpressure.TopicRefusal(t.ID)
	if in.diskShare != nil {
		t.shareUsed, t.hasShare = in.cfg.Machine.LargestUnlimited(t.ID, in.diskShare.User)
	}
	reserved := in.transactions.reserved[t.ID]
	t.near = in.limiter.FindNearLimit(t.ID, t.Head.Totals.Add(t.offered).Add(reserved))
	for i := range t.near.Reject {
		cur := &t.near.Reject[i]
		t.quotas = append(t.quotas, quota{cur: cur, backlog: b.Remaining(cur.Sub, cur.Backlog).Add(reserved)})
	}
	if !t.hasTargeted { // otherwise the backlogs grow differently
		t.quotas, t.slackQuotas = splitQuotas(t.quotas)
	}
}

// chargeLimits counts each topic's subscriptions near a limit toward the turn of its first publisher. They do not count
// toward the batch: it visits them once, however many messages it has.
func (in *Ingest) chargeLimits() {
	visits := map[rpc.Publisher]int{}
	for _, t := range in.proposedTopics {
		visited := len(t.near.DropOldest) + len(t.near.Suspend) + len(t.near.Reject)
		if visited == 0 {
			continue
		}
		p := &in.proposedPublishes[t.firstOffer]
		visits[p.item.Publisher()] += visited
		if p.stream != nil {
			p.stream.turns.Charge(&p.item, work.Times(visited, work.Record))
		}
	}
	for publisher, visited := range visits {
		if visited >= work.LongCommandVisits {
			in.rests.Add(publisher)
		}
	}
}

// decide returns the operation for one publish. If it is stored, decide also records where.
//
// A publish gets the first result that applies, so the order of the checks matters. In particular, a duplicate is
// acknowledged before any limit can refuse it, and a publish of a committed transaction skips every refusal for space.
func (in *Ingest) decide(b *batch.Batch, p *publish, lastSeq *uint64, nodeRefusal *pb.Refusal) shard.StreamPublish {
	item := &p.item
	op := shard.StreamPublish{Address: item.Address, Payload: item.Payload, Upload: item.Upload, TailSize: item.TailSize}
	if p.stream != nil {
		op.Stream = p.stream.id
		op.Number = item.StreamSeq
	}
	if item.Canceled {
		// The router has withdrawn the publish. The operation only uses up its number.
		op.Decision = shard.DecisionVoid
		op.Payload = nil
		return op
	}
	if p.deferred || p.followsDeferredBrokerMessage() {
		// The router sends the publish again later. It must not overtake a deferred one of its publisher (G3).
		p.refuse(&op, work.DeferredRefusal(in.rests.Remaining(item)))
		return op
	}
	if p.denied {
		op.Decision = shard.DecisionRefuse
		op.Payload = nil
		op.Refusal = unauthorizedRefusal()
		return op
	}
	if p.isForwarded() && isNotice(item) {
		return in.decideNotice(p, lastSeq, nodeRefusal)
	}
	targetSub, refusal := in.resolveTarget(b, p)
	if refusal == nil && rpc.IsMoved(item.User) {
		// A moved message is a dead letter or a requeued message.
		refusal = in.checkMovedSize(p, targetSub)
	}
	op.FilteredTopics = p.filteredTopics()
	duplicate := item.Key != nil && in.checkDuplicate(b, p, &op)
	if p.isForwarded() && refusal == nil {
		duplicate, refusal = in.checkOrigin(p, &op)
	}
	switch {
	case !p.decided && ((item.ToQueue && in.queueOn(p.topic) == 0) || (item.NoLease && !p.topic.hasSubscription())):
		// The router relied on a queue that no longer exists. Or it has no lease, so its table may be stale, and only a
		// subscription here shows that this is the right shard. "No subscribers" could lose the message (G1).
		refusal = removedRefusal()
	case refusal != nil && len(p.into) == 0:
		// The refusal stands. The next case would report a message whose target is gone as merely unmatched.
	case len(p.into) == 0 && !duplicate:
		op.Decision = shard.DecisionNoSubscribers
	case duplicate:
		op.Decision = shard.DecisionDuplicate // it is stored already, so limits and pressure do not apply
	case p.decided:
		// The transaction has committed, so the message is stored whatever the limits are now.
	case op.Key != nil && in.superseded(p.into, op.Key):
		// A later message of the producer is stored, so this one would be out of order.
		refusal = &pb.Refusal{Condition: cond.Limit, Reason: uint32(model.ReasonOutOfOrder)}
	case refusal != nil:
		// The refusal from resolveTarget, checkMovedSize or checkOrigin stands. It comes this late so that a repeated move
		// is still recognized as a duplicate.
	case !p.complete:
		in.cfg.Log.Error("a publish refers to an incomplete upload", "router", p.stream.Router, "address", op.Address, "upload", op.Upload)
		refusal = &pb.Refusal{Condition: cond.Limit, Reason: uint32(model.ReasonCanceled)}
	case p.exceedsShare(in.diskShare):
		refusal = in.diskShare.Refusal()
	case op.Upload != 0 && p.stream != nil:
		// Its first part was admitted, but selectors could not be evaluated then. A transaction's messages get the full check
		// below, because their first parts were admitted without counting each other.
		// The slice leaves out the unfiltered topic, which comes first if it is present.
		refusal = in.checkLimits(p, p.into[len(p.into)-len(op.FilteredTopics):], targetSub)
	case nodeRefusal != nil:
		refusal = nodeRefusal
	default:
		refusal = in.checkLimits(p, p.into, targetSub)
	}
	if refusal == nil && op.Decision == shard.DecisionStore {
		refusal = in.setHeadFields(&op, p)
	}
	// This also applies to a message without subscribers, which may have to stay at its broker.
	if refusal == nil && (p.isFromBroker() || p.isForwarded()) && op.Decision != shard.DecisionDuplicate {
		refusal = in.admitFromBroker(b, p, &op)
	}
	if refusal != nil {
		p.refuse(&op, refusal)
	}
	if op.Decision != shard.DecisionStore {
		op.Payload = nil
		op.FilteredTopics = nil
		p.into = nil
		if !duplicate {
			// A refused or unmatched message is not remembered, so its producer can send it again. A duplicate keeps
			// its key, with which Apply verifies that the original was stored.
			op.Key = nil
			op.Origin = nil
		}
		return op
	}
	if op.Origin != nil {
		in.sources.add(op.Origin)
	}
	in.project(p, &op, targetSub, lastSeq)
	return op
}

// refuse turns the operation of a publish into a refusal.
func (p *publish) refuse(op *shard.StreamPublish, refusal *pb.Refusal) {
	op.Decision = shard.DecisionRefuse
	op.Refusal = refusal
	op.Payload = nil
	p.into = nil
	if model.Reason(refusal.Reason) == model.ReasonDeferred {
		// The operation names no upload, so the shard keeps that for the next attempt.
		op.Upload = 0
		op.TailSize = 0
	}
}

// project completes the operation of an admitted publish, and predicts the message's position in each of its topics, so
// that the same command can evict what the message pushes over a limit. It takes the seq after *lastSeq, as in Apply.
func (in *Ingest) project(p *publish, op *shard.StreamPublish, targetSub uint64, lastSeq *uint64) {
	if p.into[0] != p.topic {
		// The unfiltered topic would come first in p.into. It is absent, so it does not store this message.
		op.Decision = shard.DecisionStoreSelected
	}
	*lastSeq++
	for _, t := range p.into {
		size := p.sizeIn(t)
		if op.Key != nil {
			t.keys.add(op.Key)
		}
		t.Added = t.Added.Add(size)
		t.recordBytes += size.Bytes - uint64(len(op.Payload)) - op.TailSize
		after := t.Head.Totals.Add(t.Added)
		if t.Messages == nil {
			t.Messages = make([]message.Message, 0, t.offered.Messages)
		}
		// Its time is not known yet, and no max-age may apply to it.
		m := message.Message{Seq: *lastSeq, Time: math.MaxInt64, Before: after.Sub(size), After: after}
		t.Messages = append(t.Messages, m)
		target := in.recipients(p, t, targetSub)
		target.At = m.Range()
		if target.Sub != 0 || len(target.Except) > 0 {
			t.Targeted = append(t.Targeted, target)
		}
		for i := range t.quotas {
			if q := &t.quotas[i]; target.IsFor(q.cur.Sub) {
				q.add(size)
			}
		}
	}
}

// exceedsShare reports whether storing a publish would exceed a disk share. s may be nil.
func (p *publish) exceedsShare(s *disk.Share) bool {
	if s == nil || p.payer != s.User {
		return false
	}
	return slices.ContainsFunc(p.into, func(t *batchTopic) bool {
		return t.hasShare && t.shareUsed+t.Added.Bytes+p.sizeIn(t).Bytes > s.BacklogBytes
	})
}

// queueOn returns the queue of an address, or 0. The search visits all of its subscriptions, so a batch does it only once.
func (in *Ingest) queueOn(t *batchTopic) uint64 {
	if !t.queueLoaded {
		t.queueLoaded = true
		t.queue, _ = in.cfg.Machine.QueueOn(t.view.Address)
	}
	return t.queue
}

// checkLimits returns the refusal of the first of topics that cannot take p, or nil. If targetSub is not 0, only
// that subscription's quota applies.
func (in *Ingest) checkLimits(p *publish, topics []*batchTopic, targetSub uint64) *pb.Refusal {
	for _, t := range topics {
		// The topic may refuse on behalf of a subscription that a dead letter passes by, so there the quotas decide alone.
		if t.refusal != nil && !p.isDeadLetterCopy(t) {
			return t.refusal
		}
		target := in.recipients(p, t, targetSub)
		for i := range t.quotas {
			q := &t.quotas[i]
			if !target.IsFor(q.cur.Sub) {
				continue
			}
			if refusal := checkFit(q.cur, q.backlog, p.sizeIn(t)); refusal != nil {
				q.reached = true
				return refusal
			}
		}
	}
	return nil
}

// checkFit returns a refusal if a message would take backlog above cur's limits, and otherwise nil.
func checkFit(cur *shard.Cursor, backlog, size shard.Totals) *pb.Refusal {
	switch over := capacity.Excess(cur.SizeLimits(), backlog.Add(size)); {
	case over.Messages > 0:
		return pressure.LimitRefusal(cur, cur.Limits.MaxMessages, backlog.Messages)
	case over.Bytes > 0:
		return pressure.BytesRefusal(cur, backlog.Bytes)
	}
	return nil
}

// checkMovedSize refuses a dead letter or a requeued message that alone exceeds the max-bytes of its destination.
// Storing it would drop it at once, with the whole backlog. Refused, it stays where it is until an operator raises the
// limit.
func (in *Ingest) checkMovedSize(p *publish, targetSub uint64) *pb.Refusal {
	if targetSub == 0 {
		targetSub = in.queueOn(p.topic)
	}
	cur, ok := in.cfg.Machine.Cursor(targetSub)
	if !ok || cur.Limits.MaxBytes == 0 {
		return nil
	}
	if cur.Limits.Overflow == model.OverflowReject && p.item.Upload != 0 {
		// Such a subscription keeps a large message whose first part fits, so it must also take it back.
		return nil
	}
	size := p.sizeIn(p.topic.find(cur.Topic)).Bytes
	if size <= cur.Limits.MaxBytes {
		return nil
	}
	return sizeRefusal(&cur, size)
}

// removedRefusal refuses a message whose queue or last subscription has gone since its router admitted it.
func removedRefusal() *pb.Refusal {
	return &pb.Refusal{Condition: cond.Internal, Reason: uint32(model.ReasonRemoved), RetryAfterMs: cond.RetryAfterMs}
}

// sizeRefusal refuses a message of size bytes, which alone exceeds the max-bytes of a subscription.
func sizeRefusal(cur *shard.Cursor, size uint64) *pb.Refusal {
	return &pb.Refusal{
		Condition: cond.Limit, Reason: uint32(model.ReasonSize), Subscription: cur.Name, Limit: cur.Limits.MaxBytes, Used: size,
	}
}

// resolveTarget returns the only subscription that a publish is for, or 0 if it is for all, and restricts the publish to
// that subscription's topic. If the subscription is gone, the address's queue takes its place.
func (in *Ingest) resolveTarget(b *batch.Batch, p *publish) (sub uint64, refusal *pb.Refusal) {
	if p.item.TargetSub == 0 {
		return 0, nil
	}
	cur, ok := in.cfg.Machine.Cursor(p.item.TargetSub)
	if !ok || !model.Subscribes(cur.Address, p.item.Address) {
		cur, ok = in.cfg.Machine.Cursor(in.queueOn(p.topic))
	}
	if !ok || cur.Status.Removed {
		return 0, &pb.Refusal{Condition: cond.NotFound, Reason: uint32(model.ReasonRemoved)}
	}
	t := p.topic.find(cur.Topic)
	p.into = []*batchTopic{t} // whether or not its selector matches
	if !capacity.SuspendsAtLimit(cur.Limits) {
		return cur.Sub, nil
	}
	// A full subscription would skip the message, which would then be lost at both ends.
	backlog := b.Remaining(cur.Sub, cur.Backlog)
	if b.Suspended(&cur) {
		return cur.Sub, pressure.LimitRefusal(&cur, cur.Limits.MaxMessages, backlog.Messages)
	}
	return cur.Sub, checkFit(&cur, backlog.Add(t.Added).Sub(t.ForOthers(cur.Sub, math.MaxUint64)), p.sizeIn(t))
}

// publishesApplied acknowledges the batch's publishes and passes the stored messages on to dispatch.
func (in *Ingest) publishesApplied(b *batch.Batch, res *shard.Result) {
	// Each session gets one acknowledgement, which covers all of its items and lists those that were not simply stored.
	var payloads message.Arena
	acks := map[*Stream]*rpc.PublishAck{}
	var s *Stream
	var ack *rpc.PublishAck // of s
	next := 0               // in the command
	for i := range in.proposedPublishes {
		p := &in.proposedPublishes[i]
		op := &b.Cmd.Publish[next]
		result := &res.Publish[next]
		if p.part == nil {
			in.cfg.Metrics.Published(op, result.Status)
		} else {
			in.partApplied(p.part, b.Cmd.Publish[next:], res.Publish[next:], res.Time, &payloads)
			next += len(p.part.publishes)
		}
		next++
		if p.stream == nil {
			// This is a part that was prepared earlier. It is not an item of a stream, so it has no number to
			// acknowledge.
			continue
		}
		if p.stream != s {
			s = p.stream
			if ack = acks[s]; ack == nil {
				ack = new(rpc.PublishAck)
				acks[s] = ack
			}
		}
		ack.Through = p.item.StreamSeq
		switch result.Status {
		case shard.StatusStored, shard.StatusNoSubscribers:
			stored := result.Status == shard.StatusStored
			if stored {
				in.cacheStored(p, op, result, res.Time, &payloads)
			}
			// A message from an external broker can be stored and still unmatched, as when only a history has it.
			if p.isUnmatched(stored) {
				// An exception without a refusal leaves the outcome to the router's non-durable receivers.
				ack.Exceptions = append(ack.Exceptions, rpc.PublishException{StreamSeq: p.item.StreamSeq})
			}
		case shard.StatusDuplicate, shard.StatusTransaction, shard.StatusNotice: // acknowledged as stored
		case shard.StatusRefused:
			refusal := &pb.Refusal{Condition: cond.Limit, Reason: uint32(model.ReasonCanceled)}
			// The operation has none if the router canceled the publish, or if the state machine refused it.
			if op.Refusal != nil {
				refusal = op.Refusal
			}
			ack.Exceptions = append(ack.Exceptions, rpc.PublishException{StreamSeq: p.item.StreamSeq, Refusal: refusal})
		default:
			// The stream was deleted, or another command has used the number.
			ack.Through = 0
			s.Reset("the publish stream is out of sync")
		}
	}
	for s, ack := range acks {
		if ack.Through > 0 {
			s.SendPublishAck(ack)
		}
	}
	for _, t := range in.proposedTopics {
		if t.topic != nil {
			in.dispatch.Grew(t.ID)
			in.alarms.TopicGrew(t.ID)
		}
		in.reportQuotas(t)
	}
}

// cacheStored appends a stored message to the cache of each of its topics.
func (in *Ingest) cacheStored(p *publish, op *shard.StreamPublish, result *shard.PublishResult, storedAt int64, payloads *message.Arena) {
	// result.FilteredTopics is p.into without the unfiltered topic, in the same order.
	selected := result.FilteredTopics
	var payload []byte
	for _, t := range p.into {
		location := result.Location
		if t != p.topic {
			location = selected[0]
			selected = selected[1:]
		}
		if t.topic == nil || location.Topic == 0 {
			continue
		}
		at := location.At
		m := message.Message{
			Seq: at.Seq, Time: storedAt, Expiry: op.Expiry, Delay: op.Delay, Group: op.Group,
			Before: at.Totals.Sub(p.sizeIn(t)), After: at.Totals, TailSize: op.TailSize,
		}
		m.Shared = len(p.into) > 1
		if t.view.Address != op.Address {
			// The topic of a pattern has many addresses, so each message names its own.
			m.Address = op.Address
		}
		if t.topic.HasLinks() {
			// Only a topic with links caches payloads. All topics of the message share one copy.
			if payload == nil {
				payload = payloads.Copy(p.item.Payload)
			}
			m.Payload = payload
		}
		t.topic.Append(m)
	}
}

func unauthorizedRefusal() *pb.Refusal {
	return &pb.Refusal{Condition: cond.Unauthorized, Reason: uint32(model.ReasonUnauthorized)}
}
