package dispatch

import (
	"slices"

	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// Message is what dispatch knows of a stored message. Times are elapsed milliseconds on the Raft group's clock.
type Message struct {
	Seq    uint64
	Before shard.Totals // the topic's running totals without the message
	After  shard.Totals // and with it
	Time   int64        // when it was stored
	Due    int64        // when its delivery delay ends; 0 if it has none
	Group  uint64       // the hash of its group-id (AMQP 3.2.4); 0 if it has none

	// The fields of shard.Expiry are separate, so that Priority fills their padding. That saves 16 bytes for each Entry.
	Until    int64
	TTL      uint32
	Priority shard.Priority // the default if it has a group
}

// Expiry returns the message's TTL and absolute expiry time.
func (m *Message) Expiry() shard.Expiry { return shard.Expiry{TTL: m.TTL, Until: m.Until} }

// Range returns the range that contains only this message.
func (m *Message) Range() shard.Range {
	return shard.Range{From: m.Seq, Through: m.Seq, Before: m.Before, After: m.After}
}

func (m *Message) end() shard.Position { return shard.Position{Seq: m.Seq, Totals: m.After} }

// History is what has happened to a message before the cursor met it.
type History struct {
	shard.DeliveryState
	MaybeSeen bool // an earlier leader, or this one before a seek, may have sent it
}

// State says where a message is. In every state but Waiting, the message is out.
type State uint8

// The states of an Entry.
const (
	Waiting  State = iota // no consumer has it
	Sent                  // a consumer has it, and has given no outcome
	Settling              // its outcome is not committed yet
	Locked                // no consumer has it, but a transaction may still settle it
	Withheld              // it is about to be dropped or moved to another address
	removed               // it has left the backlog
)

// An Entry is an unsettled message that the cursor keeps track of. The cursor owns it and reuses it, so a pointer to it is
// valid only until the next call that changes the cursor. The caller may write SentAt and GapTicket, and no other field.
type Entry struct {
	Message

	SentAt    int64  // for the caller
	GapTicket uint64 // for the caller

	// RetryAt is when its last redelivery delay ends or has ended. It is 0 unless the message is a retry, which takes turns with
	// the other messages. It is set with the outcome.
	RetryAt  int64
	Attempts uint32 // unsuccessful deliveries so far; with Seq, it identifies a delivery
	Failures uint32 // those that count toward max-deliveries

	firstAttempt uint32 // Attempts when the entry was made
	sentTo       uint32 // the union of Consumer.bit of those that have had it since then

	Outcome     Outcome // valid while it is Settling
	State       State
	Redelivered bool // a client may have seen it

	isDeadLetter     bool  // it is flagged as one, and is never sent again
	acceptedLate     bool  // see Cursor.AcceptLate
	isAhead          bool  // the scan has not passed it
	isBlocker        bool  // it is Sent, and counts in group.blockers
	isAwaited        bool  // it is Settling, and counts in outcomeQueue.awaited
	failedRepeatedly bool  // it has had a second strike, and counts in Cursor.repeaters
	returns          uint8 // how often in a row a consumer has returned it without a counted failure
	list             list  // where the index has it; listNone unless it is Waiting
	rank             int64 // its order in that list; see key

	group      *group    // the group in which it takes its turn, or nil
	consumer   *Consumer // set while it is Sent or Settling
	prev, next *Entry    // in Consumer.deliveries
	returned   *returned // nil until a consumer has abandoned it, or returned it without a counted failure
}

// returned holds the fields that few entries need.
type returned struct {
	lastBy    *Consumer   // the consumer that Entry.returns refers to
	refusedBy []*Consumer // have declared it undeliverable-here (AMQP 3.4.5); sorted by id
	oversize  Oversize    // of the last refusal
	suspicion suspicion
}

// Oversize is the size of a message, and the max-message-size of a link that it exceeds. Both are in bytes.
type Oversize struct{ Size, Limit uint64 }

// Consumer returns the consumer that has the message, or nil unless it is Sent or Settling.
func (e *Entry) Consumer() *Consumer { return e.consumer }

// awaitsScan reports whether the entry is neither out nor filed.
func (e *Entry) awaitsScan() bool { return e.State == Waiting && e.list == listNone }

// freeReturns is how often in a row a message may be returned without a counted failure before that counts as a strike.
// Qpid JMS releases the message when a listener throws, and that must not loop at full speed.
const freeReturns = 2

// strikes returns how often the message has caused trouble: its failures, and its returns beyond freeReturns.
func (e *Entry) strikes() uint32 { return e.Failures + e.excessReturns() }

func (e *Entry) excessReturns() uint32 { return uint32(max(int(e.returns)-freeReturns, 0)) }

// countReturn records that x has returned the message without a counted failure.
func (e *Entry) countReturn(x *Consumer) {
	r := e.ensureReturned()
	if r.lastBy != nil && r.lastBy.left {
		// A consumer that closes returns all that it has prefetched, which says nothing about the message.
		e.returns = 0
	}
	r.lastBy = x
	const maxReturns = 255
	if e.returns < maxReturns {
		e.returns++
	}
}

// refuse records that x must not get the message again.
func (e *Entry) refuse(x *Consumer) {
	r := e.ensureReturned()
	r.refusedBy = slices.DeleteFunc(r.refusedBy, func(other *Consumer) bool { return other.left })
	r.refusedBy = with(r.refusedBy, x)
}

func (e *Entry) hasRefusals() bool { return e.returned != nil && len(e.returned.refusedBy) > 0 }

func (e *Entry) isRefusedBy(x *Consumer) bool {
	if e.returned == nil {
		return false
	}
	_, found := findByID(e.returned.refusedBy, x.id)
	return found
}

func (e *Entry) ensureReturned() *returned {
	if e.returned == nil {
		e.returned = new(returned)
	}
	return e.returned
}

// A Pool keeps unused entries for the cursors of one goroutine, so that steady traffic allocates none. The zero value is
// ready to use.
type Pool struct{ free []*Entry }

// maxPooled bounds a Pool to a few megabytes.
const maxPooled = 16 << 10

func (p *Pool) get(m *Message, h *History) *Entry {
	var e *Entry
	if n := len(p.free); n > 0 {
		e = p.free[n-1]
		p.free = p.free[:n-1]
	} else {
		e = new(Entry)
	}
	e.Message = *m
	e.Attempts = h.Attempts
	e.firstAttempt = h.Attempts
	e.Failures = h.Failures
	e.Redelivered = h.MaybeSeen
	e.isDeadLetter = h.DeadLetter
	return e
}

func (p *Pool) put(e *Entry) {
	if len(p.free) < maxPooled {
		*e = Entry{}
		p.free = append(p.free, e)
	}
}
