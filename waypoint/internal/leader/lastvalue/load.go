package lastvalue

import (
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/router/common/queue"
	"github.com/posthouse/posthouse/waypoint/internal/leader/batch"
	"github.com/posthouse/posthouse/waypoint/internal/leader/message"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// A subscription with last-value has an index from each key to the key's newest message, which supersedes the older messages with
// that key. The index is not replicated, so the leader must rebuild it from the backlog after a leader change, after a seek, or
// when last-value is turned on. This file does that. A superseded message that it finds is either dropped at once, or flagged so
// that it is dropped if a consumer returns it; see the package comment.

// maxRecords is the most records that the loader reads at a time, and the most flagged messages that collectReturned checks at a
// time. This bounds the number of drops that each of them adds to one batch (one Raft command).
const maxRecords = 8192

// loader rebuilds indexes by reading the records (message metadata) of their backlogs in the background, so that the leader's
// loop is not blocked. One read is in flight at a time, and its maxRecords are divided equally among the indexes that are
// loading. New publishes go straight into an index, so the loader reads only up to where the backlog ended when loading began.
type loader struct {
	waiting   queue.Ring[*page]
	reading   []*page // owned by the reader's goroutine until isRead is set
	isRead    bool
	hasFailed bool // A read has failed, so no read starts until the next tick.
}

// page is the part of a backlog that an index has yet to load, with the records from the last read.
type page struct {
	index         *index
	from, through uint64 // the seqs that are not read yet
	records       []record
	err           error
}

// record is a stored message with a key.
type record struct {
	key model.Digest
	at  entry
}

// IsLoading reports whether a subscription's index is incomplete. While the index loads, any message may turn out to be
// superseded. So no message may be sent. No message may be evicted for a size limit either, because the backlog may fit once the
// superseded messages are dropped.
func (t *Table) IsLoading(sub uint64) bool {
	x := t.bySub[sub]
	return x != nil && x.isLoading
}

// collectPages puts the records of a finished read into their indexes, and starts the next read. It discards a page whose index
// has been removed or replaced in the meantime.
func (t *Table) collectPages(b *batch.Batch) {
	l := &t.loader
	if l.isRead {
		for _, p := range l.reading {
			if isCurrent := t.bySub[p.index.sub] == p.index; isCurrent {
				t.load(b, p)
			}
		}
		l.reading = nil
		l.isRead = false
	}
	if l.reading != nil || l.hasFailed || l.waiting.Len() == 0 {
		return
	}
	for range min(l.waiting.Len(), maxRecords) {
		l.reading = append(l.reading, l.waiting.Pop())
	}
	pages := l.reading
	t.cfg.Reader.Do(message.NoUser, func(m *shard.Machine) {
		for _, p := range pages {
			p.err = p.read(m, maxRecords/len(pages))
		}
		t.cfg.Epoch.Post(func() { l.isRead = true })
	})
}

// read reads up to n further records.
func (p *page) read(machine *shard.Machine, n int) error {
	it, err := machine.Pending(p.index.sub, p.from)
	if err != nil {
		return err
	}
	for ; n > 0 && it.Next() && it.Message().Seq <= p.through; n-- {
		m := it.Message()
		p.from = m.Seq + 1
		if m.ValueKey != (model.Digest{}) {
			p.records = append(p.records, record{m.ValueKey, entry{Range: m.Range(), priority: m.Priority}})
		}
	}
	err = it.Close()
	if isAtEnd := n > 0 && err == nil; isAtEnd {
		p.from = p.through + 1
	}
	return err
}

// load puts the records of a page into the index, and makes the batch drop or flag the superseded messages.
func (t *Table) load(b *batch.Batch, p *page) {
	x := p.index
	cur, _ := t.cfg.Machine.Cursor(x.sub)
	var older []entry
	for _, r := range p.records {
		switch {
		case t.isGone(b, x, r.at.From):
			// Since the read, the message has been acknowledged or dropped, or this batch already drops it.
		case t.cfg.Machine.IsSuperseded(x.sub, r.at.From):
			older = append(older, r.at)
		default:
			older = x.put(&cur, r.key, r.at, older)
		}
	}
	p.records = nil
	t.supersede(b, x, older, &b.Cmd.Drop)
	t.account(x)
	if p.err != nil {
		t.cfg.Log.Error("cannot read the keys of a backlog with last-value", "subscription", x.sub, "error", p.err)
		t.loader.hasFailed = true
	}
	// Queue the page again if records remain. Also queue it once more if this page had superseded messages (older), which this
	// batch may drop or flag. Loading then ends only after the batch is applied, so that limits and alarms see the backlog
	// without the dropped messages.
	if p.from <= p.through || len(older) > 0 {
		t.loader.waiting.Push(p)
		return
	}
	x.isLoading = false
	t.cfg.OnLoaded(&cur)
}
