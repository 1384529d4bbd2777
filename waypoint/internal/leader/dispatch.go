package leader

import (
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/rpc"
	"github.com/posthouse/posthouse/waypoint/shard"
)

// Quanta of dispatch: what one cursor sends before it is the next one's turn, and what all send before the mailbox is
// looked at again. So a long replay delays neither live consumers nor publishers.
const (
	cursorMessages = 64
	cursorBytes    = 128 << 10
	stepMessages   = 2048
	stepBytes      = 2 << 20
)

// wake puts a cursor in the row of those that may have something to send.
func (r *reign) wake(c *cursor) {
	if c.queued || !c.there() {
		return
	}
	c.queued = true
	r.ready.push(c)
}

// dispatch sends, in turns, what cursors may send now; true if some are left.
func (r *reign) dispatch() bool {
	messages, bytes := 0, 0
	for r.ready.len() > 0 && messages < stepMessages && bytes < stepBytes {
		c := r.ready.pop()
		c.queued = false
		n, b, again := r.serve(c)
		messages += n
		bytes += b
		switch {
		case again:
			r.wake(c)
		case c.buffered > 0 && r.reads.len()+r.fetchers.len() > 0:
			r.dropReads(c) // others wait for the memory that it can't use now
		}
	}
	r.nextReads()
	return r.ready.len() > 0
}

// why says what dispatch to a cursor waits for.
type why string

const (
	whyNot      why = ""
	whyNoLink   why = "no link"
	whyLimits   why = "a limit is acting"
	whyExpired  why = "what has expired, or failed too often, to be given up"
	whyFailed   why = "a failure to be committed"
	whyCredit   why = "credit"
	whyInFlight why = "max-in-flight"
	whyFloor    why = "too many messages are out of order: the oldest is not settled"
	whyRead     why = "a read"
	whyMark     why = "its mark"
	whyEnd      why = "messages"
	whyMoving   why = "expired messages to be with the dead letters"
	whyPaused   why = "an operator, who has paused it"
	whyCut      why = "its operator: its limit has suspended it"
)

// serve sends up to a quantum to one cursor's link, or links; again says that it could go on.
func (r *reign) serve(c *cursor) (messages, bytes int, again bool) {
	if c.shared != nil {
		c.shared.gather()
	}
	for messages < cursorMessages && bytes < cursorBytes {
		k := c.taker()
		m, it, reason := r.pick(c, k)
		switch reason {
		case whyNot:
		case whyEnd:
			r.drained(k)
			if c.shared != nil && r.next(c, k) {
				continue
			}
			r.waitAtTail(c)
			return messages, bytes, false
		case whyPaused:
			r.rest(c)
			return messages, bytes, false
		case whyCut:
			r.drained(k)
			if c.shared != nil && r.next(c, k) {
				continue
			}
			return messages, bytes, false
		case whyInFlight, whyFloor:
			r.drained(k) // nothing can be sent, whatever there is
			if c.shared != nil && k.member.place == 0 && c.there() {
				continue // it was its turn because it drained
			}
			if c.shared != nil && reason == whyFloor && r.next(c, k) {
				continue // another link may take a message that is undeliverable to k, which lets the floor move
			}
			return messages, bytes, false
		case whyExpired:
			r.reach(c, m)
			return messages, bytes, false
		case whyMark:
			r.wantMark(c, m.seq)
			return messages, bytes, false
		case whyRead:
			r.readAhead(c)
			return messages, bytes, false
		default:
			return messages, bytes, false
		}
		if s := k.s; s.sent >= s.window {
			if !k.stalled {
				k.stalled = true
				s.stalled = append(s.stalled, k)
				k.ranks()
			}
			if c.shared != nil {
				r.drained(k) // what there is may go to another one before there is room
				if c.there() {
					continue
				}
			}
			return messages, bytes, false
		}
		messages++
		bytes += m.size()
		r.deliver(c, k, m, it)
	}
	return messages, bytes, true
}

