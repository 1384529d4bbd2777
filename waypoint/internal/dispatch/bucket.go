package dispatch

// Buckets is the number of sets into which message groups are divided in order to give them an owner.
const Buckets = 1024

// bucketOf returns the bucket of a group, from 1 to Buckets.
func bucketOf(group uint64) uint16 { return uint16(group%Buckets) + 1 }

// bucketTable keeps each group with the same consumer, also while the group has no messages.
//
// A bucket only names the owner. The first consumer that gets a message of it becomes the owner, and others take only what
// the owner refuses. A bucket moves at once, because each of its groups waits for its own deliveries.
//
// Nothing is replicated. After a leader change, routers report the buckets of their consumers.
type bucketTable struct {
	all  *[Buckets + 1]bucket // nil until a bucket has an owner
	used int                  // how often a bucket without an owner has got one
}

type bucket struct {
	owner   *Consumer // present, active and not demoted; nil if the bucket has none
	claimed uint64    // the highest seq that a consumer has claimed it with
}

// share is what a consumer still has to get of the buckets that others own.
type share uint8

const (
	shareSettled    share = iota
	shareNew              // it is owed an even share
	shareReattached       // the earlier leader may have owed it a share
	shareEmpty            // its share was empty, and it has had no group since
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

// sent records that x has got a message of a group.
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

// needsRebalance reports whether rebalance is due for x.
func (t *bucketTable) needsRebalance(x *Consumer) bool {
	switch {
	case t.all == nil, x.share == shareSettled, !x.mayOwn():
		return false
	case x.share == shareEmpty:
		// Another consumer may have taken all the new buckets in a moment in which x had no credit.
		return x.bucketsSeen != t.used
	}
	return true
}

// rebalance gives x an even share of the buckets that have an owner, and reports whether it moved any. It is called
// only when x has credit, so a consumer that never takes a message stalls no group.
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
	// owners is at least 1, because isOwed has checked that x may own buckets.
	even := total / owners
	// A leader change alone should move no groups, so a consumer that has most of its share gets no more.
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
		// There were too few buckets to share. isOwed tries again when more of them have an owner.
		x.share = shareEmpty
		x.bucketsSeen = t.used
	}
	return moved
}
