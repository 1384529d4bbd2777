package clustertime

import (
	"math"
	"testing"

	"github.com/posthouse/posthouse/test/harness/testenv"
)

const (
	start = 1_800_000_000_000
	hour  = 3_600_000
	// lasts is a step of a scenario that confirms all pending jumps.
	lasts = 0
)

// play applies jumps one second apart, starting one second after the elapsed time start.
func play(start int64, steps ...int64) (t *Timeline, now int64) {
	now = start
	for _, size := range steps {
		now += 1000
		if size == lasts {
			t = t.Confirm(now)
		} else {
			t = t.WithJump(Jump{After: now - 1, Size: size, Seen: now})
		}
	}
	return t, now
}

func TestG01OnlyLastingForwardJumpsAge(t *testing.T) {
	for _, tc := range []struct {
		name  string
		steps []int64
		aged  int64 // added to the age of something stored before the first step
		wall  int64 // added to the wall clock that absolute expiry uses
		shown int64 // added to the current time that is displayed
	}{
		{"ahead, pending", []int64{hour}, 0, 0, hour},
		{"ahead and back", []int64{hour, -hour + 300, lasts}, 0, 0, 0},
		{"ahead in two steps and back", []int64{hour, hour, -2 * hour, lasts}, 0, 0, 0},
		{"downtime", []int64{hour, lasts}, hour, hour, hour},
		{"downtime with a wrong clock", []int64{9 * hour, -8 * hour, lasts}, hour, hour, hour},
		{"behind, pending", []int64{-hour}, 0, -hour, -hour},
		{"behind and back", []int64{-hour, hour, lasts}, 0, 0, 0},
		{"ahead at first boot, just corrected, briefly ahead again", []int64{-hour, hour}, 0, -hour, 0},
		{"just corrected, further ahead", []int64{-hour, 2 * hour}, 0, -hour, hour},
		{"just corrected, ahead in two steps", []int64{-2 * hour, hour, hour}, 0, -2 * hour, 0},
		{"just corrected, ahead and back", []int64{-hour, hour, -hour, lasts}, 0, -hour, -hour},
		{"behind and back in two steps", []int64{-3 * hour, hour, 2 * hour, lasts}, 0, 0, 0},
		{"behind for long and back", []int64{-hour, lasts, hour, lasts}, 0, 0, 0},
		{"ahead at first boot, corrected, briefly ahead again", []int64{-hour, lasts, hour}, 0, -hour, 0},
		{"ahead at first boot, corrected, downtime", []int64{-99 * hour, lasts, hour, lasts}, hour, -98 * hour, -98 * hour},
	} {
		timeline, now := play(start, tc.steps...)
		if got := timeline.Age(start, now) - (now - start); got != tc.aged {
			t.Errorf("%s: aged by %d ms, want %d", tc.name, got, tc.aged)
		}
		if got := timeline.Deadline(now, 5) - now; got != 5 {
			t.Errorf("%s: a new TTL of 5 ms lasts %d ms", tc.name, got)
		}
		if got := now - timeline.WallDeadline(now); got != tc.wall {
			t.Errorf("%s: absolute expiry moved by %d ms, want %d", tc.name, got, tc.wall)
		}
		if got := timeline.Wall(now) - now; got != tc.shown {
			t.Errorf("%s: displayed time moved by %d ms, want %d", tc.name, got, tc.shown)
		}
	}
}

// The wait for a jump that cancels a backward jump starts at that jump.
func TestG01ReversalWaitsForTheDelay(t *testing.T) {
	timeline, now := play(start, -2*hour, hour)
	if timeline = timeline.Confirm(now - 1); timeline.Settled() || timeline.WallDeadline(now) != now+2*hour {
		t.Errorf("before the delay: %+v", timeline)
	}
	if timeline = timeline.Confirm(now); !timeline.Settled() || timeline.WallDeadline(now) != now+hour {
		t.Errorf("after the delay: %+v", timeline)
	}
}

