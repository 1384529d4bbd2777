// Package buffer holds direct messages (those that bypass the store) in memory while their receiver is not ready for them. Each
// receiver has a bounded Buffer, with one entry, called a copy, for each message. The package also divides the router's message
// memory among the users (memory.go).
//
// Publishers should slow down to the speed of the fastest subscriber, but one slow subscriber must not hold up the others. A copy
// is therefore in one of two states:
//
//   - A paced copy holds one unit of its publisher's link credit. That slows the publisher down, and bounds the number of paced
//     copies. Pacing ends, for example, when any subscriber takes the message (see package delivery).
//   - A counted copy is a copy that is not paced. It counts against the buffer's Window, and is dropped if it does not fit.
//
// For example, if a faster subscriber takes 30 messages that are paced in this buffer, and the Window has room for only 20 more
// copies, the next Sweep drops the last 10.
//
// A Buffer has no lock and no goroutine. The buffer's owner decides which copies are paced, and when copies are sent.
//
// # Terms
//
// Package delivery defines these terms more fully: a copy is a message as it is buffered for one receiver, a reference is a hold
// on the message's bytes, and a receiver is active for about a second after taking or settling a message. A bundle is one
// delivery with several small messages. A flush marker is a copy without an address, which shows when the earlier copies on a
// path have arrived.
//
//   - owner: the subscriber, temporary queue, link to another router or multicast path switch that a [Buffer] belongs to.
//   - window: the bounds on a buffer's counted copies, by number, bytes and waiting time ([Window]). This is not the glossary's
//     max-in-flight.
//   - sweep: a pass over a buffer that turns the copies whose pacing has ended into counted copies, and drops the copies that do
//     not fit or have expired ([Buffer.Sweep]).
//   - slot: the memory of one [Copy] in a buffer's array, without the payload.
//   - budget: the account that a user's message memory is "charged" to (endpoint.Budget). All budgets draw on one limit.
//   - pressure: how close the message memory is to that limit: ok, warn, low or full ([MemoryMonitor]).
//   - quota: the fraction of the limit that all users together may spend on one purpose, such as slots or open transactions. One
//     user's usage of a quota is a [Share].
package buffer

import (
	"slices"
	"sort"
	"time"
	"unsafe"

	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/forward/delivery"
)

// Window bounds the copies that may wait for one receiver: the number, the total size, and how long each copy waits. Each message
// of a bundle counts as a copy.
type Window struct {
	Copies   int // 0 means no bound
	Bytes    int64
	Overhead int64 // bytes that each message counts in addition to its size
	Timeout  time.Duration
}

// Copy is a message in a buffer.
type Copy struct {
	Delivery *delivery.Delivery
	Path     string // in a copy for another router, the label's routing path (wire.Label.Path)
	Seq      uint64 // the order of arrival, from 1
	Returns  uint16 // how often a client has given the copy back
	Failures uint16 // how many of those returns were failures, which raise the delivery-count
	Paced    bool   // the copy holds its publisher's credit; see delivery.Delivery.AddWaiter
	// Expires makes Sweep drop the copy once it has waited for Window.Timeout, except that a paced copy or a flush marker stays
	// while the receiver is taking earlier copies. The owner sets Expires if the publisher waits for the copy, for example
	// because the message gets its outcome from the receiver.
	Expires bool
	// Copied is used by a temporary queue. It means that consumers at other routers got their own copies when the message
	// arrived, so the queue must not forward this copy to them later.
	Copied bool
	// Provisional is used by a temporary queue that is full. The copy does not count against the window, and the delivery's
	// outcome waits until the copy has left the buffer. As with a paced copy, the publisher's credit bounds such copies.
	Provisional bool

	Messages uint8 // messages still to be sent; 1 unless the copy is a bundle
	Sent     uint8 // messages of a bundle that have been sent

	TTL uint32 // the Age in milliseconds at which the message expires; 0 unless the owner has set it for Rules.Drop

	size  int64 // bytes that count against the window
	since time.Time
}

// Age returns how long the copy has been in the buffer.
func (c *Copy) Age(now time.Time) time.Duration { return now.Sub(c.since) }

// Config configures a buffer.
type Config struct {
	Window Window
	// Memory is charged for the copies. If Memory has no user, the payloads stay charged to their publishers.
	Memory *UserMemory
	// ForRouter marks a buffer for another router, which is exempt from the bounds that keep clients from exhausting the memory.
	ForRouter bool
	// Dropped is called for each copy that the buffer drops.
	Dropped func(d *delivery.Delivery, messages int, cause delivery.Cause, b *endpoint.Batch)
}

