package shard

import (
	"flag"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"testing"

	"google.golang.org/protobuf/proto"

	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/test/testenv"
	"github.com/posthouse/posthouse/waypoint/model"
)

var rounds = flag.Int("rounds", 8, "random histories to try")

// TestRandomHistories feeds random commands to two replicas and to the model. The replicas forget their memory, or are
// replaced by a copy of the other, at random points. All three must agree after each command.
func TestRandomHistories(t *testing.T) {
	s := openStore(t)
	group := uint32(0)
	for n := range testenv.Seeds(*rounds) {
		h := &history{t: t, store: s, group: &group, rng: rand.New(rand.NewPCG(n, 99)), model: newModel()}
		h.a, h.b = h.newReplica(), h.newReplica()
		t.Run(fmt.Sprint("seed=", n), func(t *testing.T) {
			h.t, h.a.t, h.b.t = t, t, t
			h.run(120 + h.rng.IntN(120))
		})
	}
}

type history struct {
	t     *testing.T
	store *storage.Store
	group *uint32
	rng   *rand.Rand
	model *reference
	a, b  *replica

	late   *replica // a copy that was left behind, as after a crash
	missed []missed // what it has to catch up on

	subs      uint64 // given out
	collapsed map[uint64]bool
}

// missed is a command that a replica applies later than others.
type missed struct {
	command Command
	now     int64
}

func (h *history) newReplica() *replica {
	*h.group++
	return newReplica(h.t, h.store, *h.group)
}

func (h *history) run(steps int) {
	h.collapsed = make(map[uint64]bool)
	for range steps {
		now := h.a.now + h.rng.Int64N(400)
		h.a.now, h.b.now = now, now
		c := h.command()
		h.a.fits(c)
		h.b.fits(c)
		h.missed = append(h.missed, missed{c, now})
		h.model.apply(&c, h.a.index, now)
		h.compare()
		h.disturb()
	}
	if a, b := h.a.dump(), h.b.dump(); a != b {
		h.t.Fatalf("replicas differ:\n%s", difference(a, b))
	}
	h.catchUp()
}

// disturb does to the replicas what must not matter.
func (h *history) disturb() {
	switch h.rng.IntN(24) {
	case 0:
		h.a.sameAfterRestore()
	case 1:
		h.b.sameAfterRestore()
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

// catchUp replays what a copy has missed. It must end where the others are.
func (h *history) catchUp() {
	h.t.Helper()
	if h.late == nil {
		return
	}
	for _, x := range h.missed {
		h.late.now = x.now
		h.late.fits(x.command)
		if h.rng.IntN(20) == 0 {
			h.late.sameAfterRestore()
		}
	}
	if a, late := h.a.dump(), h.late.dump(); a != late {
		h.t.Fatalf("a replica that was behind differs:\n%s", difference(a, late))
	}
}

// transfer makes a replica from another's dump in chunks.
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
	if len(r.Cursors()) != len(m.cursors) || len(r.Topics()) != len(m.topics) || len(r.Streams()) != len(m.lanes) {
		h.t.Fatalf("%d cursors, %d topics, %d lanes, want %d, %d, %d", len(r.Cursors()), len(r.Topics()), len(r.Streams()),
			len(m.cursors), len(m.topics), len(m.lanes))
	}
	for _, t := range m.topics {
		h.compareTopic(t)
	}
	for _, k := range m.cursors {
		h.compareCursor(k)
	}
	for _, l := range m.lanes {
		got, ok := r.Stream(l.id)
		want := PublishStream{ID: l.id, Router: l.owner.router, Incarnation: l.owner.incarnation, Last: l.last, LastActive: l.active, Refused: len(l.refused)}
		if !ok || got != want {
			h.t.Fatalf("lane %+v %v, want %+v", got, ok, want)
		}
		for _, x := range r.Refusals(l.id) {
			if !proto.Equal(l.refused[x.Number], x.Refusal) {
				h.t.Fatalf("lane %d: refusal %+v, want %+v", l.id, x, l.refused[x.Number])
			}
		}
	}
	h.compareParts()
	h.compareProducers()
	h.compareAges()
}

// compareParts: on disk there is what belongs to an upload or a message, and nothing else.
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
	for _, l := range h.model.lanes {
		for number, u := range l.uploads {
			if got := h.a.UploadedBytes(l.id, number); got != uint64(u.bytes()) {
				h.t.Fatalf("lane %d: %d bytes of upload %d, want %d", l.id, got, number, u.bytes())
			}
		}
		if got := h.a.Uploads(l.id); len(got) != len(l.uploads) {
			h.t.Fatalf("lane %d: uploads %v, want %d", l.id, got, len(l.uploads))
		}
	}
}

