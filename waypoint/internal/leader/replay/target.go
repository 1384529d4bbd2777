// Package replay prepares seeks. A seek moves a subscription's position (its cursor), either back to replay messages or forward
// to skip them. The messages to replay come from a history, which stores the messages that a retention rule keeps.
//
// Target finds and checks the new position. A cursor can move only within its feed, the log of its address and selector, so
// Backfill extends a feed with the retained messages from before the feed's start. Pacer keeps the reads of replays and backfills
// from delaying live subscribers.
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

// Target finds and checks the position for one seek, and must be used only while no Raft command is in flight. The caller first
// calls Resolve to turn the requested position into a seq. While NeedsBackfill reports that the seq precedes the cursor's feed,
// the caller extends the feed with a Backfill. Plan then checks the seek and computes its effect.
//
// A cursor can move anywhere in its history or its backlog. It cannot move to messages that are stored only for other
// subscriptions, because those may be deleted at any time.
type Target struct {
	machine *shard.Machine
	clock   clustertime.Clock
	log     *slog.Logger

	cursor   *shard.Cursor
	feed     *shard.Feed
	history  shard.History
	retained bool // A history retains the cursor's messages. If not, history, whole and parts are not valid.
	// How far back the history is complete: for all of the cursor's addresses together (whole), and for each address or pattern
	// of the history that overlaps them (parts).
	whole shard.Coverage
	parts []shard.Coverage

	mayAdjust  bool        // accept a position even if the history lacks some later messages
	Adjusted   bool        // Resolve has accepted a position although the history lacks some later messages
	GapCause   model.Cause // If Adjusted is set: why the history dropped the missing messages, or 0 if they were never retained.
	readFailed bool        // a search has failed, so the result of resolveTime is invalid
}

// NewTarget prepares a seek of cur. If mayAdjust is set (pb.SeekRequest.Adjust), the seek proceeds even if the history lacks some
// of the messages since the requested position.
func NewTarget(m *shard.Machine, clock clustertime.Clock, log *slog.Logger, cur *shard.Cursor, mayAdjust bool) *Target {
	feed, _ := m.Feed(cur.Feed)
	t := &Target{machine: m, clock: clock, log: log, cursor: cur, feed: &feed, mayAdjust: mayAdjust}
	if !t.isNoLocal() {
		t.history, t.retained = m.History(cur.View)
		t.whole, t.parts = m.Coverage(cur.View)
	}
	return t
}

// Hint returns a function that suggests the target for a seek of cur that replays the seqs from..through, as far as a history has
// them. The function returns 0 if no seek can do that without dropping a part of the backlog. Hint may be called on any goroutine.
func Hint(m *shard.Machine, cur *shard.Cursor) func(from, through uint64) uint64 {
	t := NewTarget(m, nil, nil, cur, false)
	after := t.completeAfter()
	return func(from, through uint64) uint64 {
		target := max(from, after+1)
		if cur.Backlog.Messages > 0 {
			// Under suspend and drop-newest, the dropped messages follow the backlog, so a seek to the first of them would skip it.
			target = min(target, cur.Floor.Seq+1)
		}
		if !t.retained || through <= after || target <= after {
			return 0
		}
		return target
	}
}

// maxClockSkew is how far a requested time may lie in the future and still mean "latest".
const maxClockSkew = time.Minute

// backlogStart returns the seq after which the feed stores every message, even without a history, because the cursor's own
// backlog keeps the messages from being deleted.
func (t *Target) backlogStart() uint64 { return max(t.cursor.Floor.Seq, t.feed.Contiguous) }

// earliest returns the furthest that the cursor can move back, as the seq after which the new backlog would start.
func (t *Target) earliest() uint64 {
	if !t.retained {
		return t.backlogStart()
	}
	// The cursor cannot move back past feed.Since, the last rebind (a change of address or selector), because the feed's earlier
	// messages were stored for a different address or selector.
	floor := max(t.history.Floor, t.feed.Since)
	// If the feed has a hole, the cursor cannot move back past the hole. A backfill only prepends to a feed, and cannot fill it.
	if t.feed.Contiguous > t.feed.Trimmed.Seq {
		floor = max(floor, t.feed.Contiguous)
	}
	return min(floor, t.backlogStart())
}

// completeAfter returns the lowest seq after which the cursor would miss no message. That is later than Target.earliest if the
// history goes further back for some of the cursor's addresses than for others. For example, a history of orders.* that was
// created at seq 500 has inherited orders.eu back to seq 100. A cursor on orders.* can move back to 100, but its completeAfter
// is 500.
func (t *Target) completeAfter() uint64 {
	return max(t.earliest(), min(t.whole.Floor, t.backlogStart()))
}

