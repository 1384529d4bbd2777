package shard

import (
	"testing"

	"github.com/posthouse/posthouse/waypoint/model"
)

// giveUp gives ranges up at the next index, which becomes the gap's version.
func (r *replica) giveUp(sub uint64, cause model.Cause, ranges ...Range) uint64 {
	r.t.Helper()
	r.fits(Command{Drop: []Drop{{Sub: sub, Cause: cause, Ranges: ranges}}})
	return r.index
}

func TestHeardClearsOnlyWhatThatVersionHad(t *testing.T) {
	r := newReplica(t, openStore(t), 1)
	stream := r.lane()
	r.start(1, "a", model.Limits{})
	m := r.publish(stream, "a", 1, 2, 3, 4, 5, 6)
	v1 := r.giveUp(1, model.CauseMaxMessages, m[0], m[1])
	if page := r.cursor(1).Gap; page.Version != v1 || page.Messages != 2 || page.Bytes != 3+2*Overhead || len(page.Ranges) != 1 ||
		page.Ranges[0] != (model.GapRange{Version: v1, Topic: 1, From: m[0].From, Through: m[1].From, Messages: 2, Bytes: 3 + 2*Overhead,
			Cause: model.CauseMaxMessages}) {
		t.Errorf("gap %+v", page)
	}
	v2 := r.giveUp(1, model.CauseMaxAge, m[2], m[4])
	r.sameAfterRestore()
	if page := r.cursor(1).Gap; page.Version != v2 || page.Messages != 4 || page.Causes[model.CauseMaxMessages] != 2 || page.Causes[model.CauseMaxAge] != 2 || len(page.Ranges) != 3 {
		t.Errorf("gap %+v", page)
	}
	r.fits(Command{AckGap: []*AckGap{{Sub: 1, Version: v1 - 1}, {Sub: 9, Version: v2}}})
	if page := r.cursor(1).Gap; page.Messages != 4 {
		t.Errorf("gap %+v", page)
	}
	r.fits(Command{AckGap: []*AckGap{{Sub: 1, Version: v1}}})
	if page := r.cursor(1).Gap; page.Version != v2 || page.Messages != 2 || page.Causes[model.CauseMaxMessages] != 0 || page.Causes[model.CauseMaxAge] != 2 {
		t.Errorf("gap %+v", page)
	}
	r.sameAfterRestore()
	r.fits(Command{AckGap: []*AckGap{{Sub: 1, Version: v2}}})
	if page := r.cursor(1).Gap; page.Version != 0 || page.Messages != 0 || len(page.Ranges) != 0 {
		t.Errorf("gap %+v", page)
	}
	if r.put.writes[keyGap] != 1 {
		t.Errorf("wrote %v", r.put.writes)
	}
	r.sameAfterRestore()
	// What is counted as given up stays.
	if c := r.cursor(1); c.Dropped.Messages != 4 {
		t.Errorf("cursor %+v", c)
	}
}

// With a limit that is passed all the time, a gap grows at each entry and is told with each delivery; the subscriber
// confirms a while later. What it has confirmed goes, but for a small part.
func TestAGapThatGrowsAllTheTimeIsHeard(t *testing.T) {
	const late, rounds = 200, 3000
	var page gap
	var at uint64
	for version := uint64(1); version <= rounds; version++ {
		r := Range{From: version * 10, Through: version*10 + 3, Before: totals(at, at*100), After: totals(at+2, (at+2)*100)}
		at += 2
		page = page.add(version, 1, r, model.CauseMaxMessages)
		if version > late {
			page = page.ack(version - late)
		}
		if len(page) > model.MaxGapRanges {
			t.Fatalf("%d ranges", len(page))
		}
		told := page.describe()
		since := 2 * min(version, late)
		if told.Version != version || told.Messages < since || told.Causes[model.CauseMaxMessages] != told.Messages {
			t.Fatalf("version %d: told %+v, want at least %d messages", version, told, since)
		}
		if told.Messages > since+since/4+4 {
			t.Fatalf("version %d: told %d messages, of which only %d were not confirmed as heard", version, told.Messages, since)
		}
	}
}

func TestAGapsRangesEncloseWhatWasGivenUp(t *testing.T) {
	r := newReplica(t, openStore(t), 1)
	stream := r.lane()
	r.start(1, "a", model.Limits{})
	sizes := make([]int, 100)
	m := r.publish(stream, "a", sizes...)
	want := uint64(0)
	for i := 1; i < 100; i += 2 {
		r.giveUp(1, model.CauseExpired, m[i])
		want++
		page := r.cursor(1).Gap
		if page.Messages != want || len(page.Ranges) > model.MaxGapRanges {
			t.Fatalf("gap %+v, want %d messages", page, want)
		}
		sum := uint64(0)
		for _, x := range page.Ranges {
			sum += x.Messages
		}
		if sum != want || page.Ranges[0].From != m[1].From || page.Ranges[len(page.Ranges)-1].Through != m[i].From {
			t.Fatalf("gap %+v", page)
		}
		r.sameAfterRestore()
	}
}
