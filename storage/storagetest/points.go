package storagetest

// Points lists the crash points: the named steps in package storage at which a test can simulate a crash. A "before" point
// precedes a write, and a "synced" or "done" point follows the write.
var Points = []string{
	"create.state", "create.votes", "create.complete", // a new directory
	"append.before", "append.written", "append.synced",
	"segment.sealed", "list.before", "list.synced", // adding, cutting or deleting segments
	"term.before", "term.synced",
	"vote.before", "vote.written", "vote.synced", // vote.written precedes the sync of any write to the votes file
	"truncate.marked",                  // TruncateFrom, and emptying a log
	"collect.moved", "collect.flushed", // freeing old segments, on a background goroutine
	"reseed.marked", "reseed.discarded", "reseed.done",
	"commit.before", "commit.done",
	"flush.before", "flush.done",
	"record.committed", "record.durable",
	"import.table",                                                          // an import closed a table file, or wrote its last chunk
	"import.before", "import.ingested", "import.replaced", "import.cleaned", // Import.Finish
}
