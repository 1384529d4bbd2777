package shard

import (
	"slices"

	"github.com/posthouse/posthouse/waypoint/model"
)

// gap is what a cursor gave up and its subscriber has not confirmed to have heard, in pieces from old to new. Each entry
// that gives something up makes pieces of its own, so that confirming an older version leaves the newer pieces.
//
// There are at most MaxGapRanges. When there are more, the two neighbours whose entries lie closest together become one.
// Its version is the newer one's: who has heard only of the older is told both again, rather than neither. Since old and
// new neighbours are treated alike, the pieces come to cover about the same number of entries each: a subscriber whose
// confirmations come late hears at most about a tenth of its gap twice, however fast it grows.
type gap []gapPiece

// gapPiece describes the messages that a run of Raft entries dropped. A merged piece need not contain every message
// between From and Through.
type gapPiece struct {
	First    uint64 // index of the first entry
	Version  uint64 // index of the last entry
	Topic    uint64
	From     uint64
	Through  uint64
	After    uint64 // the topic's message total at Through
	Messages uint64
	Bytes    uint64
	Causes   [model.NumCauses]uint64 // messages by cause; they add up to Messages
}

// add adds what the entry at version gave up.
func (page gap) add(version, topic uint64, r Range, cause model.Cause) gap {
	t := r.Totals()
	if n := len(page) - 1; n >= 0 && page[n].First == version && page[n].Topic == topic && page[n].After == r.Before.Messages {
		p := &page[n]
		p.Through, p.After = r.Through, r.After.Messages
		p.Messages += t.Messages
		p.Bytes += t.Bytes
		p.Causes[cause] += t.Messages
		return page
	}
	p := gapPiece{First: version, Version: version, Topic: topic, From: r.From, Through: r.Through,
		After: r.After.Messages, Messages: t.Messages, Bytes: t.Bytes}
	p.Causes[cause] = t.Messages
	page = append(page, p)
	if len(page) > model.MaxGapRanges {
		page = page.mergeClosest()
	}
	return page
}

// mergeClosest joins the two neighbours whose entries lie closest together, the older ones if there are several.
func (page gap) mergeClosest() gap {
	best := 0
	for i := 1; i+1 < len(page); i++ {
		if page[i+1].Version-page[i].First < page[best+1].Version-page[best].First {
			best = i
		}
	}
	a, b := &page[best], &page[best+1]
	a.Version = b.Version
	a.From, a.Through = min(a.From, b.From), max(a.Through, b.Through)
	a.After = max(a.After, b.After)
	a.Messages += b.Messages
	a.Bytes += b.Bytes
	for cause, n := range b.Causes {
		a.Causes[cause] += n
	}
	return slices.Delete(page, best+1, best+2)
}

// ack drops what a subscriber knows that has heard of version.
func (page gap) ack(version uint64) gap {
	n := 0
	for n < len(page) && page[n].Version <= version {
		n++
	}
	return slices.Delete(page, 0, n)
}

// describe is the gap as it is told.
func (page gap) describe() model.Gap {
	var t model.Gap
	for i := range page {
		p := &page[i]
		t.Version = p.Version
		t.Messages += p.Messages
		t.Bytes += p.Bytes
		limit := model.Cause(0)
		for cause, n := range p.Causes {
			t.Causes[cause] += n
			if n > p.Causes[limit] {
				limit = model.Cause(cause)
			}
		}
		t.Ranges = append(t.Ranges, model.GapRange{Version: p.Version, Topic: p.Topic, From: p.From, Through: p.Through,
			Messages: p.Messages, Bytes: p.Bytes, Cause: limit})
	}
	return t
}
