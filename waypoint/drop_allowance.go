package waypoint

import (
	"math"
	"time"

	"github.com/posthouse/posthouse/raft"
	"github.com/posthouse/posthouse/waypoint/internal/leader"
)

// dropAllocator divides a node's disk and memory for dropped messages among its shards (G17). A shard may take what the
// others leave, and at least an equal part. It belongs to diskSurveyor.run.
type dropAllocator struct {
	warn             int64     // disk.warn
	extents          uint64    // the bound on all drop logs together
	next             time.Time // of the next allotment
	recoverableBytes uint64    // on disk, at the last one
}

// allocate measures the drop logs, and gives each shard its allowance.
func (a *dropAllocator) allocate(shards []surveyedShard, now time.Time) {
	if now.Before(a.next) {
		return
	}
	a.next = now
	used := make([]leader.DropAllowance, len(shards))
	var sum leader.DropAllowance
	for i, s := range shards {
		for _, u := range s.machine.DropUsages() {
			used[i].Bytes += u.DiskBytes
			used[i].RecoverableExtents += u.RecoverableExtents
			used[i].ClosedExtents += u.ClosedExtents
			a.next = a.next.Add(surveyTimePerFeed)
		}
		sum.Bytes += used[i].Bytes
		sum.RecoverableExtents += used[i].RecoverableExtents
		sum.ClosedExtents += used[i].ClosedExtents
	}
	a.recoverableBytes = sum.Bytes
	// Folding a closed run loses no message, so those get a reserve and what the kept ones leave. Redeliveries stop short of
	// the bound by as much again, because these measurements lag.
	reserve := a.extents / 8
	recoverableExtents := a.extents - reserve
	closedExtents := a.extents - min(sum.RecoverableExtents, recoverableExtents)
	spareExtents := recoverableExtents - min(sum.RecoverableExtents+reserve, recoverableExtents)
	part := func(whole, others uint64) uint64 { return max(whole-min(others, whole), whole/uint64(len(shards))) }
	for i, s := range shards {
		s.disk.drops.Store(&leader.DropAllowance{
			Bytes:              part(a.diskSpace(s.disks), sum.Bytes-used[i].Bytes),
			RecoverableExtents: part(recoverableExtents, sum.RecoverableExtents-used[i].RecoverableExtents),
			ClosedExtents:      part(closedExtents, sum.ClosedExtents-used[i].ClosedExtents),
			SpareExtents:       spareExtents,
			DiskIsLow:          a.lacksSpaceForCopies(s.disks),
		})
	}
}

// diskSpace returns the bytes that kept messages may take on a quorum of the disks: a tenth of the volume, and no more
// than half of the free space above disk.warn. So they shrink as the disks fill, and are gone when those become short.
func (a *dropAllocator) diskSpace(disks []raft.Report) uint64 {
	space := quorumRoom(disks, func(r raft.Report) int64 { return min(r.DiskTotal/10, (r.DiskFree-a.warn)/2) })
	return uint64(max(space, 0))
}

// lacksSpaceForCopies reports whether a quorum lacks the space for redelivered copies. They stop a quarter above disk.warn, because
// the reports of free space lag.
func (a *dropAllocator) lacksSpaceForCopies(disks []raft.Report) bool {
	return quorumRoom(disks, func(r raft.Report) int64 { return r.DiskFree }) < a.warn+a.warn/4
}

// quorumRoom returns the room that a majority of the voters have. Erasing cannot be undone, so a disk that is not
// measured counts as unlimited, unless the quorum is short whatever that disk has.
func quorumRoom(disks []raft.Report, room func(raft.Report) int64) int64 {
	unknown := int64(math.MaxInt64)
	if quorumSpaceOf(disks) == spaceShort {
		unknown = 0
	}
	return quorumValue(disks, unknown, func(r raft.Report) int64 {
		if r.DiskTotal == 0 {
			return unknown
		}
		return room(r)
	})
}
