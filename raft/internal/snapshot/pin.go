package snapshot

import (
	"errors"
	"math"
	"time"

	"github.com/posthouse/posthouse/storage"
)

// A follower that receives a snapshot also needs every entry that is written during the transfer. So the leader pins its log,
// which means that the leader does not truncate these entries:
//
//	phase       the follower                  the leader's log
//	copying     requests chunks               grows by what is published
//	installing  replaces its state            grows by what is published
//	replaying   appends the pinned entries    is truncated behind the follower
//
// The pin (the entries kept for this reason) is therefore largest at the end of the copy. If the copy transfers more bytes per
// second than the publishers write, the pin stays smaller than the snapshot. If the replay is faster than the publishers too, the
// follower eventually catches up. For example, while publishers write 16 MiB/s, a copy of 10 GiB at 80 MiB/s takes 128 s and pins
// 2 GiB.
//
// Only the leader's free disk space bounds the pin; that bound is called the room (see pinRoom). A fixed bound was rejected: with
// a large enough backlog, the publishers would always reach the bound before the copy ends, and the copy would restart forever.
// If the room is too small:
//
//   - A copy that is faster than the publishers throttles the publishers, if the copy can then finish within the room.
//   - Any other copy is abandoned when the room is used up, and starts again. A slow follower must not slow the cluster (G8).

// transferPhase is the phase of a follower's transfer, as in the table above.
type transferPhase int

const (
	phaseCopying transferPhase = iota
	phaseInstalling
	phaseReplaying
)

const (
	// unknownVolumeRoom is the room for a pin if the file system does not report its free space.
	unknownVolumeRoom = 8 << 30
	// throttleTime is how long one chunk request can throttle the publishers. The time is short, so that throttling ends soon if
	// the follower stalls.
	throttleTime = 250 * time.Millisecond
	// throttledRate is the bytes per second by which the log may still grow while the publishers are throttled.
	throttledRate = 1 << 20
)

// pinUsage returns the size of the pin, measured as the bytes by which the log exceeds its usual size, and the room for the pin.
func (o *Sender) pinUsage() (used, room int64) {
	store := o.cfg.Disk
	used = max(o.cfg.Log.Bytes()-o.leader.UsualLogBytes(), 0)
	switch space := store.Space(); {
	case space.Waiting:
		return used, 0 // the disk is full, and writes are waiting for space
	case space.Total == 0:
		return used, unknownVolumeRoom
	default:
		low, warn := store.WarnRange()
		share := (warn - low) / int64(max(o.leader.GroupCount(), 1))
		return used, pinRoom(space.Free+used, warn, store.FullSpace(), share)
	}
}

// pinRoom returns how many bytes a group may pin. free is the disk space that would be free without the pin. warn and full are
// the amounts of free space at which the disk reaches storage.SpaceWarn and storage.SpaceFull.
//
// Normally the pin may use three quarters of the free space above warn, because below warn the largest backlogs stop growing and
// may drop messages. With 100 GiB free and warn at 20 GiB, the room is 60 GiB.
//
// That leaves almost nothing on a disk that is already near warn, but such a leader must still be able to send a copy. So the
// room is at least share, provided that this takes no more than half of the free space above full. share is the width of the
// SpaceWarn range, divided by the number of groups.
func pinRoom(free, warn, full, share int64) int64 {
	ample := (free - warn) / 4 * 3
	short := min(share, (free-full)/2)
	return max(ample, short, 0)
}

// pinAllowance returns how large the pin may grow before the publishers are throttled, when the copy has transferred sent bytes
// of its estimated size. The allowance rises as the copy proceeds: it is half of the room at the halfway point, and two thirds at
// the estimated end. The rest is a reserve, because the copy can exceed its estimated size if the data on disk is compressed.
func pinAllowance(room, sent, size int64) int64 {
	return int64(float64(room) * float64(sent) / float64(max(sent+size/2, 1)))
}

// needsThrottle reports whether to throttle the publishers. That is the case if the copy is faster than the publishers, would run
// out of room at their current rate, and would fit at throttledRate. rate is the copy's speed in bytes per second.
func (o *Sender) needsThrottle(export *storage.Export, sent, size int64, rate float64) bool {
	if sent <= o.cfg.Log.BytesAfter(export.Header().Index) {
		// Since the snapshot's index, the log has grown by at least as many bytes as the copy has sent. So the copy is no faster
		// than the publishers, and a slow follower must not slow the cluster (G8).
		return false
	}
	used, room := o.pinUsage()
	secondsLeft := float64(max(size-sent, 0)) / rate
	canFit := float64(room-used) >= throttledRate*secondsLeft
	return canFit && used > pinAllowance(room, sent, size)
}

// ShortOfLogSpace reports whether the publishers should be throttled so that a copy can finish. It does not block.
func (o *Sender) ShortOfLogSpace() bool {
	until := o.throttleUntil.Load()
	return until != nil && time.Now().Before(*until)
}

