package leader

import (
	"time"

	"github.com/cespare/xxhash/v2"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/model"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// Longer delays and later delivery times are cut to these, which keeps deadlines from overflowing.
const (
	maxDelay        = 100 * 365 * 24 * 3600 * 1000 // milliseconds
	maxDeliveryTime = 3 * maxDelay                 // Unix milliseconds, in the year 2269
)

// firstAMQP is the publication date of AMQP 1.0 in Unix milliseconds.
var firstAMQP = time.Date(2011, time.October, 7, 0, 0, 0, 0, time.UTC).UnixMilli()

// headFields are the fields of a message that its record repeats, so that dispatch and limits need not read its
// payload.
type headFields struct {
	expiry shard.Expiry
	delay  shard.Delay
	group  uint64
}

// setHeadFields sets the headFields of op, or refuses its delay.
func (in *ingest) setHeadFields(op *shard.StreamPublish, p *publish) *pb.Refusal {
	head := parseHead(op.Payload, in.cfg.Raft)
	// A committed transaction cannot be refused. Its delays were checked when it was prepared.
	if head.delay != (shard.Delay{}) && !p.decided {
		if refusal := in.checkDelay(p, head.delay); refusal != nil {
			return refusal
		}
	}
	op.Expiry = head.expiry
	op.Delay = head.delay
	op.Group = head.group
	return nil
}

// checkDelay refuses a message that max-age would drop before it is due, in its queue or else in every subscription
// that would store it. One subscription that keeps it is enough, because the limits of the others must not cost it
// anything (G6).
func (in *ingest) checkDelay(p *publish, d shard.Delay) *pb.Refusal {
	delay := max(d.Millis, d.Until-wallNow(in.cfg.Raft))
	limit := in.ageLimitFor(p)
	if limit.Sub == 0 || delay < limit.Millis {
		return nil
	}
	cur, _ := in.machine.Cursor(limit.Sub)
	return &pb.Refusal{
		Condition: condPrecondition, Reason: uint32(model.ReasonDelay), Subscription: cur.Name,
		Limit: uint64(limit.Millis), Used: uint64(delay),
	}
}

// ageLimitFor returns the max-age that bounds the delay of a publish.
func (in *ingest) ageLimitFor(p *publish) (longest shard.AgeLimit) {
	for _, t := range p.into {
		if t.ageLimit == nil { // the search visits the topic's subscriptions, so a batch does it only once
			t.ageLimit = new(in.machine.AgeLimit(t.id))
		}
		if t.ageLimit.Queue {
			return *t.ageLimit
		}
		if t.ageLimit.Millis > longest.Millis {
			longest = *t.ageLimit
		}
	}
	return longest
}

// parseHead extracts the headFields of an encoded message. It ignores values that are malformed.
func parseHead(payload []byte, clock Clock) headFields {
	var s amqp.Sections
	if _, err := s.ScanHead(payload); err != nil {
		return headFields{}
	}
	return headFields{expiry: expiryOf(&s), delay: delayOf(&s, clock), group: groupOf(&s)}
}

// expiryOf returns a message's ttl (AMQP 3.2.1) and absolute-expiry-time (3.2.4). It ignores values that cannot be
// meant: a ttl of 0, which means "none" to JMS and most clients, and a time before firstAMQP, which oslo.messaging
// sends from a monotonic clock along with a correct ttl.
func expiryOf(s *amqp.Sections) (expiry shard.Expiry) {
	if h, err := s.Header(); err == nil && h.TTL.Set {
		expiry.TTL = h.TTL.Value
	}
	if v, err := s.Property(amqp.PropertyAbsoluteExpiryTime); err == nil && v != nil {
		if at, ok := v.Timestamp(); ok && at >= firstAMQP {
			expiry.Until = at
		}
	}
	return expiry
}

// delayOf returns a message's delivery delay. A delivery time that has passed is no delay.
func delayOf(s *amqp.Sections, clock Clock) shard.Delay {
	d, _ := s.Delay() // the router has rejected an invalid one
	if d.Until != 0 && d.Until > wallNow(clock) {
		return shard.Delay{Until: min(d.Until, maxDeliveryTime)}
	}
	return shard.Delay{Millis: min(d.Millis, maxDelay)}
}

// groupOf returns the hash of a message's group-id, or 0 if it has none. The hash is stored, so it must never change.
func groupOf(s *amqp.Sections) uint64 {
	raw, _ := s.Property(amqp.PropertyGroupID)
	id, _ := raw.Text()
	if len(id) == 0 {
		return 0
	}
	return max(xxhash.Sum64(id), 1)
}
