package router

import (
	"encoding/binary"
	"sync"
	"sync/atomic"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/store"
)

// upward is what an edge's clients publish to one address, on its way to the node above: numbered, in order, on one link. What has no answer is kept, and sent again
// when the link is lost.
type upward struct {
	uplink *uplink
	name   string

	mu     sync.Mutex
	above  *ascent          // that the link is, or will be, on; nil: there is none
	link   *endpoint.Sender // nil until it is attached
	all    []*upPublish     // those from head on have no answer, or stand behind one that has none
	head   int
	next   int       // the first that is to be sent
	used   time.Time // when the last one was answered, or came
	moved  time.Time // when the node above has last taken or answered one
	lost   time.Time // when the last link was
	pause  time.Time // no link before that: the node above has ended one
	asks   bool      // the node above is to say whether it refuses what is published
	stands bool      // for links of clients here to a temporary address elsewhere
	closed bool      // it is given up: there may be another
}

// upPublish is one message.
type upPublish struct {
	store.Publish
	number uint64
	since  time.Time

	// guarded by upward.mu
	sent      bool // on a link that was lost
	answered  bool
	ref       endpoint.SendRef // on the current link
	abandoned abandonment

	tag    [binary.MaxVarintLen64 + 2]byte
	lent   atomic.Int32 // links whose connections may still read its bytes
	answer store.Result // set before known
	known  atomic.Bool
	told   atomic.Bool
}

// Release notes that a connection is done with the bytes (endpoint.Releaser).
func (p *upPublish) Release() {
	if p.lent.Add(-1) == 0 && p.known.Load() {
		go p.tell()
	}
}

// Done tells the publisher, whose bytes may be used again then: so not before all connections are done with them.
func (p *upPublish) Done(a store.Result) {
	p.answer = a
	p.known.Store(true)
	if p.lent.Load() == 0 {
		p.tell()
	}
}

func (p *upPublish) tell() {
	if !p.told.Swap(true) {
		p.Receipt.Done(p.answer)
	}
}

const (
	// idleUpward is for how long a link is kept that nobody publishes on, and idleMany while there are more than manyUpward: who answers requests publishes to an
	// address for each of them.
	idleUpward = 30 * time.Second
	idleMany   = 2 * time.Second
	manyUpward = 1000
	// unanswered is how long a publish waits for a node above that is not there, or takes nothing.
	unanswered = 30 * time.Second
)

// Publish sends a message to the node above.
func (u *uplink) Publish(p store.Publish) {
	if p.Tail != nil {
		u.publishLarge(p)
		return
	}
	if u.anycast.publish(p) {
		return
	}
	for !u.upward(p.Address).add(p) {
	}
}

// upward finds, or makes, the way of an address.
func (u *uplink) upward(address string) *upward {
	u.mu.Lock()
	defer u.mu.Unlock()
	w := u.addresses[address]
	if w == nil {
		w = &upward{uplink: u, name: address, used: time.Now()}
		u.addresses[address] = w
	}
	return w
}

// add takes a message. False: the way was given up.
func (w *upward) add(p store.Publish) bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.closed {
		return false
	}
	now := time.Now()
	w.used = now
	w.all = append(w.all, &upPublish{Publish: p, number: w.uplink.number.Add(1), since: now})
	if w.above == nil {
		w.ascendLocked(now)
	}
	w.sendLocked(nil)
	return true
}

// ask has the node above say what it thinks of an address: it does so when a link is attached that publishes there.
func (u *uplink) ask(address string) {
	for !u.upward(address).ask() {
	}
}

func (w *upward) ask() bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.closed {
		return false
	}
	now := time.Now()
	w.used, w.asks = now, true
	w.ascendLocked(now)
	return true
}

// busyLocked tells whether something is to be sent to the node above, or to be heard of it.
func (w *upward) busyLocked() bool {
	if w.asks {
		a := w.uplink.above.Load()
		w.asks = a != nil && w.uplink.alone.heard(w.name).by != a.number // who still waits asks the next one himself
	}
	return w.asks || w.stands || w.head < len(w.all)
}

// follow has the way go on that has taken the place of one that was given up: its link could not have the same name as long as the other was there.
func (u *uplink) follow(before *upward) {
	u.mu.Lock()
	w := u.addresses[before.name]
	u.mu.Unlock()
	if w != nil && w != before {
		w.ascend()
	}
}

