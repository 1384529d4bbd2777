package storeclient

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"math"
	"runtime"
	"sync"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/amqp/selector"
	"github.com/posthouse/posthouse/router/common/account"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/storage/tick"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// browser is the store.Subscription of a link that reads a queue without consuming. The browser requests the backlog from the
// shard's leader page by page, and evaluates the selector locally. Outcomes have no effect on the queue. For a large message, a
// page has only the start. The rest, called the tail, is requested in chunks.
//
// A single goroutine, browser.run, makes all requests and callbacks. It requests a page or a chunk only after the previous page
// or chunk has left the router's memory.
type browser struct {
	memory   *deliveryAccount
	client   *Client
	req      store.SubscribeRequest
	consumer store.Consumer
	ctx      context.Context // done once the link is detached
	cancel   context.CancelFunc
	changed  chan struct{}

	// Only the goroutine browser.run uses these fields.
	shard    uint32
	sub      uint64
	selector *selector.Selector // may be nil
	next     uint64             // the first seq that has not been examined
	pause    time.Duration      // the last polling delay, or 0 if messages have arrived since

	mu        sync.Mutex
	limit     uint64 // the consumer's credit allows deliveries until browser.delivered reaches this number
	delivered uint64
	drain     bool
	flows     uint64 // number of calls to Credit, by which completeDrain detects an outdated drain request
	unsettled int
	settled   []store.Handle // not yet reported to Consumer.Settled
	bytes     int64          // fetched bytes that the consumer has not released yet; charged to browser.memory
	freed     uint64         // number of calls to browser.free; browser.await uses it to detect a stuck consumer
	tail      *browsedTail   // the tail of the latest large message; may be nil
}

const (
	// At the end of the backlog, a browser with credit polls for new messages. The pause doubles after each empty poll: 5, 10, 20
	// ms and so on, up to 500 ms.
	minBrowsePause = 5 * time.Millisecond
	maxBrowsePause = 500 * time.Millisecond
	// browseReserve is the memory that a request reserves for the response: 1.5 MiB.
	browseReserve = 3 << 19
	// browsePage is the maximum number of messages in a page.
	browsePage = 512
	// maxBrowseUnsettled bounds the unsettled deliveries of a browser.
	maxBrowseUnsettled = 10_000
)

// browserSlots bounds the work that browsers cause (G15). Credit is not a sufficient bound, because a user may have many
// browsers, and a selector that matches nothing uses no credit.
type browserSlots struct {
	// requests allows one request for a page or chunk at a time, per user and shard. The slots are per shard so that a request
	// that waits for a shard without a leader does not block the user's browsers on other shards.
	requests account.Slots
	// selectors limits the evaluation of selectors to half of the cores. Users are served round-robin, one message at a time.
	selectors account.Slots
}

func newBrowserSlots() *browserSlots {
	return &browserSlots{
		requests:  account.Slots{Count: math.MaxInt, PerName: 1},
		selectors: account.Slots{Count: max(runtime.GOMAXPROCS(0)/2, 1)},
	}
}

func (c *Client) browse(req store.SubscribeRequest, consumer store.Consumer) store.Subscription {
	b := &browser{memory: c.memory.account(req.Memory),
		client: c, req: req, consumer: consumer, changed: make(chan struct{}, 1)}
	b.ctx, b.cancel = context.WithCancel(c.ctx)
	c.spawn(b.run)
	return b
}

func (b *browser) run() {
	defer b.cancel()
	// Before the attach is answered, an error refuses the attach. Afterward, an error ends the link.
	end := b.consumer.Refused
	err := b.open()
	if err == nil {
		end = b.consumer.Ended
		b.awaitOutcomes()
	}
	for err == nil {
		err = b.step()
	}
	// After a detach, or once the client is closed, the consumer must not be called.
	if b.ctx.Err() == nil {
		end(toAMQP(err))
	}
}

