package leader

import (
	"time"

	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/model"
	"github.com/posthouse/posthouse/waypoint/rpc"
	"github.com/posthouse/posthouse/waypoint/shard"
)

// cursor is what a reign knows of a subscription's cursor beyond its state: what is in flight, and where dispatch is.
// There is one for each subscription that somebody attached to in this reign.
//
// At any time every message of the backlog at or below next is in flight (or waiting, or parked: it is an item), and what is
// above next is not, but for what an earlier leader's link still held.
type cursor struct {
	sub    uint64
	name   string
	topic  *topic
	limits model.Limits

	gen    uint64       // the newest generation that is applied
	holder shard.Holder // ... and who has it
	link   *link        // the one that gets deliveries, nil if there is none
	shared *shared      // instead of these three, where several links compete; else nil

	resumed bool // what its router, or all of them, held when this reign began is known

	flight flight
	failed int    // items that go out again when their outcome is committed
	next   uint64 // dispatch has looked at everything up to here
	seen   uint64 // positions up to here may have been seen by somebody before this link
	high   uint64 // the highest one handed out in this reign
	older  uint64 // what was settled before this reign lies at or below
	until  uint64 // it holds nothing of its topic above; everything: it is not cut off

	mark    uint64 // positions up to here may be handed out
	want    uint64 // a higher mark is asked for in the next turn
	reserve uint64 // how far ahead

	// Dispatch stops while either is set; see interrupt.go.
	interrupted uint64 // the next command interrupts deliveries up to this position; 0: none
	fenced      bool   // the command in flight removes a holder

	reachedSeq    uint64 // the message that dispatch has come to and must not send: expired, or failed too often
	reachedBefore shard.Totals
	reachedAt     shard.Totals

	standing shard.SubscriptionStatus

	gap  uint64 // the version of the gap that is not heard of, 0 if there is none
	told uint64 // the one that a delivery has carried

	ahead    []message // read from disk: new ones, in order
	back     []message // ... and waiting ones
	scanned  uint64    // ahead has everything from next up to here
	buffered int64     // their bytes
	wanted   uint64    // the waiting one that dispatch needs next, 0 if it needs new ones
	reading  bool      // a read is under way
	readID   uint64    // the latest read; others come too late
	inReads  bool      // in reign.reads

	moves     moves
	oversized oversized

	notes map[uint64][]byte // by position: what outcomes that wait for a turn put into annotations

	looked   bool // nothing was delivered since the state was told what is in front
	reached  bool // in reign.reached
	evicting bool // the command in flight gives up some of it: nothing goes out until it is applied
	queued   bool // in reign.ready
	atTail   bool // in topic.tail
	settling bool // in reign.settling
	marking  bool // in reign.marking
}

// maxInFlight bounds what the subscriber may hold.
func (c *cursor) maxInFlight() int { return maxInFlight(c.limits) }

// maxItems bounds the items together with the settled ranges above the floor (DURABLE 1). Each oversized message
// may take one of either, so that it does not hold up the messages behind it.
func (c *cursor) maxItems() int { return 2 * (c.maxInFlight() + min(len(c.oversized), maxOversized)) }

// linkState is how far a link is.
type linkState uint8

const (
	asked    linkState = iota // it waits for a turn, or its generation is not applied yet
	loading                   // what it holds is looked up
	attached                  // it gets deliveries
	leaving                   // it gets no more
	over
)

// linkKey names a link in its session.
type linkKey struct{ sub, gen uint64 }

// link is a subscription's link at one router, in one session.
type link struct {
	s     *session
	c     *cursor // nil while asked
	sub   uint64
	gen   uint64
	name  string
	state linkState

	limit uint64 // deliveries that may be made
	sent  uint64 // ... and that were, or were drained
	drain bool

	held   []*pb.UnackedDelivery // what its router said to hold
	parked []uint64              // ... and to be undeliverable to it
	asked  []uint64              // ... and to be in the hands of its client, who is undecided; in order
	known  []uint64              // of these, those that are still to be confirmed
	claims bool                  // held is what the client says to have from an earlier generation
	silent bool                  // its router did not attach it, but has something to say about its generation: no deliveries
	queue  []*rpc.Outcome        // came before it was attached
	read   int                   // how many of these were looked at for what is to be read
	leaves bool                  // so did Leave

	member  *member // of a shared cursor; nil while asked
	loads   *holder // ... whose deliveries are being looked up
	stalled bool    // in session.stalled

	fetches  []fetch // what is asked for of large messages; the first one is under way
	fetching bool    // a piece is being read, or waits for that

	telling
}

