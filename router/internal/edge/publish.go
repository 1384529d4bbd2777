package edge

import (
	"cmp"
	"crypto/sha256"
	"fmt"
	"math"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/router/common/queue"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/forward/delivery"
	"github.com/posthouse/posthouse/router/internal/naming"
	"github.com/posthouse/posthouse/router/internal/wire"
)

// uplinkPublisher forwards the messages of this edge router's clients to the interior router. Each uplinkPublisher sends one
// user's messages to one address, numbered and in order, on one link. A message stays queued until it gets an outcome or times
// out, and is resent if the link is lost.
//
// For example, messages 7 to 9 are sent, and only 7 has an outcome at a failover. The edge resends 8 and 9 with the same numbers.
// It sets wire.PropEdgeResent to 9 in the attach, to warn that messages up to 9 may be duplicates.
//
// The interior router throttles a link as a whole, so on a shared link one user could stall the others (G15). The first user of
// an address therefore gets the primary publisher, and each further user gets a secondary publisher. The primary link also
// receives the address's status (addressState), which says whether the address is durable and whether publishes are refused.
type uplinkPublisher struct {
	uplink *Uplink
	publisherKey

	// The user that a primary publisher serves, set by the first message. Guarded by Uplink.mu.
	firstUser string
	hasUser   bool

	mu           sync.Mutex
	conn         *uplinkConn                 // the link's connection, set when the attach is sent; may be nil
	link         *endpoint.Sender            // nil until attached
	queue        queue.FIFO[*pendingPublish] // starts at the oldest message without a result
	next         int                         // index of the next message to send
	lastUsed     time.Time                   // time of the last publish or result
	lastProgress time.Time                   // time of the last attach or outcome
	lostAt       time.Time                   // when the last link ended
	retryAt      time.Time                   // earliest next attach, after the interior router detached the link
	// needsStatus is set by RequestStatus when publishes wait for the address's status. The publisher then needs a link even
	// without messages, because attaching the link is what requests the status.
	needsStatus bool
	// pinned keeps the link attached even without messages. It is set if the address is a temporary address of another router,
	// and local clients have links to that address.
	pinned bool
	closed bool // closed as idle; a new publisher may take over the key
}

type publisherKey struct {
	address   string
	secondary bool
	user      string // only if secondary
}

func primaryKey(address string) publisherKey { return publisherKey{address: address} }

func secondaryKey(address, user string) publisherKey {
	return publisherKey{address: address, secondary: true, user: user}
}

func (k publisherKey) linkName() string {
	if k.secondary {
		return fmt.Sprintf("%s%q %s", wire.LinkPrefixPublishFor, k.user, k.address)
	}
	return wire.LinkPrefixPublish + k.address
}

// producer returns the ID under which the link numbers its messages (wire.PropEdgeProducer). The store requires the numbers of
// one producer to arrive in order. Separate links cannot guarantee that, so each link to an address needs a different ID.
func (up *uplinkPublisher) producer() []byte {
	edge := up.uplink.producer[:]
	if !up.secondary {
		return edge
	}
	sum := sha256.Sum256(slices.Concat(edge, []byte(up.user)))
	return sum[:len(edge)]
}

// invalidateStatus makes the next publish request the address's status. A secondary publisher does nothing, because only the
// attach of the primary link brings a new status.
func (up *uplinkPublisher) invalidateStatus() {
	if !up.secondary {
		up.uplink.partition.invalidate(up.address)
	}
}

// pendingPublish is a message that waits for its result. The result is the answer that the edge reports for the publish, and
// comes from the interior router's outcome or from a timeout.
type pendingPublish struct {
	store.Publish
	number uint64
	since  time.Time

	// Guarded by uplinkPublisher.mu.
	sent      bool // the message was sent on a link that was then lost
	completed bool
	ref       endpoint.SendRef // identifies the message's delivery on the current link, for forgetLocked
	abandoned delivery.Abandonment

	tag            [wire.PublishTagSize]byte
	payloadReaders atomic.Int32 // connections that may still read the payload
	result         store.Result // set before hasResult
	hasResult      atomic.Bool
	reported       atomic.Bool
}

