package storeclient

import (
	"cmp"
	"log/slog"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/storage/tick"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// shard is the client's connection to the leader of one shard. It owns the publish stream (the numbered publishes that await the
// leader's answer), the uploads of large messages, and the subscriber links whose subscriptions are in that shard. Each link is a
// value of the type subscription.
//
// Callers do not queue messages or callbacks. They change state and mark the link (markDirty, markReady). The shard's goroutine
// works in rounds, called steps, and each step turns all marked state into messages and callbacks. Work is therefore batched
// under load, and no queue can grow. For example, if a consumer changes its credit 100 times between two steps, the leader gets a
// single Credit message.
//
// Lock order: subscription.mu, then shard.mu.
type shard struct {
	id          uint32
	client      *Client
	log         *slog.Logger
	dialer      *rpc.Dialer
	errNoLeader *amqp.Error
	errStopped  *amqp.Error
	wake        chan struct{} // capacity 1
	progress    shardProgress

	// Admit reads these fields without holding mu.
	full              atomic.Bool
	disconnected      atomic.Bool                       // session is nil
	leaderless        atomic.Bool                       // disconnected for at least Config.LeaderTimeout
	stopped           atomic.Bool                       // disconnected, and a stopped shard according to rpc.ShardWatch
	refusals          atomic.Pointer[refusals]          // the publishes that the shard refuses; nil if there are none
	blockedPublishers atomic.Pointer[blockedPublishers] // the publishers that must wait; nil if there are none

	mu               sync.Mutex
	closed           bool
	session          *rpc.Session // nil while disconnected
	recovery         uint64       // the ID of the shard's last recovery, from the leader; see attachState.checkRecovery
	disconnectedAt   time.Time    // when the last session ended
	stream           publishStream
	links            map[uint64][]*subscription // by subscription ID; the links of one subscription differ in generation
	dirty            []*subscription            // links with messages for the leader
	reattaching      bool                       // the session is new, so the next step must send ReattachDone after the attaches
	ready            []*subscription            // links with callbacks for their consumer
	admissionChanged bool                       // the next step must call Client.onAdmission
	pressureChanged  bool                       // the next step must call reportPressure
	pressure         rpc.Pressure               // the shard's shortage of disk space or memory, as reported by the leader
	window           deliveryWindow
	uploads          []*upload
	// A large message is split into a head, which is published, and a tail, which is uploaded first. uploadHeadBytes is the total
	// size of the heads that wait for their tails. These heads have their own bound, so that slow publishers of large messages do
	// not fill the stream.
	uploadHeadBytes int64
	endedUploads    []*upload                  // ended uploads, whose buffers the shard's goroutine must still free
	uploaded        []*upload                  // complete uploads that wait for their transactions to end
	starved         map[*subscription]struct{} // links that wait for memory to fetch the tail of a large delivery

	// Owned by the shard's goroutine. The slices are reused.
	items            []rpc.PublishItem
	outcome          rpc.Outcome
	spare            []completion
	reportedPressure rpc.Pressure
	memoryChanges    uint64 // the value of deliveryMemory.changes that markThrottleChanges last saw
}

// linkID identifies a link as one generation of a subscription.
type linkID struct{ sub, gen uint64 }

// deliveryWindow is the flow control for the deliveries of one session, over all links. Once a delivery has arrived, the delivery
// is charged to its link and no longer occupies the window. Each step can therefore extend the window, unless the client's memory
// for deliveries (deliveryMemory) is full.
//
// For example, with a window of 8 MiB the leader may at first send 8 MiB in total. When 2 MiB have arrived, the client raises
// that limit to 10 MiB.
type deliveryWindow struct {
	bytes, deliveries windowCounter
}

// windowCounter counts the bytes or the deliveries of a deliveryWindow, from the start of the session.
type windowCounter struct {
	received uint64
	limit    uint64
}

// isDue reports whether a window of the given size should be extended: either the window was never opened, or at least a quarter
// of size has been received since the last extension.
func (c *windowCounter) isDue(size uint64) bool {
	return c.limit == 0 || c.received+size-c.limit >= size/4
}

// extend sets the limit to size beyond the amount received, and returns the new limit.
func (c *windowCounter) extend(size uint64) uint64 {
	c.limit = c.received + size
	return c.limit
}

func newShard(c *Client, id uint32) *shard {
	s := &shard{
		id: id, client: c, log: c.log.With("shard", id),
		errNoLeader:    localRefusal(id, model.ReasonNoQuorum, retryAfter),
		errStopped:     noQuorumError("not stored: ", id),
		wake:           make(chan struct{}, 1),
		stream:         publishStream{shard: id},
		links:          map[uint64][]*subscription{},
		starved:        map[*subscription]struct{}{},
		disconnectedAt: time.Now(),
	}
	s.disconnected.Store(true)
	return s
}

func (s *shard) wakeUp() { tick.Wake(s.wake) }

// run steps the shard until the client is closed.
func (s *shard) run() {
	timer := time.NewTimer(time.Hour)
	defer timer.Stop()
	for {
		wait, more := s.step(time.Now())
		if more {
			continue
		}
		timer.Reset(wait)
		select {
		case <-s.wake:
		case <-timer.C:
		case <-s.client.ctx.Done():
			return
		}
	}
}

// maxStepBytes bounds the publishes sent in one step, so that resending a whole stream does not delay other work.
const maxStepBytes = 512 << 10

// step sends all pending messages to the leader, and then makes all pending callbacks without holding s.mu. It returns the time
// until the next deadline, and whether more work is ready now.
func (s *shard) step(now time.Time) (wait time.Duration, more bool) {
	cfg := &s.client.cfg
	s.mu.Lock()
	session := s.session
	recovery := s.recovery
	if session == nil && cfg.Hub.Shards().Stopped(s.id) {
		s.stop(now)
	}
	// large is set if there are uploads of large messages to continue or to clean up. Most steps have none, and skip
	// expireUploads and pumpUploads.
	large := len(s.uploads) > 0 || len(s.endedUploads) > 0 || s.stream.uploadsChanged
	var due time.Time
	var window *pb.DeliveryWindow
	if large {
		due = s.expireUploads(session, now)
	}
	if session != nil {
		more = s.sendPublishes(session, now)
		window = s.extendWindow()
	} else {
		s.checkLeaderless(now)
		// Reject the publishes that have waited too long for a leader, but only those that were never sent. A sent publish may
		// have been stored, so it must not be reported as rejected.
		s.stream.rejectUnsent(s.errNoLeader, func(e entry) bool { return now.Sub(e.since) >= e.unsentTimeout(cfg.LeaderTimeout) })
	}
	s.stream.expireUnanswered(now.Add(-publishTimeout))

	// Find the earliest of these deadlines: a publish times out, a publisher that the leader has deferred may resume, the shard
	// becomes leaderless, or an upload times out.
	wait = time.Hour
	if at, ok := s.stream.nextDeadline(cfg.LeaderTimeout); ok {
		wait = max(at.Sub(now), time.Millisecond)
	}
	wait = s.stream.untilCooldownEnds(now, wait)
	if session == nil && !s.leaderless.Load() {
		wait = min(wait, s.disconnectedAt.Add(cfg.LeaderTimeout).Sub(now))
	}
	if session == nil && !s.stopped.Load() {
		wait = min(wait, stopCheckInterval)
	}
	if !due.IsZero() {
		wait = min(wait, max(due.Sub(now), time.Millisecond))
	}

	// Take the marked work, so that it can be done without the lock.
	s.checkCapacity()
	s.updateBlockedPublishers()
	changed := s.admissionChanged
	pressureChanged := s.pressureChanged
	pressure := s.pressure
	s.admissionChanged = false
	s.pressureChanged = false
	results := s.stream.results
	s.stream.results = s.spare[:0]
	s.wakeStarved()
	s.markThrottleChanges()
	dirty, ready := s.takeMarked()
	// Send ReattachDone in this step only if there is a session. Otherwise the flag stays set for a later step.
	reattaching := s.reattaching && session != nil
	s.reattaching = s.reattaching && session == nil
	s.mu.Unlock()

	// Without a session, the list of dirty links is discarded. Nothing is lost, because Opened marks every link as dirty again.
	if session != nil {
		for _, sub := range dirty {
			sub.send(session, recovery)
		}
		if window != nil {
			// Send the window extension after the links' credit updates, which sub.send has just sent. A user who is short of
			// delivery memory has its links' credit withdrawn (see deliveryMemory). If the extension came first, the leader could
			// spend the new window on those links.
			session.Send(window)
		}
		if reattaching {
			// ReattachDone must follow all attaches, because each attach lists the deliveries that its link still holds. On
			// receiving ReattachDone, the leader gives any message that no attach has listed to other consumers.
			session.Send(&pb.ReattachDone{})
		}
	} else if s.leaderless.Load() {
		// Complete any AMQP drain (a consumer's request to use up its credit now) locally, because no leader will answer the
		// drain soon, and the consumer may be blocked waiting for the answer.
		for _, sub := range dirty {
			sub.abandonDrain()
		}
	}
	if large {
		more = s.pumpUploads(session) || more
	}
	if session != nil {
		session.Flush()
	}

	// The callbacks come after the flush, so that they do not delay the messages to the leader.
	s.complete(results)
	clear(results)
	s.spare = results
	for _, sub := range ready {
		sub.notify()
	}
	if pressureChanged {
		s.reportPressure(pressure)
	}
	if changed {
		s.client.onAdmission.call()
	}
	return wait, more
}

func (s *shard) takeMarked() (dirty, ready []*subscription) {
	dirty, ready = s.dirty, s.ready
	s.dirty = nil
	s.ready = nil
	for _, sub := range dirty {
		sub.marks.isDirty = false
	}
	for _, sub := range ready {
		sub.marks.isReady = false
	}
	return dirty, ready
}

// sendPublishes sends unsent publishes, in batches that fit into a packet.
func (s *shard) sendPublishes(session *rpc.Session, now time.Time) (more bool) {
	if s.stream.ackRefusals != 0 {
		session.Send(&pb.AckRefusals{Through: s.stream.ackRefusals})
		s.stream.ackRefusals = 0
	}
	messages, bytes := s.bounds()
	s.stream.requeueDeferred(messages, bytes, now)
	for range maxStepBytes / rpc.BatchBytes {
		s.items = s.stream.next(s.items[:0], rpc.BatchBytes*15/16, now)
		if len(s.items) == 0 {
			return false
		}
		if s.items[0].Transaction {
			// A transaction's part may be too large for one packet, and sendFragments then sends the start of the part ahead of
			// the batch. Such a part is alone in its batch, so checking the first item is enough.
			sendFragments(session, &s.items[0])
		}
		session.Send(&rpc.PublishBatch{Items: s.items})
		clear(s.items)
	}
	return true
}

// The bounds on the number of deliveries in a deliveryWindow. Below the minimum, a node would often wait for the leader. Above
// the maximum, all shards together could exceed the store.UnsettledBound of a small edge router.
const (
	minWindowDeliveries = 1024
	maxWindowDeliveries = 4096
)

// extendWindow returns the message that extends the delivery window, or nil if no extension is due. It also returns nil while
// delivery memory is full; releasing memory then triggers another step.
func (s *shard) extendWindow() *pb.DeliveryWindow {
	if memory := &s.client.memory; memory.mustWait(memory.full) {
		return nil
	}
	bytes := uint64(s.client.cfg.DeliveryWindow)
	deliveries := min(max(bytes/recordBytes, minWindowDeliveries), maxWindowDeliveries)
	w := &s.window
	if !w.bytes.isDue(bytes) && !w.deliveries.isDue(deliveries) {
		return nil
	}
	return &pb.DeliveryWindow{Bytes: w.bytes.extend(bytes), Deliveries: w.deliveries.extend(deliveries)}
}

// checkLeaderless marks the shard as leaderless after Config.LeaderTimeout without a session. If the stream of a leaderless shard
// is full, admit rejects new publishes instead of making them wait. The wait could be endless, because the publishes that were
// already sent stay in the stream until the next leader answers them.
func (s *shard) checkLeaderless(now time.Time) {
	if !s.leaderless.Load() && now.Sub(s.disconnectedAt) >= s.client.cfg.LeaderTimeout {
		s.leaderless.Store(true)
		s.stream.requeueAllDeferred()
		s.admissionChanged = true
		s.dirty = s.linkList() // so that shard.step calls abandonDrain for every link
	}
}

// checkCapacity unblocks the publishers that checkFull has blocked, once the stream is down to three quarters of both bounds
// (messages and bytes).
func (s *shard) checkCapacity() {
	messages, bytes := s.bounds()
	if s.full.Load() && s.stream.len() <= messages*3/4 && s.stream.bytes <= bytes*3/4 {
		s.full.Store(false)
		s.admissionChanged = true
	}
}

// checkFull blocks publishers if the stream has reached a bound.
func (s *shard) checkFull() {
	messages, bytes := s.bounds()
	atBound := s.stream.len() >= messages || s.stream.bytes >= bytes
	if atBound && !s.full.Load() {
		s.full.Store(true)
		reason := model.Reason(0)
		if s.pressure.Level >= rpc.LevelLow {
			reason = s.pressure.Reason
		}
		s.client.counters.stalled[min(int(reason), maxReasons-1)].Add(1)
	}
}

// publish appends a publish to the stream, or starts its upload.
func (s *shard) publish(p *store.Publish, noLease bool) {
	limit := rpc.MaxInlineBytes
	if rpc.IsMoved(p.User) {
		limit = rpc.MaxMovedBytes
	}
	if len(p.Payload) > limit {
		s.reject(p, model.ReasonSize, 0)
		return
	}
	s.enqueue(p, noLease)
}

// enqueue is shard.publish without the size limit, which a transaction's part may exceed.
func (s *shard) enqueue(p *store.Publish, noLease bool) {
	var u *upload
	if p.Tail != nil {
		u = s.newUpload(p, noLease)
	}
	cfg := &s.client.cfg
	s.mu.Lock()
	// Client.Admit makes publishers wait once the stream reaches its bounds. A caller that skips Admit does not wait, so its
	// publish is rejected here, at twice the bounds.
	streamHasRoom := s.stream.len() < 2*cfg.StreamMessages && s.stream.bytes < 2*cfg.StreamBytes
	uploadsHaveRoom := u == nil || s.uploadHeadBytes < cfg.StreamBytes
	// p.Admitted bypasses both checks above. The flag is set for a publish that has passed Admit, and for a transaction's part.
	fits := p.Admitted || (streamHasRoom && uploadsHaveRoom)
	closed := s.closed
	if fits && !closed {
		if u != nil {
			s.addUpload(u)
		} else {
			s.stream.push(newEntry(p, noLease))
		}
		s.checkFull()
	}
	s.mu.Unlock()
	// Reject only after unlocking, because reject calls the publisher's callback (the receipt), which must not run under a lock.
	switch {
	case closed:
		s.reject(p, model.ReasonNoQuorum, 0)
	case !fits:
		s.reject(p, model.ReasonStreamFull, retryAfter)
	default:
		s.wakeUp()
	}
}

// reject completes a publish that did not enter the stream.
func (s *shard) reject(p *store.Publish, reason model.Reason, retry time.Duration) {
	a := completion{p.Receipt, store.Result{Kind: store.Rejected, Err: localRefusal(s.id, reason, retry)}, reason}
	s.client.counters.record(&a)
	if p.Tail != nil {
		p.Tail.Close()
	}
	p.Receipt.Done(a.result)
}

// shardMarks records which of the shard's work lists contain a link. It is guarded by shard.mu.
type shardMarks struct {
	isDirty bool // in shard.dirty
	isReady bool // in shard.ready
}

// markDirty schedules sub.send. Like markReady, it may be called with sub.mu held.
func (s *shard) markDirty(sub *subscription) {
	s.mu.Lock()
	if !sub.marks.isDirty {
		sub.marks.isDirty = true
		s.dirty = append(s.dirty, sub)
	}
	s.mu.Unlock()
	s.wakeUp()
}

// markReady schedules sub.notify.
func (s *shard) markReady(sub *subscription) {
	s.mu.Lock()
	if !sub.marks.isReady {
		sub.marks.isReady = true
		s.ready = append(s.ready, sub)
	}
	s.mu.Unlock()
	s.wakeUp()
}

func (s *shard) addLink(sub *subscription) {
	id := sub.link.sub
	s.mu.Lock()
	s.links[id] = append(s.links[id], sub)
	s.mu.Unlock()
	s.markDirty(sub)
}

func (s *shard) removeLink(sub *subscription) {
	id := sub.link.sub
	s.mu.Lock()
	defer s.mu.Unlock()
	list := slices.DeleteFunc(s.links[id], func(o *subscription) bool { return o == sub })
	if s.links[id] = list; len(list) == 0 {
		delete(s.links, id)
	}
}

// linkList returns all links. The caller holds s.mu.
func (s *shard) linkList() []*subscription {
	list := make([]*subscription, 0, len(s.links))
	for _, generations := range s.links {
		list = append(list, generations...)
	}
	return list
}

// close completes the publishes and the detaches that are still waiting for the leader. The shard's goroutine must have exited.
func (s *shard) close() {
	s.mu.Lock()
	s.closed = true
	for _, u := range slices.Clone(s.uploads) {
		s.rejectUpload(u)
	}
	ended := s.endedUploads
	s.endedUploads = nil
	// Publishes that were sent may have been stored, so reset completes them as unknown. The rest were never sent, and are
	// rejected.
	s.stream.reset()
	err := localRefusal(s.id, model.ReasonNoQuorum, 0)
	for i := range s.stream.len() {
		s.stream.reject(s.stream.at(i), err, model.ReasonNoQuorum)
	}
	results := s.stream.results
	s.stream = publishStream{shard: s.id}
	links := s.linkList()
	s.mu.Unlock()
	for _, u := range ended {
		u.release(&s.client.uploadBudget)
	}
	for _, sub := range links {
		sub.finish(nil)
	}
	s.complete(results)
}

// complete counts the results and calls their receipts. The caller must not hold s.mu.
func (s *shard) complete(results []completion) {
	for i := range results {
		s.client.counters.record(&results[i])
		if r, ok := results[i].receipt.(predecessorReceipt); ok {
			s.uploadAnswered(r.upload, &results[i])
		}
		results[i].receipt.Done(results[i].result)
	}
}

func (l linkID) compare(o linkID) int {
	return cmp.Or(cmp.Compare(l.sub, o.sub), cmp.Compare(l.gen, o.gen))
}
