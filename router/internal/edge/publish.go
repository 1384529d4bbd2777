package edge

import (
	"encoding/binary"
	"sync"
	"sync/atomic"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/forward"
	"github.com/posthouse/posthouse/router/internal/wire"
	"github.com/posthouse/posthouse/router/store"
)

// uplinkPublisher is what an edge's clients publish to one address, on its way to the node above: numbered, in order, on one link. What has no answer is kept, and sent again
// when the link is lost.
type uplinkPublisher struct {
	uplink *Uplink
	name   string

	mu           sync.Mutex
	conn         *uplinkConn       // that the link is, or will be, on; nil: there is none
	link         *endpoint.Sender  // nil until it is attached
	all          []*pendingPublish // those from head on have no answer, or stand behind one that has none
	head         int
	next         int       // the first that is to be sent
	lastUsed     time.Time // when the last one was answered, or came
	lastProgress time.Time // when the node above has last taken or answered one
	lostAt       time.Time // when the last link was
	retryAt      time.Time // no link before that: the node above has ended one
	needsStatus  bool      // the node above is to say whether it refuses what is published
	pinned       bool      // for links of clients here to a temporary address elsewhere
	closed       bool      // it is given up: there may be another
}

// pendingPublish is one message.
type pendingPublish struct {
	store.Publish
	number uint64
	since  time.Time

	// guarded by upward.mu
	sent      bool // on a link that was lost
	answered  bool
	ref       endpoint.SendRef // on the current link
	abandoned forward.Abandonment

	tag       [binary.MaxVarintLen64 + 2]byte
	lent      atomic.Int32 // links whose connections may still read its bytes
	result    store.Result // set before known
	hasResult atomic.Bool
	reported  atomic.Bool
}

// Release notes that a connection is done with the bytes (endpoint.Releaser).
func (p *pendingPublish) Release() {
	if p.lent.Add(-1) == 0 && p.hasResult.Load() {
		go p.report()
	}
}

// Done tells the publisher, whose bytes may be used again then: so not before all connections are done with them.
func (p *pendingPublish) Done(a store.Result) {
	p.result = a
	p.hasResult.Store(true)
	if p.lent.Load() == 0 {
		p.report()
	}
}

func (p *pendingPublish) report() {
	if !p.reported.Swap(true) {
		p.Receipt.Done(p.result)
	}
}

const (
	// idleTimeout is for how long a link is kept that nobody publishes on, and idleMany while there are more than manyUpward: who answers requests publishes to an
	// address for each of them.
	idleTimeout     = 30 * time.Second
	idleTimeoutMany = 2 * time.Second
	manyPublishers  = 1000
	// requestTimeout is how long a publish waits for a node above that is not there, or takes nothing.
	requestTimeout = 30 * time.Second
)

// Publish sends a message to the node above.
func (u *Uplink) Publish(p store.Publish) {
	if p.Tail != nil {
		u.publishLarge(p)
		return
	}
	if u.anycast.publish(p) {
		return
	}
	for !u.publisher(p.Address).add(p) {
	}
}

// publisher finds, or makes, the way of an address.
func (u *Uplink) publisher(address string) *uplinkPublisher {
	u.mu.Lock()
	defer u.mu.Unlock()
	w := u.publishers[address]
	if w == nil {
		w = &uplinkPublisher{uplink: u, name: address, lastUsed: time.Now()}
		u.publishers[address] = w
	}
	return w
}

// add takes a message. False: the way was given up.
func (w *uplinkPublisher) add(p store.Publish) bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.closed {
		return false
	}
	now := time.Now()
	w.lastUsed = now
	w.all = append(w.all, &pendingPublish{Publish: p, number: w.uplink.number.Add(1), since: now})
	if w.conn == nil {
		w.attachLocked(now)
	}
	w.sendLocked(nil)
	return true
}

// requestStatus has the node above say what it thinks of an address: it does so when a link is attached that publishes there.
func (u *Uplink) requestStatus(address string) {
	for !u.publisher(address).requestStatus() {
	}
}

