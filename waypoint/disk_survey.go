package waypoint

import (
	"cmp"
	"context"
	"slices"
	"sync/atomic"
	"time"

	"github.com/posthouse/posthouse/raft"
	"github.com/posthouse/posthouse/router/account"
	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/storage/tick"
	"github.com/posthouse/posthouse/waypoint/internal/leader"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

const (
	// surveyInterval is how often the disks are checked.
	surveyInterval = 200 * time.Millisecond
	// surveyTimePerTopic spaces out the measurements while the disks are short: with 100,000 topics they are 1 s apart.
	surveyTimePerTopic = 10 * time.Microsecond
	// idleSurveyInterval is how often the backlogs are measured otherwise.
	idleSurveyInterval = 5 * time.Second
	// reclaimTime is how long the disks may take to return the space of deleted messages.
	reclaimTime = 10 * time.Second
)

// diskSurveyor decides which backlogs stop growing while a quorum is short of disk (G15).
//
// All shards share the volume, so their backlogs must be compared with each other. Every member has a replica of every
// shard, and so can do that for its own leaders without asking the other members. The result is a single size, and each
// leader limits its backlogs that have reached it.
//
// A limit can drop messages, so the surveyor gives no result when it is in doubt. The limits then stay as they are.
type diskSurveyor struct {
	latest  atomic.Pointer[leader.DiskSurvey]  // nil while in doubt
	share   atomic.Pointer[leader.DiskShare]   // nil unless one user is about to fill the disks
	uploads atomic.Pointer[leader.UploadSpace] // nil without uploads, or while the free space is unknown

	// The other fields belong to run.
	low, warn int64 // disk.low and disk.warn
	full      int64 // the free bytes below which publishes are refused
	shards    []*shardReplica
	measured  time.Time
	topics    int // at that time
	reclaim   reclaimWatch
}

// noShortage is the survey that lifts all disk limits.
var noShortage = new(leader.DiskSurvey)

// run surveys the disks of a group's members until ctx ends.
func (d *diskSurveyor) run(ctx context.Context, store *storage.Store, group *raft.Group, shards []*shardReplica) {
	d.low, d.warn = store.WarnRange()
	d.full = store.FullSpace()
	d.shards = shards
	tick.Every(ctx, surveyInterval, func() {
		reports := group.Reports()
		d.latest.Store(d.survey(reports, time.Now()))
		d.uploads.Store(d.uploadSpace(reports))
	})
}

// uploadSpace measures the unfinished large messages of all shards, and the space that is left for them.
func (d *diskSurveyor) uploadSpace(reports []raft.Report) *leader.UploadSpace {
	var used uint64
	for _, s := range d.shards {
		_, bytes := s.machine.UploadUsage()
		used += bytes
	}
	if used == 0 {
		return nil
	}
	switch free := quorumFree(reports); {
	case free > d.low:
		return &leader.UploadSpace{Used: used, Free: uint64(free - d.low)}
	case free > d.full:
		// Publishers are throttled already, but the disks can still be kept from filling up.
		return &leader.UploadSpace{Used: used, Free: uint64(free - d.full)}
	}
	return nil // the free space is unknown, or the full disks refuse all uploads
}

func (d *diskSurveyor) survey(reports []raft.Report, now time.Time) *leader.DiskSurvey {
	space := quorumSpaceOf(reports)
	age := now.Sub(d.measured)
	if space != spaceShort && age >= idleSurveyInterval {
		d.measure(now) // for the reclaimWatch: meta may purge a removed backlog before this node sees the shortage
	}
	if space != spaceShort {
		d.share.Store(nil)
	}
	isBehind := func(s *shardReplica) bool { return !s.group.CaughtUp() && !s.group.Dormant() }
	switch {
	case space == spaceAmple:
		return noShortage
	case space == spaceUnclear:
		return nil
	case slices.ContainsFunc(d.shards, isBehind):
		return nil // that replica may lack the largest backlog
	case age < time.Duration(d.topics)*surveyTimePerTopic:
		return d.latest.Load()
	}
	topics, reclaiming := d.measure(now)
	threshold := largestBacklogs(topics, d.occupied(), quorumVolume(reports))
	var share *leader.DiskShare
	if threshold > 0 && quorumFree(reports) < d.low+(d.warn-d.low)/2 {
		share = d.shareOf(majorityUser(topics)) // it drops nothing, so it need not wait for reclaimed space
	}
	d.share.Store(share)
	if threshold > 0 && reclaiming {
		return nil // the next largest backlogs must not pay for one that is gone
	}
	return &leader.DiskSurvey{Threshold: threshold}
}

// shareOf divides a thirty-second of the space between disk.warn and disk.low among a user's backlogs. It returns nil for a
// name without a login. The parts shrink as the user adds backlogs, so that even 100,000 take under half of that space.
func (d *diskSurveyor) shareOf(user string) *leader.DiskShare {
	if !account.IsUser(user) {
		return nil
	}
	backlogs := 0
	for _, s := range d.shards {
		backlogs += s.machine.CursorsOf(user)
	}
	return &leader.DiskShare{User: user, BacklogBytes: uint64(d.warn-d.low) / 32 / uint64(max(backlogs, 1))}
}

// majorityUser returns the user who is charged for more than half of the stored bytes, or "".
func majorityUser(topics []shard.TopicSize) string {
	var stored account.Tally
	for _, t := range topics {
		stored.Add(t.Payer, int64(t.Needed))
	}
	for _, t := range topics {
		if stored.Held(t.Payer) > stored.Total()/2 {
			return t.Payer
		}
	}
	return ""
}

// quorumFree returns the free bytes that a majority of the voters reach. A voter that is not live has none.
func quorumFree(reports []raft.Report) int64 {
	var free []int64
	for _, r := range reports {
		switch {
		case r.Voter && r.Live:
			free = append(free, r.DiskFree)
		case r.Voter:
			free = append(free, 0)
		}
	}
	if len(free) == 0 {
		return 0
	}
	slices.Sort(free)
	return free[(len(free)-1)/2]
}

// measure returns the topics of all shards, and whether the disks are about to regain space.
func (d *diskSurveyor) measure(now time.Time) (topics []shard.TopicSize, reclaiming bool) {
	for _, s := range d.shards {
		topics = append(topics, s.machine.TopicSizes()...)
	}
	d.measured = now
	d.topics = len(topics)
	return topics, d.reclaim.observe(topics, now)
}

// occupied returns the bytes that the shards take on this node's disk.
func (d *diskSurveyor) occupied() (bytes uint64) {
	for _, s := range d.shards {
		size, _, _ := s.state.DiskUsage() // it fails only if the store is closing or has failed
		bytes += uint64(size)
	}
	return bytes
}

// largestBacklogs returns the highest size such that the backlogs of at least that size hold three quarters of the stored
// bytes. It returns 0 if messages occupy under a tenth of the volume, because limiting them would not help. It sorts topics.
//
// occupied is an upper bound on the disk space of all messages. The topics may add up to more, because they share payloads.
func largestBacklogs(topics []shard.TopicSize, occupied, volume uint64) (threshold uint64) {
	var stored, chosen uint64
	for _, t := range topics {
		stored += t.Needed
	}
	if volume == 0 || min(stored, occupied) < volume/10 {
		return 0
	}
	slices.SortFunc(topics, func(a, b shard.TopicSize) int { return cmp.Compare(b.Largest, a.Largest) })
	for _, t := range topics {
		chosen += t.Needed
		if 4*chosen >= 3*stored {
			return t.Largest
		}
	}
	return 0
}

// reclaimWatch recognizes the time between the deletion of many messages and the return of their disk space.
type reclaimWatch struct {
	peak uint64    // the most bytes that were stored
	fell time.Time // since when much less than peak is needed; zero if it is not
}

// observe reports whether the needed bytes have fallen a tenth below their peak within the last reclaimTime. Removed
// subscriptions count as deleted, because meta purges them when a disk is short.
func (r *reclaimWatch) observe(topics []shard.TopicSize, now time.Time) (reclaiming bool) {
	var needed, removed uint64
	for _, t := range topics {
		needed += t.Needed
		removed += t.Removed
	}
	if !r.fell.IsZero() && now.Sub(r.fell) >= reclaimTime {
		*r = reclaimWatch{}
	}
	r.peak = max(r.peak, needed+removed)
	nearPeak := r.peak - r.peak/10
	if needed+removed >= nearPeak {
		r.fell = time.Time{}
	} else if r.fell.IsZero() {
		r.fell = now
	}
	return needed < nearPeak
}

// quorumSpace says whether a quorum has disk space.
type quorumSpace int

const (
	spaceUnclear quorumSpace = iota // it depends on members that are not live
	spaceAmple
	spaceShort
)

// quorumSpaceOf classifies the voters' disks. A disk is short from disk.warn on, which leaves the space down to disk.low
// for the log, for dropped messages that are not deleted yet, and for the other backlogs.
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
		return spaceAmple
	case live < quorum:
		return spaceUnclear
	case live-ample > voters-quorum:
		// Every quorum has a short disk, whatever the absent members have.
		return spaceShort
	case aboveLow < quorum:
		// An absent member may have space, but without it all publishers are throttled.
		return spaceShort
	}
	return spaceUnclear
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

// volume returns the quorumVolume of the cluster. Only a node with replicas may call it.
func (w *Waypoint) volume() uint64 {
	return quorumVolume(w.meta.group.Reports())
}
