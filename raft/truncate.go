package raft

import (
	"errors"
	"time"

	hraft "github.com/hashicorp/raft"
	"github.com/posthouse/posthouse/storage"
)

// truncateInterval is how often a group checks the size of its log.
const truncateInterval = 500 * time.Millisecond

// truncate bounds the log by bytes, because Raft's own triggers count entries, which can be 1 MiB each. When the log has grown
// enough, truncate makes Raft record a snapshot. That flushes the state and truncates the log, except for a trailing part for
// lagging followers. truncate also runs the periodic checks of disk space and snapshot transfers.
func (g *Group) truncate() {
	g.receiver.Expire()
	g.space.check()
	g.sender.CheckTransfers()
	if inst := g.instance(); inst != nil && g.wantsSnapshot() {
		g.snapshot(inst)
	}
}

// logLimits bounds the length of one group's log. Most fields correspond to the Config field of the same name.
type logLimits struct {
	snapshotBytes, trailingBytes int64
	trailingMin                  uint64
	// Log bytes beyond this size count as pinned: kept from truncation because a snapshot transfer needs them.
	usualBytes int64
}

// logLimits returns the configured limits, lowered so that the logs of all groups together take at most an eighth of the volume,
// unless a transfer pins a log. While the disk is full, the limits are further divided by 8, except for entries that a live
// replica still needs. No entries are kept for a replica that is down, which gets a snapshot later.
//
// For example, with 16 groups on an 8 GiB volume, snapshotBytes and trailingBytes are 32 MiB each instead of the default 64 MiB,
// and 4 MiB each while the disk is full.
func (g *Group) logLimits() logLimits {
	const maxEntryBytes = 1 << 20
	volume := g.cfg.Store.VolumeSize()
	share := volume / 16 / int64(g.node.storedGroups())
	l := logLimits{
		snapshotBytes: min(g.cfg.SnapshotBytes, share),
		trailingBytes: min(g.cfg.TrailingBytes, share),
	}
	l.usualBytes = 2 * (l.snapshotBytes + l.trailingBytes)
	if g.cfg.Store.Space().Level == storage.SpaceFull {
		// Keep the entries that live followers lack, so that those followers do not need a snapshot.
		needed := l.trailingBytes / 8
		for _, r := range g.Reports() {
			if r.Live {
				needed = max(needed, g.bytesBetween(r.LastIndex, g.log.Last()))
			}
		}
		l.snapshotBytes /= 8
		l.trailingBytes = min(l.trailingBytes, needed)
	}
	l.trailingMin = min(g.cfg.TrailingMin, uint64(max(l.trailingBytes/maxEntryBytes, 2)))
	return l
}

// wantsSnapshot reports whether to record a snapshot now. It returns false while an outgoing transfer needs the current snapshot
// record (the index up to which the state is flushed), or an incoming transfer is about to replace the record.
func (g *Group) wantsSnapshot() bool {
	if g.receiver.Busy() || g.sender.NeedsRecord() {
		return false
	}
	record := g.snapshots.Last().Index
	applied, _, _ := g.fsm.current()
	limits := g.logLimits()
	switch bytes := g.bytesBetween(record, applied); {
	case g.canShrink(limits, min(record, g.sender.FirstNeeded())):
		// The log is far above its limits, because a transfer no longer pins old entries, or a full disk has lowered the limits.
		return true
	case applied <= record:
		return false
	case bytes >= limits.snapshotBytes:
		return true
	case bytes < limits.snapshotBytes/4:
		return false
	}
	// The log has grown by at least a quarter of snapshotBytes. Take the snapshot early if the state has already been flushed
	// that far, because the snapshot is then cheap.
	durable, err := g.state.DurableApplied()
	return err == nil && g.bytesBetween(record, durable) >= limits.snapshotBytes/4
}

// canShrink reports whether the part of the log before index is much larger than limits allow.
func (g *Group) canShrink(limits logLimits, index uint64) bool {
	return index >= g.log.First()+limits.trailingMin &&
		g.bytesBetween(0, index) > 2*limits.trailingBytes+limits.snapshotBytes
}

// bytesBetween returns the size of the log entries in (a, b].
func (g *Group) bytesBetween(a, b uint64) int64 { return g.log.BytesAfter(a) - g.log.BytesAfter(b) }

// snapshot records a snapshot and truncates the log. It blocks while the state is flushed.
func (g *Group) snapshot(inst *instance) {
	trailing := g.trailing()
	if err := inst.reconfigure(func(c *hraft.ReloadableConfig) { c.TrailingLogs = trailing }); err != nil {
		g.logger.Error("cannot set the number of trailing entries", "error", err)
		return
	}
	g.fsm.snapshotting.Store(true)
	defer g.fsm.snapshotting.Store(false)
	err := inst.await(g.ctx, func() hraft.Future { return inst.raft.Snapshot() })
	switch {
	case err == nil:
	case errors.Is(err, hraft.ErrNothingNewToSnapshot), errors.Is(err, hraft.ErrRaftShutdown), errors.Is(err,
		ErrClosed), g.ctx.Err() != nil:
	default:
		g.logger.Info("snapshot skipped", "error", err) // usually because a configuration change is in progress
	}
}

// trailing returns the number of entries to retain before a snapshot, based on their actual sizes.
func (g *Group) trailing() uint64 {
	limits := g.logLimits()
	return min(max(g.log.EntriesWithin(limits.trailingBytes), limits.trailingMin), g.cfg.TrailingMax)
}
