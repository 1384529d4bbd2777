package lastvalue

import (
	"time"

	"github.com/posthouse/posthouse/router/model"
	"github.com/posthouse/posthouse/router/queue"
	"github.com/posthouse/posthouse/waypoint/internal/leader/batch"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

const (
	// maxReadRecords bounds one read, and so the drops that loading adds to a batch.
	maxReadRecords = 8192
	// maxPublishDelay bounds Table.DelaysPublishes, so that a failover stays short (G8).
	maxPublishDelay = time.Second
)

// loader reads the records of backlogs off the loop. It has one read at a time, which the loading indexes share equally.
// Publishes go straight into an index, so loading ends where the backlog ended when it began.
type loader struct {
	waiting   queue.Ring[*page]
	reading   []*page // they belong to the reader's goroutine until isRead
	isRead    bool
	hasFailed bool // no read starts until the next tick
}

// page is the part of a backlog that its index has yet to load, with the records that were last read from it.
type page struct {
	index         *index
	from, through uint64 // the seqs that are not read yet
	records       []record
	err           error
}

// record is a stored message with a key.
type record struct {
	key model.Digest
	at  shard.Range
}

// IsLoading reports whether a subscription's index is incomplete. None of its messages may be sent until then.
func (t *Table) IsLoading(sub uint64) bool {
	x := t.bySub[sub]
	return x != nil && x.isLoading
}

// DelaysPublishes reports whether a new leader should let publishes wait for the indexes. An update of a key that is not
// loaded yet takes room, so a full backlog would refuse it, or drop the only value of another key.
func (t *Table) DelaysPublishes() bool {
	isLoading := t.loader.waiting.Len()+len(t.loader.reading) > 0
	return isLoading && t.cfg.Epoch.Now().Sub(t.cfg.Epoch.Started()) < maxPublishDelay
}

// collectPages loads the pages that have been read, and starts the next read.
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
	for range min(l.waiting.Len(), maxReadRecords) {
		l.reading = append(l.reading, l.waiting.Pop())
	}
	pages := l.reading
	t.cfg.Reader.Do(func(m *shard.Machine) {
		for _, p := range pages {
			p.err = p.read(m, maxReadRecords/len(pages))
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
			p.records = append(p.records, record{m.ValueKey, m.Range()})
		}
	}
	err = it.Close()
	if isAtEnd := n > 0 && err == nil; isAtEnd {
		p.from = p.through + 1
	}
	return err
}

// load puts the records of a page into its index, and adds what they supersede to the batch.
func (t *Table) load(b *batch.Batch, p *page) {
	x := p.index
	var older []shard.Range
	for _, r := range p.records {
		switch {
		case t.isGone(b, x, r.at.From):
			// It was settled since the read.
		case t.cfg.Machine.IsSuperseded(x.sub, r.at.From):
			older = append(older, r.at)
		default:
			older = x.put(r.key, r.at, older)
		}
	}
	p.records = nil
	t.supersede(b, x, older, &b.Cmd.Drop)
	t.account(x)
	if p.err != nil {
		t.cfg.Log.Error("cannot read the keys of a backlog with last-value", "subscription", x.sub, "error", p.err)
		t.loader.hasFailed = true
	}
	if p.from <= p.through {
		t.loader.waiting.Push(p)
		return
	}
	x.isLoading = false
	t.cfg.Dispatch.KeysLoaded(x.sub)
}