func (w *uplinkPublisher) requestStatus() bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.closed {
		return false
	}
	now := time.Now()
	w.lastUsed, w.needsStatus = now, true
	w.attachLocked(now)
	return true
}

// busyLocked tells whether something is to be sent to the node above, or to be heard of it.
func (w *uplinkPublisher) busyLocked() bool {
	if w.needsStatus {
		a := w.uplink.conn.Load()
		w.needsStatus = a != nil && w.uplink.partition.status(w.name).conn != a.number // who still waits asks the next one himself
	}
	return w.needsStatus || w.pinned || w.head < len(w.all)
}

// attachSuccessor has the way go on that has taken the place of one that was given up: its link could not have the same name as long as the other was there.
func (u *Uplink) attachSuccessor(before *uplinkPublisher) {
	u.mu.Lock()
	w := u.publishers[before.name]
	u.mu.Unlock()
	if w != nil && w != before {
		w.attach()
	}
}

// touch notes that something is published to the address in another way.
func (w *uplinkPublisher) touch() {
	w.mu.Lock()
	w.lastUsed = time.Now()
	w.mu.Unlock()
}

// attach makes a link to the node above, if there is something to be sent.
func (w *uplinkPublisher) attach() {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.attachLocked(time.Now())
}

func (w *uplinkPublisher) attachLocked(now time.Time) {
	a := w.uplink.conn.Load()
	if a == nil || w.conn == a || !w.busyLocked() || now.Before(w.retryAt) || !a.attaches.tryAcquire(w) {
		return
	}
	w.next = w.head
	again := uint64(0)
	for _, p := range w.all[w.head:] {
		if p.sent && !p.answered {
			again = p.number
		}
	}
	_, err := a.session.NewSender(amqp.Attach{
		Name: wire.LinkPrefixPublish + w.name, SndSettleMode: amqp.SenderMixed, Source: &amqp.Source{Address: w.uplink.local.Node}, Target: &amqp.Target{Address: w.name},
		Properties: map[amqp.Symbol]any{wire.PropEdgeProducer: w.uplink.producer[:], wire.PropEdgeResent: again},
	}, w)
	if err != nil {
		a.attaches.release(w)
		return
	}
	w.conn = a
}

func (w *uplinkPublisher) attached(l *endpoint.Sender) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.closed {
		l.Detach(true, nil)
		return
	}
	w.link, w.lastProgress = l, time.Now()
	w.sendLocked(l.Conn().Batch())
}

func (w *uplinkPublisher) credit(b *endpoint.Batch) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.sendLocked(b)
}

// sendLocked sends what there is credit for.
func (w *uplinkPublisher) sendLocked(b *endpoint.Batch) {
	for w.link != nil && w.next < len(w.all) && !w.conn.quiescing.Load() {
		p := w.all[w.next]
		if !p.answered && !w.sendOneLocked(p, b) {
			return
		}
		w.next++
		if !p.answered && p.abandoned != forward.NotAbandoned && w.forgetLocked(p) {
			w.completeLocked([]*pendingPublish{p}, store.Result{Kind: store.Unmatched})
		}
	}
}

func (w *uplinkPublisher) sendOneLocked(p *pendingPublish, b *endpoint.Batch) bool {
	out := endpoint.Outgoing{Tag: wire.AppendPublishTag(p.tag[:0], p.number, p.Type), Cookie: p}
	if d, ok := p.Receipt.(*forward.Delivery); ok && d.Taken() {
		out.Tag = append(out.Tag, wire.TagTaken)
	}
	out.Prefix, out.Tail = withDedupKey(p.Key, p.Payload)
	p.lent.Add(1)
	out.Message = endpoint.NewBorrowedMessage(out.Tail, p)
	var err error
	p.ref, err = w.link.Send(&out, b)
	out.Message.Release()
	return err == nil // it is never too large: nodes take more of each other than a store does in one piece
}

// withDedupKey is a message that says by which key its producer knows it; nil: it is nobody's, and is as it was.
func withDedupKey(k *store.Key, payload []byte) (head, tail []byte) {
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
		panic("router: name a message: " + err.Error()) // it was read when it came in
	}
	return head, s.Tail()
}