// Buffer is a list of copies, ordered by Copy.Seq. It holds a reference to each copy's delivery.
type Buffer struct {
	Config

	copies  []Copy // valid from index head; the capacity is charged to Memory
	head    int
	lastSeq uint64
	// unpacedUpTo is a Seq up to which no copy is paced. It saves UnpaceOldest from visiting the same counted copies again.
	unpacedUpTo uint64
	stalled     time.Time // since when copies have waited without any being removed; see StalledSince

	counted   usage
	paced     usage
	excess    usage // the provisional copies
	expiring  int
	sweepAt   usage // the paced usage above which NeedsSweep asks for a sweep
	unsettled int64 // bytes of sent copies that Retain keeps for redelivery
}

type usage struct {
	copies int
	bytes  int64
}

// Len returns the number of copies.
func (q *Buffer) Len() int { return len(q.copies) - q.head }

// Messages returns the number of messages in the copies.
func (q *Buffer) Messages() int { return q.counted.copies + q.paced.copies + q.excess.copies }

// Copies returns the copies, oldest first. The result is valid until the buffer changes.
func (q *Buffer) Copies() []Copy { return q.copies[q.head:] }

// Search returns the index of the first copy whose Seq is at least seq, or Len if there is none.
func (q *Buffer) Search(seq uint64) int {
	copies := q.Copies()
	return sort.Search(len(copies), func(i int) bool { return copies[i].Seq >= seq })
}

// StalledSince returns the time since which copies have been waiting and none has been removed, or the zero time if no copy
// waits.
func (q *Buffer) StalledSince() time.Time { return q.stalled }

// IsMoving reports whether the receiver is making progress: either no copy waits, or StalledSince is less than Window.Timeout
// ago.
func (q *Buffer) IsMoving(now time.Time) bool {
	return q.stalled.IsZero() || now.Sub(q.stalled) < q.Window.Timeout
}

// minCopies is how many large messages fit into a client's window, whatever their size. With room for only one or two, a
// subscriber would lose messages whenever another subscriber is slightly ahead. NewCopy therefore understates the size of a large
// message, unless memory is under pressure or the user already holds a third of the router's message memory.
const minCopies = 8

// NewCopy returns a copy of d with the next Seq. The caller sends the copy at once or passes it to Add.
func (q *Buffer) NewCopy(d *delivery.Delivery) Copy {
	q.lastSeq++
	size := int64(d.Content.Size()) + int64(d.Messages())*q.Window.Overhead
	if size > delivery.MaxInline && !q.ForRouter && q.Memory.Held() < q.Memory.Limit()/3 && !q.Memory.UnderPressure() {
		// Count a large message as at most a ninth of the window. Eight (minCopies) large messages then leave a ninth for the
		// small messages in between.
		size = min(size, q.Window.Bytes/(minCopies+1))
	}
	return Copy{Delivery: d, Seq: q.lastSeq, Messages: uint8(d.Messages()), size: size}
}

// Fits reports whether c fits as a counted copy into 1/divisor of the window. With a divisor of 1, c always fits if there is no
// other counted copy, so that no message is too large to wait.
func (q *Buffer) Fits(c *Copy, divisor int) bool {
	isOnlyCopy := q.counted.copies == 0 && divisor == 1
	fitsByCount := q.Window.Copies == 0 || q.counted.copies+int(c.Messages) <= q.Window.Copies/divisor
	return isOnlyCopy || (fitsByCount && q.counted.bytes+c.size <= q.Window.Bytes/int64(divisor))
}

// IsOverfull reports whether the counted copies exceed the window.
func (q *Buffer) IsOverfull() bool { return !q.Fits(new(Copy), 1) }

// Add appends c, or drops c if there is no room. c.Paced requests pacing, but c becomes a counted copy if the delivery's pacing
// has already ended. idle says that the receiver is not active, which lowers its limit on slots; see UserMemory.SlotsExhausted.
func (q *Buffer) Add(c Copy, idle bool, b *endpoint.Batch) {
	// Credit bounds the paced copies of each publisher, but not their total over many publishers. So when memory is low, a
	// client's paced and provisional copies are limited to Window.Bytes as well.
	tooMuchPaced := !q.ForRouter && q.paced.bytes+q.excess.bytes > q.Window.Bytes && q.Memory.IsLow()
	if q.Memory.Exhausted() || tooMuchPaced {
		q.Dropped(c.Delivery, int(c.Messages), delivery.DropMemory, b)
		return
	}
	c.Paced = c.Paced && c.Delivery.AddWaiter()
	if c.Provisional {
		c.Delivery.AddPart()
	} else if !c.Paced {
		if cause := q.refusal(&c, idle); cause != delivery.NotDropped {
			q.Dropped(c.Delivery, int(c.Messages), cause, b)
			return
		}
	}
	q.hold(c.Delivery)
	q.insert(q.Len(), c)
}

