// Package disk deletes the messages that no subscription needs (G14), and keeps backlogs, single users and uploads from
// filling the disks (G15).
//
// The node surveys all of its shards, and publishes the results as immutable values: Survey, Share and UploadSpace. Each
// leader enforces them in its shard, with Limits and UploadLimiter. These and the Trimmer belong to its loop.
package disk

import (
	"log/slog"
	"time"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/leader/alarm"
	"github.com/posthouse/posthouse/waypoint/internal/leader/batch"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// Survey is the result of comparing the backlogs of a member's shards with the disks. It is immutable.
type Survey struct {
	// Threshold is the size in bytes from which a backlog must stop growing, or 0 if none must.
	Threshold uint64
}

const (
	// maxDiskLimitChanges bounds the disk limits that one batch sets or lifts, and maxDiskLimitLogs those that it logs.
	maxDiskLimitChanges = 1024
	maxDiskLimitLogs    = 10
	// volumeWarningInterval is the least time between two warnings about a limit that exceeds the volume.
	volumeWarningInterval = 10 * time.Second
)

// LimitsConfig is what the disk limits of one epoch need. All fields are required.
type LimitsConfig struct {
	Machine   *shard.Machine
	Survey    func() *Survey      // the latest one, or nil to leave the limits as they are
	Volume    func() uint64       // the size of the members' volumes in bytes, or 0 if it is unknown
	OnChanged func(*shard.Cursor) // called after a batch has set or lifted a subscription's limit
	Now       func() time.Time    // the loop's time
	Log       *slog.Logger
}

// Limits stops the largest backlogs from growing while disk space is low (G15). It gives each of them a disk
// limit, which the limiter and ingest enforce like max-bytes, with the cause "disk".
//
//   - A disk limit is never below the size that the backlog has when it is set, so setting it drops nothing.
//   - It is part of the subscription's status, so a new leader enforces it before it has a survey.
//   - It stays when other backlogs become larger. Otherwise two backlogs could take turns to grow.
type Limits struct {
	cfg LimitsConfig

	limited  map[uint64]uint64 // the topic of each subscription that has a disk limit
	feeds    map[uint64]int    // the number of such subscriptions, by topic
	survey   *Survey           // the latest
	pending  []uint64          // subscriptions to compare with it
	proposed []uint64

	nextVolumeWarning time.Time
}

// NewLimits starts with the limits that earlier leaders have set.
func NewLimits(cfg LimitsConfig) *Limits {
	d := &Limits{cfg: cfg, limited: map[uint64]uint64{}, feeds: map[uint64]int{}}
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

// Update records that the disk limit or the topic of a subscription has changed.
func (d *Limits) Update(cur *shard.Cursor) {
	d.Remove(cur.Sub)
	if cur.Status.DiskLimit != 0 {
		d.add(cur.Sub, cur.Feed)
	}
}

// Remove forgets the limit of a subscription, if it has one. Call it when a subscription is deleted.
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

// Affects reports whether a subscription of the topic has a disk limit.
func (d *Limits) Affects(feed uint64) bool { return d.feeds[feed] > 0 }

// poll finds the subscriptions whose disk limit a new survey changes.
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
	for sub := range d.limited {
		if cur, _ := d.cfg.Machine.Cursor(sub); survey.canRemoveLimit(&cur) {
			d.pending = append(d.pending, sub)
		}
	}
}

// canRemoveLimit reports whether a backlog no longer needs its limit: the shortage is over, or the backlog has mostly been
// consumed and is not among the largest.
func (s *Survey) canRemoveLimit(cur *shard.Cursor) bool {
	return s.Threshold == 0 || cur.DiskBytes < min(s.Threshold, cur.SizeLimits().MaxBytes/2)
}

// diskLimitFor returns the limit that holds a backlog at its size. Messages are dropped whole, so without room for one
// more the backlog would settle below that size.
func diskLimitFor(backlog shard.Totals) uint64 {
	const minMessages = 64 // so that a backlog of a few large messages gets little room
	return backlog.Bytes + backlog.Bytes/max(backlog.Messages, minMessages)
}

// Collect adds the disk limits to set or lift to the batch.
func (d *Limits) Collect(b *batch.Batch) {
	d.poll()
	if len(b.Cmd.Seek) > 0 {
		return // the seek may enlarge a backlog, which a limit at its present size would then shrink
	}
	for len(d.pending) > 0 && len(d.proposed) < maxDiskLimitChanges {
		cur, ok := d.cfg.Machine.Cursor(d.pending[0])
		d.pending = d.pending[1:]
		switch {
		case !ok:
			continue
		case cur.Status.DiskLimit != 0:
			// poll lists a limited subscription only to lift its limit.
			b.EditStatus(&cur).DiskLimit = 0
		case cur.DiskBytes >= d.survey.Threshold:
			b.EditStatus(&cur).DiskLimit = diskLimitFor(cur.Backlog)
		default:
			continue // it has been consumed since poll
		}
		d.proposed = append(d.proposed, cur.Sub)
		b.ChangesDiskLimits = true
	}
}

// Applied puts the batch's disk limits into effect, and checks the other limits that it has granted.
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
		d.warnIfAboveVolume(b.Cmd.SetLimits[i].Sub)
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
