package waypoint

import (
	"maps"
	"math"
	"strings"
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/leader"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// Each case follows one backlog for a week, on disks that had room for 100 GiB at the start.
func TestG19DiskForecastWarnsADayAheadOfSustainedGrowthOnly(t *testing.T) {
	const room, day = 100 << 30, 24 * time.Hour
	batches := func(every time.Duration, bytes float64) func(time.Duration) float64 {
		return func(at time.Duration) float64 { return float64(at/every+1) * bytes }
	}
	steady := batches(time.Minute, room/(4*24*60))
	for name, test := range map[string]struct {
		published   func(at time.Duration) float64 // the bytes so far
		limits      model.Limits
		least, most time.Duration // how long before the disk limit the warning must begin; 0 for no warning
	}{
		"steady":         {published: steady, least: 23 * time.Hour, most: 25 * time.Hour},
		"hourly batches": {published: batches(time.Hour, 1<<30), least: 23 * time.Hour, most: 25 * time.Hour},
		"daily batches":  {published: batches(day, 19<<30), least: day, most: day},
		"large limits": {published: steady, limits: model.Limits{MaxBytes: 2 * room, MaxAgeMS: uint64(30 * day.Milliseconds())},
			least: 23 * time.Hour, most: 25 * time.Hour},
		"a burst":      {published: func(at time.Duration) float64 { return 1<<20 + min(max(at-day, 0).Minutes(), 2)*(10<<30) }},
		"max-bytes":    {published: steady, limits: model.Limits{MaxBytes: 90 << 30}},
		"max-messages": {published: steady, limits: model.Limits{MaxMessages: 90 << 20}},
		"max-age":      {published: steady, limits: model.Limits{MaxAgeMS: uint64(84 * time.Hour.Milliseconds())}},
	} {
		var trends [len(timeScales)]trend
		var warnedAt, at time.Duration
		for start := time.Now(); at < 7*day && test.published(at) < room; at += time.Minute {
			size := uint64(test.published(at))
			cur := shard.Cursor{Limits: test.limits, Backlog: shard.Totals{Messages: size >> 10, Bytes: size}}
			var growing [len(timeScales)][]growingBacklog
			for i := 1; i < len(timeScales); i++ { // The samples are too far apart for the shortest scale.
				if rate := trends[i].observe(shard.FeedSize{Largest: size, Appended: size}, timeScales[i].interval, start.Add(at)); rate > 0 {
					growing[i] = []growingBacklog{{rate: rate, stopsAfter: secondsToOwnLimit(&cur, rate, trends[i].inflow), room: float64(room - size)}}
				}
			}
			if _, warning := forecastDisk(growing, nil); warning != nil && warnedAt == 0 {
				warnedAt = at
			}
		}
		var notice time.Duration
		if warnedAt > 0 {
			notice = at - warnedAt
		}
		if notice < test.least || notice > test.most {
			t.Errorf("%s: the warning begins %v before the limit, want %v to %v", name, notice, test.least, test.most)
		}
	}
}

func TestTrendEndsAsSoonAsTheBacklogDrains(t *testing.T) {
	var growth trend
	now := time.Now()
	for hour := range uint64(4) {
		now = now.Add(time.Hour)
		growth.observe(shard.FeedSize{Largest: hour * 3600}, time.Hour, now)
	}
	for size, want := range map[uint64]float64{10_700: 1, 10_000: 0} {
		if rate := growth.observe(shard.FeedSize{Largest: size}, time.Hour, now.Add(time.Minute)); rate != want {
			t.Errorf("after a fall from 10800 to %d bytes, the rate is %v, want %v", size, rate, want)
		}
	}
}

func TestG19DiskForecastAddsUpTheBacklogsAndNamesTheFastest(t *testing.T) {
	never := math.Inf(1)
	backlog := func(id uint64, name string, rate, stopsAfter float64) growingBacklog {
		return growingBacklog{name: leader.NamedSubscription{ID: id, Name: name, Owner: "ann"}, rate: rate, stopsAfter: stopsAfter, room: 12_000}
	}
	history := backlog(1, "orders.#", 100, never)
	history.name.Owner = model.RetentionOwner
	for name, test := range map[string]struct {
		backlogs []growingBacklog
		unshared float64
		want     map[uint64]time.Duration
		says     string
	}{
		"two large ones and a small one": {
			[]growingBacklog{backlog(1, "audit", 38, never), backlog(2, "billing", 60, never), backlog(3, "mail", 2, never)}, 1,
			map[uint64]time.Duration{1: 2 * time.Minute, 2: 2 * time.Minute},
			"in about 2m; consume or remove the backlog, limit it with `posthouse subscription set billing --owner ann --max-bytes SIZE`",
		},
		"the fastest stops at its own limit, and leaves half of the room": {
			[]growingBacklog{backlog(1, "audit", 20, never), backlog(2, "billing", 600, 10)}, 1,
			map[uint64]time.Duration{1: 5 * time.Minute}, `the subscription "audit" of user "ann" has been growing fastest`,
		},
		"shared payloads": {
			[]growingBacklog{backlog(1, "audit", 40, never), backlog(2, "billing", 40, never)}, .25,
			map[uint64]time.Duration{1: 4 * time.Minute, 2: 4 * time.Minute}, `"audit"`,
		},
		"a history": {[]growingBacklog{history}, 1, map[uint64]time.Duration{1: 2 * time.Minute}, `the history of "orders.#"`},
	} {
		got, warning := forecastDisk([len(timeScales)][]growingBacklog{test.backlogs}, func() float64 { return test.unshared })
		if !maps.Equal(got, test.want) || warning == nil || !strings.Contains(warning.String(), test.says) {
			t.Errorf("%s: got %v and the warning %v, want %v and %q", name, got, warning, test.want, test.says)
		}
	}
}

func TestG19ForecastAgreesWithWhereAnUnboundedBacklogStops(t *testing.T) {
	const warn = 3200
	for _, start := range []struct{ free, size int64 }{{20_000, 0}, {7000, 0}, {6000, 500}, {4050, 10}} {
		var added int64
		for ; ; added++ {
			if stop := unboundedStop(start.free-added, warn); stop > 0 && uint64(start.size+added) >= stop {
				break
			}
		}
		forecast := leader.DiskForecast{Free: start.free, Low: warn / 2, Warn: warn}
		if room := forecast.Room(&shard.Cursor{DiskBytes: uint64(start.size)}); math.Abs(room-float64(added)) > 1 {
			t.Errorf("%+v: the forecast has room for %v bytes, but the backlog stops after %d", start, room, added)
		}
	}
}
