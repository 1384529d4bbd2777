package waypoint

import (
	"strings"
	"testing"
	"time"

	"github.com/posthouse/posthouse/raft"
	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/waypoint/internal/leader"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// feedsOf returns topics with one backlog each.
func feedsOf(backlogs ...uint64) (feeds []shard.FeedSize) {
	for _, size := range backlogs {
		feeds = append(feeds, shard.FeedSize{Needed: size, Largest: size})
	}
	return feeds
}

func TestG15OnlyTheLargestBacklogsAreChosen(t *testing.T) {
	const volume = 1000
	for _, test := range []struct {
		name           string
		feeds          []shard.FeedSize
		occupied, want uint64
	}{
		{"nothing is stored", nil, 0, 0},
		{"one large backlog", feedsOf(1, 400, 0, 20), 500, 400},
		{"exactly three quarters", feedsOf(100, 300), 500, 300},
		{"just under three quarters", feedsOf(100, 300, 1), 500, 100},
		{"equal backlogs", feedsOf(100, 100, 100, 100, 5), 500, 100},
		{"two backlogs in one topic", append(feedsOf(90), shard.FeedSize{Needed: 300, Largest: 150}), 500, 150},
		{"a tenth of the volume", feedsOf(100), 500, 100},
		{"under a tenth of the volume", feedsOf(99), 500, 0},
		{"topics that share their payloads", feedsOf(50, 50, 50), 60, 0},
	} {
		if got := largestBacklogs(test.feeds, test.occupied, volume); got != test.want {
			t.Errorf("%s: backlogs stop growing from %d bytes, want %d", test.name, got, test.want)
		}
	}
}

func TestG15OneShortDiskIsNotAQuorum(t *testing.T) {
	levels := map[string]storage.SpaceLevel{"warn": storage.SpaceWarn, "low": storage.SpaceLow, "full": storage.SpaceFull}
	for disks, want := range map[string]quorumSpace{
		"ok": spaceSufficient, "ok ok full": spaceSufficient, "ok ok down": spaceSufficient,
		"warn": spaceShort, "ok warn warn": spaceShort, "warn warn down": spaceShort, "ok low down": spaceShort,
		"ok warn down": spaceUnknown, "full down down": spaceUnknown, "ok down down": spaceUnknown, "": spaceUnknown,
	} {
		reports := []raft.Report{{Live: true, DiskLevel: storage.SpaceFull}} // not a voter
		for disk := range strings.FieldsSeq(disks) {
			reports = append(reports, raft.Report{Voter: true, Live: disk != "down", DiskLevel: levels[disk]})
		}
		if got := quorumSpaceOf(reports); got != want {
			t.Errorf("disks %q: got %d, want %d", disks, got, want)
		}
	}
}

func TestG15NoBacklogIsChosenWhileSpaceReturns(t *testing.T) {
	var watch reclaimTracker
	now := time.Now()
	for _, step := range []struct {
		name            string
		after           time.Duration
		needed, removed uint64
		want            bool
	}{
		{"two backlogs", 0, 500, 0, false},
		{"a little is consumed", time.Second, 490, 0, false},
		{"the larger is removed", time.Minute, 100, 390, true},
		{"it is purged", time.Minute, 100, 0, true},
		{"soon afterwards", reclaimTime / 2, 100, 0, true},
		{"its space has returned", reclaimTime / 2, 100, 0, false},
	} {
		now = now.Add(step.after)
		if got := watch.observe(step.needed, step.removed, now); got != step.want {
			t.Errorf("%s: reclaiming is %v", step.name, got)
		}
	}
}

func TestG15MajorityUserNeedsMoreThanHalfOfTheBytes(t *testing.T) {
	feeds := []shard.FeedSize{{Payer: "alice", Needed: 40}, {Payer: "bob", Needed: 20}, {Payer: "bob", Needed: 20}}
	if got := majorityUser(feeds); got != "" {
		t.Errorf("%q has the majority with exactly half", got)
	}
	if got := majorityUser(append(feeds, shard.FeedSize{Payer: "bob", Needed: 1})); got != "bob" {
		t.Errorf("%q has the majority, want bob", got)
	}
}

func TestG17ReplicaThatLeavesKeepsNoResultOfAShortage(t *testing.T) {
	var limits diskLimits
	limits.survey.Store(&leader.DiskSurvey{Threshold: 1})
	limits.share.Store(&leader.DiskShare{User: "ann"})
	limits.uploads.Store(&leader.UploadSpace{Used: 1})
	limits.drops.Store(&leader.DropAllowance{DiskIsLow: true})

	limits.clear()
	if allowance := limits.drops.Load(); allowance != nil {
		t.Errorf("the allowance for dropped messages remains: %+v", allowance)
	}
	if limits.survey.Load() != nil || limits.share.Load() != nil || limits.uploads.Load() != nil {
		t.Error("a limit for backlogs or uploads remains")
	}
}
