package inspect

import (
	"cmp"
	"math"
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

func TestNextLimit(t *testing.T) {
	limits := model.Limits{MaxMessages: 1000, MaxBytes: 100_000, MaxAgeMS: 3_600_000, MaxInFlight: 100}
	for name, test := range map[string]struct {
		messages, bytes uint64
		in, out         *pb.Rate
		oldest          time.Duration
		stuck           bool
		limit           model.Cause
		left            time.Duration
	}{
		"messages": {messages: 500, bytes: 1000, in: &pb.Rate{Messages: 10, Bytes: 20},
			limit: model.CauseMaxMessages, left: 50 * time.Second},
		"bytes": {messages: 500, bytes: 60_000, in: &pb.Rate{Messages: 10, Bytes: 4000},
			limit: model.CauseMaxBytes, left: 10 * time.Second},
		"slow consumer": {messages: 500, bytes: 1000, in: &pb.Rate{Messages: 10},
			out: &pb.Rate{Messages: 5}, limit: model.CauseMaxMessages, left: 100 * time.Second},
		"balanced":      {messages: 500, bytes: 1000, in: &pb.Rate{Messages: 10}, out: &pb.Rate{Messages: 10}},
		"all in flight": {messages: 100, bytes: 1000, in: &pb.Rate{Messages: 10}, out: &pb.Rate{Messages: 9}},
		"small, but falling behind": {messages: 100, bytes: 1000, in: &pb.Rate{Messages: 10}, out: &pb.Rate{Messages: 5},
			oldest: 10 * time.Second, limit: model.CauseMaxMessages, left: 3 * time.Minute},
		"a recent burst": {messages: 100, bytes: 1000, in: &pb.Rate{Messages: 10}, out: &pb.Rate{Messages: 5}, oldest: time.Second},
		"age":            {messages: 100, bytes: 1000, oldest: 20 * time.Minute, limit: model.CauseMaxAge, left: 40 * time.Minute},
		"age, slow consumer": {messages: 1200 / 2, bytes: 1000, in: &pb.Rate{Messages: .2},
			out: &pb.Rate{Messages: .25}, oldest: 20 * time.Minute, limit: model.CauseMaxAge, left: 80 * time.Minute},
		"age, steady": {messages: 600, bytes: 1000, in: &pb.Rate{Messages: .5},
			out: &pb.Rate{Messages: .5}, oldest: 20 * time.Minute},
		"age, stuck": {messages: 600, bytes: 1000, in: &pb.Rate{Messages: .5},
			out: &pb.Rate{Messages: .5}, oldest: 20 * time.Minute, stuck: true, limit: model.CauseMaxAge, left: 40 * time.Minute},
		"age, single message": {messages: 1, bytes: 100, in: &pb.Rate{Messages: 10},
			out: &pb.Rate{Messages: 10}, oldest: 20 * time.Minute, stuck: true, limit: model.CauseMaxAge, left: 40 * time.Minute},
		"at the limit":       {messages: 1001, bytes: 1000, in: &pb.Rate{Messages: 1}, limit: model.CauseMaxMessages},
		"beyond the horizon": {messages: 10, in: &pb.Rate{Messages: 1e-7}},
	} {
		cur := shard.Cursor{Limits: limits, Backlog: shard.Totals{Messages: test.messages, Bytes: test.bytes}}
		limit, left := nextLimit(&cur, &pb.Forecast{In: cmp.Or(test.in, new(pb.Rate)), Out: cmp.Or(test.out, new(pb.Rate))},
			nil, test.oldest, test.stuck)
		if limit != test.limit || (left-test.left).Abs() > time.Second {
			t.Errorf("%s: got %v in %v, want %v in %v", name, limit, left, test.limit, test.left)
		}
	}
}

// The backlog grows by 10 bytes a second. disk.warn is 1,000 bytes, and disk.low is 500.
func TestG19NextLimitIncludesTheDisk(t *testing.T) {
	for name, test := range map[string]struct {
		limits   model.Limits
		free     int64
		size     uint64
		timeLeft map[uint64]time.Duration
		limit    model.Cause
		left     time.Duration
	}{
		"unbounded":                 {free: 3000, limit: model.CauseDisk, left: 100 * time.Second},
		"unbounded, small volume":   {free: 1950, size: 100, limit: model.CauseDisk, left: 30 * time.Second},
		"unbounded, not stopped":    {free: 1500, size: 5000, limit: model.CauseDisk, left: 50 * time.Second},
		"bounded":                   {limits: model.Limits{MaxBytes: 5000}, free: 3000, limit: model.CauseDisk, left: 200 * time.Second},
		"bounded, not stopped":      {limits: model.Limits{MaxBytes: 5000}, free: 900, limit: model.CauseDisk, left: 40 * time.Second},
		"its own limit is nearer":   {limits: model.Limits{MaxBytes: 500}, free: 3000, limit: model.CauseMaxBytes, left: 50 * time.Second},
		"other backlogs grow too":   {free: 3000, timeLeft: map[uint64]time.Duration{7: time.Minute}, limit: model.CauseDisk, left: time.Minute},
		"the free space is unknown": {free: math.MaxInt64},
	} {
		disk := &DiskForecast{Free: test.free, Low: 500, Warn: 1000, TimeLeft: test.timeLeft}
		rates := &pb.Forecast{In: &pb.Rate{Messages: 1, Bytes: 10}, Out: new(pb.Rate)}
		cur := &shard.Cursor{Sub: 7, Limits: test.limits, DiskBytes: test.size}
		if limit, left := nextLimit(cur, rates, disk, 0, false); limit != test.limit || left != test.left {
			t.Errorf("%s: got %v in %v, want %v in %v", name, limit, left, test.limit, test.left)
		}
	}
}
