package shard

import (
	"slices"
	"testing"

	"github.com/posthouse/posthouse/waypoint/model"
)

// What comes behind a cut pins nothing, costs no write, and is one range of the gap when the cursor goes on.
func TestCutOff(t *testing.T) {
	r := newReplica(t, openStore(t), 1)
	stream := r.lane()
	r.start(1, "a", model.Limits{MaxMessages: 3, Overflow: model.OverflowSuspend})
	held := r.publish(stream, "a", 10, 10, 10)
	r.fits(Command{SuspendCursor: []SuspendCursor{{Sub: 1, Cause: model.CauseSuspended, At: held[2].end()}}})
	var missed []Range
	for range 50 {
		missed = append(missed, r.publish(stream, "a", 10)...)
		if n := r.put.writes; len(n) != 3 { // header, lane, message
			t.Fatalf("a publish that nobody holds writes %v", n)
		}
	}
	c := r.cursor(1)
	if c.Backlog != over(held[0], held[2]).Totals() || c.Missed != over(missed[0], missed[49]).Totals() || c.Dropped != c.Missed || c.Gap.Messages != 0 ||
		c.SuspendCause != model.CauseSuspended || c.End != held[2].end() || c.LostSince != r.now {
		t.Fatalf("%+v", c)
	}
	if got := r.Trimmable(1); len(got) != 1 || got[0].Totals() != c.Missed {
		t.Fatalf("to be deleted: %+v", got)
	}
	if got := r.Overflowing(r.topicID("a"), c.End.Totals.Add(totals(1000, 1000))); len(got) != 0 {
		t.Fatalf("%v overflow", got)
	}
	r.sameAfterRestore()
	r.confirm(1, over(held[0], missed[9])) // too much
	if got, ok := r.TrimmableFront(1); !ok || got.Through != missed[49].Through {
		t.Fatalf("nothing is needed, and to be deleted at the front is %+v", got)
	}
	r.fits(Command{Trim: []Trim{{Topic: 1, Range: over(held[0], missed[49])}}})
	if st, _ := r.FindTopic(Unfiltered("a")); st.Stored != (Totals{}) {
		t.Fatalf("on disk are %v", st.Stored)
	}
	r.sameAfterRestore()
	r.fits(Command{ResumeCursor: []uint64{1}})
	more := r.publish(stream, "a", 10)
	c = r.cursor(1)
	if !slices.Equal(r.pending(1, 0), []uint64{more[0].From}) || c.Acked.Messages != 3 || c.ByCause[model.CauseSuspended].Messages != 50 || c.Ranges != 0 || c.SuspendCause != 0 {
		t.Fatalf("%+v, pending %v", c, r.pending(1, 0))
	}
	if page := c.Gap; page.Messages != 50 || len(page.Ranges) != 1 || page.Ranges[0].From != missed[0].From || page.Ranges[0].Cause != model.CauseSuspended {
		t.Fatalf("gap %+v", page)
	}
	r.sameAfterRestore()
}

func TestCutsThatCannotBe(t *testing.T) {
	for name, at := range map[string]func(list []Range) Position{
		"before what is confirmed":     func(list []Range) Position { return list[0].end() },
		"behind the topic's end":       func(list []Range) Position { return Position{list[3].Through + 1, list[3].After.Add(Size(1))} },
		"with totals of another place": func(list []Range) Position { return Position{list[2].Through, list[3].After.Add(Size(1))} },
	} {
		t.Run(name, func(t *testing.T) {
			r := newReplica(t, openStore(t), 1)
			stream := r.lane()
			r.start(1, "a", model.Limits{})
			list := r.publish(stream, "a", 10, 10, 10, 10)
			r.confirm(1, list[1])
			if got := r.do(Command{SuspendCursor: []SuspendCursor{{Sub: 1, Cause: model.CauseMaxMessages, At: at(list)}}}); len(got.Faults) != 1 || r.cursor(1).SuspendCause != 0 {
				t.Errorf("faults %v, cursor %+v", got.Faults, r.cursor(1))
			}
		})
	}
}
