package waypoint

import (
	"testing"
	"time"

	"github.com/posthouse/posthouse/raft"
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

func TestG17KeptMessagesAreGoneBeforeAnyDiskIsShort(t *testing.T) {
	a := dropAllotter{warn: 200}
	for free, want := range map[int64]uint64{900: 100, 300: 50, 200: 0, 10: 0} {
		if got := a.diskSpace(voterDisks(900, free, 900)); got != want {
			t.Errorf("with %d bytes free on one disk, kept messages may take %d, want %d", free, got, want)
		}
	}
}

func TestG17BacklogsAreLimitedOnlyIfKeptMessagesFreeTooLittle(t *testing.T) {
	short := []surveyedShard{{disks: voterDisks(150, 150, 150), space: spaceShort}}
	for kept, want := range map[uint64]bool{0: false, 40: false, 60: true} {
		d := diskSurveyor{warn: 200, drops: dropAllotter{keptBytes: kept}}
		now := time.Now()
		d.watchKept(nil, now)
		d.watchKept(short, now)
		if got := d.keptMayEndShortage(short); got != want {
			t.Errorf("%d kept bytes may end a shortage of 50: got %t, want %t", kept, got, want)
		}
		d.watchKept(short, now.Add(reclaimTime))
		if d.keptMayEndShortage(short) {
			t.Errorf("%d kept bytes that are never erased still delay the limits", kept)
		}
	}
}