// open finds the queue and answers the attach.
func (b *browser) open() error {
	if options, err := parseProperties(b.req.Properties); err != nil {
		return err
	} else if options != (linkOptions{}) {
		return amqp.Errorf(amqp.ErrCondNotAllowed, "a browser of %q has no limits; remove the posthouse: link properties", b.req.Source.Address)
	}
	if text, _, _ := selector.FromFilters(b.req.Source.Filter); text != "" {
		var err error
		if b.selector, err = selector.Parse(text); err != nil {
			return amqp.Errorf(amqp.ErrCondInvalidField, "invalid selector %.200q: %v", text, err)
		}
	}
	// Pass true to bypass openQueue's cache, whose result may refer to a queue that has since been removed.
	call := b.client.openQueue(store.QueueRequest{Address: b.req.Source.Address, User: b.req.Owner}, true)
	select {
	case <-call.done:
	case <-b.ctx.Done():
		return b.ctx.Err()
	case <-time.After(b.client.cfg.OpenTimeout):
		return unavailable()
	}
	if call.err != nil {
		return call.err
	}
	if call.response.Bound || call.response.Claim != nil {
		return amqp.Errorf(amqp.ErrCondNotImplemented, "a link cannot browse %q, which is bound or exclusive; use `posthouse queue peek`",
			call.response.Name)
	}
	b.shard = call.response.Shard
	b.sub = call.response.Sub
	b.consumer.Attached(store.SubscriptionInfo{Name: call.response.Name, Source: *b.req.Source})
	return nil
}

// step waits for credit, and delivers one page or completes a drain.
func (b *browser) step() error {
	var credit, flows uint64
	var drain bool
	err := b.await(0, func() bool {
		credit = b.limit - min(b.delivered, b.limit)
		drain = b.drain
		flows = b.flows
		drainIsDone := credit == 0 && drain
		// b.bytes is 0 once the consumer has released the payloads of the previous page.
		canFetch := credit > 0 && b.bytes == 0 && b.unsettled < maxBrowseUnsettled
		return drainIsDone || canFetch
	})
	if err != nil {
		return err
	}
	if credit == 0 {
		b.completeDrain(flows)
		return nil
	}
	tail, atEnd, err := b.deliverPage(credit)
	switch {
	case err != nil:
		return err
	case tail != nil:
		// No other message is delivered until the whole tail has been fetched or the delivery has ended.
		return tail.fill()
	case !atEnd:
		// The backlog has more messages, so the next call to step requests the next page without a pause.
	case drain:
		b.completeDrain(flows)
	default:
		// The leader does not announce new messages to a browser, so poll. A drain interrupts the pause.
		b.pause = min(max(2*b.pause, minBrowsePause), maxBrowsePause)
		return b.await(b.pause, func() bool { return b.drain })
	}
	return nil
}

// deliverPage fetches the next page and delivers the page's messages, without waiting for the consumer. It stops after a large
// message, and returns that message's tail. atEnd reports that the whole backlog has been examined.
func (b *browser) deliverPage(credit uint64) (tail *browsedTail, atEnd bool, err error) {
	endTurn, err := b.takeTurn()
	if err != nil {
		return nil, false, err
	}
	defer endTurn()
	if b.selector != nil {
		// Messages that do not match use no credit, so the credit does not say how many to ask for.
		credit = browsePage
	}
	page, err := b.request(&pb.BrowseRequest{From: b.next, Count: uint32(min(credit, browsePage))})
	if err != nil {
		return nil, false, err
	}
	if len(page.Messages) > 0 {
		b.pause = 0
	}
	for _, m := range page.Messages {
		selected, err := b.selects(m)
		if err != nil {
			return nil, false, err
		}
		if !selected {
			continue
		}
		tail, delivered := b.deliver(m)
		if !delivered {
			b.next = m.Seq
			return nil, false, nil
		}
		if tail != nil {
			b.next = m.Seq + 1 // Discard the rest of the page, which would be out of date by the time the tail has been sent.
			return tail, false, nil
		}
	}
	b.next = page.Next
	return nil, page.AtEnd, nil
}

