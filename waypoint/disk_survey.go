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
	// surveyTimePerFeed spaces out the measurements of the backlogs while disk space is low, because measuring visits every feed
	// (a shard's message log for one address and selector). With 100,000 feeds, the measurements are 1 s apart.
	surveyTimePerFeed = 10 * time.Microsecond
	// idleSurveyInterval is how often the backlogs are measured while no shard is low on disk space.
	idleSurveyInterval = 5 * time.Second
	// comparisonRequestTimeout bounds the wait for another member's comparison of backlog sizes.
	comparisonRequestTimeout = time.Second
	// reclaimTime is how long the disks may take to reclaim the space of deleted messages.
	reclaimTime = 10 * time.Second
)

// diskSurveyor keeps a few large backlogs from filling the disks for all users (guarantee G15, isolation). When disk space runs
// low, it decides which backlogs must stop growing. A shard's leader cannot decide alone, because it sees only its own shard,
// whereas the replicas of all shards on a member share one volume.
//
// A shard is "short" if a quorum of its voters is low on disk space. A disk counts as low from the setting disk.warn, which is
// reached before publishers are throttled at disk.low. Every surveyInterval, the surveyor:
//
//  1. Classifies the disks of each shard (quorumSpaceOf).
//  2. Compares the backlogs in this member's replicas, if some shard is short. Shards whose quorum has space are left out,
//     because their backlogs are never limited. The result is a single size, the threshold (largestBacklogs).
//  3. Passes the threshold to the leader of each short shard, which limits the backlogs that have reached the threshold.
//
// For example, a volume of 100 GiB holds backlogs of 50, 20, 6 and 4 GiB on four addresses. The two largest are needed to cover
// three quarters of the 80 GiB, so the threshold is 20 GiB, and the two small backlogs may keep growing.
//
// A leader normally uses the comparison of its own node. But if shards are stored on only some of the members
// (Waypoint.isPlaced), each volume can hold different backlogs. If the leader's own disk has space in that case, the surveyor
// requests the comparison from a voter whose disk is low.
//
// A limit can drop messages, so the surveyor gives no result when it is in doubt. The existing limits then stay unchanged.
type diskSurveyor struct {
	// latest is nil while no shard of this node is short, or while the replica of a short shard has not caught up.
	latest     atomic.Pointer[comparison]
	forecaster diskForecaster

	// Only the goroutine of run uses the remaining fields.
	w           *Waypoint
	low, warn   int64 // disk.low and disk.warn
	full        int64 // the free bytes below which publishes are refused
	measured    time.Time
	feeds       int // the number of feeds at the last measurement
	backlogs    reclaimTracker
	recoverable reclaimTracker // tracks the dropped messages that are kept on disk so that they can be redelivered
	drops       dropAllocator
}

// comparison is the immutable result of comparing the backlog sizes on one member's volume.
type comparison struct {
	survey *leader.DiskSurvey // survey holds the threshold, and is nil while disk space is about to be reclaimed.
	share  *leader.DiskShare  // share caps the backlogs of the user who stores more than half of the bytes, and is nil if no user does.
}

// diskLimits holds the surveyor's results for the leader of one shard.
type diskLimits struct {
	survey atomic.Pointer[leader.DiskSurvey] // nil while the surveyor is in doubt
	share  atomic.Pointer[leader.DiskShare]  // nil unless one user is about to fill the disks
	// uploads limits unfinished large messages, and is nil if there are none, or if the free space is unknown.
	uploads atomic.Pointer[leader.UploadSpace]
	drops   atomic.Pointer[leader.DropAllowance] // drops is the room for dropped messages, or nil (no bound) if not surveyed.
}

