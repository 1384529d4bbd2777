package shard

import (
	"bytes"
	"cmp"
	"flag"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"testing"

	"google.golang.org/protobuf/proto"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/test/harness/testenv"
)

var rounds = flag.Int("rounds", 8, "random histories to try")

// TestReplicasAgreeWithTheModelInRandomHistories applies random commands to two replicas and the model, which must agree after each one. At random
// points a replica is restarted, or replaced by a snapshot of the other.
func TestReplicasAgreeWithTheModelInRandomHistories(t *testing.T) {
	testenv.Slow(t)
	for n := range testenv.Seeds(*rounds) {
		t.Run(fmt.Sprint("seed=", n), func(t *testing.T) {
			t.Parallel()
			h := &history{t: t, store: openStore(t), rng: rand.New(rand.NewPCG(n, 99)), model: newModel()}
			h.a, h.b = h.newReplica(), h.newReplica()
			h.run(120 + h.rng.IntN(120))
		})
	}
}

type history struct {
	t     *testing.T
	store *storage.Store
	group uint32
	rng   *rand.Rand
	model *reference
	a, b  *replica

	late   *replica // a copy that lags behind, as after a crash
	missed []missed // the commands that it has not applied

	subs      uint64 // last subscription ID
	collapsed map[uint64]bool
	rebinding uint64 // the subscription that is being rebound, or 0
}

// missed is a command that the lagging replica applies later.
type missed struct {
	command Command
	now     int64
}

func (h *history) newReplica() *replica {
	h.group++
	return newReplica(h.t, h.store, h.group)
}

func (h *history) run(steps int) {
	h.collapsed = make(map[uint64]bool)
	for range steps {
		now := h.a.now + h.rng.Int64N(400)
		h.a.now, h.b.now = now, now
		h.apply(h.command())
		if h.rng.IntN(15) == 0 {
			h.shrink()
		}
		h.rebind()
		h.compare()
		h.disturb()
	}
	if a, b := h.a.dump(), h.b.dump(); a != b {
		h.t.Fatalf("replicas differ:\n%s", difference(a, b))
	}
	h.catchUp()
}

func (h *history) apply(c Command) {
	h.a.mustApply(c)
	h.b.mustApply(c)
	h.missed = append(h.missed, missed{c, h.a.now})
	h.model.apply(&c, h.a.index, h.a.now)
}

// disturb randomly restarts, compares or replaces a replica.
func (h *history) disturb() {
	switch h.rng.IntN(24) {
	case 0:
		h.a.checkRestore()
	case 1:
		h.b.checkRestore()
	case 2:
		if a, b := h.a.dump(), h.b.dump(); a != b {
			h.t.Fatalf("replicas differ:\n%s", difference(a, b))
		}
	case 3:
		h.b = h.transfer(h.a)
	case 4:
		h.catchUp()
		h.late, h.missed = h.transfer(h.b), nil
	}
}

// catchUp applies the missed commands to the lagging replica, which must then match the others.
func (h *history) catchUp() {
	h.t.Helper()
	if h.late == nil {
		return
	}
	for _, x := range h.missed {
		h.late.now = x.now
		h.late.mustApply(x.command)
		if h.rng.IntN(20) == 0 {
			h.late.checkRestore()
		}
	}
	if a, lag := h.a.dump(), h.late.dump(); a != lag {
		h.t.Fatalf("the lagging replica differs:\n%s", difference(a, lag))
	}
}

// transfer creates a replica from a snapshot of another.
func (h *history) transfer(from *replica) *replica {
	h.t.Helper()
	to := h.newReplica()
	must := func(err error) {
		h.t.Helper()
		if err != nil {
			h.t.Fatal(err)
		}
	}
	export, err := from.state.Export(h.t.Context())
	must(err)
	staged, err := to.state.Import(export.Header())
	must(err)
	for !staged.Done() {
		chunk, _, err := export.Chunk(staged.Next())
		must(err)
		_, err = staged.Put(chunk)
		must(err)
	}
	must(staged.Finish(h.t.Context(), storage.SnapshotRecord{Index: export.Header().Index, Term: 1}))
	must(export.Close())
	to.index, to.now = from.index, from.now
	must(to.Restore())
	if a, b := from.memory(), to.memory(); a != b {
		h.t.Fatalf("the copy differs:\n%s", difference(a, b))
	}
	return to
}

