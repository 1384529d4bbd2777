package shard

import (
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/posthouse/posthouse/raft/clustertime"
	"github.com/posthouse/posthouse/router/common/model"
)

func TestInOrderAckWritesOneRecord(t *testing.T) {
	r := newReplica(t, openStore(t), 1)
	stream := r.openStream()
	r.createCursor(1, "a", model.Limits{})
	r.createCursor(2, "a", model.Limits{})
	m := r.publish(stream, "a", 10, 20, 30, 40)
	r.mustApply(Command{Ack: []Ack{{Sub: 1, Ranges: m[:2]}, {Sub: 2, Ranges: []Range{over(m[0], m[3])}}}})
	if len(r.written.writes) != 1 || r.written.writes[keyProgress] != 2 {
		t.Errorf("wrote %v, want two progress records", r.written.writes)
	}
	c := r.cursor(1)
	if c.Floor.Seq != m[1].Through || c.Backlog != totals(2, 70+2*Overhead) || c.Acknowledged != totals(2, 30+2*Overhead) {
		t.Errorf("cursor %+v", c)
	}
	if c := r.cursor(2); c.Floor.Seq != m[3].Through || c.Backlog != totals(0, 0) {
		t.Errorf("cursor %+v", c)
	}
	r.checkRestore()
}

func TestOutOfOrderAcksMerge(t *testing.T) {
	r := newReplica(t, openStore(t), 1)
	stream := r.openStream()
	r.createCursor(1, "a", model.Limits{})
	r.createCursor(2, "b", model.Limits{}) // so that the seqs of feed a are not consecutive
	var m []Range
	for range 6 {
		m = append(m, r.publish(stream, "a", 5)...)
		r.publish(stream, "b", 5)
	}
	steps := []struct {
		name    string
		ack     []Range
		ranges  int
		floor   uint64
		pending []uint64
	}{
		{"third", m[2:3], 1, 0, []uint64{m[0].From, m[1].From, m[3].From, m[4].From, m[5].From}},
		{"fifth", m[4:5], 2, 0, []uint64{m[0].From, m[1].From, m[3].From, m[5].From}},
		{"fourth joins both", m[3:4], 1, 0, []uint64{m[0].From, m[1].From, m[5].From}},
		{"again", []Range{m[3], over(m[2], m[4]), m[4]}, 1, 0, []uint64{m[0].From, m[1].From, m[5].From}},
		{"first moves the floor", m[0:1], 1, m[0].From, []uint64{m[1].From, m[5].From}},
		{"all", []Range{over(m[0], m[5])}, 0, m[5].From, nil},
	}
	for _, s := range steps {
		r.ack(1, s.ack...)
		c := r.cursor(1)
		if c.Ranges != s.ranges || (s.floor != 0 && c.Floor.Seq != s.floor) {
			t.Fatalf("%s: %d ranges, floor %d, want %d and %d", s.name, c.Ranges, c.Floor.Seq, s.ranges, s.floor)
		}
		if got := r.pending(1, 0); !slices.Equal(got, s.pending) {
			t.Fatalf("%s: pending %v, want %v", s.name, got, s.pending)
		}
		r.checkRestore()
	}
	if c := r.cursor(1); c.Acknowledged.Messages != 6 {
		t.Errorf("acked %v, want 6 messages", c.Acknowledged)
	}
}