// Resolve returns the seq after which the new backlog starts.
func (t *Target) Resolve(start model.Start) (after uint64, err error) {
	switch last := t.machine.LastSeq(); {
	case start.Earliest && !t.retained:
		return 0, rpc.Errorf(amqp.ErrCondPreconditionFailed, "cannot start at earliest: %s", t.remedy())
	case t.history.Growing && !t.cursor.IsHistory() && start != model.Start{}:
		// A new history is still inheriting messages from older histories, so its start is not final and the seek must wait. Two
		// seeks are exempt, because they do not depend on that start: a seek to latest (the zero model.Start), and the seek by
		// which the history itself inherits.
		return 0, &rpc.UnavailableError{Text: "a new retention rule is still taking over older messages; repeat the request"}
	case t.cursor.IsHistory() && (t.history.Blocked || t.earliest() > t.history.Floor):
		// This is the seek by which a new history inherits older messages, but a hole in its feed keeps it from reaching all of
		// them. The seek must wait, because the older histories are removed afterward, and the messages that were not inherited
		// would be lost.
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

// resolveTime returns the seq just before the first message that was stored at or after the given time. It searches the backlog
// if that provably has every message since then, and otherwise the history.
func (t *Target) resolveTime(at time.Time) (after uint64, err error) {
	timeline := t.clock.Timeline()
	now := t.clock.Now()
	if wall := time.UnixMilli(timeline.Wall(now)); at.After(wall.Add(maxClockSkew)) {
		return 0, rpc.Errorf(amqp.ErrCondPreconditionFailed,
			"%s is in the future; the cluster's time is %s", formatTime(at), formatTime(wall))
	}
	// Convert the requested wall-clock time to cutoff, an elapsed time (milliseconds on the Raft group's clock). The seek wants
	// the messages that were stored after cutoff.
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
	return max(after, t.earliest()), nil // This position comes from the history, which was the last candidate.
}

// coveredSince returns the elapsed time after which the history has every message for part.Address.
func (t *Target) coveredSince(part shard.Coverage) int64 {
	// The history's latest drop happened at part.Time, and removed a message that was at least part.Age old. Messages that were
	// then younger than part.Age were kept. If nothing was dropped, part.Time is when the history was created.
	known := min(part.Time, t.clock.Timeline().Cutoff(part.Time, part.Age))
	return t.completeSince(t.history.Sources[0].Feed, part.Floor, known)
}

// completeSince returns an elapsed time after which a feed has every message. The caller guarantees two things: the feed has
// every message whose seq is above the parameter after, and every message stored later than the elapsed time known. completeSince
// converts the seq to a time, just before the first such message was stored, and returns the earlier of the two times.
func (t *Target) completeSince(feed, after uint64, known int64) int64 {
	if first, ok := t.first(feed, after, message.Target{}); ok {
		return min(known, first.Time-1)
	}
	return known
}

// first returns the feed's first message with seq > after that satisfies want, for example by being stored after a given time. A
// failed read sets t.readFailed.
func (t *Target) first(feed, after uint64, want message.Target) (message.Message, bool) {
	f := message.Finder{Machine: t.machine, Log: t.log, Cache: new(message.SearchCache), Feed: feed, Applied: t.machine.LastSeq()}
	m, ok := f.First(shard.Range{From: after + 1, Through: f.Applied}, want)
	t.readFailed = t.readFailed || f.Failed
	return m, ok
}

func formatTime(t time.Time) string { return t.UTC().Format("2006-01-02T15:04:05.000Z") }

// isAdjustable reports whether the seek may proceed even though the history lacks some messages after the requested position.
// The request must allow that, and the cursor must be able to reach the start of the history, which a rebind or a hole can
// prevent.
func (t *Target) isAdjustable() bool {
	return t.mayAdjust && t.retained && t.earliest() <= t.history.Floor
}

// adjust records that the cursor will miss messages. If the history had retained the messages and then dropped them, adjust sets
// GapCause, so that the subscriber gets a gap report. Messages that were never retained are not a gap. beginsLater reports
// whether a part of the history begins after the requested position.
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

// isCutByRebind reports whether the cursor's last rebind, rather than the start of the history, limits how far back the cursor
// can move.
func (t *Target) isCutByRebind() bool { return t.retained && t.feed.Since > t.history.Floor }

// isNoLocal reports whether the subscription has no-local, which excludes the messages that one client publishes. Such a cursor
// cannot replay a history, because a stored message does not record the publishing client.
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

// NeedsBackfill reports whether a new backlog that starts after the given seq would begin before the cursor's feed does.
func (t *Target) NeedsBackfill(after uint64) bool { return after < t.feed.Trimmed.Seq }

// CheckBackfill returns an error if further backfill would be wasted, because the messages that the feed has so far already
// exceed the subscription's size limits. The seek by which a history inherits messages is never refused for its size, because the
// limiter drops the excess afterward.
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
	// An empty message.Target matches every message, so this finds the first message of the new backlog.
	first, found := f.First(shard.Range{From: to.Seq + 1, Through: f.Applied}, message.Target{})
	if err != nil || f.Failed {
		return to, nil, &rpc.UnavailableError{Text: "cannot read the stored messages"}
	}
	if found && to.Totals.Messages > cur.End.Totals.Messages {
		// The subscription is suspended, so its backlog stops at cur.End, and the seek goes beyond that. The seek then drops the
		// range from cur.End to the new position, and a range is valid only if it spans at least as many seqs as it has messages.
		//
		// This range may have too few seqs. An operator's redelivery appends copies of dropped messages to the feed. Once such
		// copies are deleted, to.Totals may count them although their seqs are above to.Seq. So raise to.Seq to just before the
		// next stored message, which makes the range include the copies' seqs.
		to.Seq = first.Seq - 1
	}
	skipped, ok := t.machine.Skipped(cur.Sub, to)
	switch {
	case !ok:
		return to, nil, rpc.Errorf(amqp.ErrCondPreconditionFailed, "subscription %q cannot move to sequence %d", cur.Name, after+1)
	case start.Earliest && skipped.Messages > 0:
		// Here "earliest" would move the cursor forward, because the backlog starts before the history. Refuse, because the
		// caller wants more messages and would lose some instead.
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
		return to, response, nil // The backlog does not grow, so the limits need no check.
	}
	if cur.IsHistory() {
		return to, response, nil // A history inherits messages regardless of its limits. The limiter drops the excess afterward.
	}
	return to, response, cmp.Or(t.checkSize(backlog, ""), t.checkAge(first.Time))
}

// maxStartScan bounds how long CheckStart reads the history.
const maxStartScan = time.Second

// CheckStart makes the checks of Plan for a cursor that does not exist yet, and so has no feed. It reads the history backward
// instead, down to the given seq. If that takes too long or fails, CheckStart judges only the messages that it has read. Unlike the
// other methods, it must be called off the loop.
func (t *Target) CheckStart(after uint64) error {
	limits := t.cursor.Limits
	if !t.retained || (!limits.IsBounded() && limits.MaxAge() == 0) {
		return nil
	}
	var backlog shard.Totals
	unread := shard.Feed{View: t.cursor.View, Trimmed: t.cursor.Floor}
	for began := time.Now(); unread.Trimmed.Seq > after && time.Since(began) < maxStartScan; {
		messages, rest, err := readSource(t.machine, &unread, t.history.Sources[0], after, MaxBackfillMessages)
		if err != nil {
			break
		}
		for i := range messages {
			backlog = backlog.Add(messages[i].Range().Totals())
			if err := cmp.Or(t.checkSize(backlog, "at least "), t.checkAge(messages[i].Time)); err != nil {
				return err
			}
		}
		unread.Trimmed.Seq = rest
	}
	return nil
}

// checkSize returns an error if a backlog exceeds the subscription's size limits. qualifier is "" or "at least ", and is put
// before the size in the error text.
func (t *Target) checkSize(backlog shard.Totals, qualifier string) error {
	const format = "the backlog would have %s%d %s, but %s is %s; raise that limit, or choose a later position"
	l := t.cursor.Limits
	// With last-value, the backlog will shrink to one message per key, but the number of keys is unknown until they are loaded.
	// So skip the check of max-messages, and let the limiter drop any excess later. That is acceptable only under drop-oldest,
	// the only overflow mode that removes an excess and keeps the newest messages.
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
// history drops its messages slightly late. Otherwise a seek to the start of a history could fail when the history's age limit
// equals max-age.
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

// Result sets the Backlog and Skipped amounts of response from cur, the cursor's state after the seek has been applied.
func Result(cur *shard.Cursor, response *pb.SeekResponse) *pb.SeekResponse {
	response.Backlog = amount(cur.Backlog)
	response.Skipped = amount(cur.LossesSinceSeek(model.CauseSeek))
	return response
}

func amount(t shard.Totals) *pb.Amount { return &pb.Amount{Messages: t.Messages, Bytes: t.Bytes} }