// completeLocked tells publishers, on another goroutine: they may be publishing at this moment.
func (w *uplinkPublisher) completeLocked(all []*pendingPublish, a store.Result) {
	if len(all) == 0 {
		return
	}
	for _, p := range all {
		w.doneLocked(p)
	}
	go func() {
		for _, p := range all {
			p.Done(a)
		}
	}()
}

// pendingLocked is all that have no answer and are so.
func (w *uplinkPublisher) pendingLocked(so func(*pendingPublish) bool) (all []*pendingPublish) {
	for _, p := range w.all[w.head:] {
		if !p.answered && so(p) {
			all = append(all, p)
		}
	}
	return all
}

// doneLocked forgets a message.
func (w *uplinkPublisher) doneLocked(p *pendingPublish) {
	p.answered = true
	for w.head < len(w.all) && w.all[w.head].answered {
		w.all[w.head] = nil
		w.head++
	}
	w.next = max(w.next, w.head)
	if w.head == len(w.all) {
		w.all, w.head, w.next = w.all[:0], 0, 0
	} else if w.head > 1024 && w.head > len(w.all)/2 {
		w.next -= w.head
		w.all = append(w.all[:0], w.all[w.head:]...)
		w.head = 0
	}
	w.lastUsed = time.Now()
}

// outcome answers the publisher, unless the link was lost: then it is sent again.
func (w *uplinkPublisher) outcome(o *endpoint.Outcome) {
	p := o.Cookie.(*pendingPublish)
	if !o.Final {
		return
	}
	w.mu.Lock()
	if o.Lost {
		p.sent = p.sent || o.Sent
		w.mu.Unlock()
		return
	}
	before := p.answered
	if !before {
		w.doneLocked(p)
	}
	w.lastProgress = w.lastUsed
	w.mu.Unlock()
	if !before {
		p.Done(w.uplink.resultOf(w.name, o.State))
	}
}

// resultOf is what the node above says, as a store does.
func (u *Uplink) resultOf(address string, state amqp.DeliveryState) store.Result {
	switch s := state.(type) {
	case nil:
		return store.Result{Kind: store.Unmatched}
	case amqp.Accepted:
		return store.Result{Kind: store.Committed, Taken: true}
	case amqp.Rejected:
		if wire.IsBuffered(state) {
			return store.Result{Kind: store.Committed}
		}
		if s.Error == nil || s.Error.Info[wire.InfoBySubscriber] == nil {
			return store.Result{Kind: store.Rejected, Err: s.Error}
		}
		delete(s.Error.Info, wire.InfoBySubscriber)
	}
	return store.Result{Kind: store.Forwarded, State: state, Exclusive: u.Distribution(address) != store.Multicast}
}

// detached has a new link made, or tells publishers why there can be none.
func (w *uplinkPublisher) detached(d endpoint.Detached) {
	w.mu.Lock()
	defer w.mu.Unlock()
	now, was, above := time.Now(), w.link != nil, w.conn
	w.link, w.conn, w.lostAt = nil, nil, now
	if d.Lost || w.closed {
		return
	}
	w.pinned = w.pinned && !isGone(d.Err)
	w.uplink.partition.invalidate(w.name) // without a link it is not told of changes
	// Another router's temporary address turns out to be gone only after the attach, and a new link would end the same way.
	if was && !isGone(d.Err) || d.Err == nil {
		w.retryAt = now.Add(200 * time.Millisecond)
		if d.Err != nil && d.Err.Info[wire.InfoOutcomeUnknown] != nil { // of one of them nobody could say in time what became of it: most likely of the oldest
			w.completeLocked(w.pendingLocked(func(p *pendingPublish) bool { return p.sent && now.Sub(p.since) > requestTimeout }), store.Result{Kind: store.Unknown})
		}
		return
	}
	refusal := resultOfDetach(d.Err)
	if w.needsStatus = false; refusal.Kind == store.Rejected {
		w.uplink.partition.setRefused(w.name, d.Err, above.number)
		w.uplink.onChange() // what has waited for its word
	}
	w.rejectLocked(w.pendingLocked(func(*pendingPublish) bool { return true }), refusal)
}