func TestOverlappingAcksAndDropsCountEachMessageOnce(t *testing.T) {
	r := newReplica(t, openStore(t), 1)
	stream := r.openStream()
	r.createCursor(1, "a", model.Limits{})
	m := r.publish(stream, "a", 1, 2, 3, 4, 5, 6, 7, 8)
	r.ack(1, m[3])
	// A drop skips messages that are already acknowledged.
	r.mustApply(Command{Drop: []Drop{{Sub: 1, Cause: model.CauseMaxMessages, Ranges: []Range{over(m[2], m[4])}}}})
	c := r.cursor(1)
	if c.Acknowledged.Messages != 1 || c.Causes[model.CauseMaxMessages] != totals(2, 3+5+2*Overhead) || c.Ranges != 1 {
		t.Fatalf("cursor %+v", c)
	}
	// An acknowledgement skips messages that are already dropped.
	r.ack(1, m[2], over(m[1], m[5]))
	c = r.cursor(1)
	if c.Acknowledged.Messages != 3 || c.Dropped.Messages != 2 || c.Backlog.Messages != 3 {
		t.Fatalf("cursor %+v", c)
	}
	// The floor moves over acknowledged and dropped messages alike.
	r.ack(1, m[0])
	c = r.cursor(1)
	if c.Floor.Seq != m[5].From || c.Ranges != 0 {
		t.Fatalf("cursor %+v", c)
	}
	// A rejected message counts as dropped, but is not part of the gap.
	before := c.Gap
	r.mustApply(Command{Rejected: []Ack{{Sub: 1, Ranges: m[6:7]}}})
	c = r.cursor(1)
	if c.Causes[model.CauseRejected].Messages != 1 || c.Gap.Messages != before.Messages || c.Gap.Messages != 2 {
		t.Fatalf("cursor %+v", c)
	}
	r.checkRestore()
}

func TestInconsistentRangesAreFaults(t *testing.T) {
	r := newReplica(t, openStore(t), 1)
	stream := r.openStream()
	r.createCursor(1, "a", model.Limits{})
	m := r.publish(stream, "a", 10, 10, 10, 10, 10)
	r.ack(1, m[0], m[2])
	before := r.memory()
	bad := func(change func(*Range)) Range {
		x := m[3]
		change(&x)
		return x
	}
	for name, x := range map[string]Range{
		"backwards":                   bad(func(x *Range) { x.From, x.Through = x.Through+1, x.From }),
		"negative":                    bad(func(x *Range) { x.Before, x.After = x.After, x.Before }),
		"beyond the head":             bad(func(x *Range) { x.Through = m[4].Through + 1 }),
		"totals past the head":        bad(func(x *Range) { x.After = totals(100, 100000) }),
		"totals before the floor":     bad(func(x *Range) { x.Before = totals(0, 0) }),
		"bytes without messages":      bad(func(x *Range) { x.After.Messages = x.Before.Messages }),
		"messages without bytes":      bad(func(x *Range) { x.After.Bytes = x.Before.Bytes }),
		"contradicts a settled range": over(m[1], bad(func(x *Range) { x.After = m[1].After })),
	} {
		result := r.do(Command{Ack: []Ack{{Sub: 1, Ranges: []Range{x}}}})
		if len(result.Faults) != 1 || result.Faults[0].Op != "Ack" || result.Faults[0].Sub != 1 {
			t.Errorf("%s: faults %v, want one", name, result.Faults)
		}
		if got := r.memory(); got != before {
			t.Errorf("%s: changed the state:\n%s", name, difference(before, got))
		}
	}
	if result := r.do(Command{Drop: []Drop{{Sub: 1, Ranges: m[3:4]}}}); len(result.Faults) != 1 {
		t.Errorf("drop without a cause: got faults %v, want one", result.Faults)
	}
}

