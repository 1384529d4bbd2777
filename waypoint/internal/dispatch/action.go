package dispatch

// Kind says what the caller of Step has to do.
type Kind uint8

// The kinds of Action. After every kind except Wait, the caller must call Step again, though not necessarily at once.
const (
	// Wait: the cursor is blocked, and Reason says why. Call Step again after any event, or at WakeAt.
	Wait Kind = iota
	// Continue: the cursor has done a bounded amount of work, and needs no action from the caller.
	Continue
	// Send: deliver Entry to Consumer. The payload is in memory.
	Send
	// Filed: the scan has left Entry waiting. The payload may be needed soon, so cache it if that is cheap.
	Filed
	// Dispose: Entry has expired or has failed too often, and is now Withheld. Drop or dead-letter the message.
	Dispose
	// ReadWaiting: read the payload of Seq, and if possible of the other Seqs, and then call ReadDone.
	ReadWaiting
	// Drained: notify Consumer that the drain has used up the remaining credit (AMQP 2.6.7).
	Drained
	// RoleChanged: notify Consumer of the new value of Consumer.Standby.
	RoleChanged
)

// Reason says what a cursor waits for.
type Reason uint8

// The reasons for a Wait.
const (
	WaitCredit  Reason = iota // no consumer can take a message
	WaitMessage               // the scan has reached the end of the backlog
	WaitGroup                 // an ordered cursor cannot send the next message yet, and does not read ahead
	WaitMemory                // Conditions.MayGrow is false
	WaitResume                // Conditions.Paused is true
	WaitCommit                // a failure must be committed before the sole consumer's immediate retry
	WaitRead                  // the caller must read the messages that Backlog.After has not found
	WaitMark                  // the caller must raise the high-water mark for Entry
	WaitFind                  // the search that Backlog.NextAt has started is still running
)

// An Action is the result of a Step. The pointers in an Action are valid until the next call that changes the cursor.
type Action struct {
	Kind     Kind
	Consumer *Consumer
	Entry    *Entry
	Seq      uint64   // for ReadWaiting
	Seqs     []uint64 // for ReadWaiting; sorted, and owned by the caller

	// For Wait.
	Reason Reason
	WakeAt int64 // when to call Step again, on the clock of Conditions.Now; 0 if no timer is needed
	// NeedsCommand means that a delayed message is due as soon as any command has been applied; see Conditions.Applied.
	NeedsCommand bool
}
