package dispatch

// Kind says what the caller of Step has to do.
type Kind uint8

// The kinds of Action. The caller must call Step again after each of them but Wait, though not necessarily at once.
const (
	// Wait: nothing can be done for Reason. Call Step again after any event, or at WakeAt.
	Wait Kind = iota
	// Continue: the cursor has done a bounded amount of work.
	Continue
	// Send: deliver Entry to Consumer. Its payload is in memory.
	Send
	// Filed: the scan has passed over Entry. Its payload may be needed soon, so keep it in memory if that is cheap.
	Filed
	// Dispose: Entry has expired or has failed too often, and is now Withheld. Drop it or move it.
	Dispose
	// ReadWaiting: read the payload of Seq, and if possible of the other Seqs, and then call ReadDone.
	ReadWaiting
	// Drained: tell Consumer that its remaining credit is used up (AMQP 2.6.7).
	Drained
	// RoleChanged: tell Consumer whether it stands by.
	RoleChanged
)

// Reason says what a cursor waits for.
type Reason uint8

// The reasons for a Wait.
const (
	WaitCredit  Reason = iota // no consumer can take a message
	WaitMessage               // the scan has reached the end of the backlog
	WaitGroup                 // an ordered cursor cannot send its next message yet, and does not read ahead
	WaitMemory                // Conditions.MayGrow is false
	WaitResume                // Conditions.Paused is true
	WaitCommit                // a lone consumer is about to get back a message that it has failed
	WaitRead                  // the caller must read the messages that Backlog.After has not found
	WaitMark                  // the caller must raise the high-water mark for Entry
	WaitFind                  // the caller is searching for the result of Backlog.NextAt
)

// An Action is the result of a Step. Its pointers are valid until the next call that changes the cursor.
type Action struct {
	Kind     Kind
	Consumer *Consumer
	Entry    *Entry
	Seq      uint64   // for ReadWaiting
	Seqs     []uint64 // sorted; the caller owns them

	// For Wait.
	Reason Reason
	WakeAt int64 // when a wait ends by time; 0 if none does
	// NeedsCommand means that a delayed message is due as soon as any command has been applied; see Conditions.Applied.
	NeedsCommand bool
}