// Release implements endpoint.Releaser: a connection no longer needs the payload.
func (p *pendingPublish) Release() {
	// Release and Done may race. Each method writes its own field before reading the other field, so at least one method calls
	// report, which ignores a second call.
	if p.payloadReaders.Add(-1) == 0 && p.hasResult.Load() {
		go p.report()
	}
}

// Done reports the result to the client's Receipt. The report also gives the payload back to its owner, so it is deferred until
// no connection needs the bytes.
func (p *pendingPublish) Done(result store.Result) {
	p.result = result
	p.hasResult.Store(true)
	if p.payloadReaders.Load() == 0 {
		p.report()
	}
}

func (p *pendingPublish) report() {
	if !p.reported.Swap(true) {
		p.Receipt.Done(p.result)
	}
}

const (
	// idleTimeout is how long an unused link stays attached. With more than manyPublishers links, the shorter idleTimeoutMany
	// applies. Links would otherwise pile up when a client answers requests, each at a new reply address.
	idleTimeout     = 30 * time.Second
	idleTimeoutMany = 2 * time.Second
	manyPublishers  = 1000
	// requestTimeout is how long a publish or an attach waits for an interior router, or for credit.
	requestTimeout = 30 * time.Second
)

// Publish implements store.Store by sending the message to the interior router.
func (u *Uplink) Publish(p store.Publish) {
	if p.Tail != nil {
		u.publishLarge(p)
		return
	}
	if u.anycast.publish(p) {
		return
	}
	up := lockOpen(func() *uplinkPublisher { return u.publisherFor(p.Address, p.User) })
	defer up.mu.Unlock()
	up.queue.Push(&pendingPublish{Publish: p, number: u.number.Add(1), since: up.lastUsed})
	if up.conn == nil {
		up.attachLocked(up.lastUsed)
	}
	up.sendLocked(nil)
}

// PublishesTo implements publisher.Uplink.
func (u *Uplink) PublishesTo(address, user string) bool {
	u.mu.Lock()
	defer u.mu.Unlock()
	primary := u.publishers[primaryKey(address)]
	return (primary != nil && primary.mayServe(user)) || u.publishers[secondaryKey(address, user)] != nil
}

// mayServe reports whether a primary publisher serves user, or has no user yet. The caller holds Uplink.mu.
func (up *uplinkPublisher) mayServe(user string) bool { return !up.hasUser || up.firstUser == user }

// publisher returns the primary publisher of an address, creating it if necessary.
func (u *Uplink) publisher(address string) *uplinkPublisher {
	u.mu.Lock()
	defer u.mu.Unlock()
	return u.publisherLocked(primaryKey(address))
}

func (u *Uplink) publisherLocked(key publisherKey) *uplinkPublisher {
	up := u.publishers[key]
	if up == nil {
		up = &uplinkPublisher{uplink: u, publisherKey: key, lastUsed: time.Now()}
		u.publishers[key] = up
	}
	return up
}

func (u *Uplink) publisherFor(address, user string) *uplinkPublisher {
	u.mu.Lock()
	defer u.mu.Unlock()
	if up := u.publishers[secondaryKey(address, user)]; up != nil {
		// Keep using the secondary publisher even if the primary publisher is free by now, because new messages could otherwise
		// overtake the messages queued in up.
		return up
	}
	primary := u.publisherLocked(primaryKey(address))
	if !primary.mayServe(user) {
		return u.publisherLocked(secondaryKey(address, user))
	}
	primary.firstUser = user
	primary.hasUser = true
	return primary
}

