package shard

// Result is the outcome of Apply, which the leader receives. A Result does not alias the bytes of the log entry.
type Result struct {
	Index uint64 // index of the log entry
	Time  int64  // time of the log entry, in elapsed milliseconds

	Streams  []PublishStream // one for each OpenStream
	Created  []CreateResult  // one for each CreateCursor
	Attached []bool          // one for each Attach; false if the Attach was ignored
	Publish  []PublishResult // one for each publish
	Trimmed  Totals          // deleted by Trim operations

	// UpstreamGaps lists the subscriptions whose gaps grew because another cluster dropped messages. The list may contain
	// duplicates.
	UpstreamGaps []uint64

	// Faults lists the operations that were skipped as invalid, for example because of totals that are inconsistent with the
	// cursor. A fault indicates a bug in the leader. A stale operation is not a fault.
	Faults []Fault
	// Err is set if the command was malformed, in which case nothing was applied.
	Err error
}

// CreateResult is the outcome of a CreateCursor.
type CreateResult struct {
	Sub     uint64
	Refused bool // the request was invalid, or the existing cursor has another view
}

// PublishStatus is the outcome of a publish.
type PublishStatus uint8

const (
	StatusStored PublishStatus = iota
	StatusNoSubscribers
	StatusRefused
	StatusRepeated      // ignored: the number was already applied
	StatusOutOfOrder    // ignored: the number skips ahead
	StatusUnknownStream // ignored: the stream does not exist
	StatusDuplicate     // a message with the same DedupKey is already stored
	StatusTransaction   // the transaction's part is committed or prepared
	StatusNotice        // the notice of a forwarding rule is recorded
)

// PublishResult is the outcome of a publish, and where the message was stored.
type PublishResult struct {
	Status        PublishStatus
	Location                 // in the address's unfiltered feed
	FilteredFeeds []Location // one for each of StreamPublish.FilteredFeeds
}

// Location is the feed and position of a stored message. The zero value means that the message was not stored.
type Location struct {
	Feed uint64
	At   Position
}

// Fault describes an operation that was skipped as invalid.
type Fault struct {
	Op     string // name of the Command field
	Item   int    // index in that field
	Sub    uint64 // affected subscription, if any
	Reason string
}
