package shard

import (
	"math"
	"slices"

	"github.com/posthouse/posthouse/router/common/model"
)

// gap records which messages a subscription has dropped, for example at a limit, so that the subscriber can be told what it has
// missed (see model.Gap). A drop stays in the gap until the subscriber acknowledges the report.
//
// The drops are numbered 1, 2, 3 and so on. A drop's number is called its version, and is unrelated to the message's sequence
// number (seq). To save space, one gapPiece describes a run of drops with consecutive versions.
//
// For example, one Raft entry drops 5 messages and a later entry drops 3. The gap then has two pieces, with the versions 1..5 and
// 6..8. Acknowledging version 6 removes the first piece, and leaves 7..8 in the second.
type gap struct {
	version uint64 // the last version that was assigned
	// The number of drops ever added to the gap, by cause. A seek does not reset them.
	totals [model.NumCauses]uint64
	// pieces is ordered by version. A piece is extended only by the Raft entry that began it. When there are more than
	// model.MaxGapRanges pieces, two neighboring pieces are merged.
	pieces []gapPiece
}

// gapPiece describes the drops with the versions from Version-Messages+1 through Version. From and Through are the lowest and
// highest seq of the dropped messages. A merged or partly acknowledged piece need not contain every message between the two.
type gapPiece struct {
	Entry    uint64 // index of the Raft entry that began the piece
	Version  uint64
	Feed     uint64
	From     uint64
	Through  uint64
	After    uint64 // the feed's running count of messages, up to and including Through
	Messages uint64
	Bytes    uint64 // Unlike Messages, Bytes is not reduced when a part of the piece is acknowledged.

	// Nearly every piece has a single cause, so the counts by cause are allocated only when needed. An inline array would triple
	// the size of every piece.
	dominant model.Cause              // the cause of the most messages
	mixed    *[model.NumCauses]uint64 // messages by cause; nil if all have the dominant cause
}

// upstreamFeed is the value of gapPiece.Feed for a piece that includes messages that another cluster or subscription dropped
// before they could get here. A seek cannot bring these messages back.
const upstreamFeed = 0

// previousVersion returns the version before the piece's first.
func (p *gapPiece) previousVersion() uint64 { return p.Version - p.Messages }

// causes returns the piece's message counts by cause. The counts add up to Messages.
func (p *gapPiece) causes() (causes [model.NumCauses]uint64) {
	if p.mixed != nil {
		return *p.mixed
	}
	causes[p.dominant] = p.Messages
	return causes
}

// setCauses stores the piece's message counts by cause. The caller must update p.Messages first.
func (p *gapPiece) setCauses(causes [model.NumCauses]uint64) {
	p.dominant = model.Cause(slices.Index(causes[:], slices.Max(causes[:])))
	p.mixed = nil
	if p.causes() != causes {
		p.mixed = new(causes)
	}
}

// appendPiece adds a piece. When the slice nears its maximum length, appendPiece grows it to exactly the capacity that a gap can
// use, because append would double the capacity. The saving matters because every subscription that keeps dropping messages at
// its limit has the maximum number of pieces.
func (g *gap) appendPiece(p gapPiece) {
	const capacity = model.MaxGapRanges + 1 // One more than the maximum, because gap.add appends a piece before it merges two.
	mustGrow := len(g.pieces) == cap(g.pieces)
	doublingFillsGap := 2*len(g.pieces) >= model.MaxGapRanges
	if mustGrow && doublingFillsGap {
		g.pieces = append(make([]gapPiece, 0, capacity), g.pieces...)
	}
	g.pieces = append(g.pieces, p)
}

// add records a range that the Raft entry with the given index has dropped.
func (g *gap) add(entry, feed uint64, r Range, cause model.Cause) {
	t := r.Totals()
	if !g.continuesLastPiece(entry, feed, r) {
		g.appendPiece(gapPiece{Entry: entry, Feed: feed, From: r.From})
	}
	g.version += t.Messages
	g.totals[cause] += t.Messages
	p := &g.pieces[len(g.pieces)-1]
	causes := p.causes()
	causes[cause] += t.Messages
	p.Version = g.version
	p.Through = r.Through
	p.After = r.After.Messages
	p.Messages += t.Messages
	p.Bytes += t.Bytes
	p.setCauses(causes)
	if len(g.pieces) > model.MaxGapRanges {
		g.mergeSmallest()
	}
}

// continuesLastPiece reports whether r can extend the last piece. The same Raft entry must have dropped both, the piece must end
// with the gap's latest version, and r must directly follow the piece in the same feed (log of stored messages).
func (g *gap) continuesLastPiece(entry, feed uint64, r Range) bool {
	if len(g.pieces) == 0 {
		return false
	}
	last := &g.pieces[len(g.pieces)-1]
	return last.Entry == entry && last.Version == g.version && last.Feed == feed && last.After == r.Before.Messages
}

