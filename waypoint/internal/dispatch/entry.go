package dispatch

import (
	"slices"

	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// Message is the metadata of a stored message. Time and Due are elapsed milliseconds on the Raft group's clock.
type Message struct {
	Seq uint64
	// Before holds the subscription's running totals of messages and bytes, up to but excluding this message.
	Before shard.Totals
	After  shard.Totals // the same totals including this message
	Time   int64        // when the message was stored
	Due    int64        // when the delivery delay ends; 0 without a delay
	Group  uint64       // the hash of the group-id (AMQP 3.2.4); 0 without a group-id

	// Until is the absolute expiry time in Unix milliseconds, and TTL is in milliseconds after Time. Each is 0 if not set. A
	// shard.Expiry would hold the same two values, but with padding between them. With separate fields, Priority fits into that
	// space, which saves 16 bytes per allocated Entry.
	Until    int64
	TTL      uint32
	Priority shard.Priority // always the default for a message in a group
}

// Expiry returns the message's TTL and absolute expiry time.
func (m *Message) Expiry() shard.Expiry { return shard.Expiry{TTL: m.TTL, Until: m.Until} }

// Range returns the range that contains only this message.
func (m *Message) Range() shard.Range {
	return shard.Range{From: m.Seq, Through: m.Seq, Before: m.Before, After: m.After}
}

func (m *Message) end() shard.Position { return shard.Position{Seq: m.Seq, Totals: m.After} }

// History is the delivery history that a message had before the cursor created an entry for the message.
type History struct {
	shard.DeliveryState
	MaybeSeen bool // an earlier leader, or this leader before a seek, may have sent the message
}

// State says where a message is. A message in any state but Waiting is said to be "out".
type State uint8

// The states of an Entry.
const (
	Waiting  State = iota // no consumer holds the message
	Sent                  // a consumer holds the message, and has given no outcome
	Settling              // the consumer's outcome is not committed yet
	Locked                // no consumer holds the message, but a transaction may still settle it
	Withheld              // the message is about to be dropped or moved to another address
	removed               // the message has left the backlog
)

// An Entry is the cursor's state for an unsettled message. The cursor scans the subscription's backlog in order, and creates
// entries for the messages that it passes. It "files" a Waiting entry by adding it to a list of the index, which consumers search
// for their next message. See doc.go.
//
// The cursor owns and reuses entries, so an *Entry is valid only until the next call that changes the cursor. The caller may
// write SentAt and GapTicket, and no other field.
type Entry struct {
	Message

	SentAt    int64  // when the message was sent; set by the caller for Cursor.OldestUnacked
	GapTicket uint64 // identifies the gap report that the delivery carries, or is 0; set by the caller (see GapReports)

	// RetryAt is when the latest redelivery delay ends or ended, and is set by Cursor.Settle. A nonzero RetryAt marks the message
	// as a retry. A consumer gets retries and other messages alternately; see Cursor.search.
	RetryAt  int64
	Attempts uint32 // unsuccessful deliveries so far; Seq and Attempts identify a delivery
	Failures uint32 // the attempts that count toward max-deliveries

	// firstAttempt is the value of Attempts when the entry was created. Cursor.PastDelivery ignores late outcomes of earlier
	// attempts, because those deliveries may date from before a seek.
	firstAttempt uint32
	// sentTo is a bit set of the consumers that this entry was sent to; see Consumer.bit. Cursor.PastDelivery uses it to ignore
	// late outcomes from other consumers.
	sentTo uint32

	Outcome     Outcome // valid while State is Settling
	State       State
	Redelivered bool // a client may have seen the message

	isDeadLetter bool // the message is flagged as a dead letter, and is never sent again
	// acceptedLate means that a consumer has accepted the message after the ack-timeout revoked the delivery; see
	// Cursor.AcceptLate.
	acceptedLate bool
	isAhead      bool // the scan (table.next) has not reached the entry yet
	// isBlocker means that the entry is Sent, and holds up its message group because it has failed repeatedly. The entry counts
	// in group.blockers.
	isBlocker bool
	// isAwaited means that a consumer has given the message back for an immediate retry, and that this outcome is not committed
	// yet (Settling). The cursor sends nothing meanwhile, so that no other message overtakes the retry. The entry counts in
	// outcomeQueue.awaited.
	isAwaited bool
	// failedRepeatedly means that the message has had at least two strikes (see Entry.strikes), and counts in
	// Cursor.repeatedlyFailed.
	failedRepeatedly bool
	// returns counts how often in a row consumers have given the message back without a failure that counts toward
	// max-deliveries; see freeReturns.
	returns uint8
	list    list  // the index list that holds the entry; listNone unless State is Waiting
	rank    int64 // the sort order in that list; see key

	group      *group    // the group that the entry is currently a member of, or nil
	consumer   *Consumer // set while State is Sent or Settling
	prev, next *Entry    // the neighbors in the linked list Consumer.deliveries
	// returned is nil until a consumer refuses the message, loses its link while holding the message, or gives the message back
	// without a counted failure.
	returned *returned
}

// returned holds the fields that are needed only after a message has come back from a consumer. They are allocated separately,
// because few entries need them.
type returned struct {
	lastBy    *Consumer   // the last consumer to give the message back without a counted failure
	refusedBy []*Consumer // the consumers that answered undeliverable-here (AMQP 3.4.5); sorted by id
	oversize  Oversize    // set if the last delivery exceeded the link's max-message-size
	suspicion suspicion
}

// Oversize is the size of a message, and the link's max-message-size that the message exceeds. Both are in bytes.
type Oversize struct{ Size, Limit uint64 }

// Consumer returns the consumer that holds the message, or nil unless the entry is Sent or Settling.
func (e *Entry) Consumer() *Consumer { return e.consumer }

// awaitsScan reports whether the entry is Waiting but in no list, so that the scan still has to file the entry.
func (e *Entry) awaitsScan() bool { return e.State == Waiting && e.list == listNone }

// freeReturns is how often in a row consumers may give a message back without a penalty. It applies to returns that do not count
// toward max-deliveries, such as a release. Each further return delays the redelivery; see Entry.strikes. The delay is needed
// because Qpid JMS releases the message when a listener throws, and would otherwise loop at full speed.
const freeReturns = 2

// strikes returns the message's counted failures, plus its returns beyond freeReturns. Strikes lengthen the redelivery delay, and
// can make the message hold up its group.
func (e *Entry) strikes() uint32 { return e.Failures + e.excessReturns() }

func (e *Entry) excessReturns() uint32 { return uint32(max(int(e.returns)-freeReturns, 0)) }

// countReturn records that x has given the message back without a counted failure.
func (e *Entry) countReturn(x *Consumer) {
	r := e.ensureReturned()
	if r.lastBy != nil && r.lastBy.left {
		// Restart the count, because the consumer that last gave the message back has left. A closing consumer releases every
		// prefetched message, so that release was no sign of a bad message.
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

// A Pool keeps unused entries for the cursors of one goroutine, so that steady traffic allocates no entries. The zero value is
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
