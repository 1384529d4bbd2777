package droplog

import (
	"maps"
	"math"
	"slices"
	"time"

	"github.com/posthouse/posthouse/waypoint/internal/leader/batch"
	"github.com/posthouse/posthouse/waypoint/internal/leader/message"
	"github.com/posthouse/posthouse/waypoint/internal/loop"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

const (
	// roundTimePerLog spaces out the rounds when there are many drop logs. With up to 800 logs, a round runs in every tick; with
	// 10,000, every 2.5 s.
	roundTimePerLog = 250 * time.Microsecond
	// Looking for messages that are too old takes a read for each log, so only one round in roundsPerAgeCheck does it.
	roundsPerAgeCheck = 10
	// warningInterval is how often the leader repeats the warning that a subscription's recoverable messages are erased early.
	warningInterval = time.Minute
)

// Pruner bounds the disk space and memory that dropped messages take. Each subscription records its drops in a drop log, and may
// keep the dropped messages so that an operator can redeliver them. Such messages are called recoverable. The Pruner works in
// rounds: Tick measures all logs and lists the logs that need a change, and Collect adds the changes to as many batches as
// necessary.
//
// A subscription's recoverable messages are limited to the smallest of three sizes: keep-dropped-bytes, the user's quota, and the
// subscription's share of the shard's Allowance (see fairShares). Beyond that size, the Pruner erases messages (makes them
// unrecoverable) in two tiers, each oldest first. Messages that were rejected or reached max-deliveries are the second tier, so
// they are erased only after all others.
//
// The Allowance also bounds memory, as a number of extents (runs of consecutive drops). A log with too many extents merges some,
// or folds them, which replaces them with one sum per drop cause.
type Pruner struct {
	cfg *Config

	pending   []task
	rounds    int
	nextRound time.Time
	diskBytes uint64 // the disk space that all recoverable messages take, as of the last round

	warned       map[earlyErasure]bool // the warnings logged in the current warningInterval
	nextWarnings time.Time             // the end of the current warningInterval
}

// earlyErasure identifies a warning that a subscription's recoverable messages are erased before the subscription's own limits
// require it.
type earlyErasure struct {
	sub      uint64
	shortage string // "quota", "disk" or "memory"
}

// task is the work of a round for one subscription.
type task struct {
	sub       uint64
	keepBytes uint64 // the bytes that may stay recoverable
	shrink    uint64 // how many extents the drop log must remove, by merging or folding
	// unlogged means that the subscription has dropped messages while suspended, and that these drops are not in its drop log
	// yet. Any EditDrops adds them, so Collect proposes one even if there is nothing to erase or shrink.
	unlogged bool
}

// NewPruner returns a pruner whose first round is due immediately.
func NewPruner(cfg *Config) *Pruner { return &Pruner{cfg: cfg, warned: map[earlyErasure]bool{}} }

// Tick starts a round if one is due.
func (p *Pruner) Tick() {
	now := p.cfg.Epoch.Now()
	if len(p.pending) > 0 || now.Before(p.nextRound) {
		return
	}
	logs := p.cfg.Machine.DropUsages()
	p.nextRound = now.Add(time.Duration(len(logs)) * roundTimePerLog)
	checksAge := p.rounds%roundsPerAgeCheck == 0
	p.rounds++
	p.diskBytes = 0
	if loop.Due(&p.nextWarnings, now, warningInterval) {
		clear(p.warned)
	}

	allowance := p.cfg.allowance()
	maxBytes := fairShares(logs, allowance.Bytes, func(u *shard.DropUsage) uint64 { return u.DiskBytes })
	maxRecoverable := fairShares(logs, allowance.RecoverableExtents, func(u *shard.DropUsage) uint64 { return u.RecoverableExtents })
	maxClosed := fairShares(logs, allowance.ClosedExtents, func(u *shard.DropUsage) uint64 { return u.ClosedExtents })
	for _, u := range logs {
		p.diskBytes += u.DiskBytes
		quota := p.cfg.Quota(u.Payer)
		t := task{sub: u.Sub, keepBytes: min(u.LimitBytes, quota), unlogged: checksAge && u.Unlogged}
		if share := maxBytes[u.Payer]; u.DiskBytes > share {
			// share is in DiskBytes, which are scaled down if several subscriptions have dropped the same messages. keepBytes is
			// in RecoverableBytes, so cut those by the same fraction.
			fraction := float64(share) / float64(u.DiskBytes)
			t.keepBytes = min(t.keepBytes, uint64(fraction*float64(u.RecoverableBytes)))
		}
		t.shrink = excessExtents(u.ClosedExtents, maxClosed[u.Payer])
		if excess := excessExtents(u.RecoverableExtents, maxRecoverable[u.Payer]); excess > 0 {
			// The log has too many recoverable extents. A drop log folds all closed (unrecoverable) extents before any
			// recoverable extent, so shrink must count every closed extent in order to reach the excess.
			t.shrink = u.ClosedExtents + excess
			p.warn(&u, "memory")
		}
		switch erasesEarly := u.RecoverableBytes > t.keepBytes && t.keepBytes < u.LimitBytes; {
		case erasesEarly && t.keepBytes == quota:
			p.warn(&u, "quota")
		case erasesEarly:
			p.warn(&u, "disk")
		}
		mayBeTooOld := checksAge && u.RecoverableBytes > 0
		if u.RecoverableBytes > t.keepBytes || t.shrink > 0 || t.unlogged || mayBeTooOld {
			p.pending = append(p.pending, t)
		}
	}
}

// warn logs that a shortage causes recoverable messages to be erased, at most once per warningInterval.
func (p *Pruner) warn(u *shard.DropUsage, shortage string) {
	erasure := earlyErasure{u.Sub, shortage}
	if p.warned[erasure] {
		return
	}
	p.warned[erasure] = true
	if cur, ok := p.cfg.Machine.Cursor(u.Sub); ok {
		p.cfg.Log.Warn("recoverable messages are erased early, and cannot be redelivered; see `posthouse subscription drops`",
			"subscription", cur.Name, "id", u.Sub, "owner", cur.Owner, "address", cur.Address,
			"short-of", shortage, "recoverable", cur.Recoverable.Messages)
	}
}

// excessExtents returns how many extents a drop log must remove, by merging or folding. A log that exceeds its share shrinks to
// 15/16 of the share. The margin keeps shrinking rare, which matters because shrinking visits the whole log.
func excessExtents(extents, share uint64) uint64 {
	if extents <= share {
		return 0
	}
	return extents - share + share/16
}

// fairShares returns, for each user, the size to which the user's drop logs must shrink so that all logs fit into total. The user
// who holds the most is cut first, starting with that user's largest log.
//
// For example, total is 100, user A has logs of sizes 10 and 90, and user B has a log of size 30. B keeps everything. That leaves
// 70 for A, whose larger log must shrink to 60.
func fairShares(logs []shard.DropUsage, total uint64, size func(*shard.DropUsage) uint64) map[string]uint64 {
	sizes := map[string][]uint64{}
	held := map[string]uint64{}
	for i := range logs {
		u := &logs[i]
		sizes[u.Payer] = append(sizes[u.Payer], size(u))
		held[u.Payer] += size(u)
	}
	perUser := ceiling(slices.Collect(maps.Values(held)), total)
	shares := map[string]uint64{}
	for user := range held {
		shares[user] = math.MaxUint64
		if held[user] > perUser {
			shares[user] = ceiling(sizes[user], perUser)
		}
	}
	return shares
}

// ceiling returns the highest cap on the elements of sizes that keeps their sum within total. It sorts sizes in place.
func ceiling(sizes []uint64, total uint64) uint64 {
	slices.Sort(sizes)
	for i, size := range sizes {
		if equalPart := total / uint64(len(sizes)-i); size > equalPart {
			return equalPart
		}
		total -= size
	}
	return math.MaxUint64
}

// Collect adds the round's pending changes to the batch, until the time or size that one batch allows (batch.ScanBudget) is used
// up.
func (p *Pruner) Collect(b *batch.Batch) {
	if len(p.pending) == 0 {
		return
	}
	budget := batch.NewScanBudget(p.cfg.Clock, p.cfg.CommandBytes)
	for len(p.pending) > 0 {
		t := p.pending[0]
		p.pending = p.pending[1:]
		cur, ok := p.cfg.Machine.Cursor(t.sub)
		if !ok {
			continue
		}
		ranges := p.findErasable(b, &budget, &cur, t.keepBytes)
		if len(ranges) > 0 || t.shrink > 0 || t.unlogged {
			b.EditDrops(shard.EditDrops{Sub: t.sub, Ranges: ranges, Shrink: t.shrink})
			// The budget measures a command in bytes, but Shrink is a single number, however many extents it removes. Removing an
			// extent takes about as long as applying a range, so charge the size of one range for each.
			budget.Charge(batch.RangesBytes(int(t.shrink)))
		}
		if budget.Exhausted() {
			if len(ranges) > 0 {
				// findErasable may have stopped for lack of budget, so look at this subscription again in a later batch.
				p.pending = append(p.pending, task{sub: t.sub, keepBytes: t.keepBytes})
			}
			return
		}
	}
}

// Prune applies the subscriptions' own limits on recoverable messages ahead of the next round, until the budget is used up. It
// returns the remaining subscriptions.
func (p *Pruner) Prune(b *batch.Batch, budget *batch.ScanBudget, subs []uint64) []uint64 {
	for i, sub := range subs {
		if cur, _ := p.cfg.Machine.Cursor(sub); cur.Recoverable.Messages > 0 {
			if ranges := p.findErasable(b, budget, &cur, cur.Limits.KeepDroppedBytes); len(ranges) > 0 {
				b.EditDrops(shard.EditDrops{Sub: sub, Ranges: ranges})
			}
		}
		if budget.Exhausted() {
			return subs[i+1:]
		}
	}
	return nil
}

// findErasable returns the recoverable messages that exceed keepBytes or are too old. It stops when budget is exhausted.
func (p *Pruner) findErasable(b *batch.Batch, budget *batch.ScanBudget, cur *shard.Cursor, keepBytes uint64) (ranges []shard.Range) {
	drops := message.NewDrops(p.cfg.Machine, p.cfg.Raft, cur, nil)
	finder := &message.Finder{Machine: p.cfg.Machine, Log: p.cfg.Log, Cache: &b.Searches, Feed: cur.Feed, Applied: math.MaxUint64}
	excess := drops.Recoverable.Bytes - min(drops.Recoverable.Bytes, keepBytes)
	for _, tier := range drops.RecoverableTiers() {
		for extent := range tier {
			x := extent.Range
			switch {
			case !drops.IsRetained(&extent), excess >= x.Totals().Bytes:
				// The extent has outlived keep-dropped, or all of it is in excess of keepBytes. Erase the whole extent.
			case excess > 0:
				// Erase just enough of the extent's oldest messages to get down to keepBytes.
				last, _ := finder.First(x, message.Target{Bytes: x.Before.Bytes + excess})
				x = prefixThrough(x, &last)
			default:
				x = p.outdatedPrefix(finder, cur, x)
			}
			if finder.Failed || x.After == x.Before {
				break
			}
			ranges = shard.AppendRange(ranges, x)
			excess -= min(excess, x.Totals().Bytes)
			budget.Charge(batch.RangeBytes)
			if budget.Exhausted() {
				return ranges
			}
			if x.After != extent.After {
				break // Part of this extent stays, so the newer extents of this tier stay too.
			}
		}
	}
	return ranges
}

// outdatedPrefix returns messages at the start of x that exceed max-age or have expired. The result may be empty.
func (p *Pruner) outdatedPrefix(finder *message.Finder, cur *shard.Cursor, x shard.Range) shard.Range {
	now := p.cfg.Raft.Now()
	if maxAge := cur.Limits.MaxAge().Milliseconds(); maxAge > 0 {
		firstUnexpired, found := finder.First(x, message.Target{StoredAfter: p.cfg.Raft.Timeline().Cutoff(now, maxAge)})
		if !found {
			return x
		}
		if firstUnexpired.Before != x.Before {
			return shard.Range{From: x.From, Through: firstUnexpired.Seq - 1, Before: x.Before, After: firstUnexpired.Before}
		}
	}
	expired := finder.ExpiredPrefix(x, now, p.cfg.Raft, p.cfg.Clock)
	if expired.Next == 0 {
		return x
	}
	if expired.Next == now {
		// More messages have expired, but the search has used up its budget. Only one round in roundsPerAgeCheck looks for such
		// messages, so reset the count to make the next round do so.
		p.rounds = 0
	}
	return prefixThrough(x, &expired.Last)
}

// prefixThrough returns the part of x that ends with last, which is empty if last is the zero Message.
func prefixThrough(x shard.Range, last *message.Message) shard.Range {
	if last.Seq == 0 {
		return shard.Range{}
	}
	return shard.Range{From: x.From, Through: last.Seq, Before: x.Before, After: last.After}
}

// Applied makes the trimmer watch each feed in which the batch has edited a drop log, because the trimmer may now be able to
// delete the erased messages from disk. This includes the edits that components other than the Pruner have added.
func (p *Pruner) Applied(b *batch.Batch) {
	for i := range b.Cmd.EditDrops {
		if feed, ok := p.cfg.Machine.FeedOf(b.Cmd.EditDrops[i].Sub); ok {
			p.cfg.Trimmer.Watch(feed)
		}
	}
}

// Limit returns the most bytes that a subscription could keep recoverable, which is at least 1. The subscription keeps less if it
// has to share the Allowance with others.
func (p *Pruner) Limit(cur *shard.Cursor) uint64 {
	return max(min(cur.Limits.KeepDroppedBytes, p.cfg.Quota(cur.Payer), p.cfg.allowance().Bytes), 1)
}

// Shortage returns the bound that a subscription's recoverable messages have reached, apart from the subscription's own limits:
// "quota", "disk", or "" for none.
func (p *Pruner) Shortage(cur *shard.Cursor) string {
	switch quota := p.cfg.Quota(cur.Payer); {
	case !cur.Limits.KeepsDropped():
		return ""
	case quota < cur.Limits.KeepDroppedBytes && cur.Recoverable.Bytes >= shard.LowMark(quota):
		return "quota"
	case p.diskBytes >= shard.LowMark(p.cfg.allowance().Bytes):
		return "disk"
	}
	return ""
}