// refusal returns why c must be dropped instead of counted, or delivery.NotDropped.
func (q *Buffer) refusal(c *Copy, idle bool) delivery.Cause {
	switch {
	case !q.Fits(c, 1):
		return delivery.DropWindow
	case !q.ForRouter && q.Memory.SlotsExhausted(!idle):
		return delivery.DropMemory
	}
	return delivery.NotDropped
}

// Remove removes the copy at an index of Copies.
func (q *Buffer) Remove(i int, b *endpoint.Batch) {
	copies := q.Copies()
	c := copies[i]
	copy(copies[1:], copies[:i]) // shift the earlier copies, because i is usually near the front
	copies[0] = Copy{}
	q.head++
	q.stalled = time.Time{}
	if q.Len() > 0 {
		q.stalled = time.Now()
	}
	q.release(&c, b)
}

// ReplaceFirst replaces the first copy, a bundle, by its remainder after some of the messages have been sent.
func (q *Buffer) ReplaceFirst(left Copy) {
	first := &q.copies[q.head]
	q.count(first, -1)
	*first = left
	q.count(first, 1)
	q.stalled = time.Now()
}

// UnpaceOldest turns the oldest paced copy into a counted copy, which frees its publisher's credit. UnpaceOldest does nothing
// unless the copy fits into 1/divisor of the window (see Fits). The owner calls UnpaceOldest for each copy that a client
// consumes, so that publishers keep moving while the client works through its prefetch.
func (q *Buffer) UnpaceOldest(divisor int, b *endpoint.Batch) {
	if q.paced.copies == 0 {
		return
	}
	for i := q.head + q.Search(q.unpacedUpTo+1); ; i++ {
		if c := &q.copies[i]; c.Paced {
			q.unpacedUpTo = c.Seq - 1
			if q.Fits(c, divisor) && q.refusal(c, false) == delivery.NotDropped {
				q.unpace(c, b)
			}
			return
		}
	}
}

// Rules says how Sweep treats the copies.
type Rules struct {
	UnpaceUpTo uint64 // stop pacing the copies up to this Seq
	// Idle says that the receiver is not active. While memory is short, the receiver's copies then expire after Window.Timeout
	// even without Copy.Expires.
	Idle bool
	// KeepExcess keeps the copies whose pacing ends even if they do not fit. The owner must then add no paced copies while
	// IsOverfull, which bounds the excess by the publishers' credit.
	KeepExcess bool
	// Drop, unless nil, returns the owner's reason to drop a copy, or delivery.NotDropped.
	Drop func(Copy) delivery.Cause
}

// NeedsSweep reports whether the paced copies have grown so much since the last Sweep that the owner must sweep before Add. A
// copy whose pacing has ended, for example because another subscriber took the message, stays outside the window until a sweep
// notices. With periodic sweeps alone, such copies could grow far beyond the window.
func (q *Buffer) NeedsSweep() bool {
	return q.paced.copies > q.sweepAt.copies || q.paced.bytes > q.sweepAt.bytes
}

// Sweep turns the copies that are no longer paced into counted copies, and drops the copies that do not fit or have expired.
func (q *Buffer) Sweep(now time.Time, rules Rules, b *endpoint.Batch) {
	reclaim := rules.Idle && (q.Memory.UnderPressure() || q.Memory.SlotsExhausted(false))
	if q.paced.copies == 0 && q.expiring == 0 && !reclaim && rules.Drop == nil {
		return
	}
	moving := q.IsMoving(now)
	remaining := q.copies[:0]
	for _, c := range q.Copies() {
		cause := delivery.NotDropped
		if c.Paced && (c.Seq <= rules.UnpaceUpTo || !c.Delivery.IsPaced()) {
			if !rules.KeepExcess {
				cause = q.refusal(&c, rules.Idle)
			}
			if cause == delivery.NotDropped {
				q.unpace(&c, b)
			}
		}
		// Two kinds of copy do not expire while the receiver is taking earlier copies:
		//   - A paced copy need not expire, because credit already bounds the paced copies.
		//   - A flush marker must not expire before the earlier copies, because its result tells the sender that those copies
		//     have arrived or are lost, and message order depends on that (G3).
		waitsItsTurn := moving && (c.Paced || c.Delivery.Marker)
		mayExpire := (c.Expires || reclaim) && !waitsItsTurn
		if cause == delivery.NotDropped && mayExpire && now.Sub(c.since) >= q.Window.Timeout {
			cause = delivery.DropTime
		}
		if cause == delivery.NotDropped && rules.Drop != nil {
			cause = rules.Drop(c)
		}
		if cause == delivery.NotDropped {
			remaining = append(remaining, c)
			continue
		}
		q.release(&c, b)
		q.Dropped(c.Delivery, int(c.Messages), cause, b)
	}
	clear(q.copies[len(remaining):])
	q.copies = remaining
	q.head = 0
	// Set the thresholds for NeedsSweep. A sweep visits every copy, so the distance to the next sweep grows with the buffer's
	// size, which keeps the amortized cost per added copy constant.
	q.sweepAt = usage{q.paced.copies + q.Messages()/8 + 16, q.paced.bytes + q.paced.bytes/4 + q.Window.Bytes/8}
}

