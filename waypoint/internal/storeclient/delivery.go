package storeclient

import (
	"sync/atomic"
	"time"

	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// delivery is a message that a shard's leader has sent to this router for a consumer. The router keeps the delivery until the
// shard has committed the consumer's outcome, such as accepted.
type delivery struct {
	sub *subscription
	seq uint64
	gap *carriedGap  // a report of dropped messages that goes to the consumer with this delivery; may be nil
	msg *rpc.Deliver // nil once the message is delivered, or will never be delivered
	// arrivedAt is when the delivery reached this router. It becomes store.Delivery.ArrivedAt.
	arrivedAt time.Time
	size      atomic.Int64  // payload bytes; 0 once the payload's memory is released
	tail      *deliveryTail // the rest of a large message, which is fetched separately; otherwise nil

	// Guarded by sub.mu.
	attempts  uint32 // number of earlier attempts; with seq, it identifies the delivery
	bucket    uint16 // hash of the message's group-id on a shared subscription or queue; otherwise 0
	delivered bool   // the consumer has received the message
	// ordinal is how many deliveries the consumer had received before this one. ackTimeout sorts by ordinal to restore the order
	// of delivery.
	ordinal uint64
	overdue bool // the consumer has missed the ack-timeout, so the delivery is being revoked
	// probation means that this delivery was revoked by an ack-timeout that also put or kept the link on probation (one delivery
	// at a time; see ack_timeout.go). rpc.FlagOverdue in the outcome reports that to the leader.
	probation bool
	// uncounted means that the delivery is overdue, but may only have waited behind other messages in the consumer's prefetch.
	// The timeout then does not count toward the message's max-deliveries.
	uncounted   bool
	outcome     *rpc.OutcomeItem
	outcomeSize int32           // memory charged for the outcome's details, such as an error or annotations
	outcomeBuf  rpc.OutcomeItem // what outcome points to, which saves an allocation
}

// linkDeliveries holds a link's deliveries. It also remembers what the link must tell a new leader about earlier deliveries after
// a failover. It is guarded by subscription.mu.
type linkDeliveries struct {
	unacked map[uint64]*delivery // the deliveries whose outcome is not committed, by seq
	waiting []*delivery          // received, and not yet given to the consumer
	tails   []*deliveryTail      // the tails of large messages that are not fully fetched
	// superseded holds the deliveries that the consumer has not settled, but whose message the leader has since sent again, as
	// after a seek. See subscription.supersede.
	superseded map[store.Handle]struct{}
	parked     parkedSet

	// buckets maps each delivery.bucket to the seq of the bucket's latest delivery. The link reports this map to a new leader, so
	// that the leader keeps sending these message groups to this link.
	buckets map[uint16]uint64
}

// add records a delivery from the leader, and replaces any earlier delivery of the same message.
func (l *linkDeliveries) add(d *delivery) {
	l.unacked[d.seq] = d
	if d.bucket == 0 {
		return // the message is in no group
	}
	if l.buckets == nil {
		l.buckets = map[uint16]uint64{}
	}
	l.buckets[d.bucket] = d.seq
}

// takeWaiting removes and returns the first waiting delivery, which must exist.
func (l *linkDeliveries) takeWaiting() *delivery {
	d := l.waiting[0]
	l.waiting[0] = nil
	l.waiting = l.waiting[1:]
	return d
}

// unsettled returns the delivery that h identifies, if that delivery is waiting for the consumer's outcome. Otherwise the result
// is nil.
func (l *linkDeliveries) unsettled(h store.Handle) *delivery {
	if d := l.unacked[h.Seq]; d != nil && d.attempts == h.Count && d.outcome == nil && d.delivered {
		return d
	}
	return nil
}

func (l *linkDeliveries) addSuperseded(h store.Handle) {
	if l.superseded == nil {
		l.superseded = map[store.Handle]struct{}{}
	}
	l.superseded[h] = struct{}{}
}

// records returns the number of deliveries for which the link still keeps state. This number is charged to the link's user; see
// recordAccount.
func (l *linkDeliveries) records() int { return len(l.unacked) + len(l.superseded) }

func (l *linkDeliveries) bucketClaims() (claims []*pb.BucketClaim) {
	for bucket, seq := range l.buckets {
		claims = append(claims, &pb.BucketClaim{Bucket: uint32(bucket), Seq: seq})
	}
	return claims
}

// clear forgets all deliveries, and the parked messages (those that the consumer has declared undeliverable-here). The caller
// must already have released the deliveries' memory.
func (l *linkDeliveries) clear() {
	clear(l.unacked)
	l.waiting = nil
	l.tails = nil
	l.superseded = nil
	l.parked.clear()
}