// selects reports whether m matches the selector, if any. It waits for a slot in browserSlots.selectors, and fails if the link is
// detached.
func (b *browser) selects(m *pb.BrowsedMessage) (bool, error) {
	if b.selector == nil {
		return true, nil
	}
	release, err := b.client.browsers.selectors.Acquire(b.ctx, b.req.Owner)
	if err != nil {
		return false, err
	}
	defer release()
	var s amqp.Sections
	_, malformed := s.ScanHead(m.Payload)
	return malformed == nil && b.selector.Match(&s), nil
}

// await waits until ready returns true, or until a nonzero timeout expires. ready is called with b.mu held. While waiting, await
// reports settlements to the consumer. The call fails if the link is detached. Without a timeout, it also fails if delivery
// memory is scarce and the consumer has read none of its messages for stuckTimeout.
func (b *browser) await(timeout time.Duration, ready func() bool) error {
	timer := time.NewTicker(cmp.Or(timeout, stuckTimeout))
	defer timer.Stop()
	b.mu.Lock()
	freed := b.freed
	b.mu.Unlock()
	for b.ctx.Err() == nil {
		b.mu.Lock()
		done := ready()
		settled := b.settled
		b.settled = nil
		b.mu.Unlock()
		if len(settled) > 0 {
			b.consumer.Settled(settled)
		}
		if done {
			return nil
		}
		select {
		case <-b.ctx.Done():
		case <-b.changed:
		case <-timer.C:
			if timeout != 0 {
				return nil
			}
			// Without a timeout, the ticker checks whether the consumer has released anything since the last tick.
			b.mu.Lock()
			stuck := b.bytes > 0 && b.freed == freed
			freed = b.freed
			b.mu.Unlock()
			if stuck && b.memory.scarce() {
				return amqp.Errorf(amqp.ErrCondResourceLimitExceeded,
					"the node is short of memory for deliveries, and this link has read nothing for %v", stuckTimeout)
			}
		}
	}
	return b.ctx.Err()
}

// takeTurn waits until the browser may make a request, and reserves browseReserve bytes for the response, whose size is unknown.
// The caller must charge the memory that it retains from the response, and then call the returned function, which frees the
// reservation and the request slot.
func (b *browser) takeTurn() (end func(), err error) {
	release, err := b.client.browsers.requests.Acquire(b.ctx, fmt.Sprint(b.shard, "/", b.req.Owner))
	if err != nil {
		return nil, err
	}
	// Wait while delivery memory is scarce for this user, so that browsers leave memory to the links that consume. The browser
	// keeps its request slot while waiting. Otherwise all waiting browsers could proceed at once when memory becomes free.
	for b.memory.scarce() {
		if err := b.await(20*time.Millisecond, func() bool { return false }); err != nil {
			release()
			return nil, err
		}
	}
	b.memory.acquire(browseReserve)
	return func() {
		b.memory.release(browseReserve)
		release()
	}, nil
}

// request sends req to the shard's leader. The caller must have called takeTurn.
func (b *browser) request(req *pb.BrowseRequest) (*pb.BrowseResponse, error) {
	c := b.client
	ctx, cancel := context.WithTimeout(b.ctx, c.cfg.OpenTimeout)
	defer cancel()
	req.Sub = b.sub
	req.Address = b.req.Source.Address
	// The leader finishes its work on a request even if the browser is detached meanwhile. OutlastCancel makes the detached
	// browser wait for the response, and so keep its slot in browserSlots.requests. Otherwise a user could start unlimited work
	// at the leader by attaching and detaching browsers.
	leader := rpc.LeaderCaller{Hub: c.cfg.Hub, OutlastCancel: true}
	response, err := rpc.Call[*pb.BrowseResponse](ctx, leader, b.shard, req)
	refused, ok := errors.AsType[*rpc.Error](err)
	switch {
	case err == nil:
		return response, nil
	case !ok:
		// No leader has answered, so end the link with an error. If the browser took the missing answer for the end of the
		// backlog, it could complete a drain, and the client would wrongly conclude that it has seen the whole queue.
		return nil, amqp.Errorf(amqp.ErrCondDetachForced, "cannot browse %q: shard %d has no leader; try again later", req.Address, b.shard)
	case refused.Condition == string(amqp.ErrCondNotFound):
		return nil, amqp.Errorf(amqp.ErrCondResourceDeleted, "queue %q was removed", req.Address)
	}
	return nil, c.amqpError(req, err)
}