// RestartTimeouts restarts the timeout of every copy at now. The owner calls it when the delay so far was not the receiver's
// fault.
func (q *Buffer) RestartTimeouts(now time.Time) {
	q.stalled = time.Time{}
	for i := q.head; i < len(q.copies); i++ {
		q.copies[i].since = now
		q.stalled = now
	}
}

// EndStall resets StalledSince. The owner calls EndStall after sending a copy directly, bypassing the empty buffer. The call is
// necessary because a buffer that was emptied by dropping its copies still counts as stalled.
func (q *Buffer) EndStall() { q.stalled = time.Time{} }

// Shrink frees the unused slots if they are the majority. The owner calls Shrink periodically, and after the last Remove.
func (q *Buffer) Shrink() {
	if 2*q.Len() < cap(q.copies) {
		q.resize(q.Len())
	}
}

// insert inserts c at index i of Copies, and takes over the caller's hold on the delivery.
func (q *Buffer) insert(i int, c Copy) {
	c.since = time.Now()
	if q.stalled.IsZero() {
		q.stalled = c.since
	}
	q.count(&c, 1)
	n := q.Len()
	switch {
	case i < n/2 && q.head > 0:
		// A copy that a client has given back belongs near the front, where its old slot is usually still free. Shift the earlier
		// copies into that slot.
		q.head--
		copies := q.Copies()
		copy(copies, copies[1:i+1])
		copies[i] = c
		return
	case len(q.copies) < cap(q.copies):
	case q.head > n/2:
		// Enough slots at the front are free to be worth moving the copies down instead of growing the array.
		q.copies = slices.Delete(q.copies, 0, q.head)
		q.head = 0
	default:
		q.resize(n + n/2 + 2)
	}
	q.copies = slices.Insert(q.copies, q.head+i, c)
}

// resize moves the copies to a new array with the given number of slots.
func (q *Buffer) resize(slots int) {
	q.Memory.ChargeSlots(int64(slots-cap(q.copies)) * int64(unsafe.Sizeof(Copy{})))
	q.copies = append(make([]Copy, 0, slots), q.Copies()...)
	q.head = 0
}

// count adds c to the totals if delta is 1, and subtracts c if delta is -1.
func (q *Buffer) count(c *Copy, delta int) {
	u := &q.counted
	if c.Paced {
		u = &q.paced
	} else if c.Provisional {
		u = &q.excess
	}
	u.copies += delta * int(c.Messages)
	u.bytes += int64(delta) * c.size
	if c.Expires {
		q.expiring += delta
	}
}

// unpace counts a paced copy against the window from now on.
func (q *Buffer) unpace(c *Copy, b *endpoint.Batch) {
	q.count(c, -1)
	c.Paced = false
	q.count(c, 1)
	c.Delivery.RemoveWaiter(b)
}

// release ends all accounting for a copy that has left the list.
func (q *Buffer) release(c *Copy, b *endpoint.Batch) {
	q.count(c, -1)
	q.unhold(c.Delivery)
	if c.Paced {
		c.Delivery.RemoveWaiter(b)
	}
	if c.Provisional {
		c.Delivery.Finish(delivery.NoReceiver, nil, b) // leaves the outcome as the owner has recorded it
	}
}

func (q *Buffer) hold(d *delivery.Delivery) {
	d.RetainBuffered(q.Memory.Budget)
	q.Memory.Hold(d.Content.Buffer())
}

func (q *Buffer) unhold(d *delivery.Delivery) {
	q.Memory.Unhold(d.Content.Buffer())
	d.Release()
}
