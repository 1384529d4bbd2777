package shard

import (
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/storage"
)

// seekAt moves subscription 1 at a feature level.
func (r *replica) seekAt(level uint32, to Position) {
	r.t.Helper()
	c := Command{Seek: []Seek{{Sub: 1, ID: r.index, To: to}}}
	if result := r.doBytes(c.EncodeAt(nil, level)); len(result.Faults) > 0 {
		r.t.Fatalf("seek to %v: %+v", to, result.Faults)
	}
	r.checkRestore()
}

func (r *replica) dropRange(x Range, cause model.Cause) {
	r.t.Helper()
	r.mustApply(Command{Drop: []Drop{{Sub: 1, Cause: cause, Ranges: []Range{x}}}})
}

func TestG06SeekKeepsTheLossesFromLevel3(t *testing.T) {
	store := openStore(t)
	for level, want := range map[uint32]struct{ dropped, gap, logged uint64 }{
		storage.ForkInheritanceLevel: {dropped: 0, gap: 9, logged: 2},
		storage.SafeDefaultsLevel:    {dropped: 9, gap: 2, logged: 9},
	} {
		r := newReplica(t, store, level)
		r.createCursor(1, "a", model.Limits{})
		m := r.publish(r.openStream(), "a", make([]int, 10)...)
		r.dropRange(over(m[0], m[8]), model.CauseMaxMessages)
		r.seekAt(level, m[1].end())
		c := r.cursor(1)
		if c.Dropped.Messages != want.dropped || c.Gap.Causes[model.CauseMaxMessages] != want.gap || r.logged().Messages != want.logged {
			t.Errorf("level %d: dropped %v, gap %+v, logged %v; want %+v", level, c.Dropped, c.Gap, r.logged(), want)
		}
	}
}

// logged returns the sum of the drop log of subscription 1.
func (r *replica) logged() (sum Totals) {
	log := r.DropLog(1)
	for extent := range log.Extents {
		sum = sum.Add(extent.Totals())
	}
	for _, f := range log.Folded {
		sum = sum.Add(f.Totals)
	}
	return sum
}

func TestG06SeekCountsTheDropsOfASuspensionOnce(t *testing.T) {
	r := newReplica(t, openStore(t), 1)
	r.createCursor(1, "a", model.Limits{})
	m := r.publish(r.openStream(), "a", make([]int, 6)...)
	r.mustApply(Command{SuspendCursor: []SuspendCursor{{Sub: 1, Cause: model.CauseSuspended, At: m[0].end()}}})
	r.seekAt(storage.SafeDefaultsLevel, m[2].end())
	c := r.cursor(1)
	if c.Causes[model.CauseSuspended].Messages != 5 || c.LossesSinceSeek(model.CauseSuspended).Messages != 2 || c.Dropped != r.logged() {
		t.Errorf("cursor %+v, logged %v; want 5 drops while suspended, of which the seek leaves 2", c, r.logged())
	}
}

func TestG18SeekCutsTheGapAlikeAfterARestart(t *testing.T) {
	store := openStore(t)
	var gaps [2]model.Gap
	for i := range gaps {
		r := newReplica(t, store, uint32(i+1))
		r.createCursor(1, "a", model.Limits{})
		r.createCursor(2, "b", model.Limits{})
		stream, start := r.openStream(), r.cursor(1).Floor
		r.publish(stream, "b", 0)
		m := r.publish(stream, "a", 0, 0, 0)
		// The range begins at the seq of b's message, so the first seek empties the drop log but leaves the gap.
		r.dropRange(between(start, m[1].end()), model.CauseMaxMessages)
		to := Position{Seq: m[0].Through - 1, Totals: m[0].Before}
		seek := Command{Seek: []Seek{{Sub: 1, ID: r.index, To: to}}}
		r.doBytes(seek.EncodeAt(nil, storage.ForkInheritanceLevel))
		if r.logged().Messages != 0 || r.cursor(1).Gap.Messages != 2 {
			t.Fatalf("logged %v, gap %+v; want only the gap to have the drops", r.logged(), r.cursor(1).Gap)
		}
		if i == 1 {
			r.restart()
		}
		r.seekAt(storage.SafeDefaultsLevel, to)
		gaps[i] = r.cursor(1).Gap
	}
	if gaps[0].Causes != gaps[1].Causes {
		t.Errorf("the gap is %+v, but %+v after a restart", gaps[0], gaps[1])
	}
}