// use notes that something is published to the address in another way.
func (w *upward) use() {
	w.mu.Lock()
	w.used = time.Now()
	w.mu.Unlock()
}

// ascend makes a link to the node above, if there is something to be sent.
func (w *upward) ascend() {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.ascendLocked(time.Now())
}

func (w *upward) ascendLocked(now time.Time) {
	a := w.uplink.above.Load()
	if a == nil || w.above == a || !w.busyLocked() || now.Before(w.pause) || !a.asking.may(w) {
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
		Name: linkPublish + w.name, SndSettleMode: amqp.SenderMixed, Source: &amqp.Source{Address: w.uplink.router.cfg.Node}, Target: &amqp.Target{Address: w.name},
		Properties: map[amqp.Symbol]any{propEdgeProducer: w.uplink.producer[:], propEdgeAgain: again},
	}, w)
	if err != nil {
		a.asking.answered(w)
		return
	}
	w.above = a
}

func (w *upward) attached(l *endpoint.Sender) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.closed {
		l.Detach(true, nil)
		return
	}
	w.link, w.moved = l, time.Now()
	w.sendLocked(l.Conn().Batch())
}

func (w *upward) credit(b *endpoint.Batch) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.sendLocked(b)
}

// sendLocked sends what there is credit for.
func (w *upward) sendLocked(b *endpoint.Batch) {
	for w.link != nil && w.next < len(w.all) && !w.above.resting.Load() {
		p := w.all[w.next]
		if !p.answered && !w.sendOneLocked(p, b) {
			return
		}
		w.next++
		if !p.answered && p.abandoned != notAbandoned && w.forgetLocked(p) {
			w.answerLocked([]*upPublish{p}, store.Result{Kind: store.Unmatched})
		}
	}
}

func (w *upward) sendOneLocked(p *upPublish, b *endpoint.Batch) bool {
	out := endpoint.Outgoing{Tag: appendEdgeTag(p.tag[:0], p.number, p.Type), Cookie: p}
	if d, ok := p.Receipt.(*delivery); ok && d.pacing.taken.Load() {
		out.Tag = append(out.Tag, tagTaken)
	}
	out.Prefix, out.Tail = keyed(p.Key, p.Payload)
	p.lent.Add(1)
	out.Message = endpoint.NewBorrowedMessage(out.Tail, p)
	var err error
	p.ref, err = w.link.Send(&out, b)
	out.Message.Release()
	return err == nil // it is never too large: nodes take more of each other than a store does in one piece
}

// keyed is a message that says by which key its producer knows it; nil: it is nobody's, and is as it was.
func keyed(k *store.Key, payload []byte) (head, tail []byte) {
	if k == nil {
		return nil, payload
	}
	var s amqp.Sections
	_, err := s.ScanHead(payload)
	if err == nil {
		edit := amqp.Edit{DeliveryAnnotations: []amqp.Change{amqp.Set(annotationKey, appendKey(nil, k))}}
		head, err = edit.AppendHead(nil, &s)
	}
	if err != nil {
		panic("router: name a message: " + err.Error()) // it was read when it came in
	}
	return head, s.Tail()
}