// awaitOutcomes waits until the leader has answered the outcomes that the queue's consumers at this router have given so far, but
// at most for Config.OpenTimeout. The leader reads a page from its committed state. Without the wait, a client that acknowledges
// a message and then browses the queue could still see that message. Later outcomes do not prolong the wait.
func (b *browser) awaitOutcomes() {
	ctx, cancel := context.WithTimeout(b.ctx, b.client.cfg.OpenTimeout)
	defer cancel()
	var pending []*delivery
	for _, shard := range b.client.shardList() {
		for _, link := range shard.linksOf(b.sub, math.MaxUint64) {
			pending = append(pending, link.requestCommit()...)
		}
	}
	for _, d := range pending {
		for d.isUnacked() && ctx.Err() == nil {
			time.Sleep(minBrowsePause)
		}
	}
}

// deliver gives a message to the consumer, unless there is no credit. For a large message, the caller must call fill on the
// returned tail.
func (b *browser) deliver(m *pb.BrowsedMessage) (tail *browsedTail, delivered bool) {
	size := int64(len(m.Payload) + len(m.Annotations))
	d := store.Delivery{
		Handle: store.Handle{Shard: b.shard, Seq: m.Seq}, Address: b.req.Source.Address, Payload: m.Payload, TailSize: m.TailSize,
		Redelivered: m.Attempts > 0, DeliveryCount: m.Attempts, Annotations: m.Annotations, Time: m.Time,
		Buffer: releaseFunc(sync.OnceFunc(func() { b.free(size) })),
	}
	if m.AgeMs > 0 {
		d.StoredAt = time.Now().Add(-time.Duration(m.AgeMs) * time.Millisecond)
	}
	b.mu.Lock()
	if b.delivered >= b.limit {
		// No credit is left. A page can have more messages than there is credit, because a browser with a selector requests full
		// pages, and because the consumer may lower its credit.
		b.mu.Unlock()
		return nil, false
	}
	b.delivered++
	b.unsettled++
	b.holdLocked(size)
	if m.TailSize > 0 {
		tail = &browsedTail{browser: b, seq: m.Seq, size: m.TailSize}
		b.tail, d.Tail = tail, tail
	}
	b.mu.Unlock()
	b.consumer.Deliver(d)
	return tail, true
}

type releaseFunc func()

func (f releaseFunc) Release() { f() }

func (b *browser) holdLocked(n int64) {
	b.bytes += n
	b.memory.acquire(n)
}

func (b *browser) free(n int64) {
	b.memory.release(n)
	b.mu.Lock()
	b.bytes -= n
	b.freed++
	b.mu.Unlock()
	tick.Wake(b.changed)
}

// completeDrain discards the remaining credit and reports the drain to the consumer. The caller passes b.flows as of the drain
// request. If Credit has been called since, the request is out of date, and completeDrain does nothing.
func (b *browser) completeDrain(flows uint64) {
	b.mu.Lock()
	current := b.flows == flows
	limit := b.limit
	if current {
		b.limit = b.delivered
		b.drain = false
	}
	b.mu.Unlock()
	if current {
		b.consumer.Drained(limit)
	}
}

// Credit implements store.Subscription.
func (b *browser) Credit(seen uint64, n uint32, drain bool) {
	b.mu.Lock()
	b.limit = seen + uint64(n)
	b.drain = drain
	b.flows++
	b.mu.Unlock()
	tick.Wake(b.changed)
}

// Outcome implements store.Subscription.
func (b *browser) Outcome(h store.Handle, _ amqp.DeliveryState) {
	b.mu.Lock()
	b.unsettled--
	b.settled = append(b.settled, h)
	tail := b.tail
	b.mu.Unlock()
	if tail != nil && tail.seq == h.Seq {
		// The consumer may settle before reading the whole tail. Close the tail, so that fill does not wait for further reads.
		tail.Close()
	}
	tick.Wake(b.changed)
}

