package storagetest

// Points lists the crash points of package storage. A "before" point precedes a write, and a "synced" or "done" point
// follows it.
var Points = []string{
	"create.log", "create.state", "create.votes", "create.complete", // a new directory
	"append.before", "append.synced",
	"term.before", "term.synced",
	"vote.before", "vote.written", "vote.synced", // vote.written precedes the sync of any write to the votes file
	"truncate.marked", "truncate.before", "truncate.synced", // TruncateFrom, and emptying a log
	"release.before", "release.done", // TruncateBefore deletes entries
	"reseed.marked", "reseed.before", "reseed.synced", "reseed.done",
	"commit.before", "commit.done",
	"flush.before", "flush.done",
	"record.committed", "record.durable",
	"import.table", "import.progress", // staging chunks
	"import.before", "import.ingested", "import.replaced", "import.cleaned", // Finish
}