func (h *history) compare() {
	h.t.Helper()
	m, r := h.model, h.a
	if r.LastSeq() != m.seq {
		h.t.Fatalf("last seq %d, want %d", r.LastSeq(), m.seq)
	}
	cursors := slices.Collect(r.Cursors())
	if len(cursors) != len(m.cursors) || len(r.Feeds()) != len(m.feeds) || len(r.Streams()) != len(m.streams) {
		h.t.Fatalf("%d cursors, %d feeds, %d streams; want %d, %d, %d", len(cursors), len(r.Feeds()), len(r.Streams()),
			len(m.cursors), len(m.feeds), len(m.streams))
	}
	for _, t := range m.feeds {
		h.compareFeed(t)
	}
	for _, k := range m.cursors {
		h.compareCursor(k)
	}
	for _, l := range m.streams {
		got, ok := r.Stream(l.id)
		want := PublishStream{ID: l.id, Router: l.owner.router, Incarnation: l.owner.incarnation, Last: l.last,
			LastActive: l.active, Refused: len(l.refused)}
		if !ok || got != want {
			h.t.Fatalf("stream %+v %v, want %+v", got, ok, want)
		}
		for _, x := range r.Refusals(l.id) {
			if !proto.Equal(l.refused[x.Number], x.Refusal) {
				h.t.Fatalf("stream %d: refusal %+v, want %+v", l.id, x, l.refused[x.Number])
			}
		}
	}
	h.compareTransactions()
	h.compareRecordOwners()
	h.compareParts()
	h.compareProducers()
	h.compareAges()
}

// compareParts checks that storage has exactly the parts of live uploads and messages.
func (h *history) compareParts() {
	h.t.Helper()
	want := h.model.parts()
	for id, got := range h.a.parts() {
		if want[id] == nil || !slices.Equal(got, want[id].parts) {
			h.t.Fatalf("parts %d: %v are on disk, want %+v", id, got, want[id])
		}
		delete(want, id)
	}
	for id, u := range want {
		h.t.Fatalf("parts %d, %v, are not on disk", id, u.parts)
	}
	for _, l := range h.model.streams {
		for number, u := range l.uploads {
			if got := h.a.UploadedBytes(l.id, number); got != uint64(u.bytes()) {
				h.t.Fatalf("stream %d: %d bytes of upload %d, want %d", l.id, got, number, u.bytes())
			}
		}
		if got := h.a.Uploads(l.id); len(got) != len(l.uploads) {
			h.t.Fatalf("stream %d: uploads %v, want %d", l.id, got, len(l.uploads))
		}
	}
}