func TestG06RepeatedSeekKeepsTheCausesOfTheGap(t *testing.T) {
	r := newReplica(t, openStore(t), 1)
	r.createCursor(1, "a", model.Limits{})
	m := r.publish(r.openStream(), "a", make([]int, 10)...)
	r.dropRange(over(m[0], m[8]), model.CauseMaxMessages)
	r.mustApply(Command{AckGap: []*AckGap{{Sub: 1, Version: 1}}})
	for range 2 {
		r.seekAt(storage.SafeDefaultsLevel, m[6].end())
		if gap := r.cursor(1).Gap; gap.Causes[model.CauseMaxMessages] != 6 {
			t.Errorf("the gap is %+v, want 6 drops for max-messages", gap)
		}
	}
}

func TestG17ExpiredMessagesAreListedOnceAfterASeek(t *testing.T) {
	r := newReplica(t, openStore(t), 1)
	r.createCursor(1, "a", model.Limits{})
	m := r.publish(r.openStream(), "a", make([]int, 5)...)
	expired := over(m[1], m[3])
	for range 3 {
		r.dropRange(expired, model.CauseExpired)
		r.checkRestore()
		before := r.logged()
		r.seekAt(storage.SafeDefaultsLevel, m[0].begin())
		if sums := r.DropLog(1).Folded; before != expired.Totals() || r.logged() != before || sums[0].Redelivered != 0 {
			t.Fatalf("logged %v, and after the seek %+v; want %v, none redelivered", before, sums, expired.Totals())
		}
	}
}

func TestG17ReplayedDropsKeepTheirDay(t *testing.T) {
	r := newReplica(t, openStore(t), 1)
	r.createCursor(1, "a", model.Limits{})
	m := r.publish(r.openStream(), "a", make([]int, 2)...)
	for range maxReplayedSums + 2 {
		r.now += replayedPeriod.Milliseconds()
		r.dropRange(m[0], model.CauseMaxMessages)
		r.seekAt(storage.SafeDefaultsLevel, m[0].begin())
	}
	var got []uint64
	for _, f := range r.DropLog(1).Folded {
		got = append(got, f.Redelivered)
	}
	if want := []uint64{3, 1, 1, 1, 1, 1, 1, 1}; !slices.Equal(got, want) {
		t.Errorf("the sums have %v messages, want %v", got, want)
	}
}

// After a seek, the gap has exactly the unacknowledged drops before the target, or is marked as an upper bound. It is always
// exact if the messages were dropped in order.
func TestG06GapAfterASeekIsExactOrAnUpperBound(t *testing.T) {
	store := openStore(t)
	causes := []model.Cause{model.CauseMaxMessages, model.CauseMaxMessages, model.CauseExpired, model.CauseRejected}
	for seed := range uint32(40) {
		rng := rand.New(rand.NewPCG(uint64(seed), 0))
		isInOrder := seed%2 == 0
		r := newReplica(t, store, seed+1)
		r.createCursor(1, "a", model.Limits{})
		messages := r.publish(r.openStream(), "a", make([]int, 50)...)
		drops := slices.Clone(messages[:45])
		if !isInOrder {
			rng.Shuffle(len(drops), func(i, j int) { drops[i], drops[j] = drops[j], drops[i] })
		}
		var unreported []uint64
		for i, m := range drops {
			cause := causes[rng.IntN(len(causes))]
			r.dropRange(m, cause)
			if cause.Reported() {
				unreported = append(unreported, m.From)
			}
			if i == 5 && !isInOrder {
				r.mustApply(Command{AckGap: []*AckGap{{Sub: 1, Version: r.cursor(1).Gap.Version}}})
				unreported = nil
			}
		}
		dropped := r.cursor(1).Dropped
		for target := 44 - rng.IntN(20); target >= 0; target -= 1 + rng.IntN(30) {
			r.seekAt(storage.SafeDefaultsLevel, messages[target].end())
			unreported = slices.DeleteFunc(unreported, func(seq uint64) bool { return seq > messages[target].From })
			c, want := r.cursor(1), uint64(len(unreported))
			isUpperBound := c.Gap.Causes[model.CauseSeek] > 0
			if c.Gap.Messages < want || (c.Gap.Messages > want && !isUpperBound) || (isUpperBound && isInOrder) {
				t.Fatalf("seed %d: after a seek to %d the gap is %+v, want %d messages", seed, target, c.Gap, want)
			}
			if c.Dropped != dropped || r.logged() != dropped {
				t.Fatalf("seed %d: %v are dropped and %v logged, want %v", seed, c.Dropped, r.logged(), dropped)
			}
		}
	}
}
