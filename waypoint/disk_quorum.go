package waypoint

import (
	"slices"

	"github.com/posthouse/posthouse/raft"
	"github.com/posthouse/posthouse/storage"
)

// disks returns a function that reports the disks of a shard's members, also if this node is not one of them.
func (w *Waypoint) disks() func(*shardReplica) []raft.Report {
	if w.isPlaced() {
		return func(s *shardReplica) []raft.Report { return s.group.Survey() }
	}
	// All groups have the same disks. One reading keeps the shards from becoming short at different moments.
	reports := w.meta.group.Reports()
	return func(*shardReplica) []raft.Report { return reports }
}

// hasDiskPressure reports whether a quorum of a shard is short of disk.
func (w *Waypoint) hasDiskPressure(shard uint32) bool {
	select {
	case <-w.clientReady:
	default:
		return false // meta's leader starts before the shards are open
	}
	if int(shard) > len(w.shards) {
		return false // see checkShards
	}
	return quorumSpaceOf(w.disks()(w.shards[shard-1])) == spaceShort
}

// quorumFree returns the free bytes that a majority of the voters reach. A voter that is not live has none.
func quorumFree(reports []raft.Report) int64 {
	return quorumValue(reports, 0, func(r raft.Report) int64 { return r.DiskFree })
}

// quorumValue returns the highest value that a majority of the voters reach. A voter that is not live has the value
// absent, which is also the result if no voter is known.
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

// quorumSpace says whether a quorum has disk space.
type quorumSpace int

const (
	spaceUnknown quorumSpace = iota // it depends on members that are not live
	spaceSufficient
	spaceShort
)

// quorumSpaceOf classifies the voters' disks. A disk is short from disk.warn on, which leaves the space down to
// disk.low for the log, for dropped messages that are not deleted yet, and for the other backlogs.
func quorumSpaceOf(reports []raft.Report) quorumSpace {
	var voters, live, ample, aboveLow int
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
			ample++
		}
		if r.DiskLevel < storage.SpaceLow {
			aboveLow++
		}
	}
	switch quorum := voters/2 + 1; {
	case ample >= quorum:
		return spaceSufficient
	case live < quorum:
		return spaceUnknown
	case live-ample > voters-quorum:
		// Every quorum has a short disk, whatever the absent members have.
		return spaceShort
	case aboveLow < quorum:
		// An absent member may have space, but without it all publishers are throttled.
		return spaceShort
	}
	return spaceUnknown
}

// quorumVolume returns the size in bytes that the volumes of a majority of the voters reach. It leaves out the voters
// whose volume is unknown, and returns 0 if all are.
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

// smallerVolume returns the smaller of two sizes, of which 0 means unknown.
func smallerVolume(a, b uint64) uint64 {
	if a == 0 || b == 0 {
		return max(a, b)
	}
	return min(a, b)
}

// volume returns the smallest quorumVolume of any shard. Only a node with replicas may call it.
func (w *Waypoint) volume() (size uint64) {
	disksOf := w.disks()
	for _, s := range w.shards {
		size = smallerVolume(size, quorumVolume(disksOf(s)))
	}
	return size
}
