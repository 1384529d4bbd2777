package leader

import (
	"math"
	"slices"
	"sort"

	"github.com/posthouse/posthouse/waypoint/internal/rpc"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
	"github.com/posthouse/posthouse/waypoint/model"
)

// stage is the state of a delivery.
type stage uint8

const (
	stageFree     stage = iota // the slot is unused
	stageSent                  // the subscriber's router has the message
	stageSettling              // the outcome has arrived and waits for the next batch
	stageProposed              // the outcome is in the command in flight
	stageWaiting               // the message is redelivered before any new message
	stageParked                // the message is undeliverable-here and waits for another link
	stageMoving                // the message is being moved to another address and is not dispatched
)

// outcome is a result of a delivery that has to be committed, or the reason why a message is moved.
type outcome uint8

const (
	outcomeAck          outcome = iota
	outcomeReject               // drop the message as rejected
	outcomeFail                 // count the attempt and redeliver
	outcomeFailPark             // count the attempt and wait for another link
	outcomeAnnotate             // change the annotations and redeliver
	outcomeAnnotatePark         // change the annotations and wait for another link
	outcomeExhausted            // drop the message, which has reached max-deliveries
	outcomeExpired              // only in stageMoving: the message has expired
	outcomeRequeued             // only in stageMoving: an operator has requeued the message
)

// redelivers reports whether the message is redelivered as soon as the outcome is committed.
func (o outcome) redelivers() bool { return o == outcomeFail || o == outcomeAnnotate }

// fails reports whether the outcome counts as an unsuccessful attempt.
func (o outcome) fails() bool { return o == outcomeFail || o == outcomeFailPark }

// parks reports whether the message has to wait for another link.
func (o outcome) parks() bool { return o == outcomeFailPark || o == outcomeAnnotatePark }

// cause returns the cause for which a message leaves the backlog with this outcome.
func (o outcome) cause() model.Cause {
	switch o {
	case outcomeReject:
		return model.CauseRejected
	case outcomeExhausted:
		return model.CauseMaxDeliveries
	case outcomeExpired:
		return model.CauseExpired
	}
	return model.CauseRequeued
}

// delivery is a message that has been dispatched, or is being moved, and is still in the backlog.
type delivery struct {
	seq         uint64
	before      shard.Totals
	after       shard.Totals
	time        int64
	expiry      shard.Expiry
	gapTicket   uint64 // see gapReports
	sentAt      int64  // when it was last sent, or first reported by its router, in Unix milliseconds
	attempts    uint32 // unsuccessful attempts before this one
	member      uint32 // the ID of the consumerGroup member that has it; 0 if none
	returnedBy  uint32 // the member that last returned it without a counted failure
	returns     uint8  // how often in a row that has happened; see backOff
	bucket      uint16 // of its message group; 0 if it has none, or its payload has not been looked at
	stage       stage
	outcome     outcome
	redelivered bool // a client may have seen it, so it is sent with first-acquirer=false
	counted     bool // its outcome counts toward max-deliveries
	moved       bool // it is stored at the address that it is being moved to
	deadLetter  bool // the proposed outcome makes it a dead letter
	wasParked   bool // it was parked before a requeue, and is parked again if the requeue fails
}

// asRange returns the range that contains only this message.
func (dl *delivery) asRange() shard.Range {
	return shard.Range{From: dl.seq, Through: dl.seq, Before: dl.before, After: dl.after}
}

func (dl *delivery) id() rpc.DeliveryID { return rpc.DeliveryID{Seq: dl.seq, Attempts: dl.attempts} }

// unacked reports whether the message was sent and has no committed outcome.
func (dl *delivery) unacked() bool {
	return dl.stage == stageSent || dl.stage == stageSettling || dl.stage == stageProposed
}

// deliveryTable holds a cursor's deliveries in order of seq. Deliveries are mostly added at the end and removed at the
// front, so it is a slice with free slots that are compacted lazily. A pointer into the table is valid until a delivery
// is added or removed.
type deliveryTable struct {
	slots      []delivery
	start      int
	counts     [stageMoving + 1]int // the number of slots in each stage, from start on
	minWaiting uint64               // no waiting delivery has a lower seq
}

func (t *deliveryTable) len() int { return len(t.slots) - t.start - t.counts[stageFree] }

// count returns the number of deliveries in stage s.
func (t *deliveryTable) count(s stage) int { return t.counts[s] }

// unacked returns the number of deliveries that were sent and have no committed outcome.
func (t *deliveryTable) unacked() int {
	return t.counts[stageSent] + t.counts[stageSettling] + t.counts[stageProposed]
}

// first returns the oldest delivery. The table must not be empty.
func (t *deliveryTable) first() *delivery { return &t.slots[t.start] }

// firstUnacked returns the oldest delivery that was sent and has no committed outcome, or nil.
func (t *deliveryTable) firstUnacked() *delivery {
	for i := t.start; i < len(t.slots) && t.unacked() > 0; i++ {
		if t.slots[i].unacked() {
			return &t.slots[i]
		}
	}
	return nil
}

