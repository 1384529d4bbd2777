package shard

import (
	"slices"

	"github.com/posthouse/posthouse/waypoint/model"
)

// gap lists the dropped messages that a subscriber has not acknowledged, oldest piece first. Each Raft entry adds its
// own pieces, so acknowledging an older version of the gap leaves the newer pieces.
//
// There are at most model.MaxGapRanges pieces. Beyond that, the two neighbors that span the fewest entries are merged.
// The result has the newer version, so a subscriber that has seen only the older piece gets both again instead of
// neither. Over time all pieces span about the same number of entries. A subscriber whose acknowledgements lag
// therefore sees at most about a tenth of its gap twice, however fast the gap grows.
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

// add records a range that the Raft entry with index version has dropped.
func (g gap) add(version, topic uint64, r Range, cause model.Cause) gap {
	t := r.Totals()
	if n := len(g) - 1; n >= 0 && g[n].First == version && g[n].Topic == topic && g[n].After == r.Before.Messages {
		p := &g[n]
		p.Through, p.After = r.Through, r.After.Messages
		p.Messages += t.Messages
		p.Bytes += t.Bytes
		p.Causes[cause] += t.Messages
		return g
	}
	p := gapPiece{First: version, Version: version, Topic: topic, From: r.From, Through: r.Through,
		After: r.After.Messages, Messages: t.Messages, Bytes: t.Bytes}
	p.Causes[cause] = t.Messages
	g = append(g, p)
	if len(g) > model.MaxGapRanges {
		g = g.mergeClosest()
	}
	return g
}

// mergeClosest merges the two neighbors that span the fewest entries, preferring older ones on a tie.
func (g gap) mergeClosest() gap {
	best := 0
	for i := 1; i+1 < len(g); i++ {
		if g[i+1].Version-g[i].First < g[best+1].Version-g[best].First {
			best = i
		}
	}
	a, b := &g[best], &g[best+1]
	a.Version = b.Version
	a.From, a.Through = min(a.From, b.From), max(a.Through, b.Through)
	a.After = max(a.After, b.After)
	a.Messages += b.Messages
	a.Bytes += b.Bytes
	for cause, n := range b.Causes {
		a.Causes[cause] += n
	}
	return slices.Delete(g, best+1, best+2)
}

// ack removes the pieces up to and including version.
func (g gap) ack(version uint64) gap {
	return slices.DeleteFunc(g, func(p gapPiece) bool { return p.Version <= version })
}

// rewind removes the pieces that lie wholly after seq, because a seek has returned their messages to the backlog. A
// piece that begins earlier stays whole, since it does not record how its messages are spread.
func (g gap) rewind(seq uint64) gap {
	return slices.DeleteFunc(g, func(p gapPiece) bool { return p.From > seq })
}

// describe returns the gap as reported to the subscriber. Each range is labeled with its most frequent cause.
func (g gap) describe() model.Gap {
	var t model.Gap
	for i := range g {
		p := &g[i]
		t.Version = p.Version
		t.Messages += p.Messages
		t.Bytes += p.Bytes
		dominant := model.Cause(0)
		for cause, n := range p.Causes {
			t.Causes[cause] += n
			if n > p.Causes[dominant] {
				dominant = model.Cause(cause)
			}
		}
		t.Ranges = append(t.Ranges, model.GapRange{Version: p.Version, Topic: p.Topic, From: p.From, Through: p.Through,
			Messages: p.Messages, Bytes: p.Bytes, Cause: dominant})
	}
	return t
}
