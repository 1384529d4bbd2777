package waypoint

import (
	"cmp"
	"fmt"
	"math"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/posthouse/posthouse/raft"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/admin"
	"github.com/posthouse/posthouse/waypoint/internal/leader"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// timeScales lists the intervals over which growth is measured. Growth counts once it has lasted for three intervals in a row,
// and is then extrapolated up to the horizon. The short intervals warn quickly of a disk that fills within minutes, and the long
// ones notice a backlog that grows in hourly or daily batches.
var timeScales = [...]struct{ interval, horizon time.Duration }{
	{idleSurveyInterval, 10 * time.Minute},
	{time.Minute, 2 * time.Hour},
	{10 * time.Minute, 24 * time.Hour},
	{2 * time.Hour, 24 * time.Hour},
	{24 * time.Hour, 24 * time.Hour},
}

// minTrendBytes is the size from which a backlog's growth is tracked, so that the many small backlogs cost no memory.
const minTrendBytes = 256 << 10

// diskForecaster predicts when low disk space will limit the backlogs that keep growing (G19). It follows the largest backlog or
// history of each feed, because the other backlogs of the feed share those messages. Every replica is measured, so a change of
// leader does not restart the measurements.
//
// The forecaster does not extrapolate the free space itself. That figure jumps whenever a segment file is created or deleted, and
// says neither which backlog grows nor whether the backlog's own limits will stop it in time.
type diskForecaster struct {
	// warning is about the backlog that grows most, and is nil if no backlog will be limited within a horizon.
	warning atomic.Pointer[admin.Condition]

	// Only the goroutine of diskSurveyor.run uses the remaining fields.
	updated time.Time
	trends  map[feedKey]*[len(timeScales)]trend
}

type feedKey struct {
	shard uint32
	feed  uint64
}

// trend measures a backlog on one time scale. Rates are in bytes per second.
type trend struct {
	sampled        time.Time
	size, appended uint64     // FeedSize.Largest and FeedSize.Appended at that time
	rates          [3]float64 // the growth in each of the last intervals
	inflow         float64    // the rate of publishing in the last interval
}

// observe records a measurement, and returns the rate of growth that the backlog has sustained. Taking the lowest of three rates
// ignores a burst, even if the burst straddles two intervals.
func (t *trend) observe(feed shard.FeedSize, interval time.Duration, now time.Time) (rate float64) {
	growth := float64(feed.Largest) - float64(t.size)
	if elapsed := now.Sub(t.sampled); elapsed >= interval {
		if !t.sampled.IsZero() {
			t.rates = [3]float64{t.rates[1], t.rates[2], growth / elapsed.Seconds()}
			t.inflow = (float64(feed.Appended) - float64(t.appended)) / elapsed.Seconds()
		}
		t.sampled, t.size, t.appended = now, feed.Largest, feed.Appended
	}
	rate = slices.Min(t.rates[:])
	if isDraining := growth < -rate*interval.Seconds()/10; isDraining {
		return 0 // End the warning without waiting for the end of a long interval.
	}
	return rate
}

// growingBacklog is a backlog or history with sustained growth on one time scale.
type growingBacklog struct {
	name       leader.NamedSubscription
	rate       float64 // bytes per second
	diskRate   float64 // the part of rate that no other feed stores too
	stopsAfter float64 // seconds until one of the backlog's own limits ends the growth; may be infinite
	room       float64 // the bytes that all backlogs together may add before disk space limits this one
}

// secondsToOwnLimit returns how long a backlog can grow at rate. inflow is the rate of publishing. Both are in bytes per second.
func secondsToOwnLimit(cur *shard.Cursor, rate, inflow float64) float64 {
	limits, size := cur.SizeLimits(), float64(cur.Backlog.Bytes)
	ceiling := math.Inf(1)
	if limits.MaxBytes > 0 {
		ceiling = float64(limits.MaxBytes)
	}
	if limits.MaxMessages > 0 {
		ceiling = min(ceiling, float64(limits.MaxMessages)*size/float64(max(cur.Backlog.Messages, 1)))
	}
	if age := limits.MaxAge(); age > 0 {
		ceiling = min(ceiling, inflow*age.Seconds())
	}
	return max(ceiling-size, 0) / rate
}

// update passes a new forecast to each shard's leader, and sets f.warning. feeds has the feeds of each element of shards.
func (f *diskForecaster) update(shards []surveyedShard, feeds [][]shard.FeedSize, low, warn int64, now time.Time) {
	if now.Sub(f.updated) < idleSurveyInterval {
		return
	}
	f.updated = now
	var growing [len(timeScales)][]growingBacklog
	forecasts := make([]leader.DiskForecast, len(shards))
	trends := map[feedKey]*[len(timeScales)]trend{}
	for i, s := range shards {
		forecasts[i] = leader.DiskForecast{Free: quorumRoom(s.disks, func(r raft.Report) int64 { return r.DiskFree }), Low: low, Warn: warn}
		if !s.group.CaughtUp() {
			continue // This replica's backlogs grow at the speed of its recovery.
		}
		for _, feed := range feeds[i] {
			if feed.Largest < minTrendBytes {
				continue
			}
			key := feedKey{s.group.ID(), feed.ID}
			if trends[key] = f.trends[key]; trends[key] == nil {
				trends[key] = new([len(timeScales)]trend)
			}
			for j, scale := range timeScales {
				t := &trends[key][j]
				rate := t.observe(feed, scale.interval, now)
				if rate <= 0 {
					continue
				}
				if cur, ok := s.machine.Cursor(feed.Sub); ok {
					growing[j] = append(growing[j], growingBacklog{
						name: leader.NameOf(&cur), rate: rate, stopsAfter: secondsToOwnLimit(&cur, rate, t.inflow), room: forecasts[i].Room(&cur),
					})
				}
			}
		}
	}
	f.trends = trends
	timeLeft, warning := forecastDisk(growing, sync.OnceValue(func() float64 { return unsharedFraction(shards, feeds) }))
	f.warning.Store(warning)
	for i, s := range shards {
		forecasts[i].TimeLeft = timeLeft
		s.leader.SetDiskForecast(&forecasts[i])
	}
}

// unsharedFraction estimates which part of the feeds' bytes takes disk space. Feeds with overlapping addresses or selectors share
// their payloads, so ten feeds with the same messages give about 0.1.
func unsharedFraction(shards []surveyedShard, feeds [][]shard.FeedSize) float64 {
	var occupied, stored float64
	for i, s := range shards {
		size, _, _ := s.state.DiskUsage() // DiskUsage fails only if the store is closing or has failed.
		occupied += float64(size)
		for _, feed := range feeds[i] {
			stored += float64(feed.Needed)
		}
	}
	return min(occupied/stored, 1)
}

// forecastDisk returns, by subscription, the time until disk space limits the backlog, and a warning if there is such a backlog.
// growing has the backlogs of each time scale. unshared is unsharedFraction, which may read from disk.
func forecastDisk(growing [len(timeScales)][]growingBacklog, unshared func() float64) (map[uint64]time.Duration, *admin.Condition) {
	timeLeft := map[uint64]time.Duration{}
	var warning *admin.Condition
	for i, backlogs := range growing {
		if len(backlogs) == 0 {
			continue
		}
		// The fastest backlog counts in full, because its messages take space whether or not other feeds share them.
		slices.SortStableFunc(backlogs, func(a, b growingBacklog) int { return cmp.Compare(b.rate, a.rate) })
		backlogs[0].diskRate = backlogs[0].rate
		if len(backlogs) > 1 {
			fraction := unshared()
			for j := 1; j < len(backlogs); j++ {
				backlogs[j].diskRate = backlogs[j].rate * fraction
			}
		}
		secondsToFill := fillTimes(backlogs)
		var fastest float64
		for _, b := range backlogs {
			if b.rate < fastest/10 {
				break // Only the largest backlogs are limited, so those that grow much more slowly are not at risk.
			}
			seconds := secondsToFill(b.room)
			if isAtRisk := seconds <= min(b.stopsAfter, timeScales[i].horizon.Seconds()); !isAtRisk {
				continue
			}
			fastest = max(fastest, b.rate)
			// The shortest time scale with a result takes precedence, because it has the most recent rates.
			if _, ok := timeLeft[b.name.ID]; !ok {
				timeLeft[b.name.ID] = time.Duration(seconds * float64(time.Second))
			}
			if warning == nil {
				warning = new(diskFillingCondition(b, timeLeft[b.name.ID]))
			}
		}
	}
	return timeLeft, warning
}

// fillTimes returns a function that says how many seconds the backlogs take to add room bytes. Its result is infinite if their own
// limits stop them first.
func fillTimes(backlogs []growingBacklog) func(room float64) float64 {
	// A phase lasts until the next backlog stops. During a phase, the backlogs have added stopped + rate * seconds bytes.
	type phase struct{ stopped, rate, addedAtEnd float64 }
	var phases []phase
	var p phase
	for _, b := range backlogs {
		p.rate += b.diskRate
	}
	byStop := slices.SortedFunc(slices.Values(backlogs), func(a, b growingBacklog) int { return cmp.Compare(a.stopsAfter, b.stopsAfter) })
	for _, b := range byStop {
		p.addedAtEnd = p.stopped + p.rate*b.stopsAfter
		phases = append(phases, p)
		if math.IsInf(b.stopsAfter, 1) {
			break
		}
		p.stopped += b.diskRate * b.stopsAfter
		p.rate -= b.diskRate
	}
	return func(room float64) float64 {
		i, _ := slices.BinarySearchFunc(phases, room, func(p phase, room float64) int { return cmp.Compare(p.addedAtEnd, room) })
		if i == len(phases) {
			return math.Inf(1)
		}
		return (room - phases[i].stopped) / phases[i].rate
	}
}

func diskFillingCondition(b growingBacklog, timeLeft time.Duration) admin.Condition {
	precision := time.Minute
	if timeLeft >= 2*time.Hour {
		precision = time.Hour
	}
	event := fmt.Sprintf("been growing fastest, by %.0fMiB an hour, and low disk space will limit it in about %s",
		math.Ceil(b.rate*3600/(1<<20)), model.FormatDuration(max(timeLeft.Round(precision), precision)))
	if b.name.Owner == model.RetentionOwner {
		c := admin.DiskFilling.Newf("the history of %.100q has %s", b.name.Name, event)
		return c.WithRemedy("set or lower retain-bytes or retain-age in its policy rule, or enlarge the volumes")
	}
	c := subscriptionsCondition(admin.DiskFilling, []leader.NamedSubscription{b.name}, event)
	return c.WithRemedy("consume or remove the backlog, limit it with `%s --max-bytes SIZE`, or enlarge the volumes",
		model.HintCommand("set", b.name.Name, b.name.Owner))
}