func TestAttachRequiresHigherGeneration(t *testing.T) {
	r := newReplica(t, openStore(t), 1)
	r.createCursor(1, "a", model.Limits{})
	attach := func(gen, mark uint64, router string) bool {
		return r.mustApply(Command{Attach: []*Attach{{Sub: 1, Gen: gen, Router: router, Incarnation: gen,
			HighWaterMark: mark}}}).Attached[0]
	}
	if !attach(5, 100, "x") || attach(5, 200, "y") || attach(4, 200, "y") {
		t.Error("Attach must accept only a higher generation")
	}
	c := r.cursor(1)
	if c.Gen != 5 || c.HighWaterMark != 100 || len(c.Holders) != 1 || c.Holders[0] != (Holder{"x", 5, 5}) {
		t.Errorf("cursor %+v", c)
	}
	if !attach(6, 50, "y") {
		t.Error("a higher generation was ignored")
	}
	if c := r.cursor(1); c.HighWaterMark != 100 || len(c.Holders) != 1 || c.Holders[0].Router != "y" {
		t.Errorf("cursor %+v", c)
	}
	r.checkRestore()
	r.mustApply(Command{Detach: []*Detach{{Sub: 1, Gen: 5}}})
	if c := r.cursor(1); len(c.Holders) != 1 {
		t.Error("detaching a replaced link removed the current holder")
	}
	r.mustApply(Command{Detach: []*Detach{{Sub: 1, Gen: 6}}, RaiseHighWaterMark: []*RaiseHighWaterMark{{Sub: 1, HighWaterMark: 120}}})
	if c := r.cursor(1); len(c.Holders) != 0 || c.HighWaterMark != 120 || c.Gen != 6 {
		t.Errorf("cursor %+v", c)
	}
	// Only the current holder can lower the high-water mark.
	attach(7, 500, "z")
	attach(8, 600, "z")
	r.mustApply(Command{Detach: []*Detach{{Sub: 1, Gen: 7, HighWaterMark: 130}}})
	if c := r.cursor(1); c.HighWaterMark != 600 {
		t.Errorf("cursor %+v", c)
	}
	r.mustApply(Command{Detach: []*Detach{{Sub: 1, Gen: 8, HighWaterMark: 130}}})
	if c := r.cursor(1); c.HighWaterMark != 130 || len(c.Holders) != 0 {
		t.Errorf("cursor %+v", c)
	}
	stream := r.openStream()
	m := r.publish(stream, "a", 1, 1, 1)
	r.ack(1, over(m[0], m[1]))
	attach(9, 700, "z")
	r.mustApply(Command{Detach: []*Detach{{Sub: 1, Gen: 9, HighWaterMark: m[0].From}}})
	if c := r.cursor(1); c.HighWaterMark != m[1].From {
		t.Errorf("mark %d, want the floor, %d", c.HighWaterMark, m[1].From)
	}
	if r.do(Command{Attach: []*Attach{{Sub: 2, Gen: 1}}}).Attached[0] {
		t.Error("an unknown subscription was attached")
	}
	r.checkRestore()
}

func TestDeliveryStateFollowsFailuresSeeksAndAcks(t *testing.T) {
	r := newReplica(t, openStore(t), 1)
	r.createCursor(1, "a", model.Limits{})
	message := r.publish(r.openStream(), "a", 1)[0]
	seq := message.From
	expect := func(when string, want DeliveryState) {
		t.Helper()
		if got := r.DeliveryState(1, seq); got != want {
			t.Errorf("%s: got %+v, want %+v", when, got, want)
		}
		r.checkRestore()
	}
	expect("before any delivery", DeliveryState{})

	r.mustApply(Command{FailDelivery: []FailDelivery{{Sub: 1, Seq: seq, Count: 2, Failures: 1, RetryAt: 900}}})
	expect("after a failure", DeliveryState{Attempts: 2, Failures: 1, RetryAt: 900})

	r.mustApply(Command{FailDelivery: []FailDelivery{{Sub: 1, Seq: seq, Count: 3, Failures: 2 | FlagRejected, RetryAt: 800}}})
	expect("after a rejection with an earlier time", DeliveryState{Attempts: 3, Failures: 2, RetryAt: 800, DeadLetter: true})

	r.mustApply(Command{Seek: []Seek{{Sub: 1, ID: 1, To: r.cursor(1).Floor}}})
	expect("after a seek", DeliveryState{Attempts: 4})

	r.ack(1, message)
	expect("after the acknowledgement", DeliveryState{Settled: true})
}

func TestRecordsKeepDelayAndGroup(t *testing.T) {
	r := newReplica(t, openStore(t), 1)
	r.createCursor(1, "a", model.Limits{})
	p := StreamPublish{Stream: r.openStream(), Number: 1, Address: "a", Payload: []byte("x"), Delay: Delay{Until: 5}, Group: 1 << 63}
	p.Priority, p.ValueKey = MinPriority, model.Digest{15: 1}
	seq := r.mustApply(Command{Publish: []StreamPublish{p}}).Publish[0].At.Seq
	m := r.message(r.feedID("a"), seq)
	if m.Delay != p.Delay || m.Group != p.Group {
		t.Errorf("got delay %+v and group %d, want %+v and %d", m.Delay, m.Group, p.Delay, p.Group)
	}
	if m.Priority != p.Priority || m.ValueKey != p.ValueKey || Priority(m.Prepended().Priority) != p.Priority {
		t.Errorf("got priority %d and key %x, want %d and %x", m.Priority, m.ValueKey, p.Priority, p.ValueKey)
	}
	if got := m.Prepended(); got.DelayUntil != p.Delay.Until || got.Group != p.Group {
		t.Errorf("a backfill would copy %v", got)
	}
}

