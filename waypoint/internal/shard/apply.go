package shard

import (
	"slices"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
)

// applyContext holds the state of applying one command. Operations change memory and mark cursors, feeds and streams as dirty.
// Each dirty record is written once, at the end of the command.
type applyContext struct {
	m      *Machine
	batch  batch
	result *Result

	lastBefore counters         // Machine.last before the command; end writes the header record if it has changed
	cursors    []*cursor        // dirty
	feeds      []*feed          // dirty
	streams    []*publishStream // dirty
	sources    []*source        // dirty
	// The dirty span pages, each of which is one record that stores several ranges of seqs. A page may be listed more than once.
	spanPages []spanPage
	stored    []storedMessage // The messages that this command has stored, in order of seq (sequence number).
	targets   []target        // the feeds that store the current publish
	lastFeed  *feed           // the last result of unfilteredFeed; valid only among the publishes of one command
	// dedupEntries lists the message IDs that the command has added. applyContext.end writes their records.
	dedupEntries []dedupEntry
	// committing is set while the command applies the publishes of a transaction part, which is this shard's share of a
	// transaction. These publishes follow the operation that commits the part, and have no stream numbers of their own.
	committing bool
	// partTails lists the tails (the separately uploaded remainders of large messages) of the transaction part that is being
	// committed. A tail leaves the list when its message is stored.
	partTails partsList
	moves     []EditDrops // the entries of Command.EditDrops that have Moved set

	// Scratch space.
	key, upper, value []byte
	pieces, spare     []Range
	headerRecord      pb.ShardHeaderRecord
	streamRecord      pb.ShardStreamRecord
	deliveriesRecord  pb.ShardDeliveriesRecord
}

// maxFaults bounds Result.Faults.
const maxFaults = 16

func (ac *applyContext) begin(m *Machine, b batch, result *Result) {
	ac.m = m
	ac.batch = b
	ac.result = result
	ac.lastBefore = m.last
}

// run applies the operations of c in the order of Command's fields. The leader relies on each operation seeing the effects of the
// earlier operations. For example, Command.Evict can drop a message that Command.Publish has just stored.
func (ac *applyContext) run(c *Command) {
	ac.moves = slices.DeleteFunc(slices.Clone(c.EditDrops), func(x EditDrops) bool { return !x.Moved })
	for i, x := range c.Fork {
		ac.extendFork(i, x)
	}
	for i := range c.OpenStream {
		ac.openStream(i, c.OpenStream[i])
	}
	each(c.DeleteStream, ac.deleteStream)
	for i := range c.CreateCursor {
		ac.createCursor(i, &c.CreateCursor[i])
	}
	each(c.Share, ac.share)
	each(c.DeleteCursor, ac.deleteCursor)
	each(c.SetLimits, ac.setLimits)
	each(c.Attach, ac.attach)
	each(c.Detach, ac.detach)
	each(c.JoinShared, ac.joinShared)
	each(c.LeaveShared, ac.leaveShared)
	each(c.AckRefusals, ac.ackRefusals)
	for i := range c.Ack {
		ac.settle("Ack", i, c.Ack[i].Sub, c.Ack[i].Ranges, 0)
	}
	for i := range c.FailDelivery {
		ac.failDelivery(&c.FailDelivery[i])
	}
	each(c.Interrupt, ac.interrupt)
	each(c.Annotate, ac.annotate)
	each(c.FlagSuperseded, ac.flagSuperseded)
	for i := range c.Rejected {
		ac.settle("Rejected", i, c.Rejected[i].Sub, c.Rejected[i].Ranges, model.CauseRejected)
	}
	for i := range c.Drop {
		ac.drop("Drop", i, &c.Drop[i])
	}
	each(c.AckGap, ac.ackGap)
	each(c.ReportReplaced, ac.reportReplaced)
	each(c.ResumeCursor, ac.resumeCursor)
	for i := range c.RaiseHighWaterMark {
		ac.raiseHighWaterMark(c.RaiseHighWaterMark[i].Sub, c.RaiseHighWaterMark[i].HighWaterMark)
		ac.raisePriorityMarks(c.RaiseHighWaterMark[i])
	}
	for i, x := range c.Prepend {
		ac.prepend(i, x)
	}
	for i := range c.Seek {
		ac.seek(i, &c.Seek[i])
	}
	for i := range c.Trim {
		ac.trim(i, &c.Trim[i])
	}
	each(c.AbortUpload, ac.abortUpload)
	// Dedup pages and their feeds must be deleted before the publishes, because writeDedupEntries assumes that the pages exist.
	for _, number := range c.DeleteDedupPage {
		ac.deletePage(ac.m.Dedup.pages[number])
	}
	if len(c.Publish) > 0 {
		ac.result.Publish = make([]PublishResult, len(c.Publish))
		// Allocate once. A transaction to many feeds can store 100,000 records, and growing the slice to that size in steps would
		// allocate five times as much.
		ac.stored = slices.Grow(ac.stored, maxRecords(c.Publish))
	}
	for i := range c.Publish {
		ac.result.Publish[i] = ac.publish(&c.Publish[i])
	}
	ac.lastFeed = nil
	// If the last publishes belonged to a transaction part, end that part now, because a part must not continue into the next
	// command.
	ac.endPart()
	each(c.EndTransaction, ac.endTransaction)
	each(c.DeleteSource, ac.deleteSource)
	for i := range c.Redeliver {
		ac.redeliver(i, &c.Redeliver[i])
	}
	for i := range c.SuspendCursor {
		ac.suspendCursor(i, &c.SuspendCursor[i])
	}
	for i := range c.Evict {
		ac.evict(i, &c.Evict[i])
	}
	for i := range c.EditDrops {
		ac.editDrops(i, &c.EditDrops[i])
	}
	for i := range c.Part {
		ac.appendPart(&c.Part[i])
	}
	each(c.SetStatus, ac.setStatus)
	each(c.Rename, ac.rename)
	for i, x := range c.Rebind {
		ac.rebind(i, x)
	}
	if c.Recover != nil {
		ac.recover(c.Recover)
	}
	ac.m.last.metaRequest = max(ac.m.last.metaRequest, c.MetaRequest)
}