// lockPublisher returns the primary publisher of an address, locked.
func (u *Uplink) lockPublisher(address string) *uplinkPublisher {
	return lockOpen(func() *uplinkPublisher { return u.publisher(address) })
}

// lockOpen looks up a publisher with the callback, and returns it locked and with lastUsed set to now. It retries if Uplink.Tick
// has just closed that publisher.
func lockOpen(find func() *uplinkPublisher) *uplinkPublisher {
	for {
		up := find()
		up.mu.Lock()
		if !up.closed {
			up.lastUsed = time.Now()
			return up
		}
		up.mu.Unlock()
	}
}

// RequestStatus requests the status of an address by attaching the primary publisher's link. The interior router then sends the
// status.
func (u *Uplink) RequestStatus(address string) {
	up := u.lockPublisher(address)
	defer up.mu.Unlock()
	up.needsStatus = true
	up.attachLocked(up.lastUsed)
}

// busyLocked reports whether the publisher needs a link.
func (up *uplinkPublisher) busyLocked() bool {
	if up.needsStatus {
		a := up.uplink.conn.Load()
		// The status is no longer needed once it has arrived on the current connection, or if there is no connection. In the
		// latter case, the waiting publishes request the status again on the next connection.
		up.needsStatus = a != nil && up.uplink.partition.status(up.address).conn != a.number
	}
	return up.needsStatus || up.pinned || up.queue.Len() > 0
}

// attachSuccessor is called when the link of the publisher before has been detached. If that publisher was closed as idle, a new
// publisher may have taken over its key meanwhile. The new publisher uses the same link name, and so had to wait for this detach.
// attachSuccessor attaches the new publisher, if there is one.
func (u *Uplink) attachSuccessor(before *uplinkPublisher) {
	u.mu.Lock()
	up := u.publishers[before.publisherKey]
	u.mu.Unlock()
	if up != nil && up != before {
		up.attach()
	}
}

// attach implements linkOwner.
func (up *uplinkPublisher) attach() {
	up.mu.Lock()
	defer up.mu.Unlock()
	up.attachLocked(time.Now())
}

// attachLocked attaches a link if the publisher has messages, needs the address's status, or is pinned.
func (up *uplinkPublisher) attachLocked(now time.Time) {
	a := up.uplink.conn.Load()
	if a == nil || up.conn == a {
		return // there is no connection, or the attach has already been sent
	}
	// tryAcquire takes one of the connection's limited slots for unanswered attaches. It must be the last operand, so that no
	// slot is taken unless the attach is sent.
	if !up.busyLocked() || now.Before(up.retryAt) || !a.attaches.tryAcquire(up) {
		return
	}
	// The new link starts at the oldest message without a result (G3). The attach tells the interior router which
	// numbers may have been sent before, so that those messages are not delivered twice.
	up.next = 0
	resentUpTo := uint64(0)
	for _, p := range up.queue.All() {
		if p.sent && !p.completed {
			resentUpTo = p.number
		}
	}
	_, err := a.session.NewSender(amqp.Attach{
		Name: up.linkName(), SndSettleMode: amqp.SenderMixed,
		Source: &amqp.Source{Address: up.uplink.local.Node}, Target: &amqp.Target{Address: up.address},
		Properties: map[amqp.Symbol]any{wire.PropEdgeProducer: up.producer(), wire.PropEdgeResent: resentUpTo, wire.PropEdgeUnrouted: true},
	}, up)
	if err != nil {
		a.attaches.release(up)
		return
	}
	up.conn = a
}

func (up *uplinkPublisher) attached(l *endpoint.Sender) {
	up.mu.Lock()
	defer up.mu.Unlock()
	if up.closed {
		// tick closed the publisher while the attach was outstanding, and had no link to detach.
		l.Detach(true, nil)
		return
	}
	up.link = l
	up.lastProgress = time.Now()
	up.sendLocked(l.Conn().Batch())
}