// pick finds the next message to send to k, a cursor's link, and its item if it was sent before; or why there is none now.
func (r *reign) pick(c *cursor, k *link) (message, *item, why) {
	switch {
	case k == nil && c.shared != nil && c.shared.links > 0:
		return message{}, nil, whyCredit
	case k == nil || k.state != attached:
		return message{}, nil, whyNoLink
	case r.paused(c):
		return message{}, nil, whyPaused
	case c.evicting:
		return message{}, nil, whyLimits
	case c.reached:
		return message{}, nil, whyExpired
	case c.fenced || c.interrupted != 0:
		return message{}, nil, whyFailed
	case c.failed > 0 && c.shared == nil:
		// What failed goes out again, and must not be overtaken by what is new. (Among several links there is no order, and none waits for another.)
		return message{}, nil, whyFailed
	case k.sent >= k.limit:
		k.drain = false // the credit is used up
		return message{}, nil, whyCredit
	case c.flight.in(sent) >= c.maxInFlight() || k.member != nil && k.member.hoards(c.maxInFlight()-c.flight.in(sent)):
		return message{}, nil, whyInFlight
	}
	c.wanted = 0
	if it := c.firstWaiting(k); it != nil {
		if m := r.waitingMessage(c, it.seq); m != nil {
			switch expired := r.expired(m); {
			case expired && r.movesMost(c):
				return message{}, nil, whyMoving
			case expired || r.exhausted(c, it.seq, 0):
				return *m, it, whyExpired
			case it.seq > c.mark: // it was to go elsewhere, and has to stay
				return *m, it, whyMark
			}
			return *m, it, whyNot
		}
		c.wanted = it.seq
		return message{}, nil, whyRead
	}
	return r.pickNew(c)
}

// firstWaiting is the first message that goes out again to k.
func (c *cursor) firstWaiting(k *link) *item {
	if k.member != nil {
		return c.shared.waitingFor(&c.flight, k.member)
	}
	return c.flight.firstWaiting()
}

// pickNew finds the next message that was not sent in this generation.
func (r *reign) pickNew(c *cursor) (message, *item, why) {
	for c.next < c.topic.head {
		m, known := r.nextMessage(c)
		if m == nil {
			if !known {
				return message{}, nil, whyRead
			}
			continue
		}
		if m.seq > c.until {
			break
		}
		// Held since before this reign, or settled before it.
		if c.flight.find(m.seq) != nil || m.seq <= c.older && r.m.IsSettled(c.sub, m.seq) {
			c.next = m.seq
			continue
		}
		if m.seq <= c.seen && m.noted() != r.m.AnnotationVersion(c.sub, m.seq) {
			r.dropReads(c) // it has notes, and is remembered or was read without them
			return message{}, nil, whyRead
		}
		switch {
		case r.outOfOrder(c, m.seq):
			return message{}, nil, whyFloor
		case r.expired(m):
			if r.movesMost(c) {
				return message{}, nil, whyMoving
			}
			return *m, nil, whyExpired
		case m.seq <= c.seen && r.m.DeadLetterCause(c.sub, m.seq) != 0:
			return *m, nil, whyExpired
		case m.seq > c.mark:
			return *m, nil, whyMark
		}
		return *m, nil, whyNot
	}
	if c.until != everything {
		return message{}, nil, whyCut
	}
	return message{}, nil, whyEnd
}

// outOfOrder says whether one more message, at seq, could make more ranges above the floor than a cursor may have: each item makes at
// most one when it is settled. Ranges of different causes don't merge, so they count beside the items. What lies among the ranges was
// counted when it first went out, and must go for the floor to move.
func (r *reign) outOfOrder(c *cursor, seq uint64) bool {
	items := c.flight.len()
	if items == 0 && (c.resumed || c.shared == nil) {
		return false // there is nothing that the floor could wait for but this
	}
	if items >= c.maxItems() {
		return true
	}
	n, through := r.m.OutOfOrder(c.sub)
	return seq > through && n+items >= c.maxItems()
}