// maxRecords returns an upper bound on the message records that the publishes store.
func maxRecords(publishes []StreamPublish) int {
	n := len(publishes)
	for i := range publishes {
		n += len(publishes[i].FilteredFeeds)
	}
	return n
}

func each[T any](ops []T, apply func(T)) {
	for _, op := range ops {
		apply(op)
	}
}

// end writes the dirty records.
func (ac *applyContext) end() {
	for _, c := range ac.cursors {
		ac.writeCursor(c)
	}
	each(ac.feeds, ac.writeFeed)
	each(ac.streams, ac.writeStream)
	each(ac.sources, ac.writeSource)
	ac.sources = nil
	ac.writeSpanPages()
	ac.writeDedupEntries()
	// The next command reuses the slices. Clear the elements, so that deleted cursors, feeds and streams can be garbage
	// collected.
	clear(ac.cursors)
	clear(ac.feeds)
	clear(ac.streams)
	clear(ac.stored)
	clear(ac.targets)
	ac.cursors = ac.cursors[:0]
	ac.feeds = ac.feeds[:0]
	ac.streams = ac.streams[:0]
	ac.stored = ac.stored[:0]
	if last := ac.m.last; last != ac.lastBefore {
		r := &ac.headerRecord
		r.MinVersion = last.level
		r.Time = ac.m.time
		r.LastSeq = last.seq
		r.LastFeed = last.feed
		r.LastStream = last.stream
		r.LastMetaRequest = last.metaRequest
		r.LastDedupPage = last.dedupPage
		r.LastRecovery = last.recovery
		ac.setProto(r, keyHeader)
	}
	ac.batch = nil
	ac.result = nil
}

func (ac *applyContext) set(value []byte, kind keyKind, numbers ...uint64) {
	ac.key = appendKey(ac.key[:0], kind, numbers...)
	ac.batch.Set(ac.key, value)
}

// setReference writes a record that points to a payload in the Raft entry. The key consists of kind and two numbers: a feed's ID
// and a seq for keyMessage, or the ID of a list of parts and a byte offset for keyPart.
func (ac *applyContext) setReference(p storage.Pointer, value []byte, kind keyKind, first, second uint64) {
	ac.key = appendKey(ac.key[:0], kind, first, second)
	ac.batch.SetReference(ac.key, p, value)
}

// deleteReferences deletes the records that setReference wrote with the given kind and first number, and with a second number in
// [from, through]. For example, it deletes a range of seqs from one feed.
func (ac *applyContext) deleteReferences(kind keyKind, first, from, through uint64) {
	ac.key = appendKey(ac.key[:0], kind, first, from)
	ac.upper = appendKeyAfter(ac.upper[:0], kind, first, through)
	ac.batch.DeleteReferences(ac.key, ac.upper)
}

func (ac *applyContext) setProto(record pb.Versioned, kind keyKind, numbers ...uint64) {
	ac.value = appendProto(ac.value[:0], record)
	ac.set(ac.value, kind, numbers...)
}

func (ac *applyContext) delete(kind keyKind, numbers ...uint64) {
	ac.key = appendKey(ac.key[:0], kind, numbers...)
	ac.batch.Delete(ac.key)
}

// deleteAll deletes all keys of a kind with the given first number.
func (ac *applyContext) deleteAll(kind keyKind, first uint64) {
	ac.key = appendKey(ac.key[:0], kind, first)
	ac.upper = appendKeyAfter(ac.upper[:0], kind, first)
	ac.batch.DeleteRange(ac.key, ac.upper)
}

// fault records an invalid operation in the result. Only a command's first fault is logged.
func (ac *applyContext) fault(op string, item int, sub uint64, reason string) {
	if len(ac.result.Faults) == 0 {
		ac.m.config.Logger.Error("skipped an invalid operation", "index", ac.result.Index, "op", op, "item", item,
			"subscription", sub, "reason", reason)
	}
	if len(ac.result.Faults) < maxFaults {
		ac.result.Faults = append(ac.result.Faults, Fault{Op: op, Item: item, Sub: sub, Reason: reason})
	}
}