// find returns the delivery of seq, or nil.
func (t *deliveryTable) find(seq uint64) *delivery {
	live := t.slots[t.start:]
	if len(live) == 0 || seq < live[0].seq || seq > live[len(live)-1].seq {
		return nil
	}
	i := sort.Search(len(live), func(i int) bool { return live[i].seq >= seq })
	if i < len(live) && live[i].seq == seq && live[i].stage != stageFree {
		return &live[i]
	}
	return nil
}

// add inserts a delivery. The table must not have one with the same seq.
func (t *deliveryTable) add(dl delivery) {
	t.counts[dl.stage]++
	if dl.stage == stageWaiting {
		t.minWaiting = min(t.minWaiting, dl.seq)
	}
	n := len(t.slots)
	if n == t.start || dl.seq > t.slots[n-1].seq {
		if n == cap(t.slots) && t.start > n/2 {
			n = copy(t.slots, t.slots[t.start:])
			t.slots, t.start = t.slots[:n], 0
		}
		t.slots = append(t.slots, dl)
		return
	}
	i := t.start + sort.Search(n-t.start, func(i int) bool { return t.slots[t.start+i].seq >= dl.seq })
	if t.slots[i].seq == dl.seq {
		t.counts[stageFree]--
		t.slots[i] = dl
		return
	}
	if i == t.start && i > 0 {
		t.start--
		t.slots[t.start] = dl
		return
	}
	t.slots = slices.Insert(t.slots, i, dl)
}

// setStage changes the stage of a delivery. stageFree removes it.
func (t *deliveryTable) setStage(dl *delivery, to stage) {
	t.counts[dl.stage]--
	t.counts[to]++
	dl.stage = to
	switch to {
	case stageWaiting:
		t.minWaiting = min(t.minWaiting, dl.seq)
	case stageFree:
		t.compact()
	}
}

// compact skips free slots at the front, and removes all free slots once they outnumber the deliveries.
func (t *deliveryTable) compact() {
	for t.start < len(t.slots) && t.slots[t.start].stage == stageFree {
		t.start++
		t.counts[stageFree]--
	}
	if t.start == len(t.slots) {
		t.slots, t.start = t.slots[:0], 0
		return
	}
	if t.counts[stageFree] > 16 && t.counts[stageFree] > t.len() {
		t.slots = slices.DeleteFunc(t.slots, func(dl delivery) bool { return dl.stage == stageFree }) // includes those before start
		t.start, t.counts[stageFree] = 0, 0
	}
}

// each calls fn for every delivery in order. fn may change stages, but must not remove deliveries.
func (t *deliveryTable) each(fn func(*delivery)) {
	for i := t.start; i < len(t.slots); i++ {
		if t.slots[i].stage != stageFree {
			fn(&t.slots[i])
		}
	}
}

// filter calls keep for every delivery in order and removes those for which it returns false. keep may change stages,
// but must not remove deliveries itself.
func (t *deliveryTable) filter(keep func(*delivery) bool) {
	for i := t.start; i < len(t.slots); i++ {
		dl := &t.slots[i]
		if dl.stage != stageFree && !keep(dl) {
			t.counts[dl.stage]--
			t.counts[stageFree]++
			dl.stage = stageFree
		}
	}
	t.compact()
}

// firstFunc returns the oldest delivery that satisfies match, or nil. It calls match in order.
func (t *deliveryTable) firstFunc(match func(*delivery) bool) *delivery {
	for i := t.start; i < len(t.slots); i++ {
		if dl := &t.slots[i]; dl.stage != stageFree && match(dl) {
			return dl
		}
	}
	return nil
}

// firstWaiting returns the oldest delivery in stageWaiting, or nil.
func (t *deliveryTable) firstWaiting() *delivery {
	if t.counts[stageWaiting] == 0 {
		t.minWaiting = math.MaxUint64
		return nil
	}
	live := t.slots[t.start:]
	for i := sort.Search(len(live), func(i int) bool { return live[i].seq >= t.minWaiting }); i < len(live); i++ {
		if live[i].stage == stageWaiting {
			t.minWaiting = live[i].seq
			return &live[i]
		}
	}
	return nil
}

// firstWaitingFunc returns the oldest delivery in stageWaiting after a seq that satisfies match, or nil.
func (t *deliveryTable) firstWaitingFunc(after uint64, match func(*delivery) bool) *delivery {
	first := t.firstWaiting()
	if first == nil {
		return nil
	}
	live := t.slots[t.start:]
	for i := sort.Search(len(live), func(i int) bool { return live[i].seq >= first.seq && live[i].seq > after }); i < len(live); i++ {
		if live[i].stage == stageWaiting && match(&live[i]) {
			return &live[i]
		}
	}
	return nil
}