// rejectLocked answers what the node above does not take. Of what one before it may have got that says nothing: it may be kept.
func (w *uplinkPublisher) rejectLocked(all []*pendingPublish, a store.Result) {
	var sent, others []*pendingPublish
	for _, p := range all {
		if p.sent {
			sent = append(sent, p)
		} else {
			others = append(others, p)
		}
	}
	seen, _ := w.uplink.timeoutResults(w.name, false)
	w.completeLocked(sent, seen.Result)
	w.completeLocked(others, a)
}

// resultOfDetach is what publishers hear when the node above takes nothing for their address.
func resultOfDetach(err *amqp.Error) store.Result {
	if isGone(err) {
		return store.Result{Kind: store.Forwarded, State: amqp.Released{}} // a temporary address that is gone
	}
	return store.Result{Kind: store.Rejected, Err: err}
}

// tick gives up what has waited for too long, and the link if it was idle for so long. alone: there is no node above, and none is waited for any more. held: messages wait for
// the node above's word on the address.
func (w *uplinkPublisher) tick(now time.Time, alone, held bool, idle time.Duration) (closed bool) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.link == nil && w.conn == nil && !held { // else these would ask again and again, and never hear
		w.uplink.partition.invalidate(w.name) // it may take a link now
	}
	if w.busyLocked() {
		if w.link == nil {
			w.expireLocked(now, alone)
			w.attachLocked(now)
		} else if now.Sub(w.lastProgress) > requestTimeout {
			w.expireUnsentLocked(now)
		}
		return false
	}
	if now.Sub(w.lastUsed) < idle {
		return false
	}
	w.closed = true
	if w.link != nil {
		w.link.Detach(true, nil)
	}
	return true
}

// expireUnsentLocked gives back what the node above has given no credit for. What it has got it answers, however long its consumers take.
func (w *uplinkPublisher) expireUnsentLocked(now time.Time) {
	var late []*pendingPublish
	for _, p := range w.all[w.next:] {
		if !p.answered && now.Sub(p.since) > requestTimeout {
			late = append(late, p)
		}
	}
	w.rejectLocked(late, w.uplink.noCreditResult(w.name))
}

// expireLocked answers what has waited for a link for too long.
func (w *uplinkPublisher) expireLocked(now time.Time, alone bool) {
	seen, unseen := w.uplink.timeoutResults(w.name, alone)
	late := func(p *pendingPublish) bool {
		return now.Sub(p.since) > requestTimeout && now.Sub(w.lostAt) > requestTimeout
	}
	due := func(p *pendingPublish, f timeoutResult) bool {
		return (f.now || late(p)) && (!f.count || w.uplink.CountPartitioned(w.name))
	}
	w.completeLocked(w.pendingLocked(func(p *pendingPublish) bool { return p.sent && due(p, seen) }), seen.Result)
	w.completeLocked(w.pendingLocked(func(p *pendingPublish) bool { return !p.sent && due(p, unseen) }), unseen.Result)
}

// Abandon passes on to the interior router that the publisher of d has settled it.
func (u *Uplink) Abandon(address string, d *forward.Delivery, how forward.Abandonment) {
	u.mu.Lock()
	w := u.publishers[address]
	u.mu.Unlock()
	if w == nil {
		return
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	for i := w.head; i < len(w.all); i++ {
		if p := w.all[i]; p.Receipt == store.Receipt(d) && !p.answered {
			p.abandoned = how
			if sent := w.link != nil && i < w.next; sent || how == forward.Canceled {
				if !sent || w.forgetLocked(p) {
					w.completeLocked([]*pendingPublish{p}, store.Result{Kind: store.Unmatched})
				}
			}
			return
		}
	}
}

// forgetLocked settles an abandoned message on the link to the interior router.
func (w *uplinkPublisher) forgetLocked(p *pendingPublish) bool {
	var state amqp.DeliveryState
	if p.abandoned == forward.Canceled {
		state = amqp.Released{}
	}
	return w.link.Forget(p.ref, state, nil)
}
