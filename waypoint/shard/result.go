package shard

// Result is what Apply tells the proposer of a command. It holds nothing of the command's bytes.
type Result struct {
	Index uint64 // of the entry
	Time  int64  // of the entry, elapsed milliseconds

	Streams  []PublishStream // for each LaneOpen
	Created  []CreateResult  // for each Start
	Attached []bool          // for each Attach: taken, or too late
	Publish  []PublishResult // for each Publish
	Trimmed  Totals          // what the Trims deleted

	// Faults are parts of the command that can't be right (an unknown cause, totals that don't fit the cursor):
	// left out, and a bug of whoever made them. What merely came too late is not a fault.
	Faults []Fault
	// Err is why nothing of the command was applied: its bytes make no sense.
	Err error
}

// CreateResult is the answer to a Start.
type CreateResult struct {
	Sub     uint64
	Topic   uint64
	Found   bool     // it had a cursor already
	Start   Position // where it began
	Refused bool     // it can't have one: another address than it had, or no address
}

// PublishStatus says what became of a publish.
type PublishStatus uint8

const (
	StatusStored PublishStatus = iota
	StatusNoSubscribers
	StatusRefused
	StatusRepeated      // its number was in already: nothing happened
	StatusOutOfOrder    // its number is not the next one: nothing happened
	StatusUnknownStream // its lane is not known: nothing happened
	StatusDuplicate     // it was kept before
)

// PublishResult is what became of a publish: if it was kept, where.
type PublishResult struct {
	Status         PublishStatus
	Location                  // in the address's own topic
	SelectorTopics []Location // for each Also of the publish
}

// Location is where a message is kept; zero if it is not.
type Location struct {
	Topic uint64
	At    Position
}

// Fault names a part of a command that was left out because it can't be right.
type Fault struct {
	Op     string // the field of Command
	Item   int    // its index there
	Sub    uint64 // whom it concerned, if anyone
	Reason string
}
