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
	// Filed: the scan (the cursor's pass through the backlog) could not send Entry, and has put it in a list of waiting messages.
	// The payload may be needed soon, so cache it if that is cheap.
	Filed
	// Dispose: Entry has expired or has failed too often, and is now Withheld from all consumers. Drop or dead-letter the
	// message.
	Dispose
	// ReadWaiting: read the payload of the waiting message Action.Seq, and if possible the payloads of Action.Seqs, and then call
	// Cursor.ReadDone.
	ReadWaiting
	// Drained: tell Consumer that its drain (a request to use up the link's credit now, AMQP 2.6.7) has ended, and that no credit
	// remains.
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
	// The cursor is ordered (all messages form one group), and the scan has stopped, because an earlier message is still waiting,
	// or because a router that has not reported its deliveries yet may hold an earlier message.
	WaitGroup
	WaitMemory // the cursor has used up its share of memory (Conditions.MayGrow is false)
	WaitResume // Conditions.Paused is true
	// The subscription's only consumer has reported a failed delivery. That message must be redelivered before any other, but not
	// until the failure is committed.
	WaitCommit
	WaitRead // The next message of the backlog is not in memory (see Backlog.After), so the caller must read it.
	// Entry lies beyond the high-water mark (the committed seq up to which messages may be sent), so the caller must raise the
	// mark.
	WaitMark
	WaitFind // Backlog.NextAt is still searching the backlog for messages of a higher priority.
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
	// NeedsCommand is set when a delayed message has reached its delivery time according to Conditions.Now. The message counts as
	// due only when the time of the last applied command (Conditions.Applied) has reached the delivery time too, so the caller
	// must get a new Raft command applied.
	NeedsCommand bool
}