func (h *history) compareTopic(t *modelTopic) {
	h.t.Helper()
	r := h.a
	got, ok := r.FindTopic(t.view)
	if !ok || got.ID != t.id || got.Head != (Position{t.head(), t.total()}) || got.Cursors != len(h.model.on(t)) {
		h.t.Fatalf("topic %+v %v, want %+v", got, ok, t)
	}
	var kept Totals
	var stored []uint64
	for _, x := range t.messages {
		if !x.deleted {
			kept = kept.Add(Size(x.size))
			stored = append(stored, x.seq)
		}
	}
	if got.Stored != kept {
		h.t.Fatalf("topic %v keeps %v, want %v", t.view, got.Stored, kept)
	}
	if got := r.stored(t.view); !slices.Equal(got, stored) {
		h.t.Fatalf("topic %v has %v on disk, want %v", t.view, got, stored)
	}
	var over []uint64
	at := got.Head.Totals.Add(totals(h.rng.Uint64N(20), h.rng.Uint64N(2000)))
	for _, k := range h.model.on(t) {
		_, backlog := k.counts()
		would := backlog.Add(at.Sub(t.total()))
		if l := k.limits; k.cut == 0 && (l.MaxMessages != 0 && would.Messages > l.MaxMessages || l.MaxBytes != 0 && would.Bytes > l.MaxBytes) {
			over = append(over, k.sub)
		}
	}
	if got := r.Overflowing(t.id, at); !slices.Equal(got, over) {
		h.t.Fatalf("topic %v: overflowing %v, want %v", t.view, got, over)
	}
	h.compareTrimmable(t)
}

func (h *history) compareTrimmable(t *modelTopic) {
	h.t.Helper()
	var want []uint64
	for i, x := range t.messages {
		needed := slices.ContainsFunc(h.model.on(t), func(k *modelCursor) bool {
			_, done := k.settled[x.seq]
			return i >= k.start && !done && !k.misses(x.seq)
		})
		if !needed && !x.deleted {
			want = append(want, x.seq)
		}
	}
	var got []uint64
	for _, r := range h.a.Trimmable(t.id) {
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
		h.t.Fatalf("topic %v: trimmable %v, want %v", t.view, got, want)
	}
}

func (h *history) compareCursor(k *modelCursor) {
	h.t.Helper()
	r := h.a
	c, ok := r.Cursor(k.sub)
	by, backlog := k.counts()
	confirmed := by[0]
	by[0] = Totals{}
	if !ok || c.View != k.topic.view || c.Limits != k.limits || c.Gen != k.gen || c.HighWaterMark != k.mark || c.Shared != k.shared || !sameHolders(c.Holders, k.holders) ||
		c.Status != k.stands || c.Name != k.name {
		h.t.Fatalf("cursor %+v %v, want %+v", c, ok, k)
	}
	if c.Backlog != backlog || c.Acked != confirmed || c.ByCause != by || c.SuspendCause != k.cut {
		h.t.Fatalf("cursor %+v, want backlog %v, confirmed %v, given up %v", c, backlog, confirmed, by)
	}
	pending := k.pending()
	if got := r.pending(k.sub, 0); !slices.Equal(got, pending) {
		h.t.Fatalf("subscription %d: pending %v, want %v", k.sub, got, pending)
	}
	floor := k.topic.head()
	if len(pending) > 0 {
		i := slices.IndexFunc(k.topic.messages, func(x modelMessage) bool { return x.seq == pending[0] })
		floor = k.topic.begin
		if i > 0 {
			floor = k.topic.messages[i-1].seq
		}
	}
	if c.Floor.Seq < floor && k.cut == 0 || len(pending) > 0 && c.Floor.Seq >= pending[0] {
		h.t.Fatalf("subscription %d: floor %v, want from %d to below %v", k.sub, c.Floor, floor, pending)
	}
	for _, x := range k.topic.messages {
		if got, want := r.Failures(k.sub, x.seq), k.failed[x.seq]&^deadLetterFlags; got != want {
			h.t.Fatalf("subscription %d: message %d failed %d times, want %d", k.sub, x.seq, got, want)
		}
		if _, done := k.settled[x.seq]; x.seq > c.Start.Seq && r.IsSettled(k.sub, x.seq) != (done || k.misses(x.seq)) {
			h.t.Fatalf("subscription %d: message %d settled %v, want %v", k.sub, x.seq, !done, done)
		}
	}
	h.compareDoomed(k)
	if got, want := r.AnnotatedFrom(k.sub, 0), slices.Sorted(maps.Keys(k.notes)); !slices.Equal(got, want) {
		h.t.Fatalf("subscription %d: %v have notes, want %v", k.sub, got, want)
	}
	for seq, want := range k.notes {
		if annotations, version, err := r.Annotations(k.sub, seq); err != nil || (modelNotes{version, string(annotations)}) != want || r.AnnotationVersion(k.sub, seq) != version {
			h.t.Fatalf("subscription %d: message %d has notes %q %d %v, want %+v", k.sub, seq, annotations, version, err, want)
		}
	}
	h.compareGap(k, c.Gap)
}