func (up *uplinkPublisher) credit(b *endpoint.Batch) {
	up.mu.Lock()
	defer up.mu.Unlock()
	up.sendLocked(b)
}

func (up *uplinkPublisher) sendLocked(b *endpoint.Batch) {
	for up.link != nil && up.next < up.queue.Len() && !up.conn.quiescing.Load() {
		p := up.queue.All()[up.next]
		if !p.completed && !up.sendOneLocked(p, b) {
			return
		}
		up.next++
		// The client abandoned (settled) the message while it was queued, and no longer waits for an outcome. Now that the
		// message is sent, the edge settles it too.
		if !p.completed && p.abandoned != delivery.NotAbandoned && up.forgetLocked(p) {
			up.completeLocked([]*pendingPublish{p}, store.Result{Kind: store.Unmatched})
		}
	}
}

// publishTag returns the metadata that the interior router needs in addition to a message's bytes.
func publishTag(p *store.Publish, number uint64) wire.PublishTag {
	tag := wire.PublishTag{Number: number, Client: p.Client, User: auth.HashUser(p.User), Expects: p.Type, Wait: p.Wait}
	if paced, ok := p.Receipt.(interface{ Taken() bool }); ok {
		tag.Taken = paced.Taken()
	}
	return tag
}

func (up *uplinkPublisher) sendOneLocked(p *pendingPublish, b *endpoint.Batch) bool {
	tag := publishTag(&p.Publish, p.number)
	out := endpoint.Outgoing{Tag: tag.Append(p.tag[:0]), Cookie: p}
	out.Prefix, out.Tail = withDedupKey(p.Key, p.Payload)
	// The connection borrows the payload, so the result is not reported until the connection calls p.Release.
	p.payloadReaders.Add(1)
	out.Message = endpoint.NewBorrowedMessage(out.Tail, p)
	var err error
	p.ref, err = up.link.Send(&out, b)
	out.Message.Release()
	// After an error, the message stays queued and is tried again. An oversized message cannot block the queue that way, because
	// Payload has at most delivery.MaxInline bytes, and routers accept more than that from each other.
	return err == nil
}

// withDedupKey adds the deduplication key k to a message, as a delivery annotation. The edited message is head followed by tail.
// If k is nil, head is nil and tail is payload.
func withDedupKey(k *store.DedupKey, payload []byte) (head, tail []byte) {
	if k == nil {
		return nil, payload
	}
	var s amqp.Sections
	_, err := s.ScanHead(payload)
	if err == nil {
		edit := amqp.Edit{DeliveryAnnotations: []amqp.Change{amqp.Set(wire.AnnotationDedupKey, wire.AppendDedupKey(nil, k))}}
		head, err = edit.AppendHead(nil, &s)
	}
	if err != nil {
		panic("edge: annotate message: " + err.Error()) // unreachable: the message was validated on arrival
	}
	return head, s.Tail()
}

// completeLocked gives messages a result. The result is reported on another goroutine, because the code that published the
// messages may be further up this call stack, and must not be reentered.
func (up *uplinkPublisher) completeLocked(all []*pendingPublish, result store.Result) {
	if len(all) == 0 {
		return
	}
	for _, p := range all {
		up.doneLocked(p)
	}
	go func() {
		for _, p := range all {
			p.Done(result)
		}
	}()
}

func (up *uplinkPublisher) pendingLocked(match func(*pendingPublish) bool) (all []*pendingPublish) {
	for _, p := range up.queue.All() {
		if !p.completed && match(p) {
			all = append(all, p)
		}
	}
	return all
}

// doneLocked marks a message as completed, and removes the completed messages from the front of the queue.
func (up *uplinkPublisher) doneLocked(p *pendingPublish) {
	p.completed = true
	// Results arrive in any order. A completed message stays in the queue until all earlier messages are completed.
	for up.queue.Len() > 0 && up.queue.Front().completed {
		up.queue.Advance()
		up.next = max(up.next-1, 0)
	}
	up.lastUsed = time.Now()
}

