package shard

import (
	"slices"
	"testing"

	"github.com/posthouse/posthouse/router/common/model"
)

// Messages after a suspension can be trimmed and cost no cursor write. They become one range of the gap when the cursor
// resumes.
func TestSuspensionPinsNothingAndBecomesOneGapRange(t *testing.T) {
	r := newReplica(t, openStore(t), 1)
	stream := r.openStream()
	r.createCursor(1, "a", model.Limits{MaxMessages: 3, Overflow: model.OverflowSuspend})
	backlog := r.publish(stream, "a", 10, 10, 10)
	r.mustApply(Command{SuspendCursor: []SuspendCursor{{Sub: 1, Cause: model.CauseSuspended, At: backlog[2].end()}}})
	var dropped []Range
	for range 50 {
		dropped = append(dropped, r.publish(stream, "a", 10)...)
		if n := r.written.writes; len(n) != 3 { // header, stream, message
			t.Fatalf("a publish to a suspended cursor wrote %v", n)
		}
	}
	c := r.cursor(1)
	if c.Backlog != over(backlog[0], backlog[2]).Totals() || c.DroppedWhileSuspended != over(dropped[0], dropped[49]).Totals() ||
		c.Dropped != c.DroppedWhileSuspended || c.Gap.Messages != 0 ||
		c.SuspendCause != model.CauseSuspended || c.End != backlog[2].end() || c.LimitDropsSince != r.now {
		t.Fatalf("%+v", c)
	}
	if got := trimmable(r.Machine, 1); len(got) != 1 || got[0].Totals() != c.DroppedWhileSuspended {
		t.Fatalf("trimmable() = %+v", got)
	}
	if got := r.Overflowing(r.feedID("a"), c.End.Totals.Add(totals(1000, 1000))); len(got) != 0 {
		t.Fatalf("%v overflow", got)
	}
	r.checkRestore()
	r.ack(1, over(backlog[0], dropped[9])) // extends past the suspension
	if got, ok := r.front(1); !ok || got.Through != dropped[49].Through {
		t.Fatalf("front() = %+v, want everything", got)
	}
	r.mustApply(Command{Trim: []Trim{{Feed: 1, Range: over(backlog[0], dropped[49])}}})
	if st, _ := r.FindFeed(Unfiltered("a")); st.Stored != (Totals{}) {
		t.Fatalf("%v are still stored", st.Stored)
	}
	r.checkRestore()
	r.mustApply(Command{ResumeCursor: []uint64{1}})
	more := r.publish(stream, "a", 10)
	c = r.cursor(1)
	if !slices.Equal(r.pending(1, 0), []uint64{more[0].From}) || c.Acknowledged.Messages != 3 ||
		c.Causes[model.CauseSuspended].Messages != 50 || c.Ranges != 0 || c.SuspendCause != 0 {
		t.Fatalf("%+v, pending %v", c, r.pending(1, 0))
	}
	if g := c.Gap; g.Messages != 50 || len(g.Ranges) != 1 || g.Ranges[0].From != dropped[0].From ||
		g.Ranges[0].Cause != model.CauseSuspended {
		t.Fatalf("gap %+v", g)
	}
	r.checkRestore()
}

func TestInvalidSuspensionIsFault(t *testing.T) {
	for name, at := range map[string]func(list []Range) Position{
		"before a settled message": func(list []Range) Position { return list[0].end() },
		"past the head":            func(list []Range) Position { return Position{list[3].Through + 1, list[3].After.Add(Size(1))} },
		"inconsistent totals":      func(list []Range) Position { return Position{list[2].Through, list[3].After.Add(Size(1))} },
	} {
		t.Run(name, func(t *testing.T) {
			r := newReplica(t, openStore(t), 1)
			stream := r.openStream()
			r.createCursor(1, "a", model.Limits{})
			list := r.publish(stream, "a", 10, 10, 10, 10)
			r.ack(1, list[1])
			if got := r.do(Command{SuspendCursor: []SuspendCursor{{Sub: 1, Cause: model.CauseMaxMessages,
				At: at(list)}}}); len(got.Faults) != 1 || r.cursor(1).SuspendCause != 0 {
				t.Errorf("faults %v, cursor %+v", got.Faults, r.cursor(1))
			}
		})
	}
}