// compareDoomed compares which messages nobody is to get any more, and why: as they were marked, or as max-deliveries says now.
func (h *history) compareDoomed(k *modelCursor) {
	var marked, all []uint64
	for _, seq := range slices.Sorted(maps.Keys(k.failed)) {
		count, want := k.failed[seq], model.Cause(0)
		switch limit := k.limits.MaxFailures(); {
		case count >= FlagRejected:
			want = model.CauseRejected
		case count >= FlagExhausted || limit > 0 && count >= limit:
			want = model.CauseMaxDeliveries
		}
		if got := h.a.DeadLetterCause(k.sub, seq); got != want {
			h.t.Fatalf("subscription %d: message %d is doomed by %v, want %v", k.sub, seq, got, want)
		}
		if want != 0 {
			all = append(all, seq)
		}
		if count >= FlagExhausted {
			marked = append(marked, seq)
		}
	}
	if got := h.a.PendingDeadLetters(k.sub, false); !slices.Equal(got, marked) {
		h.t.Fatalf("subscription %d: %v wait to be with the dead letters, want %v", k.sub, got, marked)
	}
	if got := h.a.PendingDeadLetters(k.sub, true); !slices.Equal(got, all) || slices.Contains(h.a.WithPendingDeadLetters(), k.sub) != (len(all) > 0) {
		h.t.Fatalf("subscription %d: %v are doomed, want %v", k.sub, got, all)
	}
}

// sameHolders compares them in any order.
func sameHolders(a, b []Holder) bool {
	return len(a) == len(b) && !slices.ContainsFunc(a, func(h Holder) bool { return !slices.Contains(b, h) })
}

// compareGap: exactly what was not heard, or more if ranges had to collapse since the gap began.
func (h *history) compareGap(k *modelCursor, page model.Gap) {
	h.t.Helper()
	var want model.Gap
	for _, x := range k.unheard {
		want.Version = x.version
		want.Messages++
		want.Bytes += Size(x.size).Bytes
		want.Causes[x.cause]++
	}
	if len(page.Ranges) == model.MaxGapRanges {
		h.collapsed[k.sub] = true
	}
	ranges := page.Ranges
	page.Ranges = nil
	switch {
	case len(ranges) == 0 && want.Messages == 0:
		h.collapsed[k.sub] = false
	case h.collapsed[k.sub]:
		if page.Messages < want.Messages || page.Bytes < want.Bytes || page.Version < want.Version {
			h.t.Fatalf("subscription %d: gap %+v, want at least %+v", k.sub, page, want)
		}
	default:
		if fmt.Sprint(page) != fmt.Sprint(want) {
			h.t.Fatalf("subscription %d: gap %+v, want %+v", k.sub, page, want)
		}
	}
	for _, x := range k.unheard {
		if !slices.ContainsFunc(ranges, func(r model.GapRange) bool { return r.From <= x.seq && x.seq <= r.Through }) {
			h.t.Fatalf("subscription %d: message %d is in no range of the gap %+v", k.sub, x.seq, ranges)
		}
	}
}

// compareAges: only one replica is asked, as only one leads.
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
		i := slices.IndexFunc(k.topic.messages, func(x modelMessage) bool { return x.seq == pending[0] })
		deadline := k.topic.messages[i].time + k.limits.MaxAge().Milliseconds()
		if next < 0 || deadline < next {
			next = deadline
		}
		if deadline <= now {
			want = append(want, sub)
		}
	}
	if at, ok := h.a.Ages.NextDeadline(); next >= 0 && (!ok || at > next) {
		h.t.Fatalf("next deadline %d %v, want at most %d", at, ok, next)
	}
	if h.rng.IntN(3) != 0 {
		return
	}
	if got, err := expiredAt(h.a.Machine, now, 1+h.rng.IntN(5)); err != nil || !slices.Equal(got, want) {
		h.t.Fatalf("expired at %d: %v %v, want %v", now, got, err, want)
	}
	if at, ok := h.a.Ages.NextDeadline(); ok && len(want) == 0 && at <= now {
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
	return l
}