// answerLocked tells publishers, on another goroutine: they may be publishing at this moment.
func (w *upward) answerLocked(all []*upPublish, a store.Result) {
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

// openLocked is all that have no answer and are so.
func (w *upward) openLocked(so func(*upPublish) bool) (all []*upPublish) {
	for _, p := range w.all[w.head:] {
		if !p.answered && so(p) {
			all = append(all, p)
		}
	}
	return all
}

// doneLocked forgets a message.
func (w *upward) doneLocked(p *upPublish) {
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
	w.used = time.Now()
}

// outcome answers the publisher, unless the link was lost: then it is sent again.
func (w *upward) outcome(o *endpoint.Outcome) {
	p := o.Cookie.(*upPublish)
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
	w.moved = w.used
	w.mu.Unlock()
	if !before {
		p.Done(w.uplink.answerOf(w.name, o.State))
	}
}

// answerOf is what the node above says, as a store does.
func (u *uplink) answerOf(address string, state amqp.DeliveryState) store.Result {
	switch s := state.(type) {
	case nil:
		return store.Result{Kind: store.Unmatched}
	case amqp.Accepted:
		return store.Result{Kind: store.Committed, Taken: true}
	case amqp.Rejected:
		if isBuffered(state) {
			return store.Result{Kind: store.Committed}
		}
		if s.Error == nil || s.Error.Info[bySubscriber] == nil {
			return store.Result{Kind: store.Rejected, Err: s.Error}
		}
		delete(s.Error.Info, bySubscriber)
	}
	return store.Result{Kind: store.Forwarded, State: state, Exclusive: u.Distribution(address) != store.Multicast}
}

// detached has a new link made, or tells publishers why there can be none.
func (w *upward) detached(d endpoint.Detached) {
	w.mu.Lock()
	defer w.mu.Unlock()
	now, was, above := time.Now(), w.link != nil, w.above
	w.link, w.above, w.lost = nil, nil, now
	if d.Lost || w.closed {
		return
	}
	w.stands = w.stands && !isGone(d.Err)
	w.uplink.alone.doubt(w.name) // without a link it is not told of changes
	// Another router's temporary address turns out to be gone only after the attach, and a new link would end the same way.
	if was && !isGone(d.Err) || d.Err == nil {
		w.pause = now.Add(200 * time.Millisecond)
		if d.Err != nil && d.Err.Info[infoUnknown] != nil { // of one of them nobody could say in time what became of it: most likely of the oldest
			w.answerLocked(w.openLocked(func(p *upPublish) bool { return p.sent && now.Sub(p.since) > unanswered }), store.Result{Kind: store.Unknown})
		}
		return
	}
	refusal := refusedBy(d.Err)
	if w.asks = false; refusal.Kind == store.Rejected {
		w.uplink.alone.refused(w.name, d.Err, above.number)
		w.uplink.onChange() // what has waited for its word
	}
	w.turnDownLocked(w.openLocked(func(*upPublish) bool { return true }), refusal)
}

// turnDownLocked answers what the node above does not take. Of what one before it may have got that says nothing: it may be kept.
func (w *upward) turnDownLocked(all []*upPublish, a store.Result) {
	var sent, others []*upPublish
	for _, p := range all {
		if p.sent {
			sent = append(sent, p)
		} else {
			others = append(others, p)
		}
	}
	seen, _ := w.uplink.forsake(w.name, false)
	w.answerLocked(sent, seen.Result)
	w.answerLocked(others, a)
}

// refusedBy is what publishers hear when the node above takes nothing for their address.
func refusedBy(err *amqp.Error) store.Result {
	if isGone(err) {
		return store.Result{Kind: store.Forwarded, State: amqp.Released{}} // a temporary address that is gone
	}
	return store.Result{Kind: store.Rejected, Err: err}
}

// look gives up what has waited for too long, and the link if it was idle for so long. alone: there is no node above, and none is waited for any more. held: messages wait for
// the node above's word on the address.
func (w *upward) look(now time.Time, alone, held bool, idle time.Duration) (closed bool) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.link == nil && w.above == nil && !held { // else these would ask again and again, and never hear
		w.uplink.alone.doubt(w.name) // it may take a link now
	}
	if w.busyLocked() {
		if w.link == nil {
			w.forsakeLocked(now, alone)
			w.ascendLocked(now)
		} else if now.Sub(w.moved) > unanswered {
			w.unwantedLocked(now)
		}
		return false
	}
	if now.Sub(w.used) < idle {
		return false
	}
	w.closed = true
	if w.link != nil {
		w.link.Detach(true, nil)
	}
	return true
}

// unwantedLocked gives back what the node above has given no credit for. What it has got it answers, however long its consumers take.
func (w *upward) unwantedLocked(now time.Time) {
	var late []*upPublish
	for _, p := range w.all[w.next:] {
		if !p.answered && now.Sub(p.since) > unanswered {
			late = append(late, p)
		}
	}
	w.turnDownLocked(late, w.uplink.unwanted(w.name))
}

// forsakeLocked answers what has waited for a link for too long.
func (w *upward) forsakeLocked(now time.Time, alone bool) {
	seen, unseen := w.uplink.forsake(w.name, alone)
	late := func(p *upPublish) bool { return now.Sub(p.since) > unanswered && now.Sub(w.lost) > unanswered }
	due := func(p *upPublish, f forsaken) bool {
		return (f.now || late(p)) && (!f.count || w.uplink.CountPartitioned(w.name))
	}
	w.answerLocked(w.openLocked(func(p *upPublish) bool { return p.sent && due(p, seen) }), seen.Result)
	w.answerLocked(w.openLocked(func(p *upPublish) bool { return !p.sent && due(p, unseen) }), unseen.Result)
}