// Clocks that are briefly behind after an outage do not move the outage past the messages that followed it.
func TestG01WrongClockDoesNotMoveDowntime(t *testing.T) {
	for _, steps := range [][]int64{
		{3 * hour, -hour, hour, lasts},
		{3 * hour, -3 * hour, 3 * hour, lasts},
		{3 * hour, -5 * hour, 5 * hour, lasts},
		{-hour, 4 * hour, lasts}, // behind since the restart
	} {
		timeline, now := play(start, steps...)
		for stored, want := range map[int64]int64{start: 3 * hour, start + 1500: 0} {
			if got := timeline.Age(stored, now) - (now - stored); got != want {
				t.Errorf("%v: stored at %d ms: aged by %d ms, want %d", steps, stored-start, got, want)
			}
		}
	}
}

func TestSettingAnUnsetClockAgesNothing(t *testing.T) {
	timeline, now := play(5000, start, lasts)
	if age, wall := timeline.Age(5000, now), timeline.Wall(5000); age != now-5000 || wall != start+5000 {
		t.Errorf("age is %d ms and wall-clock time %d", age, wall)
	}
}

func TestDeadlinesDoNotOverflow(t *testing.T) {
	timeline, now := play(start, -hour)
	if a, b := timeline.WallDeadline(math.MaxInt64), timeline.Deadline(now, math.MaxInt64); min(a, b) != math.MaxInt64 {
		t.Errorf("deadlines are %d and %d", a, b)
	}
}

// With more jumps than a timeline keeps, ages may be too low but never too high, and Cutoff agrees with Age.
func TestAgesAreNeverTooHighAfterManyJumps(t *testing.T) {
	rng := testenv.Rand(1)
	var steps []int64
	for i := range 6 * maxJumps {
		if i < 4*maxJumps && i%2 == 1 {
			steps = append(steps, lasts)
		} else {
			steps = append(steps, 2*Tolerance+rng.Int64N(5000))
		}
	}
	timeline, now := play(start, append(steps, lasts)...)
	if n := len(timeline.Confirmed); n > maxJumps {
		t.Fatalf("%d confirmed jumps", n)
	}
	trueAge := now - start
	for _, size := range steps {
		trueAge += size
	}
	if got := timeline.Age(start, now); got != trueAge {
		t.Errorf("the oldest age is %d, want %d", got, trueAge)
	}
	for i, size := range steps {
		trueAge -= 1000 + size
		if got := timeline.Age(start+1000*int64(i+1), now); got > trueAge {
			t.Errorf("the age after step %d is %d, want at most %d", i, got, trueAge)
		}
	}
	for age := int64(1); age < timeline.Age(start, now)+5000; age += 997 {
		if c := timeline.Cutoff(now, age); timeline.Age(c, now) < age || timeline.Age(c+1, now) >= age {
			t.Fatalf("the cutoff for age %d has age %d, its successor %d", age, timeline.Age(c, now), timeline.Age(c+1, now))
		}
	}
}

func TestG18PendingAgingCountsOnlyObservedForwardJumps(t *testing.T) {
	for _, tc := range []struct {
		name     string
		earlier  []int64 // steps that no leader has observed
		observed []int64
		want     int64
	}{
		{"no jump", nil, nil, 0},
		{"ahead", nil, []int64{hour}, hour},
		{"downtime", []int64{hour}, nil, 0},
		{"downtime, then ahead", []int64{hour}, []int64{2 * hour}, 2 * hour},
		{"downtime, then ahead and back", []int64{hour}, []int64{2 * hour, -2 * hour}, 0},
		{"ahead after a jump that has taken effect", []int64{hour, lasts}, []int64{2 * hour}, 2 * hour},
		{"behind", nil, []int64{-hour}, 0},
		{"behind for long, then corrected", []int64{-hour, lasts}, []int64{hour}, 0},
	} {
		timeline, now := play(start, tc.earlier...)
		for _, size := range tc.observed {
			now += 1000
			timeline = timeline.WithJump(Jump{After: now - 1, Size: size, Seen: now, Observed: true})
		}
		if got := timeline.PendingAging(); got != tc.want {
			t.Errorf("%s: got %d ms, want %d", tc.name, got, tc.want)
		}
	}
}
