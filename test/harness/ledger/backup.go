package ledger

import (
	"maps"
	"slices"
)

// Backup records what a backup must hold: every message that was accepted before it began, unless the subscriber had
// received the message by the time it ended.
type Backup struct {
	ledger     *Ledger
	outcomes   map[string][]Outcome       // by publisher, when the backup began
	acked      map[string]map[string]bool // by subscriber, when the backup began
	deliveries map[string][]Delivery      // by subscriber, when the backup ended
}

// BeginBackup must be called before the backup is requested.
func (l *Ledger) BeginBackup() *Backup {
	l.mu.Lock()
	defer l.mu.Unlock()
	b := &Backup{l, map[string][]Outcome{}, map[string]map[string]bool{}, map[string][]Delivery{}}
	for name, p := range l.publishers {
		p.mu.Lock()
		b.outcomes[name] = slices.Clone(p.outcomes)
		p.mu.Unlock()
	}
	for name, s := range l.subscribers {
		s.mu.Lock()
		b.acked[name] = maps.Clone(s.acked)
		s.mu.Unlock()
	}
	return b
}

// End must be called after the backup is complete.
func (b *Backup) End() {
	b.ledger.mu.Lock()
	defer b.ledger.mu.Unlock()
	for name := range b.acked {
		s := b.ledger.subscribers[name]
		s.mu.Lock()
		b.deliveries[name] = s.inOrder()
		s.mu.Unlock()
	}
}

// Restore returns the ledger of a cluster that was restored from the backup, and its subscribers by name. Messages that
// were accepted after the backup began may be missing there. Acknowledgements that were committed before still hold.
// The original publishers must have stopped.
func (b *Backup) Restore() (*Ledger, map[string]*Subscriber) {
	b.ledger.mu.Lock()
	defer b.ledger.mu.Unlock()
	l := New()
	for name, old := range b.ledger.publishers {
		p, before := l.Publisher(name, old.address), b.outcomes[name]
		for n := range old.sent() {
			o := old.outcome(n)
			if o != Refused && (n >= len(before) || before[n] != Accepted) {
				o = Unknown
			}
			p.outcomes = append(p.outcomes, o)
		}
	}
	for name, acked := range b.acked {
		old := b.ledger.subscribers[name]
		s := l.Subscriber(name, old.address)
		for _, d := range b.deliveries[name] {
			d.Link = 0 // before every link to the restored cluster
			s.Received(d)
		}
		s.from, s.acked, s.mayRepeat, s.mayReorder = old.from, maps.Clone(acked), true, old.mayReorder
	}
	return l, maps.Clone(l.subscribers)
}
