package shard

import (
	"testing"
	"unsafe"

	"github.com/posthouse/posthouse/router/common/model"
)

// drop drops ranges in a new entry, and returns the gap's new version.
func (r *replica) drop(sub uint64, cause model.Cause, ranges ...Range) uint64 {
	r.t.Helper()
	r.mustApply(Command{Drop: []Drop{{Sub: sub, Cause: cause, Ranges: ranges}}})
	return r.cursor(sub).Gap.Version
}

// Every subscription that stays at its limit has a full gap, on every replica.
func TestG07FullGapIsSmall(t *testing.T) {
	var g gap
	for seq := uint64(1); seq <= 100; seq++ {
		dropped := Range{From: seq, Through: seq, Before: totals(seq-1, 100*(seq-1)), After: totals(seq, 100*seq)}
		g.add(seq, 1, dropped, model.CauseMaxMessages)
	}
	bytes := cap(g.pieces) * int(unsafe.Sizeof(gapPiece{}))
	for _, p := range g.pieces {
		if p.mixed != nil {
			bytes += int(unsafe.Sizeof(*p.mixed))
		}
	}
	if len(g.pieces) != model.MaxGapRanges || bytes > 1500 {
		t.Errorf("%d pieces take %d bytes, want %d in at most 1500", len(g.pieces), bytes, model.MaxGapRanges)
	}
}

func TestAckGapClearsOnlyThatVersion(t *testing.T) {
	r := newReplica(t, openStore(t), 1)
	stream := r.openStream()
	r.createCursor(1, "a", model.Limits{})
	m := r.publish(stream, "a", 1, 2, 3, 4, 5, 6)
	v1 := r.drop(1, model.CauseMaxMessages, m[0], m[1])
	if g := r.cursor(1).Gap; g.Version != v1 || g.Messages != 2 || g.Bytes != 3+2*Overhead || len(g.Ranges) != 1 ||
		g.Ranges[0] != (model.GapRange{Version: v1, Feed: 1, From: m[0].From, Through: m[1].From, Messages: 2, Bytes: 3 + 2*Overhead,
			Cause: model.CauseMaxMessages}) {
		t.Errorf("gap %+v", g)
	}
	v2 := r.drop(1, model.CauseMaxAge, m[2], m[4])
	r.checkRestore()
	if g := r.cursor(1).Gap; g.Version != v2 || g.Messages != 4 || g.Causes[model.CauseMaxMessages] != 2 ||
		g.Causes[model.CauseMaxAge] != 2 || len(g.Ranges) != 3 {
		t.Errorf("gap %+v", g)
	}
	r.mustApply(Command{AckGap: []*AckGap{{Sub: 1, Version: 0}, {Sub: 9, Version: v2}}})
	if g := r.cursor(1).Gap; g.Messages != 4 {
		t.Errorf("gap %+v", g)
	}
	r.mustApply(Command{AckGap: []*AckGap{{Sub: 1, Version: v1}}})
	if g := r.cursor(1).Gap; g.Version != v2 || g.Messages != 2 || g.Causes[model.CauseMaxMessages] != 0 ||
		g.Causes[model.CauseMaxAge] != 2 {
		t.Errorf("gap %+v", g)
	}
	r.checkRestore()
	r.mustApply(Command{AckGap: []*AckGap{{Sub: 1, Version: v2}}})
	if g := r.cursor(1).Gap; g.Version != 0 || g.Messages != 0 || len(g.Ranges) != 0 {
		t.Errorf("gap %+v", g)
	}
	if r.written.writes[keyGap] != 1 {
		t.Errorf("wrote %v", r.written.writes)
	}
	r.checkRestore()
	// The drop counters are not reset.
	if c := r.cursor(1); c.Dropped.Messages != 4 {
		t.Errorf("cursor %+v", c)
	}
}

// A gap grows with every entry while the subscriber's acknowledgements lag. No acknowledged drop stays in a merged piece.
func TestGrowingGapIsReportedOnce(t *testing.T) {
	const lag, rounds = 200, 3000
	var g gap
	var at uint64
	for version := uint64(1); version <= rounds; version++ {
		r := Range{From: version * 10, Through: version*10 + 3, Before: totals(at, at*100), After: totals(at+2, (at+2)*100)}
		at += 2
		g.add(version, 1, r, model.CauseMaxMessages)
		if version > lag {
			g.ack(2 * (version - lag))
		}
		if len(g.pieces) > model.MaxGapRanges {
			t.Fatalf("%d ranges", len(g.pieces))
		}
		reported := g.describe(unknownGap{})
		since := 2 * min(version, lag)
		if reported.Total != 2*version || reported.Messages != since || reported.Causes[model.CauseMaxMessages] != reported.Messages {
			t.Fatalf("version %d: reported %+v, want %d messages", version, reported, since)
		}
	}
}

func TestGapRangesEncloseDrops(t *testing.T) {
	r := newReplica(t, openStore(t), 1)
	stream := r.openStream()
	r.createCursor(1, "a", model.Limits{})
	sizes := make([]int, 100)
	m := r.publish(stream, "a", sizes...)
	want := uint64(0)
	for i := 1; i < 100; i += 2 {
		r.drop(1, model.CauseExpired, m[i])
		want++
		g := r.cursor(1).Gap
		if g.Messages != want || len(g.Ranges) > model.MaxGapRanges {
			t.Fatalf("gap %+v, want %d messages", g, want)
		}
		sum := uint64(0)
		for _, x := range g.Ranges {
			sum += x.Messages
		}
		if sum != want || g.Ranges[0].From != m[1].From || g.Ranges[len(g.Ranges)-1].Through != m[i].From {
			t.Fatalf("gap %+v", g)
		}
		r.checkRestore()
	}
}
