package leader

import (
	"github.com/posthouse/posthouse/waypoint/internal/dispatch"
	"github.com/posthouse/posthouse/waypoint/internal/leader/batch"
	"github.com/posthouse/posthouse/waypoint/internal/leader/ingest"
	"github.com/posthouse/posthouse/waypoint/internal/leader/limiter"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// cursorPort gives the subpackages limiter (which enforces the retention limits) and ingest (which stores publishes) access to
// the feeds, the dispatcher and the dead letters of this package.
type cursorPort struct {
	feeds       *feedTable
	dispatcher  *dispatcher
	deadLetters *deadLetters
}

// View implements limiter.Cursors.
func (p *cursorPort) View(cur *shard.Cursor) limiter.View {
	d := p.dispatcher
	view := limiter.View{Recent: p.feeds.recent(cur.Feed), Locked: d.locks[cur.Sub], InDoubt: d.inDoubtThrough(cur)}
	if c := d.find(cur.Sub); c != nil {
		view.Core = c.core
	}
	return view
}

// ExpiryChecked implements limiter.Cursors.
func (p *cursorPort) ExpiryChecked(sub uint64) {
	if c := p.dispatcher.find(sub); c != nil {
		c.expiryChecked = true
	}
}

// BacklogChanged implements limiter.Cursors.
func (p *cursorPort) BacklogChanged(sub uint64, change *batch.Change) {
	p.dispatcher.backlogChanged(sub, change, p.deadLetters.moveDropped)
}

// Suspended implements limiter.Cursors.
func (p *cursorPort) Suspended(sub, end uint64) {
	if c := p.dispatcher.find(sub); c != nil {
		c.end = end
		p.dispatcher.notifier.markDirty(c.feed)
	}
}

// Resumed implements limiter.Cursors. Messages that were dropped during the suspension are reported separately, through
// BacklogChanged.
func (p *cursorPort) Resumed(sub uint64) {
	if c := p.dispatcher.find(sub); c != nil {
		c.end = noEnd
		p.dispatcher.wake(c)
	}
}

// isFree implements lastvalue.Config.IsFree. It reports whether a message just waits in the subscription's backlog, which is so
// unless one of these holds:
//   - It is out: in flight to a consumer, or about to be dropped or moved.
//   - It is in doubt: an earlier leader may have delivered it to a router that has not reattached.
//   - It is locked by a transaction.
func (p *cursorPort) isFree(cur *shard.Cursor, seq uint64, priority shard.Priority) bool {
	d := p.dispatcher
	e := d.find(cur.Sub).find(seq)
	isOut := e != nil && e.State != dispatch.Waiting
	mayHaveBeenSent := seq <= max(cur.HighWaterMark, cur.PriorityMarks.At(priority))
	isInDoubt := mayHaveBeenSent && seq <= d.inDoubtThrough(cur)
	return !isOut && !isInDoubt && !d.locks.has(cur.Sub, seq)
}

// Appending implements ingest.Dispatch.
func (p *cursorPort) Appending(b *batch.Batch, id, last uint64) ingest.Feed {
	t := p.feeds.open(id)
	// A subscription's messages may be sent only up to its committed high-water mark, which tells the next leader which messages
	// may have been delivered. Raise the marks in the command that stores the messages, so that waiting consumers do not have to
	// wait for a second command.
	p.dispatcher.marks.collectAtHead(b, t, last)
	return t
}

// Grew implements ingest.Dispatch.
func (p *cursorPort) Grew(id uint64) { p.dispatcher.feedGrew(p.feeds.byID[id]) }