// Oversized implements store.Subscription. The browser skips the message.
func (b *browser) Oversized(h store.Handle, _, _ uint64) { b.Outcome(h, nil) }

// Unseen does nothing, because a browser reports no gaps.
func (b *browser) Unseen(store.Handle) {}

// OmitGap does nothing, because a browser reports no gaps.
func (b *browser) OmitGap(store.Handle) {}

// LateOutcome does nothing, because a browser has no ack-timeout.
func (b *browser) LateOutcome(store.Handle, amqp.DeliveryState) {}

// Extend does nothing, because a browser has no ack-timeout.
func (b *browser) Extend(store.Handle) {}

// Detach implements store.Subscription.
func (b *browser) Detach(_ store.DetachInfo, done func(*amqp.Error)) {
	b.cancel()
	go done(nil)
}

// ParentEnded implements store.Subscription.
func (b *browser) ParentEnded(store.EndEvent) {}

// browsedTail is the store.DeliveryTail of a large message that is browsed. The fields are guarded by browser.mu.
type browsedTail struct {
	browser    *browser
	seq, size  uint64
	chunk      []byte // received and not yet read
	read       uint64
	closed     bool
	onReadable func()
}

// fill fetches the tail chunk by chunk, at the pace of the consumer's reads. If the message is deleted in the meantime, the
// delivery is aborted.
func (t *browsedTail) fill() error {
	b := t.browser
	for offset := uint64(0); offset < t.size; {
		var closed bool
		var size int
		err := b.await(0, func() bool {
			closed = t.closed
			return closed || len(t.chunk) == 0
		})
		if err == nil && !closed {
			size, err = t.fetch(offset)
		}
		// A size of 0 means that no further chunk will come: the message has been deleted, the wait or the request has failed, or
		// the tail is closed already.
		if size == 0 {
			t.Close()
		}
		b.mu.Lock()
		readable := t.onReadable
		b.mu.Unlock()
		// Notify the consumer of the new chunk. Do so also if the tail was just closed, because the consumer finds that out only
		// when its next call to Read fails.
		if readable != nil {
			readable()
		}
		if size == 0 {
			return err
		}
		offset += uint64(size)
	}
	return nil
}

// fetch makes the chunk at offset available to Read, and returns the chunk's size.
func (t *browsedTail) fetch(offset uint64) (int, error) {
	b := t.browser
	endTurn, err := b.takeTurn()
	if err != nil {
		return 0, err
	}
	defer endTurn()
	response, err := b.request(&pb.BrowseRequest{Tail: true, From: t.seq, Offset: offset})
	b.mu.Lock()
	defer b.mu.Unlock()
	// The consumer may have closed the tail during the request.
	if err != nil || t.closed {
		return 0, err
	}
	t.chunk = response.Chunk
	b.holdLocked(int64(len(t.chunk)))
	return len(t.chunk), nil
}

// Read implements store.Tail.
func (t *browsedTail) Read(p []byte) (int, error) {
	b := t.browser
	b.mu.Lock()
	defer b.mu.Unlock()
	if t.closed {
		return 0, errTailClosed
	}
	n := copy(p, t.chunk)
	t.chunk = t.chunk[n:]
	if t.read += uint64(n); t.read == t.size {
		return n, io.EOF
	}
	if n > 0 && len(t.chunk) == 0 {
		// Wake browsedTail.fill, which fetches the next chunk once the current chunk has been read.
		tick.Wake(b.changed)
	}
	return n, nil
}

// Written implements store.DeliveryTail.
func (t *browsedTail) Written(n int) { t.browser.free(int64(n)) }

// OnReadable implements store.Tail.
func (t *browsedTail) OnReadable(f func()) {
	t.browser.mu.Lock()
	defer t.browser.mu.Unlock()
	t.onReadable = f
}

// Close implements store.Tail.
func (t *browsedTail) Close() {
	t.browser.mu.Lock()
	unread := len(t.chunk)
	t.chunk = nil
	t.closed = true
	t.browser.mu.Unlock()
	t.browser.free(int64(unread))
}
