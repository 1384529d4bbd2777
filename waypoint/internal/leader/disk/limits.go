// Package disk deletes the messages that no subscription needs (G14), and keeps backlogs, single users and uploads from filling
// the disks (G15).
//
// The node surveys all of its shards, and publishes the results as immutable values: Survey, Share and UploadSpace. Each leader
// enforces the results in its own shard, with Limits and UploadLimiter. Limits, UploadLimiter and Trimmer must be used only on
// the leader's loop.
//
// # Terms
//
// The Terms of package leader define epoch, loop, batch, seq, feed, head, tail, settled and floor.
//
//   - survey: the node's comparison of the backlogs with the disk space, which gives the size at which backlogs must stop.
//   - disk limit: a temporary limit, enforced like max-bytes, that holds a large backlog at its current size (Limits).
//   - share: the bound on the user who stores the most, beyond which that user's publishes are refused (Share).
//   - upload: the tail of a large message that is not published yet. An upload arrives in parts, and belongs to no backlog.
//   - trim, hole: to trim is to delete messages that no subscription needs. Trimming in the middle of a feed leaves a hole.
//   - watched: a feed that may have messages to trim (Trimmer.Watch).
//   - sweep: one pass over a watched feed that finds the ranges to trim. A sweep's work is counted in steps, which are unrelated
//     to the steps of the loop.
package disk

