package waypoint

import (
	"math"
	"testing"
	"time"

	"github.com/posthouse/posthouse/raft"
	"github.com/posthouse/posthouse/storage"
)

func voterDisks(free ...int64) (disks []raft.Report) {
	for _, bytes := range free {
		var r raft.Report
		r.Voter, r.Live = true, true
		r.DiskTotal, r.DiskFree = 1000, bytes
		disks = append(disks, r)
	}
	return disks
}

func TestG17KeptMessagesFollowTheQuorumsDisk(t *testing.T) {
	a := dropAllocator{warn: 200}
	oneSmall := voterDisks(900, 900, 90)
	oneSmall[2].DiskTotal = 100
	oneDown := func(level storage.SpaceLevel, free int64) []raft.Report {
		disks := voterDisks(900, free, 900)
		disks[1].DiskLevel = level
		disks[2].Live = false
		return disks
	}
	for name, c := range map[string]struct {
		disks []raft.Report
		space uint64
		tight bool
	}{
		"all have room":         {voterDisks(900, 900, 900), 100, false},
		"one is full":           {voterDisks(900, 10, 900), 100, false},
		"one is small":          {oneSmall, 100, false},
		"two are filling":       {voterDisks(900, 300, 10), 50, false},
		"two are nearly short":  {voterDisks(900, 240, 240), 20, true},
		"two are short":         {voterDisks(900, 200, 10), 0, true},
		"one short, one down":   {oneDown(storage.SpaceWarn, 150), 100, false},
		"one low, one down":     {oneDown(storage.SpaceLow, 50), 0, true},
		"no voter is known yet": {nil, math.MaxInt64, false},
	} {
		if space, tight := a.diskSpace(c.disks), a.lacksSpaceForCopies(c.disks); space != c.space || tight != c.tight {
			t.Errorf("%s: kept messages may take %d, and copies are refused: %t; want %d and %t", name, space, tight, c.space, c.tight)
		}
	}
}

func TestG17BacklogsAreLimitedOnlyIfKeptMessagesFreeTooLittle(t *testing.T) {
	short := []surveyedShard{{disks: voterDisks(150, 150, 150), space: spaceShort}}
	for recoverable, want := range map[uint64]bool{0: false, 40: false, 60: true} {
		d := diskSurveyor{warn: 200, drops: dropAllocator{recoverableBytes: recoverable}}
		now := time.Now()
		d.watchRecoverable(nil, now)
		d.watchRecoverable(short, now)
		if got := d.erasingMayEndShortage(short); got != want {
			t.Errorf("%d kept bytes may end a shortage of 50: got %t, want %t", recoverable, got, want)
		}
		d.watchRecoverable(short, now.Add(reclaimTime))
		if d.erasingMayEndShortage(short) {
			t.Errorf("%d kept bytes that are never erased still delay the limits", recoverable)
		}
	}
}
