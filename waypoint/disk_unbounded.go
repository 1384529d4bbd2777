package waypoint

import (
	"github.com/posthouse/posthouse/raft"
	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/waypoint/internal/leader"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// A backlog without a size limit (an unbounded backlog) grows until the disk stops it. That must happen before low disk space costs
// any other backlog a message (G19), so unbounded backlogs get their disk limit earlier than the rest.
//
// Once a quorum has less than twice disk.warn free, an unbounded backlog stops when it is as large as the space that is left above
// erasingPoint. That space shrinks as the disks fill, so the largest backlogs stop first. No comparison between backlogs is needed.
//
// For example, with a disk.warn of 2 GiB, a forgotten backlog of 90 GiB stops at 4 GiB of free space. Another backlog that starts
// to grow then stops at 0.75 GiB, because 0.75 GiB are left above the 2.5 GiB of erasingPoint.

// erasingPoint returns the free space below which recoverable dropped messages are erased early, given the setting disk.warn.
func erasingPoint(warn int64) int64 { return warn + warn/4 }

// unboundedStop returns the size at which an unbounded backlog stops, or 0 if there is enough free space.
func unboundedStop(free, warn int64) uint64 {
	if free >= 2*warn {
		return 0
	}
	// If other data fills the disks, stopping small backlogs would free nothing, and would fail the publishers of healthy queues.
	return uint64(max(free-erasingPoint(warn), warn/32, 1))
}

// withUnbounded returns survey, which may be nil, with the sizes for the unbounded backlogs of a shard.
func (d *diskSurveyor) withUnbounded(survey *leader.DiskSurvey, s surveyedShard) *leader.DiskSurvey {
	// Below this level, a leader of an older version may take over, and would remove the limits.
	if survey == nil || d.w.featureLevel() < storage.SafeDefaultsLevel {
		return survey
	}
	free := quorumRoom(s.disks, func(r raft.Report) int64 { return r.DiskFree })
	// A stopped backlog resumes only after a clear improvement, because the free space fluctuates with the Raft log. A member that
	// is down may have any amount of space, so it counts neither toward stopping a backlog nor toward resuming one.
	resume := shard.LowMark(unboundedStop(quorumFree(s.disks)-d.warn/8, d.warn))
	if resume == 0 {
		return survey
	}
	return &leader.DiskSurvey{Threshold: survey.Threshold, StopUnbounded: unboundedStop(free, d.warn), ResumeUnbounded: resume}
}
