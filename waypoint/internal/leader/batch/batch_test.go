package batch

import (
	"slices"
	"testing"
	"time"

	"github.com/posthouse/posthouse/waypoint/internal/loop"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// messages returns the range of the messages from through through, in a feed without holes whose messages have 10 bytes.
func messages(from, through uint64) shard.Range {
	upTo := func(seq uint64) shard.Totals { return shard.Totals{Messages: seq, Bytes: 10 * seq} }
	return shard.Range{From: from, Through: through, Before: upTo(from - 1), After: upTo(through)}
}

func TestLaterStepsSeeEarlierDrops(t *testing.T) {
	const sub = 1
	var b Batch
	b.Change(sub).Drop(messages(7, 8))
	b.Change(sub).Drop(messages(2, 2))
	b.Change(sub).Exclude(messages(11, 12)) // these were never in the backlog

	var dropped []uint64
	for seq := uint64(1); seq <= 13; seq++ {
		if b.Changes[sub].Drops(seq) {
			dropped = append(dropped, seq)
		}
	}
	if want := []uint64{2, 7, 8, 11, 12}; !slices.Equal(dropped, want) {
		t.Errorf("the batch drops %v, want %v", dropped, want)
	}
	backlog := messages(1, 10).Totals()
	if got := b.Remaining(sub, backlog); got.Messages != 7 {
		t.Errorf("%d of 10 messages remain, want 7", got.Messages)
	}
	b.Reset()
	if b.Changes[sub].Drops(2) || b.Remaining(sub, backlog) != backlog {
		t.Error("the drops have survived Reset")
	}
}

func TestEditsOfOneStatusShareAnOperation(t *testing.T) {
	var b Batch
	cur := &shard.Cursor{Sub: 1}
	b.EditStatus(cur).AtLimit = true
	b.EditStatus(cur).DiskLimit = 100
	if status := b.Status(cur); len(b.Cmd.SetStatus) != 1 || !status.AtLimit || status.DiskLimit != 100 {
		t.Errorf("got %+v, want one operation with both edits", b.Cmd.SetStatus)
	}
}

func TestScanBudgetEndsByTimeOrSize(t *testing.T) {
	now := time.Now()
	stopwatch := func() time.Time { return now }
	slow := NewScanBudget(stopwatch, 1<<20)
	if slow.Exhausted() {
		t.Error("a new budget is exhausted")
	}
	now = now.Add(loop.MaxScan + 1)
	if !slow.Exhausted() {
		t.Error("the scan may continue after its time")
	}

	large := NewScanBudget(stopwatch, 8*RangesBytes(1))
	large.AddDrops(new(Batch), []shard.Drop{{Ranges: []shard.Range{messages(1, 1), messages(3, 3)}}})
	if !large.Exhausted() {
		t.Error("the scan may continue beyond an eighth of the command")
	}
}