// outcome reports a message's outcome. If the link was lost, the message stays queued for resending.
func (up *uplinkPublisher) outcome(o *endpoint.Outcome) {
	p := o.Cookie.(*pendingPublish)
	if !o.Final {
		return
	}
	up.mu.Lock()
	if o.Lost {
		// p.sent is never cleared, because a message that any link has sent may have been stored.
		p.sent = p.sent || o.Sent
		up.mu.Unlock()
		return
	}
	// A timeout or Abandon may have given the message a result already.
	before := p.completed
	if !before {
		up.doneLocked(p)
	}
	up.lastProgress = up.lastUsed
	wasResent := p.sent
	up.mu.Unlock()
	if before {
		return
	}
	result := up.uplink.resultOf(up.address, o.State)
	if wasResent && result.Kind == store.Rejected {
		// Report the result as unknown. A rejection would promise that the message is never delivered, but this was a resend, and
		// the earlier attempt may have been stored.
		result = store.Result{Kind: store.Unknown}
	}
	p.Done(result)
}

func (u *Uplink) resultOf(address string, state amqp.DeliveryState) store.Result {
	switch s := state.(type) {
	case nil:
		return store.Result{Kind: store.Unmatched}
	case amqp.Accepted:
		return store.Result{Kind: store.Committed, Taken: true}
	case amqp.Rejected:
		if wire.IsBuffered(state) {
			// This is not a real rejection. wire.StateBuffered means that the message is accepted, but that no subscriber has
			// taken it.
			return store.Result{Kind: store.Committed}
		}
		if s.Error != nil && s.Error.Condition == wire.StateUnrouted.Error.Condition {
			return store.Result{Kind: store.Unmatched, Unrouted: true}
		}
		if s.Error == nil || s.Error.Info[wire.InfoBySubscriber] == nil {
			return store.Result{Kind: store.Rejected, Err: s.Error}
		}
		// A subscriber rejected the message, not the router. The InfoBySubscriber marker is internal, so remove it before the
		// client sees the error.
		delete(s.Error.Info, wire.InfoBySubscriber)
	}
	return store.Result{Kind: store.Forwarded, State: state, Exclusive: u.Distribution(address) != store.Multicast}
}

// detached schedules a new attach, or fails the queued messages if the interior router has refused the link.
func (up *uplinkPublisher) detached(d endpoint.Detached) {
	up.mu.Lock()
	defer up.mu.Unlock()
	now := time.Now()
	wasAttached := up.link != nil
	conn := up.conn
	up.link = nil
	up.conn = nil
	up.lostAt = now
	if d.Lost || up.closed {
		// After a lost connection, the messages stay queued for the next connection. A closed publisher has no messages.
		return
	}
	up.pinned = up.pinned && !isAddressGone(d.Err)
	up.invalidateStatus() // without a link, status changes are not reported
	// Attach again if the link had been accepted, or ended without an error. But do not retry a deleted temporary address: the
	// interior router would accept each new link, and only then find that the address is gone.
	mayRetry := (wasAttached && !isAddressGone(d.Err)) || d.Err == nil
	if mayRetry {
		up.retryAt = now.Add(200 * time.Millisecond)
		// wire.InfoOutcomeUnknown in the detach means that the interior router does not know the outcome of some sent messages.
		// Stop resending those that are older than requestTimeout, and report their result as unknown. Keep resending
		// store.WaitForRecovery messages, because later messages would otherwise overtake them (G3).
		hasExpired := func(p *pendingPublish) bool {
			return p.sent && p.Wait != store.WaitForRecovery && now.Sub(p.since) > requestTimeout
		}
		if d.Err != nil && d.Err.Info[wire.InfoOutcomeUnknown] != nil {
			up.completeLocked(up.pendingLocked(hasExpired), store.Result{Kind: store.Unknown})
		}
		return
	}
	// The interior router has refused the link. The refusal answers a request for the status, and fails all messages.
	refusal := resultOfDetach(d.Err)
	up.needsStatus = false
	// The refusal of a secondary link may concern only that link's user, so the refusal does not become the address's status.
	if refusal.Kind == store.Rejected && !up.secondary {
		up.uplink.partition.setRefused(up.address, d.Err, conn.number)
		up.uplink.onChange() // publishes may be waiting for the status
	}
	up.rejectLocked(up.pendingLocked(func(*pendingPublish) bool { return true }), refusal)
}