import (
	"log/slog"
	"maps"
	"slices"
	"time"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/leader/alarm"
	"github.com/posthouse/posthouse/waypoint/internal/leader/batch"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// Survey is the result of comparing the backlogs of a member's shards with the disks. It is immutable.
type Survey struct {
	// Threshold is the size in bytes at which a backlog must stop growing, or 0 if all backlogs may grow.
	Threshold uint64
	// StopUnbounded is the size at which an unbounded backlog (model.Limits.IsBounded) must stop growing, even below Threshold.
	// Such a backlog then keeps its disk limit until it is smaller than ResumeUnbounded. In both fields, 0 means any size may grow.
	StopUnbounded, ResumeUnbounded uint64
}

// stops reports whether a backlog must stop growing.
func (s *Survey) stops(cur *shard.Cursor) bool {
	return reaches(cur, s.Threshold) || (!cur.Limits.IsBounded() && reaches(cur, s.StopUnbounded))
}

func reaches(cur *shard.Cursor, size uint64) bool { return size != 0 && cur.DiskBytes >= size }

const (
	// One batch sets or removes at most maxDiskLimitChanges disk limits, and logs at most maxDiskLimitLogs of the changes.
	maxDiskLimitChanges = 1024
	maxDiskLimitLogs    = 10
	// volumeWarningInterval is the minimum time between two warnings that a subscription's max-bytes is larger than the disk
	// volume.
	volumeWarningInterval = 10 * time.Second
)

// LimitsConfig configures the Limits of one epoch. All fields are required.
type LimitsConfig struct {
	Machine   *shard.Machine
	Survey    func() *Survey      // returns the latest survey, or nil to leave the limits unchanged
	Volume    func() uint64       // the size of the members' volumes in bytes, or 0 if it is unknown
	OnChanged func(*shard.Cursor) // called after a batch has set or removed a subscription's disk limit
	Now       func() time.Time    // the loop's time
	Log       *slog.Logger
}

// Limits stops the largest backlogs from growing while disk space is low (G15). Each such backlog gets a disk limit, which the
// limiter and ingest enforce like max-bytes, with the cause "disk".
//
//   - A disk limit is never below the backlog's current size, so setting the limit drops nothing.
//   - The limit is stored in the subscription's status, so a new leader enforces it even before the first survey.
//   - The limit stays when other backlogs become larger. Otherwise two backlogs could take turns growing.
//
// For example, if Survey.Threshold is 500 MiB, a backlog of 800 messages of 1 MiB gets a disk limit of 801 MiB. The limit is
// removed when disk space recovers, or when the backlog falls below half of the limit.
type Limits struct {
	cfg LimitsConfig

	limited  map[uint64]uint64 // maps each subscription that has a disk limit to its feed
	feeds    map[uint64]int    // by feed, the number of subscriptions with a disk limit
	survey   *Survey           // the latest survey
	grown    map[uint64]bool   // the feeds that have stored a message since survey, if it has a StopUnbounded
	pending  []uint64          // subscriptions that Collect has yet to compare with survey
	proposed []uint64          // subscriptions whose disk limit the current batch sets or removes

	nextVolumeWarning time.Time
}

// NewLimits returns a Limits that starts with the disk limits that earlier leaders have set.
func NewLimits(cfg LimitsConfig) *Limits {
	d := &Limits{cfg: cfg, limited: map[uint64]uint64{}, feeds: map[uint64]int{}, grown: map[uint64]bool{}}
	for _, sub := range cfg.Machine.DiskLimited() {
		feed, _ := cfg.Machine.FeedOf(sub)
		d.add(sub, feed)
	}
	return d
}

func (d *Limits) add(sub, feed uint64) {
	d.limited[sub] = feed
	d.feeds[feed]++
}

// Update records that the disk limit or the feed of a subscription has changed.
func (d *Limits) Update(cur *shard.Cursor) {
	d.Remove(cur.Sub)
	if cur.Status.DiskLimit != 0 {
		d.add(cur.Sub, cur.Feed)
	}
}

// Remove forgets a subscription's disk limit, if any. Call Remove when a subscription is deleted.
func (d *Limits) Remove(sub uint64) {
	feed, ok := d.limited[sub]
	if !ok {
		return
	}
	delete(d.limited, sub)
	d.feeds[feed]--
	if d.feeds[feed] == 0 {
		delete(d.feeds, feed)
	}
}

// Affects reports whether a subscription of the feed has a disk limit.
func (d *Limits) Affects(feed uint64) bool { return d.feeds[feed] > 0 }

// Grows records that a batch stores messages in a feed. Only such feeds are searched for unbounded backlogs to stop, because a small
// volume is always within the range where they may have to stop, and a search of all subscriptions would never end.
func (d *Limits) Grows(feed uint64) {
	if d.survey != nil && d.survey.StopUnbounded != 0 {
		d.grown[feed] = true
	}
}

// poll checks for a new survey, and lists the subscriptions whose disk limit must be set or removed.
func (d *Limits) poll() {
	survey := d.cfg.Survey()
	if survey == d.survey {
		return
	}
	d.survey = survey
	d.pending = nil
	if survey == nil {
		return
	}
	if survey.Threshold > 0 {
		d.pending = d.cfg.Machine.WithoutDiskLimit(survey.Threshold)
	}
	if survey.StopUnbounded > 0 {
		for _, feed := range slices.Sorted(maps.Keys(d.grown)) {
			d.pending = append(d.pending, d.cfg.Machine.UnboundedWithoutDiskLimit(feed, survey.StopUnbounded)...)
		}
	}
	clear(d.grown)
	slices.Sort(d.pending)
	d.pending = slices.Compact(d.pending)
	for sub := range d.limited {
		if cur, _ := d.cfg.Machine.Cursor(sub); survey.canRemoveLimit(&cur) {
			d.pending = append(d.pending, sub)
		}
	}
}

// canRemoveLimit reports whether a backlog no longer needs its disk limit: either disk space has recovered (Threshold is 0), or
// the backlog has fallen below both Threshold and half of the limit on bytes that is in force. An unbounded backlog must also be
// below ResumeUnbounded.
func (s *Survey) canRemoveLimit(cur *shard.Cursor) bool {
	if !cur.Limits.IsBounded() && reaches(cur, s.ResumeUnbounded) {
		return false
	}
	return s.Threshold == 0 || cur.DiskBytes < min(s.Threshold, cur.SizeLimits().MaxBytes/2)
}

// diskLimitFor returns the limit that holds a backlog at its current size. The limit has room for one more message of average
// size. Without that room, a new message could evict more bytes than it adds, because messages are dropped whole, and the backlog
// would shrink.
func diskLimitFor(backlog shard.Totals) uint64 {
	const minMessages = 64 // Caps the extra room at 1/64 of the backlog, in case the backlog consists of a few large messages.
	return backlog.Bytes + backlog.Bytes/max(backlog.Messages, minMessages)
}

// Collect adds the pending changes of disk limits to the batch.
func (d *Limits) Collect(b *batch.Batch) {
	d.poll()
	if len(b.Cmd.Seek) > 0 {
		// Wait for a batch without a seek. A seek may enlarge a backlog, and a limit based on the size before the seek would then
		// drop messages.
		return
	}
	for len(d.pending) > 0 && len(d.proposed) < maxDiskLimitChanges {
		cur, ok := d.cfg.Machine.Cursor(d.pending[0])
		d.pending = d.pending[1:]
		switch {
		case !ok:
			continue
		case cur.Status.DiskLimit != 0:
			// poll has already checked that this limit can be removed.
			b.EditStatus(&cur).DiskLimit = 0
		case d.cfg.Machine.Postponed(cur.Sub) != 0:
			continue // The size may include pending drops. The limiter is about to apply them, so the next survey decides.
		case d.survey.stops(&cur):
			b.EditStatus(&cur).DiskLimit = diskLimitFor(cur.Backlog)
		default:
			continue // the backlog has shrunk since poll
		}
		d.proposed = append(d.proposed, cur.Sub)
		b.ChangesDiskLimits = true
	}
}

// Applied puts the batch's disk limits into effect, and warns if the batch has set a max-bytes that exceeds the volume.
func (d *Limits) Applied(b *batch.Batch) {
	for i, sub := range d.proposed {
		cur, ok := d.cfg.Machine.Cursor(sub)
		if !ok {
			continue
		}
		d.Update(&cur)
		if i < maxDiskLimitLogs {
			d.logChange(&cur)
		}
		d.cfg.OnChanged(&cur)
	}
	d.proposed = d.proposed[:0]
	for i := range b.Cmd.CreateCursor {
		d.warnIfAboveVolume(b.Cmd.CreateCursor[i].Sub)
	}
	for i := range b.Cmd.SetLimits {
		sub := b.Cmd.SetLimits[i].Sub
		d.warnIfAboveVolume(sub)
		if _, isLimited := d.limited[sub]; isLimited {
			// A stopped backlog that gets a size limit no longer needs the disk limit, and may now have a mode that drops. Read the
			// survey again, so that the next batch removes the disk limit before that can drop a message.
			d.survey = nil
			d.pending = nil
		}
	}
}

func (d *Limits) logChange(cur *shard.Cursor) {
	log := d.cfg.Log.With("subscription", cur.Name, "id", cur.Sub, "owner", cur.Owner, "address", cur.Address)
	if cur.Status.DiskLimit == 0 {
		log.Info("a backlog is no longer limited by disk space")
		return
	}
	log.Warn("disk space is low, so one of the largest backlogs stops growing; consume or remove it, or add disk space",
		"bytes", cur.Status.DiskLimit, "overflow", cur.Limits.Overflow.String())
}

func (d *Limits) warnIfAboveVolume(sub uint64) {
	cur, ok := d.cfg.Machine.Cursor(sub)
	now := d.cfg.Now()
	if !ok || !alarm.Reportable(&cur) || now.Before(d.nextVolumeWarning) {
		return
	}
	if warning := model.VolumeWarning("max-bytes", cur.Limits.MaxBytes, d.cfg.Volume()); warning != "" {
		d.nextVolumeWarning = now.Add(volumeWarningInterval)
		d.cfg.Log.Warn("a limit exceeds the disk volume", "subscription", cur.Name, "id", sub, "address", cur.Address, "detail", warning)
	}
}