// CheckTransfers records the followers' progress, and removes the transfers that have finished, expired or run out of room.
// Package raft calls it periodically.
func (o *Sender) CheckTransfers() {
	free := o.cfg.Disk.Space().Free
	o.mu.Lock()
	o.reclaim.observe(free, o.cfg.Idle)
	o.updateSourceLocked()
	o.mu.Unlock()
	if o.idle() {
		return
	}
	reports := o.leader.Members()
	used, room := o.pinUsage()
	leads := o.leader.Leads()
	o.mu.Lock()
	defer o.mu.Unlock()
	for to, s := range o.transfers {
		r, member := reports[to]
		s.observe(r, leads)
		// The cases with continue keep the transfer. All other cases reach the code below the switch, which removes the transfer
		// and so releases its pin.
		switch {
		case !s.reached() && (member || s.attempts > 0):
			continue // the follower was never reached, so nothing is pinned
		case !member:
			// The follower was removed from the group.
		case s.phase == phaseReplaying && o.leader.WithinTrailing(s.replayed):
			// The follower has caught up.
		case s.attempts == 0 && time.Since(s.lastActive) > o.cfg.expiry():
			// No attempt to send the snapshot is running, and the follower is down or has made no progress for too long.
		case used > room:
			o.cfg.Logger.Warn("no disk space is left for the log that a new copy needs; restarting the transfer; "+
				"add disk space to this node, publish less, or give that replica a faster disk or network",
				"replica", to, "pinned_bytes", used, "sent_bytes", s.sent)
			o.reclaim = reclaimWait{free: free, until: time.Now().Add(o.cfg.Idle)}
		default:
			continue
		}
		delete(o.transfers, to)
		s.closeExport()
	}
}

var errReclaiming = errors.New("the disk space of the previous attempt is still being freed")

// reclaimWait delays new transfers after an abandoned transfer, until the free space has stopped rising. Package storage deletes
// no segment file while the state is being exported for a transfer, so an immediate retry would keep the abandoned transfer's
// disk space from being freed.
type reclaimWait struct {
	free  int64     // the most free disk space, in bytes, seen during the wait
	until time.Time // when the wait ends; observe postpones the end whenever the free space rises
}

func (w *reclaimWait) observe(free int64, quiet time.Duration) {
	if free > w.free && time.Now().Before(w.until) {
		*w = reclaimWait{free: free, until: time.Now().Add(quiet)}
	}
}

// awaitReclaim starts a reclaimWait. It does not block.
func (o *Sender) awaitReclaim() {
	free := o.cfg.Disk.Space().Free
	o.mu.Lock()
	defer o.mu.Unlock()
	o.reclaim = reclaimWait{free: free, until: time.Now().Add(o.cfg.Idle)}
}

func (o *Sender) reclaiming() bool {
	o.mu.Lock()
	defer o.mu.Unlock()
	return time.Now().Before(o.reclaim.until)
}

// observe records the progress in a follower's report. leads is whether this replica still leads.
func (s *transfer) observe(r Progress, leads bool) {
	// Find where the follower's log ends. Use the lower of the two reported indexes, because either can be too high. Applied is
	// ahead of the log right after a snapshot, and LastIndex in an old report may describe a log that the snapshot has discarded.
	replayed := min(r.LastIndex, r.Applied)
	switch {
	case !r.Live:
	case s.phase == phaseInstalling && leads && r.Applied < s.index:
		s.lastActive = time.Now() // Installing a large snapshot takes long and shows no progress, so do not let the transfer expire.
	case s.phase != phaseReplaying && s.attempts == 0 && s.reached() && replayed > s.index:
		// No attempt is running, but the follower's log already extends beyond the snapshot's index, so the copy is no longer
		// needed. Either the response to InstallSnapshot was lost in an election, or another leader has brought the follower up
		// to date.
		s.phase = phaseReplaying
		s.replayed = replayed
		s.lastActive = time.Now()
		s.closeExport()
	case s.phase == phaseReplaying && replayed > s.replayed:
		s.replayed = replayed
		s.lastActive = time.Now()
	}
}

// reached reports whether the follower has responded during this transfer, or during a transfer that this one replaced.
func (s *transfer) reached() bool { return !s.lastActive.IsZero() }

// NeedsRecord reports whether a transfer still needs the current snapshot record (the index and term of the latest snapshot), so
// that the leader must put off its next snapshot. The need ends when the follower has appended an entry that follows the
// snapshot. If the record changed earlier, Raft would send the follower another snapshot.
func (o *Sender) NeedsRecord() bool {
	o.mu.Lock()
	defer o.mu.Unlock()
	for _, s := range o.transfers {
		if s.reached() && s.replayed <= s.index {
			return true
		}
	}
	return false
}

// FirstNeeded returns the first index that the log must keep for the followers in phaseReplaying, or math.MaxUint64 if there are
// none.
func (o *Sender) FirstNeeded() uint64 {
	o.mu.Lock()
	defer o.mu.Unlock()
	first := uint64(math.MaxUint64)
	for _, s := range o.transfers {
		if s.phase == phaseReplaying {
			first = min(first, s.replayed) // Keep the follower's last entry too, because the next append needs its term for PrevLogTerm.
		}
	}
	return first
}
