package storagetest

// Points lists the crash points of package storage. A "before" point precedes a write, and a "synced" or "done" point
// follows it.
var Points = []string{
	"create.state", "create.votes", "create.complete", // a new directory
	"append.before", "append.written", "append.synced",
	"segment.sealed", "list.before", "list.synced", // adding, cutting or deleting segments
	"term.before", "term.synced",
	"vote.before", "vote.written", "vote.synced", // vote.written precedes the sync of any write to the votes file
	"truncate.marked",                  // TruncateFrom, and emptying a log
	"collect.moved", "collect.flushed", // the collector, on its own goroutine
	"reseed.marked", "reseed.discarded", "reseed.done",
	"commit.before", "commit.done",
	"flush.before", "flush.done",
	"record.committed", "record.durable",
	"import.table",                                                          // a staged table was closed, or the last chunk was staged
	"import.before", "import.ingested", "import.replaced", "import.cleaned", // Import.Finish
}
