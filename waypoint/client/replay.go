package client

import (
	"maps"
	"slices"
	"sync"
)

// replayCursor is the position of a consumer that reads retained messages without a durable subscription. The cluster forgets
// such a consumer with its link, so the next link must start at the oldest message that the application has not finished.
// It is safe for concurrent use.
type replayCursor struct {
	mu      sync.Mutex
	next    uint64 // follows the highest sequence of the current link, or is where that link started
	highest uint64 // the highest sequence of any link
	// unfinished has the sequences of the current link that are neither acknowledged nor rejected. The value is true while the
	// message is back at the cluster, after a retry or a release.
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

// linkChanged records that deliveries begin again at the position.
func (r *replayCursor) linkChanged() {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.next = r.positionLocked()
	clear(r.unfinished)
}

// track records a delivery. It marks one that an earlier link may have delivered, which the cluster cannot know.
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

// forgetDroppedLocked forgets up to n messages that are back at the cluster, which has reported n as dropped. One that never comes
// again would hold the position for ever. A gap does not name its messages, so the oldest are assumed.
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