func (h *history) compareFeed(t *modelFeed) {
	h.t.Helper()
	r := h.a
	got, ok := r.FindFeed(t.view)
	if !ok || got.ID != t.id || got.Head != (Position{t.head(), t.total()}) || got.Cursors != len(h.model.cursorsOf(t)) {
		h.t.Fatalf("feed %+v %v, want %+v", got, ok, t)
	}
	var want Totals
	var stored []uint64
	for _, x := range t.messages {
		if !x.deleted {
			want = want.Add(Size(x.size))
			stored = append(stored, x.seq)
		}
	}
	if got.Stored != want {
		h.t.Fatalf("feed %v stores %v, want %v", t.view, got.Stored, want)
	}
	if got := r.stored(t.view); !slices.Equal(got, stored) {
		h.t.Fatalf("feed %v has %v on disk, want %v", t.view, got, stored)
	}
	if len(t.messages) > 0 {
		if x := t.messages[h.rng.IntN(len(t.messages))]; !x.deleted {
			got := h.b.message(t.id, x.seq)
			isSameCopy := *cmp.Or(got.Copy, &Copy{}) == x.copy
			if !isSameCopy || !bytes.Equal(got.Payload, x.payload) || got.Shared != x.shared || got.Address != x.address {
				h.t.Fatalf("feed %v has message %+v, want %+v", t.view, got, x)
			}
		}
	}
	var over []uint64
	at := got.Head.Totals.Add(totals(h.rng.Uint64N(20), h.rng.Uint64N(2000)))
	for _, k := range h.model.cursorsOf(t) {
		_, backlog := k.counts()
		projected := backlog.Add(at.Sub(t.total()))
		if l := withDiskLimit(k.limits, k.status.DiskLimit); k.suspendCause == 0 &&
			((l.MaxMessages != 0 && projected.Messages > l.MaxMessages) || (l.MaxBytes != 0 && projected.Bytes > l.MaxBytes)) {
			over = append(over, k.sub)
		}
	}
	if got := r.Overflowing(t.id, at); !slices.Equal(got, over) {
		h.t.Fatalf("feed %v: overflowing %v, want %v", t.view, got, over)
	}
	h.compareTrimmable(t)
	h.compareDropUsage(t)
}

func (h *history) compareTrimmable(t *modelFeed) {
	h.t.Helper()
	var want []uint64
	cursors := h.model.cursorsOf(t)
	for i, x := range t.messages {
		needed := slices.ContainsFunc(cursors, func(k *modelCursor) bool {
			_, done := k.settled[x.seq]
			return k.keeps(x.seq) || (i >= k.start && !done && !k.misses(x.seq))
		})
		if !needed && !x.deleted {
			want = append(want, x.seq)
		}
	}
	var got []uint64
	for _, r := range trimmable(h.a.Machine, t.id) {
		var sum Totals
		for _, x := range t.messages {
			if x.seq >= r.From && x.seq <= r.Through {
				got = append(got, x.seq)
				sum = sum.Add(Size(x.size))
			}
		}
		if sum != r.Totals() {
			h.t.Fatalf("trimmable %+v holds %v", r, sum)
		}
	}
	if !slices.Equal(got, want) {
		h.t.Fatalf("feed %v: trimmable %v, want %v", t.view, got, want)
	}
}

func (h *history) compareCursor(k *modelCursor) {
	h.t.Helper()
	r := h.a
	c, ok := r.Cursor(k.sub)
	by, backlog := k.counts()
	acked := by[0]
	by[0], by[model.CauseElsewhere] = Totals{}, Totals{}
	if want := by[model.CauseSuperseded].Messages; c.Superseded != want {
		h.t.Fatalf("cursor %d has %d superseded messages, want %d", k.sub, c.Superseded, want)
	}
	by[model.CauseSuperseded] = Totals{}
	if !ok || c.View != k.feed.view || c.Limits != k.limits || c.Gen != k.gen || c.HighWaterMark != k.mark ||
		c.Shared != k.shared || !sameHolders(c.Holders, k.holders) ||
		c.Status != k.status || c.Name != k.name {
		h.t.Fatalf("cursor %+v %v, want %+v", c, ok, k)
	}
	if c.Backlog != backlog || c.Acknowledged != acked || c.Causes != by || c.SuspendCause != k.suspendCause {
		h.t.Fatalf("cursor %+v, want backlog %v, acked %v, dropped %v", c, backlog, acked, by)
	}
	h.compareGeneration(k, c)
	h.compareDropLog(k, c)
	pending := k.pending()
	if got := r.pending(k.sub, 0); !slices.Equal(got, pending) {
		h.t.Fatalf("subscription %d: pending %v, want %v", k.sub, got, pending)
	}
	floor := k.feed.head()
	if len(pending) > 0 {
		i := slices.IndexFunc(k.feed.messages, func(x modelMessage) bool { return x.seq == pending[0] })
		floor = k.feed.begin
		if i > 0 {
			floor = k.feed.messages[i-1].seq
		}
	}
	if (c.Floor.Seq < floor && k.suspendCause == 0) || (len(pending) > 0 && c.Floor.Seq >= pending[0]) {
		h.t.Fatalf("subscription %d: floor %v, want from %d to below %v", k.sub, c.Floor, floor, pending)
	}
	for i, x := range k.feed.messages {
		if got, want := r.Failures(k.sub, x.seq), k.failed[x.seq]&^deadLetterFlags; got != want {
			h.t.Fatalf("subscription %d: message %d failed %d times, want %d", k.sub, x.seq, got, want)
		}
		if _, done := k.settled[x.seq]; r.IsSettled(k.sub, x.seq) != (i < k.start || done || k.misses(x.seq)) {
			h.t.Fatalf("subscription %d: message %d settled %v, want %v", k.sub, x.seq, !done, done)
		}
	}
	h.compareDeadLetters(k)
	if got, want := r.cursors[k.sub].failed.annotated, len(k.annotations); got != want || r.HasAnnotations(k.sub) != (want > 0) {
		h.t.Fatalf("subscription %d: %d messages have annotations, want %d", k.sub, got, want)
	}
	for seq, want := range k.annotations {
		if annotations, version, err := r.Annotations(k.sub, seq); err != nil ||
			(modelAnnotations{version, string(annotations)}) != want || r.AnnotationVersion(k.sub, seq) != version {
			h.t.Fatalf("subscription %d: message %d has annotations %q %d %v, want %+v", k.sub, seq, annotations, version, err, want)
		}
	}
	h.compareGap(k, c.Gap)
}