func TestDelayDue(t *testing.T) {
	const hour = 3600_000
	// The cluster was down for an hour at the elapsed time 1000.
	pending := (*clustertime.Timeline)(nil).WithJump(clustertime.Jump{After: 1000, Size: hour, Seen: 1001})
	confirmed := pending.Confirm(1001)
	for _, x := range []struct {
		name     string
		delay    Delay
		stored   int64
		timeline *clustertime.Timeline
		want     int64
	}{
		{"no delay", Delay{}, 500, nil, 0},
		{"relative", Delay{Millis: 100}, 500, nil, 601},
		{"absolute", Delay{Until: 900}, 500, nil, 900},
		{"the same time, stored later", Delay{Until: 900}, 700, nil, 900},
		{"stored before a pending jump", Delay{Until: hour + 5000}, 500, pending, hour + 5000},
		{"stored after a pending jump", Delay{Until: hour + 5000}, 2000, pending, 5000},
		{"stored before a confirmed jump", Delay{Until: hour + 5000}, 500, confirmed, 5000},
		{"stored after a confirmed jump", Delay{Until: hour + 5000}, 2000, confirmed, 5000},
	} {
		if got := x.delay.Due(x.stored, x.timeline); got != x.want {
			t.Errorf("%s: due at %d, want %d", x.name, got, x.want)
		}
	}
}

func TestSettlingDeletesDeliveryCounts(t *testing.T) {
	r := newReplica(t, openStore(t), 1)
	stream := r.openStream()
	r.createCursor(1, "a", model.Limits{})
	m := r.publish(stream, "a", 1, 1, 1, 1)
	r.mustApply(Command{FailDelivery: []FailDelivery{{1, m[0].From, 1, 1, 0}, {1, m[1].From, 3, 3, 0}, {1, m[2].From, 1, 1, 0},
		{1, m[3].From, 1, 1, 0}}})
	r.mustApply(Command{FailDelivery: []FailDelivery{{1, m[1].From, 2, 2, 0}, {1, m[3].From + 1, 9, 9, 0}, {2, m[1].From, 9, 9, 0},
		{1, m[2].From, 2, 2, 0}}})
	for i, want := range []uint32{1, 3, 2, 1} {
		if got := r.Failures(1, m[i].From); got != want {
			t.Errorf("message %d failed %d times, want %d", i, got, want)
		}
	}
	r.checkRestore()
	r.ack(1, m[1])
	r.mustApply(Command{Drop: []Drop{{Sub: 1, Cause: model.CauseMaxDeliveries, Ranges: []Range{over(m[2], m[3])}}}})
	r.mustApply(Command{FailDelivery: []FailDelivery{{1, m[1].From, 7, 7, 0}}})
	for i, want := range []uint32{1, 0, 0, 0} {
		if got := r.Failures(1, m[i].From); got != want {
			t.Errorf("message %d failed %d times, want %d", i, got, want)
		}
	}
	r.checkRestore()
	r.ack(1, m[0])
	if failed := r.failed(1); len(failed) != 0 {
		t.Errorf("delivery counts remain: %v", failed)
	}
	r.checkRestore()
}