// clear forgets the results for a replica that no longer takes part in the surveys. The shard may return to this node much later,
// and the replica may then lead before the next survey. A result from an earlier shortage would make that leader drop or erase
// messages although the disks have space (G17).
func (l *diskLimits) clear() {
	l.survey.Store(nil)
	l.share.Store(nil)
	l.uploads.Store(nil)
	l.drops.Store(nil)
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

// selectShards returns the replicas that take part in the survey. It omits the replicas that are dormant (stored only by other
// members), still moving to this node, or about to be discarded, and clears their limits.
func (d *diskSurveyor) selectShards() (shards []surveyedShard) {
	disksOf := d.w.disks()
	for _, s := range d.w.shards {
		// Include every leader, because a replica that is moving to this node may lead before its move is recorded as finished.
		if d.w.mustCatchUp(s.group) || s.group.Leadership().Leader {
			disks := disksOf(s)
			shards = append(shards, surveyedShard{s, disks, quorumSpaceOf(disks)})
			continue
		}
		s.disk.clear()
	}
	return shards
}

// uploadSpace returns the disk usage of this node's unfinished large messages, and the space left for them on a shard's disks.
func (d *diskSurveyor) uploadSpace(used uint64, disks []raft.Report) *leader.UploadSpace {
	if used == 0 {
		return nil
	}
	switch free := quorumFree(disks); {
	case free > d.low:
		return &leader.UploadSpace{Used: used, Free: uint64(free - d.low)}
	case free > d.full:
		// Publishers are already throttled, but limiting uploads can still keep the disks from filling up.
		return &leader.UploadSpace{Used: used, Free: uint64(free - d.full)}
	}
	return nil // the free space is unknown, or the full disks refuse all uploads
}

// limit updates a shard's diskLimits. A short shard gets the threshold from c, which may be nil. The shard also gets c.share, the
// cap on one user's backlogs, once the quorum's free space is below the midpoint between disk.warn and disk.low.
func (d *diskSurveyor) limit(s surveyedShard, c *comparison) {
	switch {
	case s.space == spaceSufficient:
		s.disk.survey.Store(d.withUnbounded(noShortage, s))
		s.disk.share.Store(nil)
	case s.space == spaceUnknown:
		s.disk.survey.Store(nil)
		s.disk.share.Store(nil)
	case c == nil:
		s.disk.survey.Store(nil)
	case quorumFree(s.disks) < d.low+(d.warn-d.low)/2:
		s.disk.survey.Store(d.withUnbounded(c.survey, s))
		s.disk.share.Store(c.share)
	default:
		s.disk.survey.Store(d.withUnbounded(c.survey, s))
		s.disk.share.Store(nil)
	}
}

// comparisonFor returns the comparison that applies to a shard, or nil. asked caches the responses of other members, by node.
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

// requestComparison returns another member's comparison, or nil if the member has no comparison or does not respond.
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

// wrapHandler adds the server side of requestComparison to a shard's RPC handler.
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

// compare compares the backlogs on this node's volume, and returns the next value of diskSurveyor.latest.
func (d *diskSurveyor) compare(shards []surveyedShard, now time.Time) *comparison {
	isShort := func(s surveyedShard) bool { return s.space == spaceShort }
	isBehind := func(s surveyedShard) bool { return isShort(s) && !s.group.CaughtUp() }
	switch age := now.Sub(d.measured); {
	case !slices.ContainsFunc(shards, isShort):
		if age >= idleSurveyInterval {
			// Keep tracking the peak size even without a shortage. A large backlog may be purged just before this node notices a
			// shortage, and only the fall from the peak shows that space is about to be reclaimed.
			d.measure(shards, now)
		}
		return nil
	case slices.ContainsFunc(shards, isBehind):
		return nil // the lagging replica may lack the largest backlog
	case age < time.Duration(d.feeds)*surveyTimePerFeed:
		return d.latest.Load()
	}
	feeds, reclaiming := d.measure(shards, now)
	var occupied, volume uint64
	for _, s := range shards {
		if s.isCompared() {
			size, _, _ := s.state.DiskUsage() // DiskUsage fails only if the store is closing or has failed.
			occupied += uint64(size)
			volume = smallerVolume(volume, quorumVolume(s.disks))
		}
	}
	threshold := largestBacklogs(feeds, occupied, volume)
	if threshold == 0 {
		return &comparison{survey: noShortage}
	}
	// Unlike the threshold, the cap on one user's backlogs drops no messages, so the cap applies even while space is being
	// reclaimed.
	c := &comparison{share: d.shareOf(majorityUser(feeds), shards)}
	// Leave c.survey nil if the shortage may be about to end, because the space of a deleted backlog or of recoverable messages
	// is being reclaimed. A limit could otherwise drop messages needlessly (G17).
	if !reclaiming && !d.erasingMayEndShortage(shards) {
		c.survey = &leader.DiskSurvey{Threshold: threshold}
	}
	return c
}

// isCompared reports whether the shard's backlogs take part in the comparison. A shard with spaceUnknown takes part. Otherwise
// its backlogs would leave the comparison while one of its voters restarts, and smaller backlogs would appear to be the largest.
func (s surveyedShard) isCompared() bool { return s.space != spaceSufficient }

// shareOf returns the cap on each of a user's backlogs, or nil if the name is not a real user's. The user's backlogs split an
// allowance evenly: 1/32 of the space between disk.warn and disk.low.
//
// Creating more backlogs gains little, because each new backlog gets a smaller cap. Filling 100,000 backlogs one after another
// takes (1 + 1/2 + ... + 1/100,000)/32 of the space, which is under half.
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

// measure returns the feeds to compare, and whether this node's disk is about to reclaim space. It also updates the forecast.
func (d *diskSurveyor) measure(shards []surveyedShard, now time.Time) (compared []shard.FeedSize, reclaiming bool) {
	var total shard.FeedSize
	d.measured = now
	d.feeds = 0
	var byShard [][]shard.FeedSize
	for _, s := range shards {
		feeds := s.machine.FeedSizes()
		byShard = append(byShard, feeds)
		d.feeds += len(feeds)
		if s.isCompared() {
			compared = append(compared, feeds...)
		}
		isStopped := d.w.hub.Shards().Stopped(s.group.ID())
		for _, t := range feeds {
			total.Needed += t.Needed
			if isStopped {
				// Count the bytes of deleted backlogs as needed, because a stopped shard has no leader to purge them.
				total.Needed += t.Removed
			} else {
				total.Removed += t.Removed
			}
		}
	}
	d.forecaster.update(shards, byShard, d.low, d.warn, now)
	return compared, d.backlogs.observe(total.Needed, total.Removed, now)
}

// largestBacklogs returns the threshold. It sorts feeds in place by their largest backlog, picks feeds until they hold three
// quarters of the stored bytes, and returns the last pick's largest backlog. The result is 0 if messages fill less than a tenth
// of the volume, because limits would then not help.
//
// Feeds share payloads, so their sizes can add up to more than occupied, an upper bound on the messages' real disk usage.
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

// watchRecoverable tracks the peak size of the recoverable dropped messages, for erasingMayEndShortage.
func (d *diskSurveyor) watchRecoverable(shards []surveyedShard, now time.Time) {
	bytes := d.drops.recoverableBytes
	for _, s := range shards {
		if s.space != spaceShort {
			continue
		}
		if quorumFree(s.disks) >= d.warn {
			// The free space is above disk.warn again, and the shard is short only because of hysteresis. Recoverable messages
			// may have caused the shortage, so do not let their peak expire. While there is a peak, erasingMayEndShortage can
			// postpone the limits.
			return
		}
		// Count the messages as erased, so that their peak expires after reclaimTime. Otherwise a shard that cannot erase them
		// would delay the disk limits forever.
		bytes = 0
	}
	d.recoverable.observe(bytes, 0, now)
}

// erasingMayEndShortage reports whether erasing the recoverable dropped messages, measured at their recent peak, would free
// enough space for every short shard. Recoverable messages are normally erased before the disks become short, but not if another
// program fills the disks suddenly.
func (d *diskSurveyor) erasingMayEndShortage(shards []surveyedShard) bool {
	staysShort := func(s surveyedShard) bool {
		return s.space == spaceShort && quorumFree(s.disks)+int64(d.recoverable.peak) < d.warn
	}
	return d.recoverable.peak > 0 && !slices.ContainsFunc(shards, staysShort)
}

// reclaimTracker detects the period between the deletion of many messages and the reclaiming of their disk space. For example, if
// the needed bytes fall from a peak of 100 GiB to under 90 GiB, the tracker reports for the next 10 s (reclaimTime) that space is
// being reclaimed.
type reclaimTracker struct {
	peak   uint64    // the most bytes that were stored
	fellAt time.Time // when the stored bytes fell a tenth below peak, or zero
}

// observe records a measurement, and reports whether space is being reclaimed: the needed bytes are more than a tenth below the
// peak.
//
// needed is the bytes that must stay on disk. removed is the bytes that are still stored but expendable, such as the backlogs of
// deleted subscriptions, which meta purges when space is low. Once the sum has stayed more than a tenth below the peak for
// reclaimTime, the peak is reset.
func (r *reclaimTracker) observe(needed, removed uint64, now time.Time) (reclaiming bool) {
	if !r.fellAt.IsZero() && now.Sub(r.fellAt) >= reclaimTime {
		*r = reclaimTracker{}
	}
	r.peak = max(r.peak, needed+removed)
	nearPeak := r.peak - r.peak/10
	if needed+removed >= nearPeak {
		r.fellAt = time.Time{}
	} else if r.fellAt.IsZero() {
		r.fellAt = now
	}
	return needed < nearPeak
}