// rejectLocked fails messages with result. The exception is a message that was sent on an earlier link: it may have been
// delivered or stored, so it must not be rejected. Such a message gets the same result as a sent message that has timed out (see
// Uplink.timeoutResults).
func (up *uplinkPublisher) rejectLocked(all []*pendingPublish, result store.Result) {
	var sent, others []*pendingPublish
	for _, p := range all {
		if p.sent {
			sent = append(sent, p)
		} else {
			others = append(others, p)
		}
	}
	ifSent, _ := up.uplink.timeoutResults(up.address, false)
	up.completeLocked(sent, ifSent.Result)
	up.completeLocked(others, result)
}

// resultOfDetach returns the result for a refused link.
func resultOfDetach(err *amqp.Error) store.Result {
	if isAddressGone(err) {
		return store.Result{Kind: store.Forwarded, State: amqp.Released{}} // a deleted temporary address
	}
	return store.Result{Kind: store.Rejected, Err: err}
}

// idleLimit returns how long the publisher may be unused before it is closed. shared says that the address has a secondary
// publisher.
func (up *uplinkPublisher) idleLimit(usual time.Duration, shared bool) time.Duration {
	switch isTemporary := naming.TemporaryOwner(up.address) != ""; {
	case isTemporary && up.secondary:
		return idleTimeoutMany // Close the link soon, because it keeps the temporary address from being deleted.
	case shared && !up.secondary:
		return math.MaxInt64 // the primary link maintains the address's status for the other users
	}
	return usual
}

// tick applies the timeouts, and closes the publisher if it has been unused for the duration idle. disconnected means that the
// edge has had no connection for disconnectTimeout. blocked means that publishes to the address are waiting for Uplink.Admit.
func (up *uplinkPublisher) tick(now time.Time, disconnected, blocked bool, idle time.Duration) (closed bool) {
	holdsUnsent := disconnected && up.uplink.holdsUnsent(up.address) // takes other locks, so call it before locking up.mu
	up.mu.Lock()
	defer up.mu.Unlock()
	// Without a link, the edge is not told when the address's status changes, so forget the cached status, which may be a
	// refusal. But keep the status while publishes wait for admission, because Admit needs the refusal to reject those publishes.
	if up.link == nil && up.conn == nil && !blocked {
		up.invalidateStatus() // the interior router may accept the link by now
	}
	if up.busyLocked() {
		if up.link == nil {
			up.expireLocked(now, disconnected, holdsUnsent)
			up.attachLocked(now)
		} else if now.Sub(up.lastProgress) > requestTimeout {
			// The link is attached, but has had no outcome for requestTimeout, so fail the old unsent messages. While outcomes
			// keep arriving, queued messages have no timeout.
			up.expireUnsentLocked(now)
		}
		return false
	}
	if now.Sub(up.lastUsed) < idle {
		return false
	}
	up.closed = true
	if up.link != nil {
		up.link.Detach(true, nil)
	}
	return true
}