// mergeSmallest merges the two neighboring pieces that have the fewest messages, preferring the older pair on a tie.
func (g *gap) mergeSmallest() {
	best := 0
	fewest := uint64(math.MaxUint64)
	for i := range len(g.pieces) - 1 {
		a, b := &g.pieces[i], &g.pieces[i+1]
		// Consider only pairs whose versions are consecutive. They are not if, for example, a seek has removed the pieces between
		// a and b. A piece's versions are derived by counting back from its last version. So merging such a pair would give
		// higher versions to the drops in piece a, and those drops could be reported twice.
		consecutive := a.Version == b.previousVersion()
		if consecutive && a.Messages+b.Messages < fewest {
			best = i
			fewest = a.Messages + b.Messages
		}
	}
	a, b := &g.pieces[best], &g.pieces[best+1]
	causes := a.causes()
	for cause, n := range b.causes() {
		causes[cause] += n
	}
	a.Version = b.Version
	if b.Feed == upstreamFeed {
		a.Feed = upstreamFeed
	}
	a.From = min(a.From, b.From)
	a.Through = max(a.Through, b.Through)
	a.After = max(a.After, b.After)
	a.Messages += b.Messages
	a.Bytes += b.Bytes
	a.setCauses(causes)
	g.pieces = slices.Delete(g.pieces, best+1, best+2)
}

// ack removes the drops up to and including version, and reports whether there were any.
func (g *gap) ack(version uint64) bool {
	if len(g.pieces) == 0 || g.pieces[0].previousVersion() >= version {
		return false
	}
	g.pieces = slices.DeleteFunc(g.pieces, func(p gapPiece) bool { return p.Version <= version })
	if len(g.pieces) > 0 && g.pieces[0].previousVersion() < version {
		// The acknowledgement ends inside this piece. The piece does not record the order of its causes, so the split
		// by cause is an estimate. The number of messages is exact.
		p := &g.pieces[0]
		acked := version - p.previousVersion()
		causes := p.causes()
		model.SubtractCauses(&causes, acked, p.dominant)
		p.Messages -= acked
		p.setCauses(causes)
	}
	return true
}

// rewind is called when a seek moves the cursor back to seq. It removes the pieces that lie wholly after seq, because their
// messages are in the backlog again. Pieces of upstreamFeed stay. A piece that begins at or before seq is left to cutAt.
func (g *gap) rewind(seq uint64) {
	g.pieces = slices.DeleteFunc(g.pieces, func(p gapPiece) bool { return p.From > seq && p.Feed != upstreamFeed })
}

// cutAt follows rewind. It removes the messages after the seek's target from the pieces that span the target.
//
// A piece does not record which messages it has, so cutAt looks them up in log, which must still have them. That works only if
// the log has no other drops among the piece's messages. Otherwise the piece keeps its size, and the messages that may have
// returned get the cause CauseSeek, which marks the report as an upper bound.
func (g *gap) cutAt(to Position, log *DropLog) {
	for i := range g.pieces {
		p := &g.pieces[i]
		if p.Feed == upstreamFeed || p.Through <= to.Seq || p.After <= to.Totals.Messages {
			continue
		}
		// An extent of the log can begin in an earlier piece, so start counting where the earlier pieces end.
		var before uint64
		for _, earlier := range g.pieces {
			if earlier.Feed != upstreamFeed && earlier.Through < p.From {
				before = max(before, earlier.After)
			}
		}
		causes := p.causes()
		if log.reportedBetween(p.From, before, p.After) != causes {
			if causes[model.CauseSeek] > 0 {
				continue // already marked, and marking it again would hide more of the true causes
			}
			mayReturn := min(p.Messages, p.After-to.Totals.Messages)
			model.SubtractCauses(&causes, mayReturn, p.dominant)
			causes[model.CauseSeek] += mayReturn
			p.setCauses(causes)
			continue
		}
		causes = log.reportedBetween(p.From, before, to.Totals.Messages)
		p.Version = p.previousVersion()
		p.Messages = 0
		for _, n := range causes {
			p.Messages += n
		}
		p.Version += p.Messages
		p.Through = to.Seq
		p.After = to.Totals.Messages
		p.setCauses(causes)
	}
	g.pieces = slices.DeleteFunc(g.pieces, func(p gapPiece) bool { return p.Messages == 0 })
}

// describe returns the drops that the subscriber has not acknowledged, including any loss of unknown size. Each range is labeled
// with its most frequent cause.
func (g *gap) describe(unknown unknownGap) model.Gap {
	t := model.Gap{UnknownCause: unknown.cause, UnknownVersion: unknown.version}
	for _, n := range &g.totals {
		t.Total += n
	}
	if len(g.pieces) == 0 && unknown.cause == 0 {
		return t
	}
	// t.After must become the version just before the oldest unacknowledged drop. Start with the latest version, and then lower
	// t.After for the unknown loss and for each piece.
	t.After = g.version
	t.Version = g.version
	if unknown.cause != 0 {
		t.After = unknown.version - 1
	}
	t.Ranges = slices.Grow(t.Ranges, len(g.pieces))
	for i := range g.pieces {
		p := &g.pieces[i]
		t.After = min(t.After, p.previousVersion())
		t.Messages += p.Messages
		t.Bytes += p.Bytes
		for cause, n := range p.causes() {
			t.Causes[cause] += n
		}
		t.Ranges = append(t.Ranges, model.GapRange{Version: p.Version, Feed: p.Feed, From: p.From, Through: p.Through,
			Messages: p.Messages, Bytes: p.Bytes, Cause: p.dominant})
	}
	return t
}