// compareDeadLetters checks which messages must not be delivered again, by their flags or by the current
// max-deliveries.
func (h *history) compareDeadLetters(k *modelCursor) {
	var marked, all, failing []uint64
	for _, seq := range slices.Sorted(maps.Keys(k.failed)) {
		count, want := k.failed[seq], model.Cause(0)
		switch limit := k.limits.MaxFailures(); {
		case count >= FlagRejected:
			want = model.CauseRejected
		case count >= FlagExhausted || (limit > 0 && count >= limit):
			want = model.CauseMaxDeliveries
		}
		if got := h.a.DeadLetterCause(k.sub, seq); got != want {
			h.t.Fatalf("subscription %d: message %d has dead-letter cause %v, want %v", k.sub, seq, got, want)
		}
		if want != 0 {
			all = append(all, seq)
		}
		if count >= FlagExhausted {
			marked = append(marked, seq)
		} else if count >= 2 {
			failing = append(failing, seq)
		}
	}
	if got := h.a.ExhaustedBy(k.sub, 2); !slices.Equal(got, failing) {
		h.t.Fatalf("subscription %d: %v have failed twice, want %v", k.sub, got, failing)
	}
	if got, _ := h.a.FirstFailing(k.sub, 2); got != append(failing, 0)[0] {
		h.t.Fatalf("subscription %d: %d is the first that has failed twice, want the first of %v", k.sub, got, failing)
	}
	if got := h.a.PendingDeadLetters(k.sub, false); !slices.Equal(got, marked) {
		h.t.Fatalf("subscription %d: flagged dead letters are %v, want %v", k.sub, got, marked)
	}
	if got := h.a.PendingDeadLetters(k.sub, true); !slices.Equal(got, all) ||
		slices.Contains(h.a.WithPendingDeadLetters(), k.sub) != (len(all) > 0) {
		h.t.Fatalf("subscription %d: pending dead letters are %v, want %v", k.sub, got, all)
	}
}

// sameHolders compares two lists of holders, ignoring their order.
func sameHolders(a, b []Holder) bool {
	return len(a) == len(b) && !slices.ContainsFunc(a, func(h Holder) bool { return !slices.Contains(b, h) })
}

