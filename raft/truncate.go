package raft

import (
	"errors"
	"time"

	hraft "github.com/hashicorp/raft"
	"github.com/posthouse/posthouse/storage"
)

// truncateInterval is how often a group checks the size of its log.
const truncateInterval = 500 * time.Millisecond

// truncate limits the log's size in bytes. Raft's own limits count entries, which can be 1 MiB each. When the log has grown
// enough, truncate makes Raft take a snapshot, which flushes the state and deletes old entries. The most recent entries, called
// the trailing log, are kept for lagging followers.
//
// truncate also runs the periodic checks of disk space and snapshot transfers.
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
	// The log's normal size. snapshot.Sender attributes any excess to entries that are kept for a snapshot transfer.
	usualBytes int64
}

// logLimits scales the configured limits to the disk. All logs together get at most an eighth of the volume, not counting entries
// kept for snapshot transfers. A full disk lowers the limits to an eighth of their normal values.
//
// For example, with 16 groups on an 8 GiB volume, each log gets 64 MiB: 32 MiB for snapshotBytes and 32 MiB for trailingBytes. On
// a full disk, both drop to 4 MiB.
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
		// Spare the entries that live followers still lack, up to the normal limit, so that those followers need no snapshot. A
		// follower that is down gets a snapshot later.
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

// wantsSnapshot reports whether to take a snapshot now. The answer is no while this replica is receiving a snapshot, or while a
// transfer to a follower would have to restart because of a new snapshot.
func (g *Group) wantsSnapshot() bool {
	if g.receiver.Busy() || g.sender.NeedsRecord() {
		return false
	}
	record := g.snapshots.Last().Index
	applied, _, _ := g.fsm.current()
	limits := g.logLimits()
	switch bytes := g.bytesBetween(record, applied); {
	case g.canShrink(limits, min(record, g.sender.FirstNeeded())):
		// The log is far above its limits. That happens when a transfer releases old entries, or a full disk lowers the limits.
		return true
	case applied <= record:
		return false
	case bytes >= limits.snapshotBytes:
		return true
	case bytes < limits.snapshotBytes/4:
		return false
	}
	// Take the snapshot early if it is cheap: the state has already flushed a quarter of snapshotBytes since the last snapshot.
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

// trailing converts the byte limit of the trailing log to a number of entries, which is the unit that Raft needs.
func (g *Group) trailing() uint64 {
	limits := g.logLimits()
	return min(max(g.log.EntriesWithin(limits.trailingBytes), limits.trailingMin), g.cfg.TrailingMax)
}