// telling is what subscribers were last told about a subscription.
type telling struct {
	told   *pb.SubscriptionStatus
	toldAt time.Time
	asking bool // its state is being read
}

// there says whether somebody may get a message now.
func (c *cursor) there() bool {
	if c.shared != nil {
		return len(c.shared.hungry)+len(c.shared.aside) > 0
	}
	return c.link != nil && c.link.state == attached
}

// taker is the link that gets the next message, nil if there is none.
func (c *cursor) taker() *link {
	if c.shared != nil {
		return c.shared.first()
	}
	return c.link
}

// room is how many more deliveries there may be.
func (c *cursor) room() uint64 {
	if c.shared != nil {
		return uint64(max(c.maxInFlight()-c.flight.in(sent), 0))
	}
	return c.link.limit - min(c.link.sent, c.link.limit)
}

// linkOf is the link that has or had an item, nil if it is gone.
func (c *cursor) linkOf(it *item) *link {
	if c.shared == nil {
		return c.link
	}
	if m := c.shared.members[it.by]; m != nil {
		return m.link
	}
	return nil
}

// cursor returns the record of a subscription's cursor, made from the state if need be; nil if it has none.
func (r *reign) cursor(sub uint64) *cursor {
	if c := r.cursors[sub]; c != nil {
		return c
	}
	cur, ok := r.m.Cursor(sub)
	if !ok {
		return nil
	}
	t := r.topic(cur.Topic)
	if t == nil {
		return nil
	}
	c := &cursor{sub: sub, topic: t}
	r.load(c, cur)
	// What was handed out by leaders before this one lies below the mark, and below what there was then: the mark is
	// reserved ahead.
	c.seen = min(cur.HighWaterMark, r.last)
	r.cursors[sub] = c
	if cur.Shared {
		r.share(c, cur)
	}
	return c
}

// load takes over what the state says of a cursor, and begins dispatch at its floor.
func (r *reign) load(c *cursor, cur shard.Cursor) {
	c.name, c.limits, c.standing = cur.Name, cur.Limits, cur.Status
	c.gen, c.mark, c.gap, c.told = cur.Gen, cur.HighWaterMark, cur.Gap.Version, 0
	c.holder = shard.Holder{}
	for _, h := range cur.Holders {
		if h.Gen == cur.Gen {
			c.holder = h
		}
	}
	c.next, c.older, c.until = cur.Floor.Seq, cur.Floor.Seq, everything
	if cur.SuspendCause != 0 {
		c.until = cur.End.Seq
	}
	if ranges := r.m.Ranges(c.sub); len(ranges) > 0 {
		c.older = ranges[len(ranges)-1].Through
	}
	c.reserve, c.want = minReserve, 0
	c.flight.only(moving)
	c.flight.each(func(it *item) { it.parks = false })
	c.failed = 0
	r.dropNotes(c)
	r.dropReads(c)
	r.m.Expiries.FrontMoved(c.sub)
}

// unlink ends a link without a word. What its router holds stays in flight.
func (r *reign) unlink(k *link) {
	if k.state == over {
		return
	}
	k.state = over
	k.fetches = nil
	delete(k.s.links, linkKey{k.sub, k.gen})
	r.loaded(k)
	if k.member != nil {
		r.unjoin(k)
	}
	if c := k.c; c != nil && c.link == k {
		c.link = nil
		c.topic.links--
		r.attachedNow--
		r.dropReads(c)
	}
}

// finish ends a link and says why.
func (r *reign) finish(k *link, condition, text string) {
	if k.state == over {
		return
	}
	k.s.say(&pb.LinkEnded{Sub: k.sub, Gen: k.gen, Condition: condition, Description: text})
	r.unlink(k)
}

// Conditions of Ended.
const (
	condStolen  = "amqp:link:stolen"
	condDeleted = "amqp:resource-deleted"
	condLimit   = "amqp:resource-limit-exceeded"
	condGone    = "amqp:not-found"

	condInternal = "amqp:internal-error" // of a refusal that is not the publisher's doing
)
