package shard

// Result is what Machine.Apply reports to the leader about one command. Streams, Created, Attached and Publish each have one
// element for each operation of their kind, in the command's order. A Result does not alias the bytes of the log entry.
type Result struct {
	Index uint64 // index of the log entry
	Time  int64  // time of the log entry, in elapsed milliseconds

	Streams  []PublishStream // one for each OpenStream
	Created  []CreateResult  // one for each CreateCursor
	Attached []bool          // one for each Attach; false if the Attach was ignored
	Publish  []PublishResult // one for each publish
	Trimmed  Totals          // the messages that the command's Trim operations deleted

	// UpstreamGaps lists the subscriptions whose gaps (the drops to report to the subscriber) grew because another cluster
	// dropped messages that it should have forwarded here. The list may contain duplicates.
	UpstreamGaps []uint64

	// Faults lists the operations that were skipped as invalid, for example because their message and byte totals are
	// inconsistent with the cursor. A fault indicates a bug in the leader. An operation that is merely out of date is ignored,
	// and is not a fault.
	Faults []Fault
	// Err is set if the command was malformed, in which case nothing was applied.
	Err error
}

// CreateResult is the outcome of a CreateCursor.
type CreateResult struct {
	Sub     uint64
	Refused bool // the request was invalid, or the cursor already exists with another address or selector
}

// PublishStatus is the outcome of a publish. Each router numbers its publishes to the shard consecutively, which forms the
// router's publish stream. Apply accepts only the stream's next number.
type PublishStatus uint8

const (
	StatusStored PublishStatus = iota
	StatusNoSubscribers
	StatusRefused
	StatusRepeated      // ignored: the number was already applied
	StatusOutOfOrder    // ignored: the number skips ahead
	StatusUnknownStream // ignored: the stream does not exist
	StatusDuplicate     // a message with the same DedupKey is already stored
	StatusTransaction   // this shard's part of a transaction is committed or prepared
	StatusNotice        // a notice (a forwarding rule's report, without a message) is recorded
)

// PublishResult is the outcome of a publish, and where the message was stored.
type PublishResult struct {
	Status PublishStatus
	// Location is the message's place in the address's unfiltered feed (the feed without a selector or pattern).
	Location
	// FilteredFeeds has the message's place in each feed of StreamPublish.FilteredFeeds, in the same order. These are the feeds
	// with a selector or pattern.
	FilteredFeeds []Location
}

// Location is the feed (message log) and position of a stored message. The zero value means that the message was not stored in
// the feed in question. Another feed of the same PublishResult may still have stored the message.
type Location struct {
	Feed uint64
	At   Position
}

// Fault describes an operation that was skipped as invalid.
type Fault struct {
	Op     string // name of the field of Command that holds the operation
	Item   int    // the operation's index in that field
	Sub    uint64 // affected subscription, if any
	Reason string
}
