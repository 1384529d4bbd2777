package client

import (
	"maps"
	"slices"
	"sync"
)

// replayCursor tracks the position of a replay: a consumer that reads retained messages without a durable subscription. The
// cluster forgets such a consumer when the link ends, so the client must start the next link at the oldest message that the
// application has not finished.
//
// For example, if messages 10, 11 and 12 were delivered, and only 10 and 12 were acknowledged, the next link starts at 11. Both
// 11 and 12 are delivered again, with Redelivered set.
//
// A replayCursor is safe for concurrent use.
type replayCursor struct {
	mu sync.Mutex
	// next is one more than the highest sequence that the current link has delivered. Until the link's first delivery, next is
	// the sequence at which the link started.
	next    uint64
	highest uint64 // the highest sequence delivered on any link
	// unfinished has the sequences that the current link has delivered and that are neither acknowledged nor rejected. The value
	// is true while the message is waiting for redelivery, after a retry or a release.
	unfinished map[uint64]bool
}

func newReplayCursor() *replayCursor { return &replayCursor{unfinished: map[uint64]bool{}} }

// position returns the sequence at which a new link starts, or 0 if nothing has been delivered.
func (r *replayCursor) position() uint64 {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.positionLocked()
}

func (r *replayCursor) positionLocked() uint64 {
	position := r.next
	for sequence := range r.unfinished {
		position = min(position, sequence)
	}
	return position
}

// linkChanged records that a new link delivers messages again from the current position.
func (r *replayCursor) linkChanged() {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.next = r.positionLocked()
	clear(r.unfinished)
}

// track records a delivery. It sets Redelivered if an earlier link may have delivered the message. The cluster cannot set the
// flag in that case, because it has forgotten the earlier link.
func (r *replayCursor) track(d *Delivery) {
	r.mu.Lock()
	defer r.mu.Unlock()
	d.replay = r
	if d.Sequence >= r.next && d.Sequence <= r.highest {
		d.Redelivered = true
	}
	r.next = max(r.next, d.Sequence+1)
	r.highest = max(r.highest, d.Sequence)
	r.unfinished[d.Sequence] = false
	if d.Gap != nil {
		r.forgetDroppedLocked(d.Gap.Messages)
	}
}

// forgetDroppedLocked handles a report that the cluster has dropped n messages. A dropped message is never redelivered, so it
// would stay in r.unfinished and hold back the position forever. The report does not say which messages were dropped, so assume
// the n oldest that are waiting for redelivery.
func (r *replayCursor) forgetDroppedLocked(n uint64) {
	for _, sequence := range slices.Sorted(maps.Keys(r.unfinished)) {
		if isAtCluster := r.unfinished[sequence]; isAtCluster && n > 0 {
			delete(r.unfinished, sequence)
			n--
		}
	}
}

// settle records the outcome of a delivery of the current link.
func (r *replayCursor) settle(sequence uint64, outcome Outcome) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if isFinished := outcome == Acked || outcome == Rejected; isFinished {
		delete(r.unfinished, sequence)
	} else if _, ok := r.unfinished[sequence]; ok {
		r.unfinished[sequence] = true
	}
}
