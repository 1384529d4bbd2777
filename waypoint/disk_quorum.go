package waypoint

import (
	"slices"

	"github.com/posthouse/posthouse/raft"
	"github.com/posthouse/posthouse/storage"
)

// This file combines the disk reports of a shard's replicas into one answer for the shard: how much space is free, and whether
// the shard is low on space. A write needs only a majority of the voters, so the answers describe the best majority, and not the
// fullest disk. With three live voters, one full disk does not make the shard low on space.

// disks returns a function that lists the latest reports of a shard's members, which include the state of their disks. The
// function also works for a shard that this node does not store.
func (w *Waypoint) disks() func(*shardReplica) []raft.Report {
	if w.isPlaced() {
		return func(s *shardReplica) []raft.Report { return s.group.Survey() }
	}
	// Every member stores every shard, so all groups have the same disks. Use the meta group's reports for all shards, so that
	// the shards count as low on space at the same moment.
	reports := w.meta.group.Reports()
	return func(*shardReplica) []raft.Report { return reports }
}

// hasDiskPressure reports whether a shard's quorum is low on disk space (spaceShort).
func (w *Waypoint) hasDiskPressure(shard uint32) bool {
	select {
	case <-w.clientReady:
	default:
		return false // The caller, meta's leader, can start before w.shards is complete.
	}
	if int(shard) > len(w.shards) {
		return false // Config.Shards is lower than the cluster's number of shards, which checkShards reports.
	}
	return quorumSpaceOf(w.disks()(w.shards[shard-1])) == spaceShort
}

// quorumFree returns the largest n such that a majority of the voters each have at least n bytes free. Voters that are not live
// count as 0.
func quorumFree(reports []raft.Report) int64 {
	return quorumValue(reports, 0, func(r raft.Report) int64 { return r.DiskFree })
}

// quorumValue returns the highest value that a majority of the voters reach: for voters with 10, 40 and 70, the result is 40. The
// argument absent is the value of a voter that is not live, and is also the result if there are no voters.
func quorumValue(reports []raft.Report, absent int64, value func(raft.Report) int64) int64 {
	var values []int64
	for _, r := range reports {
		switch {
		case r.Voter && r.Live:
			values = append(values, value(r))
		case r.Voter:
			values = append(values, absent)
		}
	}
	if len(values) == 0 {
		return absent
	}
	slices.Sort(values)
	return values[(len(values)-1)/2]
}

// quorumSpace says whether a quorum of a shard's voters has enough disk space. A shard with spaceShort is called a short shard.
type quorumSpace int

const (
	spaceUnknown quorumSpace = iota // the answer depends on voters that are not live
	spaceSufficient
	spaceShort
)

// quorumSpaceOf classifies the voters' disks. A disk counts as short of space as soon as its free space falls to the setting
// disk.warn, well before publishers are throttled at disk.low. The space between the two settings remains for the Raft log, for
// dropped messages that are not deleted yet, and for the small backlogs that may still grow.
func quorumSpaceOf(reports []raft.Report) quorumSpace {
	var voters, live, sufficient, aboveLow int
	for _, r := range reports {
		if !r.Voter {
			continue
		}
		voters++
		if !r.Live {
			continue
		}
		live++
		if r.DiskLevel == storage.SpaceOK {
			sufficient++
		}
		if r.DiskLevel < storage.SpaceLow {
			aboveLow++
		}
	}
	switch quorum := voters/2 + 1; {
	case sufficient >= quorum:
		return spaceSufficient
	case live < quorum:
		return spaceUnknown
	case live-sufficient > voters-quorum:
		// Every possible quorum includes a short disk, however much space the absent voters have.
		return spaceShort
	case aboveLow < quorum:
		// An absent voter may have space, but the live voters lack a quorum above disk.low, so all publishers are throttled until
		// the absent voter returns.
		return spaceShort
	}
	return spaceUnknown
}

// quorumVolume returns the largest volume size in bytes that a majority of the voters each reach. It ignores voters whose volume
// size is unknown, and returns 0 if no size is known.
func quorumVolume(reports []raft.Report) uint64 {
	var sizes []int64
	for _, r := range reports {
		if r.Voter && r.DiskTotal > 0 {
			sizes = append(sizes, r.DiskTotal)
		}
	}
	if len(sizes) == 0 {
		return 0
	}
	slices.Sort(sizes)
	return uint64(sizes[(len(sizes)-1)/2])
}

// smallerVolume returns the smaller of two sizes. A size of 0 means unknown, and is ignored.
func smallerVolume(a, b uint64) uint64 {
	if a == 0 || b == 0 {
		return max(a, b)
	}
	return min(a, b)
}

// volume returns the smallest quorumVolume of any shard. The node must have replicas.
func (w *Waypoint) volume() (size uint64) {
	disksOf := w.disks()
	for _, s := range w.shards {
		size = smallerVolume(size, quorumVolume(disksOf(s)))
	}
	return size
}