// expireUnsentLocked fails the messages that have waited too long for credit. Sent messages never time out, because consumers may
// take arbitrarily long.
func (up *uplinkPublisher) expireUnsentLocked(now time.Time) {
	// While the interior router reports an outage, messages with store.WaitForRecovery never time out. The queue still stays
	// bounded, because the edge admits no more messages during that outage.
	inOutage := store.IsOutage(up.uplink.partition.status(up.address).refusal)
	var late []*pendingPublish
	for _, p := range up.queue.All()[up.next:] {
		waits := inOutage && p.Wait == store.WaitForRecovery
		if !p.completed && !waits && now.Sub(p.since) > requestTimeout {
			late = append(late, p)
		}
	}
	up.rejectLocked(late, up.uplink.noCreditResult(up.address))
}

// expireLocked fails the messages that have waited too long for a link. While the edge is disconnected, some messages get their
// result without waiting for requestTimeout (timeoutResult.appliesImmediately). If holdsUnsent is set, unsent messages with
// store.WaitForRecovery are exempt from that, and wait for the full timeout.
func (up *uplinkPublisher) expireLocked(now time.Time, disconnected, holdsUnsent bool) {
	ifSent, ifUnsent := up.uplink.timeoutResults(up.address, disconnected)
	// A message is late only if both its publish and the loss of the link are more than requestTimeout ago. An old message thus
	// gets a full requestTimeout to find a new link.
	late := func(p *pendingPublish) bool {
		return now.Sub(p.since) > requestTimeout && now.Sub(up.lostAt) > requestTimeout
	}
	// due reports whether p gets the result f now. If f.mustBeCounted is set, the message may have reached only local clients,
	// and stays queued until CountPartitioned has counted it, so that durable subscriptions later report a gap. Call
	// CountPartitioned last, so that only timed-out messages are counted.
	due := func(p *pendingPublish, f timeoutResult) bool {
		isHeld := holdsUnsent && !p.sent && p.Wait == store.WaitForRecovery
		hasTimedOut := late(p) || (f.appliesImmediately && !isHeld)
		return hasTimedOut && (!f.mustBeCounted || up.uplink.CountPartitioned(up.address))
	}
	up.completeLocked(up.pendingLocked(func(p *pendingPublish) bool { return p.sent && due(p, ifSent) }), ifSent.Result)
	up.completeLocked(up.pendingLocked(func(p *pendingPublish) bool { return !p.sent && due(p, ifUnsent) }), ifUnsent.Result)
}

// Abandon tells the interior router that the client has settled a message without waiting for its outcome. The message gets the
// result store.Unmatched, which here means only that the uplink is done and has no outcome to add. Abandon has no effect on a
// largePublish.
func (u *Uplink) Abandon(address, user string, receipt store.Receipt, how delivery.Abandonment) {
	u.mu.Lock()
	// The secondary publisher takes precedence, as in publisherFor.
	up := cmp.Or(u.publishers[secondaryKey(address, user)], u.publishers[primaryKey(address)])
	u.mu.Unlock()
	if up == nil {
		return
	}
	up.mu.Lock()
	defer up.mu.Unlock()
	for i, p := range up.queue.All() {
		if p.Receipt == receipt && !p.completed {
			p.abandoned = how
			// There are three cases:
			//   - A sent message is settled on the link. If that fails, its outcome or the loss of the link is about to be
			//     reported anyway.
			//   - An unsent message that the client has canceled is dropped.
			//   - Any other unsent message stays queued, and sendLocked sends and then settles it.
			if sent := up.link != nil && i < up.next; sent || how == delivery.Canceled {
				if !sent || up.forgetLocked(p) {
					up.completeLocked([]*pendingPublish{p}, store.Result{Kind: store.Unmatched})
				}
			}
			return
		}
	}
}

// forgetLocked settles an abandoned message on the link to the interior router, so that no outcome will be reported for the
// message. It returns false if the delivery is already settled or lost.
func (up *uplinkPublisher) forgetLocked(p *pendingPublish) bool {
	var state amqp.DeliveryState
	if p.abandoned == delivery.Canceled {
		state = amqp.Released{}
	}
	return up.link.Forget(p.ref, state, nil)
}
