package storeclient

import (
	"sync/atomic"
	"time"

	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// delivery is a message that the leader has sent and whose outcome is not committed yet.
type delivery struct {
	sub *subscription
	seq uint64
	gap *carriedGap  // may be nil
	msg *rpc.Deliver // nil once the message is delivered, or will never be delivered
	// arrivedAt is store.Delivery.ArrivedAt.
	arrivedAt time.Time
	size      atomic.Int64  // payload bytes; 0 once released
	tail      *deliveryTail // nil unless the message is large

	// Guarded by sub.mu.
	attempts    uint32 // rpc.Deliver.Attempts
	bucket      uint16 // rpc.Deliver.Bucket
	delivered   bool   // the consumer has received the message
	ordinal     uint64 // number of earlier deliveries to the consumer
	overdue     bool   // the ack-timeout is taking the delivery back
	probation   bool   // if overdue: the timeout started or continued a probation
	uncounted   bool   // if overdue: the timeout counts no failure
	outcome     *rpc.OutcomeItem
	outcomeSize int32           // bytes charged for the details of outcome
	outcomeBuf  rpc.OutcomeItem // storage for outcome
}

// linkDeliveries holds a link's deliveries, and the state of earlier deliveries that a new leader needs. It is guarded by
// subscription.mu.
type linkDeliveries struct {
	unacked    map[uint64]*delivery      // by seq
	waiting    []*delivery               // received, and not yet given to the consumer
	tails      []*deliveryTail           // tails that are not fully fetched
	superseded map[store.Handle]struct{} // deliveries that the consumer has not settled; see subscription.supersede
	parked     parkedSet

	// buckets maps each rpc.Deliver.Bucket to the seq of the bucket's latest delivery, so that a new leader keeps the message
	// groups on this link.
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

// records returns the number of deliveries that the link still has to remember.
func (l *linkDeliveries) records() int { return len(l.unacked) + len(l.superseded) }

func (l *linkDeliveries) bucketClaims() (claims []*pb.BucketClaim) {
	for bucket, seq := range l.buckets {
		claims = append(claims, &pb.BucketClaim{Bucket: uint32(bucket), Seq: seq})
	}
	return claims
}

// clear forgets all deliveries and parked positions. The caller must already have released the memory.
func (l *linkDeliveries) clear() {
	clear(l.unacked)
	l.waiting = nil
	l.tails = nil
	l.superseded = nil
	l.parked.clear()
}