// Annotations belong to one message and one subscription. They survive failures and are deleted when the message is
// settled.
func TestSettlingDeletesAnnotations(t *testing.T) {
	r := newReplica(t, openStore(t), 1)
	stream := r.openStream()
	r.createCursor(1, "a", model.Limits{})
	r.createCursor(2, "a", model.Limits{})
	m := r.publish(stream, "a", 1, 1, 1, 1)
	annotations := func(sub uint64, want ...string) {
		t.Helper()
		for i, want := range want {
			seq := m[i].From
			got, version, err := r.Annotations(sub, seq)
			if err != nil || string(got) != want || version != r.AnnotationVersion(sub, seq) || (version > 0) != (want != "") {
				t.Errorf("subscription %d: message %d has annotations %q, version %d (%d), %v; want %q", sub, i, got,
					version, r.AnnotationVersion(sub, seq), err, want)
			}
		}
	}
	annotate := func(sub uint64, i int, text string) *Annotate {
		return &Annotate{Sub: sub, Seq: m[i].From, Annotations: []byte(text)}
	}
	r.mustApply(Command{Annotate: []*Annotate{annotate(1, 0, "first"), annotate(1, 1, "x"), annotate(1, 1, "second"),
		annotate(2, 1, "other"), annotate(3, 1, "unknown subscription")}})
	r.mustApply(Command{FailDelivery: []FailDelivery{{1, m[1].From, 1, 1, 0}, {1, m[2].From, 1, 1, 0}},
		Annotate: []*Annotate{annotate(1, 2, "third")}})
	annotations(1, "first", "second", "third", "")
	annotations(2, "", "other", "", "")
	if got := r.Failures(1, m[1].From); got != 1 {
		t.Errorf("failed %d times", got)
	}
	r.checkRestore()
	r.ack(1, m[1])
	r.mustApply(Command{Drop: []Drop{{Sub: 1, Cause: model.CauseMaxAge, Ranges: []Range{m[2]}}},
		Annotate: []*Annotate{annotate(1, 1, "too late")}})
	annotations(1, "first", "", "", "")
	annotations(2, "", "other", "", "")
	r.checkRestore()
	r.do(Command{DeleteCursor: []uint64{1, 2}})
	if strings.Contains(r.dump(), "\nn ") {
		t.Errorf("annotations remain:\n%s", r.dump())
	}
}

// Apply cannot tell that a seq belongs to another feed. Its counts are deleted like any others.
func TestDeliveryCountsOfForeignSeqsAreDeleted(t *testing.T) {
	r := newReplica(t, openStore(t), 1)
	stream := r.openStream()
	r.createCursor(1, "a", model.Limits{})
	r.createCursor(2, "b", model.Limits{})
	var m []Range
	for range 3 {
		m = append(m, r.publish(stream, "a", 1)...)
		r.publish(stream, "b", 1)
	}
	r.mustApply(Command{FailDelivery: []FailDelivery{{1, m[0].From + 1, 1, 1, 0}, {1, m[1].From + 1, 1, 1, 0}}})
	r.ack(1, m[1], m[2])
	r.ack(1, m[0])
	if failed := r.failed(1); len(failed) != 0 {
		t.Errorf("delivery counts remain: %v", failed)
	}
	r.checkRestore()
}

func TestCursorIsCreatedOnceAndDeletedWithoutATrace(t *testing.T) {
	r := newReplica(t, openStore(t), 1)
	empty := r.dump()
	stream := r.openStream()
	before := r.dump()
	first := r.mustApply(Command{CreateCursor: []CreateCursor{{Sub: 7, Address: "a", Limits: model.Limits{MaxMessages: 3}}}}).Created[0]
	start := r.cursor(7).Start
	if first.Refused || r.cursor(7).Feed == 0 {
		t.Errorf("created %+v", first)
	}
	m := r.publish(stream, "a", 1, 1, 1, 1)
	again := r.mustApply(Command{CreateCursor: []CreateCursor{{Sub: 7, Address: "a", Limits: model.Limits{MaxMessages: 9}},
		{Sub: 7, Address: "b"}}}).Created
	if r.cursor(7).Start != start || again[0].Refused || !again[1].Refused {
		t.Errorf("created again: %+v", again)
	}
	if c := r.cursor(7); c.Backlog.Messages != 4 || c.Limits.MaxMessages != 3 {
		t.Errorf("cursor %+v", c)
	}
	// A second cursor starts at the head of the feed.
	r.createCursor(8, "a", model.Limits{})
	if c := r.cursor(8); c.Start.Seq != m[3].From || c.Backlog.Messages != 0 {
		t.Errorf("cursor %+v", c)
	}
	r.ack(7, m[1])
	r.mustApply(Command{FailDelivery: []FailDelivery{{7, m[2].From, 1, 1, 0}},
		Drop: []Drop{{Sub: 7, Cause: model.CauseMaxAge, Ranges: m[3:4]}}})
	r.mustApply(Command{DeleteCursor: []uint64{7, 99}})
	if _, ok := r.Cursor(7); ok {
		t.Error("the cursor still exists")
	}
	if feed, ok := r.FindFeed(Unfiltered("a")); !ok || feed.Stored.Messages != 4 {
		t.Errorf("feed %+v %v: another cursor is on it", feed, ok)
	}
	r.mustApply(Command{DeleteCursor: []uint64{8}})
	if _, ok := r.FindFeed(Unfiltered("a")); ok {
		t.Error("the feed still exists")
	}
	if status := r.do(Command{Publish: []StreamPublish{{Stream: stream, Number: 5,
		Address: "a"}}}).Publish[0].Status; status != StatusNoSubscribers {
		t.Errorf("publish without subscribers: got status %d, want StatusNoSubscribers", status)
	}
	r.mustApply(Command{DeleteStream: []uint64{stream, stream}})
	for _, line := range []string{before, r.dump()} {
		if len(line) < len(empty) {
			t.Error("a dump is too short")
		}
	}
	// Only the header remains.
	if got := r.dump(); len(got) == 0 || got[0] != byte(keyHeader) || slices.Contains([]byte(got[:len(got)-1]), '\n') {
		t.Errorf("left:\n%s", got)
	}
	r.checkRestore()
}

