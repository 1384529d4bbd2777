package waypoint

import (
	"math"
	"time"

	"github.com/posthouse/posthouse/raft"
	"github.com/posthouse/posthouse/waypoint/internal/leader"
)

// dropAllocator limits what a node spends on dropped messages. Each subscription records its drops in a drop log, and a dropped
// message can stay on disk for a while, so that an operator can redeliver it (G17). Such a message is called recoverable. The
// messages take disk space and the drop logs take memory, and dropAllocator divides both among the node's shards.
//
// A shard may use whatever the other shards leave unused, and at least an equal part. For example, with 9 GiB for three shards, a
// shard may use 7 GiB if the other two use 2 GiB together, and 3 GiB if they use 8 GiB.
//
// Only the goroutine of diskSurveyor.run uses a dropAllocator.
type dropAllocator struct {
	warn int64 // the setting disk.warn: the free bytes at which a disk counts as short of space
	// extents is the maximum number of extents in all drop logs together. An extent is an entry for a range of consecutive drops.
	extents          uint64
	next             time.Time // the earliest time of the next allocation
	recoverableBytes uint64    // disk space of recoverable messages at the last allocation
}

// allocate measures the drop logs, and gives each shard its allowance of disk space and extents.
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
	// Divide the node's extents:
	//   - Extents whose messages are recoverable may take seven eighths.
	//   - Closed extents, whose messages are no longer recoverable, get whatever the recoverable extents leave unused. They have
	//     the lower priority because no message is lost when a drop log saves memory by merging them into its totals.
	//   - Redelivering part of an extent splits the extent, and so needs spare extents. There are none once recoverable extents
	//     take six eighths. The eighth up to their limit is a margin for stale measurements.
	reserve := a.extents / 8
	recoverableExtents := a.extents - reserve
	closedExtents := a.extents - min(sum.RecoverableExtents, recoverableExtents)
	spareExtents := recoverableExtents - min(sum.RecoverableExtents+reserve, recoverableExtents)
	part := func(whole, others uint64) uint64 { return max(whole-min(others, whole), whole/uint64(len(shards))) }
	for i, s := range shards {
		bytes := part(a.diskSpace(s.disks), sum.Bytes-used[i].Bytes)
		if previous := s.disk.drops.Load(); !a.lacksSpaceForCopies(s.disks) && previous != nil {
			// Unbounded backlogs stop before the disks are this full, and must not cost other subscriptions the messages that are
			// already recoverable. So until then, a shrinking allowance only keeps a shard from using more.
			bytes = max(bytes, min(used[i].Bytes, previous.Bytes, quorumVolume(s.disks)/10))
		}
		s.disk.drops.Store(&leader.DropAllowance{
			Bytes:              bytes,
			RecoverableExtents: part(recoverableExtents, sum.RecoverableExtents-used[i].RecoverableExtents),
			ClosedExtents:      part(closedExtents, sum.ClosedExtents-used[i].ClosedExtents),
			SpareExtents:       spareExtents,
			DiskIsLow:          a.lacksSpaceForCopies(s.disks),
		})
	}
}

// diskSpace returns the bytes that recoverable messages may occupy on a quorum of the disks: a tenth of the volume, but at most
// half of the free space above disk.warn. The allowance thus shrinks as the disks fill, and is zero when the free space falls to
// disk.warn.
func (a *dropAllocator) diskSpace(disks []raft.Report) uint64 {
	space := quorumRoom(disks, func(r raft.Report) int64 { return min(r.DiskTotal/10, (r.DiskFree-a.warn)/2) })
	return uint64(max(space, 0))
}

// lacksSpaceForCopies reports whether a quorum lacks the space for the copies that a redelivery appends to a backlog.
// Redeliveries stop when the free space falls to 1.25 times disk.warn. The margin is needed because the reports of free space
// lag.
func (a *dropAllocator) lacksSpaceForCopies(disks []raft.Report) bool {
	return quorumRoom(disks, func(r raft.Report) int64 { return r.DiskFree }) < erasingPoint(a.warn)
}

// quorumRoom returns the highest value of room that a majority of the voters' disks reach. A disk whose space is unknown counts
// as unlimited, because an underestimate would erase recoverable messages for good. But if the reports already show that the
// quorum is short of space, such a disk counts as 0.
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
