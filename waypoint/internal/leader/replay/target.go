// Package replay prepares seeks. Target finds and checks the new position. Backfill extends a feed with the retained messages
// from before the feed's start. Pacer keeps the reads of replays and backfills from delaying live subscribers.
//
// The package does not move cursors; the leader proposes the seek. All methods must be called on the leader's loop.
//
// # Terms
//
// The Terms of package leader define epoch, loop, batch, seq, record, view, feed, rebind and totals. Package shard defines
// elapsed time.
//
//   - source: the feed of a history, from which a backfill copies records (shard.HistorySource). A history is implemented as a
//     cursor without consumers.
//   - inherit: a new history takes over the older messages of histories with wider or narrower patterns, by a seek of its own.
//   - part: an address or pattern within a history, with the seq after which the history is complete for it (shard.Coverage).
//   - hole: a range in the middle of a feed whose messages are deleted.
//   - chunk: the records that one command of a backfill prepends to a feed.
//   - live traffic: new messages for subscribers that had received everything (Pacer.RecordLiveTraffic).
//   - paced, turn: while there is live traffic, replays and backfills are paced: together they get one small read, a turn, per
//     replayInterval.
package replay

import (
	"cmp"
	"fmt"
	"log/slog"
	"math"
	"sort"
	"time"

	"github.com/posthouse/posthouse/raft/clustertime"
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/amqp/selector"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/leader/message"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// Target finds and checks the position for one seek, and must be used only while no command is in flight. A cursor can move
// anywhere in its history or its backlog. Messages that are stored only for other subscriptions may be deleted at any time, and
// are therefore out of reach.
type Target struct {
	machine *shard.Machine
	clock   clustertime.Clock
	log     *slog.Logger

	cursor   *shard.Cursor
	feed     *shard.Feed
	history  shard.History
	retained bool           // a history covers the cursor, so history, whole and parts are valid
	whole    shard.Coverage // see Machine.Coverage
	parts    []shard.Coverage

	mayAdjust  bool        // pb.SeekRequest.Adjust
	Adjusted   bool        // Resolve has accepted a position although the history lacks some later messages
	GapCause   model.Cause // why the history dropped any of the missing messages; 0 if it dropped none
	readFailed bool        // a search has failed, so the result of resolveTime is invalid
}

// NewTarget prepares a seek of cur. mayAdjust is pb.SeekRequest.Adjust.
func NewTarget(m *shard.Machine, clock clustertime.Clock, log *slog.Logger, cur *shard.Cursor, mayAdjust bool) *Target {
	feed, _ := m.Feed(cur.Feed)
	t := &Target{machine: m, clock: clock, log: log, cursor: cur, feed: &feed, mayAdjust: mayAdjust}
	if !t.isNoLocal() {
		t.history, t.retained = m.History(cur.View)
		t.whole, t.parts = m.Coverage(cur.View)
	}
	return t
}

// maxClockSkew is how far a target may lie in the future and still mean "latest".
const maxClockSkew = time.Minute

// backlogStart returns the seq after which the feed stores every message, even without a history, because the cursor's own
// backlog keeps the messages from being deleted.
func (t *Target) backlogStart() uint64 { return max(t.cursor.Floor.Seq, t.feed.Contiguous) }

// earliest returns the lowest seq after which the cursor can continue.
func (t *Target) earliest() uint64 {
	if !t.retained {
		return t.backlogStart()
	}
	// The part of the feed before the last rebind lacks messages of the current view.
	floor := max(t.history.Floor, t.feed.Since)
	if t.feed.Contiguous > t.feed.Trimmed.Seq { // a backfill cannot fill a hole
		floor = max(floor, t.feed.Contiguous)
	}
	return min(floor, t.backlogStart())
}

// completeAfter returns the lowest seq after which the cursor would miss no message. The result is above earliest if the history
// has inherited older messages for only some of the cursor's addresses.
func (t *Target) completeAfter() uint64 {
	return max(t.earliest(), min(t.whole.Floor, t.backlogStart()))
}

// Resolve returns the seq after which the new backlog starts.
func (t *Target) Resolve(start model.Start) (after uint64, err error) {
	switch last := t.machine.LastSeq(); {
	case start.Earliest && !t.retained:
		return 0, rpc.Errorf(amqp.ErrCondPreconditionFailed, "cannot start at earliest: %s", t.remedy())
	case t.history.Growing && !t.cursor.IsHistory() && start != model.Start{}:
		// The history is still inheriting messages, so its start is not final. Only a seek to latest, and the history's own seek,
		// do not depend on that start.
		return 0, &rpc.UnavailableError{Text: "a new retention rule is still taking over older messages; repeat the request"}
	case t.cursor.IsHistory() && (t.history.Blocked || t.earliest() > t.history.Floor):
		// This is a history's own seek, and a hole in the history's feed prevents it from inheriting some older messages. The
		// source histories are removed after this seek, so the seek must wait until all messages can be inherited.
		return 0, &rpc.UnavailableError{Text: "a subscription to the same pattern has settled some of the messages out of order"}
	case start.Earliest && t.isCutByRebind():
		return 0, t.errTooOld("the start of the history", fmt.Sprint("sequence ", t.earliest()+1))
	case start.Earliest:
		return t.earliest(), nil
	case start.Seq > last+1:
		return 0, rpc.Errorf(amqp.ErrCondPreconditionFailed,
			"sequence %d does not exist yet; the next one is %d (latest)", start.Seq, last+1)
	case start.Seq != 0 && start.Seq <= t.completeAfter():
		// Some messages from start.Seq on may be missing.
		if !t.isAdjustable() {
			return 0, t.errTooOld(fmt.Sprint("sequence ", start.Seq), fmt.Sprint("sequence ", t.completeAfter()+1))
		}
		t.adjust(func(part shard.Coverage) bool { return start.Seq <= part.Floor })
		return max(start.Seq-1, t.earliest()), nil
	case start.Seq != 0:
		return start.Seq - 1, nil
	case !start.Time.IsZero():
		after, err = t.resolveTime(start.Time)
		if t.readFailed {
			return 0, &rpc.UnavailableError{Text: "cannot read the stored messages"}
		}
		return after, err
	default:
		return last, nil // latest
	}
}

// resolveTime returns the seq after which the messages stored since at begin. It searches the backlog and then the history, and
// uses the first that provably has every message since that time.
func (t *Target) resolveTime(at time.Time) (after uint64, err error) {
	timeline := t.clock.Timeline()
	now := t.clock.Now()
	if wall := time.UnixMilli(timeline.Wall(now)); at.After(wall.Add(maxClockSkew)) {
		return 0, rpc.Errorf(amqp.ErrCondPreconditionFailed,
			"%s is in the future; the cluster's time is %s", formatTime(at), formatTime(wall))
	}
	// Convert at to an elapsed time. The seek wants the messages that were stored after cutoff.
	cutoff := int64(sort.Search(int(now), func(i int) bool { return timeline.Wall(int64(i)+1) >= at.UnixMilli() }))

	type candidate struct {
		feed, after uint64
		complete    int64 // the feed has every message that was stored after this elapsed time
	}
	candidates := []candidate{{t.feed.ID, t.backlogStart(), t.completeSince(t.feed.ID, t.backlogStart(), math.MaxInt64)}}
	if t.retained {
		source := t.history.Sources[0]
		candidates = append(candidates, candidate{source.Feed, source.Floor, t.coveredSince(t.whole)})
	}
	oldest := now
	for _, c := range candidates {
		after = t.machine.LastSeq() // if no message is that new, the backlog starts empty
		if m, ok := t.first(c.feed, c.after, message.Target{StoredAfter: cutoff}); ok {
			after = m.Seq - 1
		}
		// The candidate must have every wanted message, and the cursor must be able to reach the position.
		if cutoff >= c.complete && after >= t.earliest() {
			return after, nil
		}
		oldest = min(oldest, c.complete)
	}
	// No candidate goes back far enough.
	if t.isCutByRebind() {
		return 0, t.errTooOld(formatTime(at), fmt.Sprint("sequence ", t.earliest()+1))
	}
	if !t.isAdjustable() {
		return 0, t.errTooOld(formatTime(at), formatTime(time.UnixMilli(timeline.Wall(oldest+1))))
	}
	t.adjust(func(part shard.Coverage) bool { return cutoff < t.coveredSince(part) })
	return max(after, t.earliest()), nil // after is from the history, which is the last candidate
}

// coveredSince returns the elapsed time after which the history has every message for part.Address.
func (t *Target) coveredSince(part shard.Coverage) int64 {
	known := min(part.Time, t.clock.Timeline().Cutoff(part.Time, part.Age))
	return t.completeSince(t.history.Sources[0].Feed, part.Floor, known)
}

// completeSince returns the elapsed time after which a feed lacks no message, given that the feed lacks none above the seq after.
// The result is at most known.
func (t *Target) completeSince(feed, after uint64, known int64) int64 {
	if first, ok := t.first(feed, after, message.Target{}); ok {
		return min(known, first.Time-1)
	}
	return known
}

// first returns the feed's first message that has a seq above after and reaches want. If a read fails, it sets readFailed.
func (t *Target) first(feed, after uint64, want message.Target) (message.Message, bool) {
	f := message.Finder{Machine: t.machine, Log: t.log, Cache: new(message.SearchCache), Feed: feed, Applied: t.machine.LastSeq()}
	m, ok := f.First(shard.Range{From: after + 1, Through: f.Applied}, want)
	t.readFailed = t.readFailed || f.Failed
	return m, ok
}

func formatTime(t time.Time) string { return t.UTC().Format("2006-01-02T15:04:05.000Z") }

// isAdjustable reports whether the seek may proceed even though the history lacks some messages after the requested position.
func (t *Target) isAdjustable() bool {
	return t.mayAdjust && t.retained && t.earliest() <= t.history.Floor
}

// adjust records that the cursor will miss messages. Messages that the history has dropped count as a gap, but messages that were
// never retained do not. beginsLater reports whether a part of the history begins after the requested position.
func (t *Target) adjust(beginsLater func(shard.Coverage) bool) {
	t.Adjusted = true
	for _, part := range t.parts {
		if part.Cause != 0 && beginsLater(part) {
			t.GapCause = part.Cause
			return
		}
	}
}

func (t *Target) errTooOld(target, earliest string) error {
	what := "what is retained"
	if t.completeAfter() > t.earliest() {
		what = "what is retained for some of the addresses"
	} else if t.isCutByRebind() {
		what = "the subscription's last edit"
	}
	return rpc.Errorf(amqp.ErrCondPreconditionFailed, "%s is older than %s; the earliest is %s: %s", target, what, earliest, t.remedy())
}

// isCutByRebind reports whether the history has messages from before the rebind that gave the cursor its current view.
func (t *Target) isCutByRebind() bool { return t.retained && t.feed.Since > t.history.Floor }

// isNoLocal reports whether the cursor excludes the messages of one client. Such a cursor has no history, because a stored
// message does not record the publishing client.
func (t *Target) isNoLocal() bool {
	client, _ := selector.CutExcluded(t.cursor.Selector)
	return client != 0
}

func (t *Target) remedy() string {
	if t.isNoLocal() {
		return "a subscription with no-local cannot replay retained messages; use a selector instead"
	}
	if t.isCutByRebind() {
		return "use that, or create another subscription with a start position"
	}
	if t.retained {
		return `use that or "earliest"`
	}
	if model.IsList(t.cursor.Address) {
		return fmt.Sprintf("no single rule retains all of %.200q; set retain-age or retain-bytes in a rule that covers the list", t.cursor.Address)
	}
	return fmt.Sprintf("no policy retains the messages of %q; set retain-age or retain-bytes in a rule that covers it", t.cursor.Address)
}

// NeedsBackfill reports whether the position after the given seq precedes the start of the cursor's feed, and so is only in the
// history.
func (t *Target) NeedsBackfill(after uint64) bool { return after < t.feed.Trimmed.Seq }

// CheckBackfill returns an error if further backfill would be wasted, because the messages that the feed has so far already
// exceed the subscription's size limits. As in Plan, a history is exempt.
func (t *Target) CheckBackfill() error {
	if t.cursor.IsHistory() {
		return nil
	}
	return t.checkSize(t.machine.BacklogAfter(t.cursor.Sub, t.feed.Trimmed), "at least ")
}

// Plan returns the position after the given seq, and the effect of seeking there. The feed must already extend back to that seq.
// Plan returns an error if the subscription's limits would immediately drop messages from the new backlog.
func (t *Target) Plan(start model.Start, after uint64) (to shard.Position, response *pb.SeekResponse, err error) {
	cur := t.cursor
	to, err = t.machine.PositionAt(t.feed.ID, after)
	f := message.Finder{Machine: t.machine, Log: t.log, Cache: new(message.SearchCache), Feed: t.feed.ID, Applied: t.feed.Head.Seq}
	// Every message reaches the empty target, so this finds the first message of the new backlog.
	first, found := f.First(shard.Range{From: to.Seq + 1, Through: f.Applied}, message.Target{})
	if err != nil || f.Failed {
		return to, nil, &rpc.UnavailableError{Text: "cannot read the stored messages"}
	}
	if found && to.Totals.Messages > cur.End.Totals.Messages {
		// The cursor is suspended before the target, so the seek drops the range from cur.End to the target. A range is valid
		// only if it spans at least one seq per message. The totals in to may count redelivered copies that were deleted and had
		// seqs above to.Seq, so move to.Seq forward until just before the first stored message.
		to.Seq = first.Seq - 1
	}
	skipped, ok := t.machine.Skipped(cur.Sub, to)
	switch {
	case !ok:
		return to, nil, rpc.Errorf(amqp.ErrCondPreconditionFailed, "subscription %q cannot move to sequence %d", cur.Name, after+1)
	case start.Earliest && skipped.Messages > 0:
		// A request for earliest asks for more messages, so it must not drop any by moving the cursor forward.
		return to, nil, rpc.Errorf(amqp.ErrCondPreconditionFailed, "%d messages in the backlog of %q are older than its retained history; "+
			"let the consumer finish them, or seek to %d to drop them", skipped.Messages, cur.Name, after+1)
	}
	backlog := t.machine.BacklogAfter(cur.Sub, to)
	response = &pb.SeekResponse{
		Backlog: amount(backlog), Skipped: amount(skipped), Replayed: amount(backlog.Sub(cur.Backlog.Sub(skipped))),
	}
	if found {
		response.FirstSeq = first.Seq
		response.FirstStored = t.clock.Timeline().Wall(first.Time)
	}
	if response.Replayed.Messages == 0 {
		return to, response, nil // the backlog does not grow
	}
	if cur.IsHistory() {
		return to, response, nil // the limiter drops what a history inherits beyond its limits
	}
	return to, response, cmp.Or(t.checkSize(backlog, ""), t.checkAge(first.Time))
}

// checkSize returns an error if a backlog exceeds the subscription's size limits. The error text has qualifier before the size.
func (t *Target) checkSize(backlog shard.Totals, qualifier string) error {
	const format = "the backlog would have %s%d %s, but %s is %s; raise that limit, or choose a later position"
	l := t.cursor.Limits
	// With last-value, the number of distinct keys is unknown until the keys are loaded. The limiter then drops any excess, which
	// is acceptable only under drop-oldest, because the newest messages must stay.
	isCountedLater := l.LastValue == model.On && l.Overflow != model.OverflowReject && !shard.SuspendsAtLimit(l)
	switch over := shard.Excess(l, backlog); {
	case over.Messages > 0 && !isCountedLater:
		return rpc.Errorf(amqp.ErrCondResourceLimitExceeded, format,
			qualifier, backlog.Messages, "messages", "max-messages", model.Count.Format(l.MaxMessages))
	case over.Bytes > 0:
		return rpc.Errorf(amqp.ErrCondResourceLimitExceeded, format,
			qualifier, backlog.Bytes, "bytes", "max-bytes", model.Bytes.Format(l.MaxBytes))
	case shard.Excess(t.cursor.SizeLimits(), backlog).Bytes > 0:
		return rpc.Errorf(amqp.ErrCondResourceLimitExceeded,
			"the backlog would have %s%d bytes, but disk space is low, which limits it to %d; "+
				"free disk space, or choose a later position", qualifier, backlog.Bytes, t.cursor.Status.DiskLimit)
	}
	return nil
}

// checkAge returns an error if a message stored at the given time exceeds max-age. It tolerates one extra second, because a
// history with the same age limit drops its messages slightly late.
func (t *Target) checkAge(stored int64) error {
	limit := t.cursor.Limits.MaxAge()
	oldest := time.Duration(clustertime.Age(t.clock, stored)) * time.Millisecond
	if limit == 0 || oldest <= limit+time.Second {
		return nil
	}
	return rpc.Errorf(amqp.ErrCondResourceLimitExceeded,
		"the oldest message would be %s old, but max-age is %s; raise that limit, or choose a later position",
		model.FormatDuration(oldest.Round(time.Second)), model.FormatDuration(limit))
}

// Result completes response from the cursor's state after the seek.
func Result(cur *shard.Cursor, response *pb.SeekResponse) *pb.SeekResponse {
	response.Backlog = amount(cur.Backlog)
	response.Skipped = amount(cur.Causes[model.CauseSeek])
	return response
}

func amount(t shard.Totals) *pb.Amount { return &pb.Amount{Messages: t.Messages, Bytes: t.Bytes} }