func TestRecreatedFeedStartsEmpty(t *testing.T) {
	r := newReplica(t, openStore(t), 1)
	stream := r.openStream()
	r.createCursor(1, "a", model.Limits{})
	r.publish(stream, "a", 1, 1)
	first, _ := r.FindFeed(Unfiltered("a"))
	r.mustApply(Command{DeleteCursor: []uint64{1}, CreateCursor: []CreateCursor{{Sub: 2, Address: "b"}}})
	r.createCursor(3, "a", model.Limits{})
	second, _ := r.FindFeed(Unfiltered("a"))
	if first.ID == second.ID || second.Head.Totals != totals(0, 0) || second.Stored != totals(0, 0) {
		t.Errorf("first %+v, second %+v", first, second)
	}
	r.checkRestore()
	if got := r.pending(3, 0); got != nil {
		t.Errorf("pending %v, want nothing", got)
	}
}

func TestOldestReturnsTheFirstUnsettledMessage(t *testing.T) {
	r := newReplica(t, openStore(t), 1)
	stream := r.openStream()
	r.createCursor(1, "a", model.Limits{})
	if _, ok, err := r.Oldest(1); ok || err != nil {
		t.Errorf("an empty backlog has an oldest message: %v %v", ok, err)
	}
	first := r.now
	m := r.publish(stream, "a", 1)
	r.now += time.Minute.Milliseconds()
	m = append(m, r.publish(stream, "a", 1, 1)...)
	r.ack(1, m[1])
	if o, ok, err := r.Oldest(1); !ok || err != nil || o.Seq != m[0].From || o.Time != first {
		t.Errorf("oldest %+v %v %v", o, ok, err)
	}
	r.ack(1, m[0])
	if o, ok, err := r.Oldest(1); !ok || err != nil || o.Seq != m[2].From || o.Time != r.now || o.Range() != m[2] {
		t.Errorf("oldest %+v %v %v", o, ok, err)
	}
}

// However the outcomes alternate, one open message leaves one range behind it.
func TestRangesMergeAcrossCauses(t *testing.T) {
	r := newReplica(t, openStore(t), 1)
	stream := r.openStream()
	r.createCursor(1, "a", model.Limits{})
	m := r.publish(stream, "a", make([]int, 10)...)
	for i := 1; i < len(m); i += 3 {
		c := Command{
			Ack:      []Ack{{Sub: 1, Ranges: m[i : i+1]}},
			Rejected: []Ack{{Sub: 1, Ranges: m[i+1 : i+2]}},
			Drop:     []Drop{{Sub: 1, Cause: model.CauseExpired, Ranges: m[i+2 : i+3]}},
		}
		r.mustApply(c)
	}
	if got, ok := r.NextRange(1, 0); !ok || got != over(m[1], m[9]) || r.cursor(1).Ranges != 1 {
		t.Errorf("got %d ranges, the first %+v; want one", r.cursor(1).Ranges, got)
	}
	if got, ok := r.NextRange(1, m[8].Through); !ok || got.From != m[1].From {
		t.Errorf("got %+v from within the range, want all of it", got)
	}
	if got, ok := r.NextRange(1, m[9].Through); ok {
		t.Errorf("got %+v after the last range", got)
	}
}
