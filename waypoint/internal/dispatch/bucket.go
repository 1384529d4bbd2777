package dispatch

// Buckets is the number of hash buckets for message groups. A consumer owns whole buckets, not single groups.
const Buckets = 1024

// bucketOf maps a group's hash to a bucket from 1 to Buckets. For example, the hashes 5 and 1029 share bucket 6.
func bucketOf(group uint64) uint16 { return uint16(group%Buckets) + 1 }

// bucketTable keeps each message group (the messages with the same group ID, which are processed in order) with the same
// consumer, even while the group has no messages.
//
// The first consumer that gets a message of a bucket becomes the bucket's owner. Other consumers take only the messages that the
// owner refuses. A new consumer gets an even share of the buckets that are in use: if A and B own 6 buckets each and C joins, C
// takes 2 from A and 2 from B. A bucket can change owner even while its messages are in flight. That does not break the order,
// because the new owner gets a group's next message only after the previous owner has settled that group's deliveries.
//
// Ownership is not replicated. After a leader change, routers report which buckets each consumer had (see Cursor.Claim).
type bucketTable struct {
	all *[Buckets + 1]bucket // nil until a bucket has an owner
	// used counts the times that a delivery gave an unowned bucket an owner. It never decreases. needsRebalance compares it with
	// Consumer.bucketsSeen to detect that there may be new buckets to share.
	used int
}

type bucket struct {
	owner *Consumer // owner is nil, or an active consumer that has not left and is not demoted (for exceeding the ack-timeout).
	// After a leader change, consumers claim their former buckets, each with the seq of a message that it got from the bucket.
	// The highest seq wins, and claimed is that seq; see Cursor.Claim.
	claimed uint64
}

// share says whether bucketTable.rebalance still has to give a consumer some buckets. With shareSettled, the consumer is owed
// nothing.
type share uint8

const (
	shareSettled share = iota
	shareNew           // the consumer is owed an even share
	// The consumer has reattached after a leader change. It can claim its old buckets, but the previous leader may not have given
	// it an even share yet.
	shareReattached
	shareEmpty // rebalance left the consumer no bucket, and no grouped message has gone to it since
)

func (t *bucketTable) owner(group uint64) *Consumer {
	if t.all == nil {
		return nil
	}
	return t.all[bucketOf(group)].owner
}

func (t *bucketTable) at(n uint16) *bucket {
	if t.all == nil {
		t.all = new([Buckets + 1]bucket)
	}
	return &t.all[n]
}

// sent records that a message of a group was sent to x. If the group's bucket is unowned, x becomes the owner.
func (t *bucketTable) sent(x *Consumer, group uint64) {
	if b := t.at(bucketOf(group)); b.owner == nil && x.mayOwn() {
		b.owner = x
		t.used++
	}
	if x.share == shareEmpty {
		x.share = shareSettled
	}
}

// release takes all buckets from x.
func (t *bucketTable) release(x *Consumer) {
	if t.all == nil {
		return
	}
	for i := range t.all {
		if t.all[i].owner == x {
			t.all[i].owner = nil
		}
	}
}

// needsRebalance reports whether x may be owed buckets, so that rebalance should be called for x.
func (t *bucketTable) needsRebalance(x *Consumer) bool {
	switch {
	case t.all == nil, x.share == shareSettled, !x.mayOwn():
		return false
	case x.share == shareEmpty:
		// x got no bucket last time. Try again if other consumers have acquired more buckets since.
		return x.bucketsSeen != t.used
	}
	return true
}

// rebalance gives x an even share of the owned buckets, and reports whether any bucket moved. Cursor.Step calls rebalance only
// when x has credit. Otherwise a consumer that never asks for messages would get buckets, and block their groups.
func (t *bucketTable) rebalance(x *Consumer, consumers []*Consumer) (moved bool) {
	owned := map[*Consumer]int{}
	total := 0
	for i := range t.all {
		if owner := t.all[i].owner; owner != nil {
			owned[owner]++
			total++
		}
	}
	owners := 0
	for _, other := range consumers {
		if other.mayOwn() {
			owners++
		}
	}
	// owners is at least 1, because needsRebalance has checked that x may own buckets.
	even := total / owners
	// A leader change alone should move no groups. So a reattached consumer gets no further buckets if it already owns more than
	// half of an even share. For example, if the even share is 4 buckets, a consumer with 3 gets no more.
	hasEnough := x.share == shareReattached && 2*owned[x] > even
	for i := 0; i < len(t.all) && owned[x] < even && !hasEnough; i++ {
		// Only consumers above the even share lose buckets, so that few groups move.
		if b := &t.all[i]; b.owner != nil && owned[b.owner] > even {
			owned[b.owner]--
			owned[x]++
			b.owner = x
			moved = true
		}
	}
	x.share = shareSettled
	if owned[x] == 0 {
		// There were too few buckets to share. needsRebalance asks for another attempt when more buckets have an owner.
		x.share = shareEmpty
		x.bucketsSeen = t.used
	}
	return moved
}