// nextMessage is the first message above next, from memory. If there is none in memory it is nil: known says that next
// was moved over positions without one, else they have to be read.
func (r *reign) nextMessage(c *cursor) (m *message, known bool) {
	for len(c.ahead) > 0 && c.ahead[0].seq <= c.next {
		r.consumed(c, &c.ahead[0])
		c.ahead = c.ahead[1:]
	}
	if len(c.ahead) > 0 {
		return &c.ahead[0], true
	}
	if c.scanned > c.next {
		c.next = c.scanned
		return nil, true
	}
	if !c.topic.recent.covers(c.next) {
		return nil, false
	}
	m = c.topic.recent.after(c.next)
	switch {
	case m == nil:
		c.next = c.topic.head
		return nil, true
	case m.payload == nil:
		return nil, false
	}
	return m, true
}

// waitingMessage is a message that goes out again, if it is in memory.
func (r *reign) waitingMessage(c *cursor, seq uint64) *message {
	noted := r.m.AnnotationVersion(c.sub, seq)
	if m := c.topic.recent.at(seq); m != nil && m.payload != nil && noted == 0 {
		return m
	}
	for len(c.back) > 0 && c.back[0].seq < seq {
		r.consumed(c, &c.back[0])
		c.back = c.back[1:]
	}
	if len(c.back) > 0 && c.back[0].seq == seq && c.back[0].noted() == noted {
		return &c.back[0]
	}
	return nil
}

// deliver sends k one message, the one that pick found.
func (r *reign) deliver(c *cursor, k *link, m message, it *item) {
	if it == nil {
		add := item{seq: m.seq, before: m.before, at: m.at, time: m.time, life: m.life, stage: sent}
		if m.seq <= c.seen {
			add.again = true
			add.count = r.m.Attempts(c.sub, m.seq)
		}
		c.flight.add(add)
		it = c.flight.find(m.seq)
		c.next = m.seq
		c.high = max(c.high, m.seq)
		if len(c.ahead) > 0 && c.ahead[0].seq == m.seq {
			r.consumed(c, &c.ahead[0])
			c.ahead = c.ahead[1:]
		}
	} else {
		c.flight.move(it, sent)
		if len(c.back) > 0 && c.back[0].seq == m.seq {
			r.consumed(c, &c.back[0])
			c.back = c.back[1:]
		}
	}
	it.since = r.now.UnixMilli()
	delete(c.oversized, m.seq)
	d := &r.scratch
	*d = rpc.Deliver{
		Sub: k.sub, Gen: k.gen, Seq: m.seq, Attempts: it.count, Redelivered: it.again,
		Time: r.l.cfg.Raft.Timeline().Wall(m.time), Address: c.topic.view.Address, Payload: m.payload, TailSize: m.rest,
	}
	if it.again {
		d.Interrupted = r.m.Interruptions(c.sub, m.seq)
	}
	if m.notes != nil {
		d.Annotations = m.notes.bytes
	}
	if m.life != (shard.Expiry{}) {
		d.AgeMS = uint64(max(age(r.l.cfg.Raft, m.time), 1))
	}
	if c.looked {
		c.looked = false
		r.m.Expiries.FrontMoved(c.sub)
	}
	if c.gap > c.told {
		if cur, ok := r.m.Cursor(c.sub); ok && cur.Gap.Version != 0 {
			d.Gap = new(cur.Gap)
			c.told, it.told = cur.Gap.Version, cur.Gap.Version
		}
	}
	k.sent++
	if k.member != nil {
		c.shared.take(it, k.member)
	}
	k.s.sent += uint64(m.size())
	k.s.say(d)
	r.l.metrics.delivered(it.again)
	r.prefetch(c)
	if half := c.reserve / 2; m.seq+half > c.mark && c.topic.head > c.mark && c.want <= c.mark {
		r.wantMark(c, m.seq+half) // before it stops for it
	}
}

// drained answers a drain when there is nothing to send: the rest of the credit is used up.
func (r *reign) drained(k *link) {
	if !k.drain {
		return
	}
	k.drain = false
	if k.limit > k.sent {
		k.sent = k.limit
		k.s.say(&pb.Drained{Sub: k.sub, Gen: k.gen, Limit: k.limit})
	}
	k.ranks()
}
