package waypoint

import (
	"cmp"
	"context"
	"slices"
	"sync/atomic"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/posthouse/posthouse/raft"
	"github.com/posthouse/posthouse/router/common/account"
	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/storage/tick"
	"github.com/posthouse/posthouse/waypoint/internal/leader"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

const (
	// surveyInterval is how often the disks are checked.
	surveyInterval = 200 * time.Millisecond
	// surveyTimePerFeed spaces out the measurements while the disks are short: with 100,000 topics they are 1 s apart.
	surveyTimePerFeed = 10 * time.Microsecond
	// idleSurveyInterval is how often the backlogs are measured otherwise.
	idleSurveyInterval = 5 * time.Second
	// comparisonRequestTimeout bounds the wait for another member's comparison.
	comparisonRequestTimeout = time.Second
	// reclaimTime is how long the disks may take to return the space of deleted messages.
	reclaimTime = 10 * time.Second
)

// diskSurveyor decides which backlogs stop growing while a quorum of their shard's voters is short of disk (G15).
//
// A member's replicas share its volume, so it compares their backlogs with each other. It leaves out the shards whose
// quorum has space, because those are never limited. The result is a single size, and the leader of each short shard
// limits its backlogs that have reached it.
//
// A leader uses the comparison of its own node, with one exception. If the shards are placed and its own disk has
// space, then the short disks hold other shards than it does, and it asks one of those members.
//
// A limit can drop messages, so the surveyor gives no result when it is in doubt. The limits then stay as they are.
type diskSurveyor struct {
	latest atomic.Pointer[comparison] // nil while no shard of this node is short, or one of them is behind

	// The other fields belong to run.
	w           *Waypoint
	low, warn   int64 // disk.low and disk.warn
	full        int64 // the free bytes below which publishes are refused
	measured    time.Time
	feeds       int // at that time
	backlogs    reclaimTracker
	recoverable reclaimTracker // of dropped messages
	drops       dropAllocator
}

// comparison is the result of comparing the backlogs on one member's volume. It is immutable.
type comparison struct {
	survey *leader.DiskSurvey // nil while space is about to return
	share  *leader.DiskShare  // nil unless one user has most of the bytes
}

// diskLimits is what the surveyor tells the leader of one shard.
type diskLimits struct {
	survey  atomic.Pointer[leader.DiskSurvey]    // nil while in doubt
	share   atomic.Pointer[leader.DiskShare]     // nil unless one user is about to fill the disks
	uploads atomic.Pointer[leader.UploadSpace]   // nil without uploads, or while the free space is unknown
	drops   atomic.Pointer[leader.DropAllowance] // nil until the first survey
}

// surveyedShard is a replica that takes part in a survey, with the disks of its shard.
type surveyedShard struct {
	*shardReplica
	disks []raft.Report
	space quorumSpace
}

// noShortage is the survey that lifts all disk limits.
var noShortage = new(leader.DiskSurvey)

// run surveys the disks of w's shards until ctx ends.
func (d *diskSurveyor) run(ctx context.Context, w *Waypoint) {
	d.w = w
	d.low, d.warn = w.cfg.Store.WarnRange()
	d.full = w.cfg.Store.FullSpace()
	d.drops = dropAllocator{warn: d.warn, extents: w.dropExtents()}
	tick.Every(ctx, surveyInterval, func() {
		shards := d.selectShards()
		d.drops.allocate(shards, time.Now())
		d.watchRecoverable(shards, time.Now())
		d.latest.Store(d.compare(shards, time.Now()))
		var uploaded uint64
		for _, s := range shards {
			_, bytes := s.machine.UploadUsage()
			uploaded += bytes
		}
		asked := map[string]*comparison{}
		for _, s := range shards {
			s.disk.uploads.Store(d.uploadSpace(uploaded, s.disks))
			d.limit(s, d.comparisonFor(ctx, s, asked))
		}
	})
}

// selectShards returns the replicas that their shards count on. It clears the limits of the others, which are dormant,
// still moving here, or about to be discarded.
func (d *diskSurveyor) selectShards() (shards []surveyedShard) {
	disksOf := d.w.disks()
	for _, s := range d.w.shards {
		// A new replica may lead before its move is recorded as finished.
		if d.w.mustCatchUp(s.group) || s.group.Leadership().Leader {
			disks := disksOf(s)
			shards = append(shards, surveyedShard{s, disks, quorumSpaceOf(disks)})
			continue
		}
		s.disk.survey.Store(nil)
		s.disk.share.Store(nil)
		s.disk.uploads.Store(nil)
	}
	return shards
}

// uploadSpace compares the bytes of unfinished large messages on this node with the space that is left on a shard's
// disks.
func (d *diskSurveyor) uploadSpace(used uint64, disks []raft.Report) *leader.UploadSpace {
	if used == 0 {
		return nil
	}
	switch free := quorumFree(disks); {
	case free > d.low:
		return &leader.UploadSpace{Used: used, Free: uint64(free - d.low)}
	case free > d.full:
		// Publishers are throttled already, but the disks can still be kept from filling up.
		return &leader.UploadSpace{Used: used, Free: uint64(free - d.full)}
	}
	return nil // the free space is unknown, or the full disks refuse all uploads
}

// limit passes a comparison, which may be nil, to a shard's leader if the shard is short.
func (d *diskSurveyor) limit(s surveyedShard, c *comparison) {
	switch {
	case s.space == spaceSufficient:
		s.disk.survey.Store(noShortage)
		s.disk.share.Store(nil)
	case s.space == spaceUnknown:
		s.disk.survey.Store(nil)
		s.disk.share.Store(nil)
	case c == nil:
		s.disk.survey.Store(nil)
	case quorumFree(s.disks) < d.low+(d.warn-d.low)/2:
		s.disk.survey.Store(c.survey)
		s.disk.share.Store(c.share)
	default:
		s.disk.survey.Store(c.survey)
		s.disk.share.Store(nil)
	}
}

// comparisonFor returns the comparison that applies to a shard, or nil. asked caches the answers of other members.
func (d *diskSurveyor) comparisonFor(ctx context.Context, s surveyedShard, asked map[string]*comparison) *comparison {
	if s.space != spaceShort {
		return nil
	}
	if !d.w.isPlaced() || d.w.cfg.Store.Space().Level != storage.SpaceOK {
		return d.latest.Load()
	}
	if !s.group.Leadership().Leader {
		return nil
	}
	for _, r := range s.disks {
		if isShortVoter := r.Voter && r.Live && r.DiskLevel != storage.SpaceOK; !isShortVoter {
			continue
		}
		if _, ok := asked[r.Node]; !ok {
			asked[r.Node] = d.requestComparison(ctx, r.Node, s.group.ID())
		}
		if c := asked[r.Node]; c != nil {
			return c
		}
	}
	return nil
}

// requestComparison returns another member's comparison, or nil if it has none or does not respond.
func (d *diskSurveyor) requestComparison(ctx context.Context, node string, group uint32) *comparison {
	ctx, cancel := context.WithTimeout(ctx, comparisonRequestTimeout)
	defer cancel()
	result, err := d.w.hub.CallNode(ctx, node, group, &pb.DiskSurveyRequest{})
	response, ok := result.(*pb.DiskSurveyResponse)
	if err != nil || !ok {
		return nil
	}
	c := new(comparison)
	if !response.Reclaiming {
		c.survey = &leader.DiskSurvey{Threshold: response.Threshold}
	}
	if response.User != "" {
		c.share = &leader.DiskShare{User: response.User, BacklogBytes: response.BacklogBytes}
	}
	return c
}

// wrapHandler returns a handler that answers the requests of ask, and passes all others to next.
func (d *diskSurveyor) wrapHandler(next rpc.Handler) rpc.Handler {
	return func(from string, req proto.Message, reply func(proto.Message, error)) {
		if _, ok := req.(*pb.DiskSurveyRequest); !ok {
			next(from, req, reply)
			return
		}
		c := d.latest.Load()
		if c == nil {
			reply(nil, nil)
			return
		}
		response := &pb.DiskSurveyResponse{Reclaiming: c.survey == nil}
		if c.survey != nil {
			response.Threshold = c.survey.Threshold
		}
		if c.share != nil {
			response.User = c.share.User
			response.BacklogBytes = c.share.BacklogBytes
		}
		reply(response, nil)
	}
}

// compare returns the next value of latest.
func (d *diskSurveyor) compare(shards []surveyedShard, now time.Time) *comparison {
	isShort := func(s surveyedShard) bool { return s.space == spaceShort }
	isBehind := func(s surveyedShard) bool { return isShort(s) && !s.group.CaughtUp() }
	switch age := now.Sub(d.measured); {
	case !slices.ContainsFunc(shards, isShort):
		if age >= idleSurveyInterval {
			d.measure(shards, now) // for the reclaimTracker: meta may purge a removed backlog before this node sees the shortage
		}
		return nil
	case slices.ContainsFunc(shards, isBehind):
		return nil // that replica may lack the largest backlog
	case age < time.Duration(d.feeds)*surveyTimePerFeed:
		return d.latest.Load()
	}
	feeds, reclaiming := d.measure(shards, now)
	var occupied, volume uint64
	for _, s := range shards {
		if s.isCompared() {
			size, _, _ := s.state.DiskUsage() // it fails only if the store is closing or has failed
			occupied += uint64(size)
			volume = smallerVolume(volume, quorumVolume(s.disks))
		}
	}
	threshold := largestBacklogs(feeds, occupied, volume)
	if threshold == 0 {
		return &comparison{survey: noShortage}
	}
	// A share drops nothing, so it need not wait for reclaimed space.
	c := &comparison{share: d.shareOf(majorityUser(feeds), shards)}
	// No backlog must pay for one that is gone, or for kept messages whose space has not returned yet (G17).
	if !reclaiming && !d.erasingMayEndShortage(shards) {
		c.survey = &leader.DiskSurvey{Threshold: threshold}
	}
	return c
}

// isCompared reports whether the shard's backlogs are compared. Those of an unclear shard are, or else the restart of
// one of its voters would make smaller backlogs the largest.
func (s surveyedShard) isCompared() bool { return s.space != spaceSufficient }

// shareOf divides a thirty-second of the space between disk.warn and disk.low among a user's backlogs. It returns nil for a
// name without a login. The parts shrink as the user adds backlogs, so that even 100,000 take under half of that space.
func (d *diskSurveyor) shareOf(user string, shards []surveyedShard) *leader.DiskShare {
	if !account.IsUser(user) {
		return nil
	}
	backlogs := 0
	for _, s := range shards {
		if s.isCompared() {
			backlogs += s.machine.CursorsOf(user)
		}
	}
	return &leader.DiskShare{User: user, BacklogBytes: uint64(d.warn-d.low) / 32 / uint64(max(backlogs, 1))}
}

// majorityUser returns the user who is charged for more than half of the stored bytes, or "".
func majorityUser(feeds []shard.FeedSize) string {
	var stored account.Tally
	for _, t := range feeds {
		stored.Add(t.Payer, int64(t.Needed))
	}
	for _, t := range feeds {
		if stored.Held(t.Payer) > stored.Total()/2 {
			return t.Payer
		}
	}
	return ""
}

// measure returns the topics to compare, and whether this node's disk is about to regain space.
func (d *diskSurveyor) measure(shards []surveyedShard, now time.Time) (compared []shard.FeedSize, reclaiming bool) {
	var total shard.FeedSize
	d.measured = now
	d.feeds = 0
	for _, s := range shards {
		feeds := s.machine.FeedSizes()
		d.feeds += len(feeds)
		if s.isCompared() {
			compared = append(compared, feeds...)
		}
		isStopped := d.w.hub.Shards().Stopped(s.group.ID())
		for _, t := range feeds {
			total.Needed += t.Needed
			if isStopped {
				total.Needed += t.Removed // nothing can purge it, so its space is not about to return
			} else {
				total.Removed += t.Removed
			}
		}
	}
	return compared, d.backlogs.observe(total.Needed, total.Removed, now)
}

// largestBacklogs returns the highest size such that the backlogs of at least that size hold three quarters of the stored
// bytes. It returns 0 if messages occupy under a tenth of the volume, because limiting them would not help. It sorts topics.
//
// occupied is an upper bound on the disk space of all messages. The topics may add up to more, because they share payloads.
func largestBacklogs(feeds []shard.FeedSize, occupied, volume uint64) (threshold uint64) {
	var stored, chosen uint64
	for _, t := range feeds {
		stored += t.Needed
	}
	if volume == 0 || min(stored, occupied) < volume/10 {
		return 0
	}
	slices.SortFunc(feeds, func(a, b shard.FeedSize) int { return cmp.Compare(b.Largest, a.Largest) })
	for _, t := range feeds {
		chosen += t.Needed
		if 4*chosen >= 3*stored {
			return t.Largest
		}
	}
	return 0
}

// watchRecoverable follows the size of the dropped messages that are kept.
func (d *diskSurveyor) watchRecoverable(shards []surveyedShard, now time.Time) {
	bytes := d.drops.recoverableBytes
	for _, s := range shards {
		if s.space != spaceShort {
			continue
		}
		if quorumFree(s.disks) >= d.warn {
			// A disk counts as short until it is well above disk.warn. It might never have become short without the kept
			// messages, so their peak stays.
			return
		}
		bytes = 0 // they count as erased, or a shard that cannot erase them would delay the disk limits forever
	}
	d.recoverable.observe(bytes, 0, now)
}

// erasingMayEndShortage reports whether the messages that were kept until recently take all the space that the short shards
// lack. That can happen when another program fills the disks at once.
func (d *diskSurveyor) erasingMayEndShortage(shards []surveyedShard) bool {
	staysShort := func(s surveyedShard) bool {
		return s.space == spaceShort && quorumFree(s.disks)+int64(d.recoverable.peak) < d.warn
	}
	return d.recoverable.peak > 0 && !slices.ContainsFunc(shards, staysShort)
}

// reclaimTracker recognizes the time between the deletion of many messages and the return of their disk space.
type reclaimTracker struct {
	peak uint64    // the most bytes that were stored
	fell time.Time // since when much less than peak is needed; zero if it is not
}

// observe reports whether the needed bytes have fallen a tenth below their peak within the last reclaimTime. Removed
// subscriptions count as deleted, because meta purges them when a disk is short.
func (r *reclaimTracker) observe(needed, removed uint64, now time.Time) (reclaiming bool) {
	if !r.fell.IsZero() && now.Sub(r.fell) >= reclaimTime {
		*r = reclaimTracker{}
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