// compareGap checks that the gap has exactly the unacknowledged drops, or at least those if ranges were merged
// or a seek has gone into one.
func (h *history) compareGap(k *modelCursor, g model.Gap) {
	h.t.Helper()
	want := model.Gap{Total: k.gapVersion}
	for _, x := range k.unacked {
		want.After, want.Version = g.After, k.gapVersion
		want.Messages++
		want.Bytes += Size(x.size).Bytes
		want.Causes[x.cause]++
	}
	if len(g.Ranges) == model.MaxGapRanges {
		h.collapsed[k.sub] = true
	}
	for _, r := range g.Ranges {
		if r.Version <= k.lastSeek.version && r.From > k.lastSeek.seq {
			h.t.Fatalf("subscription %d: the gap reports %+v, which a seek to %d has repaired", k.sub, r, k.lastSeek.seq)
		}
		if r.Version <= k.lastSeek.version && r.Through > k.lastSeek.seq {
			h.collapsed[k.sub] = true
		}
	}
	ranges := g.Ranges
	g.Ranges = nil
	switch {
	case len(ranges) == 0 && want.Messages == 0:
		h.collapsed[k.sub] = false
	case h.collapsed[k.sub]:
		if g.Messages < want.Messages || g.Bytes < want.Bytes || g.Version < want.Version {
			h.t.Fatalf("subscription %d: gap %+v, want at least %+v", k.sub, g, want)
		}
	default:
		if fmt.Sprint(g) != fmt.Sprint(want) {
			h.t.Fatalf("subscription %d: gap %+v, want %+v", k.sub, g, want)
		}
	}
	for _, x := range k.unacked {
		if !slices.ContainsFunc(ranges, func(r model.GapRange) bool { return r.From <= x.seq && x.seq <= r.Through }) {
			h.t.Fatalf("subscription %d: message %d is in no range of the gap %+v", k.sub, x.seq, ranges)
		}
	}
}

// compareAges checks only one replica, because only the leader scans.
func (h *history) compareAges() {
	h.t.Helper()
	now := h.a.now
	var want []uint64
	next := int64(-1)
	for _, sub := range slices.Sorted(maps.Keys(h.model.cursors)) {
		k := h.model.cursors[sub]
		pending := k.pending()
		if k.limits.MaxAge() == 0 || len(pending) == 0 {
			continue
		}
		i := slices.IndexFunc(k.feed.messages, func(x modelMessage) bool { return x.seq == pending[0] })
		deadline := k.feed.messages[i].time + k.limits.MaxAge().Milliseconds()
		if next < 0 || deadline < next {
			next = deadline
		}
		if deadline <= now {
			want = append(want, sub)
		}
	}
	if at, ok := h.a.Expiries.Next(); next >= 0 && (!ok || at > next) {
		h.t.Fatalf("next deadline %d %v, want at most %d", at, ok, next)
	}
	if h.rng.IntN(3) != 0 {
		return
	}
	if got, err := expiredAt(h.a.Machine, now, 1+h.rng.IntN(5)); err != nil || !slices.Equal(got, want) {
		h.t.Fatalf("expired at %d: %v %v, want %v", now, got, err, want)
	}
	if at, ok := h.a.Expiries.Next(); ok && len(want) == 0 && at <= now {
		h.t.Fatalf("next deadline %d is not after %d, though nothing has expired", at, now)
	}
}

func (h *history) limits() model.Limits {
	var l model.Limits
	if h.rng.IntN(2) == 0 {
		l.MaxMessages = 1 + h.rng.Uint64N(30)
	}
	if h.rng.IntN(2) == 0 {
		l.MaxBytes = 1 + h.rng.Uint64N(4000)
	}
	if h.rng.IntN(2) == 0 {
		l.MaxAgeMS = uint64(1 + h.rng.IntN(3000))
	}
	if h.rng.IntN(2) == 0 {
		l.MaxDeliveries = uint64(1 + h.rng.Uint32N(5))
	}
	if h.rng.IntN(4) != 0 {
		l.KeepDroppedMS = 2 + h.rng.Uint64N(50_000) // it decides which runs merge
		l.KeepDroppedBytes = 1 << 20
	}
	return l
}
