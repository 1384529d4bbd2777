package leader

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/posthouse/posthouse/raft"
	"github.com/posthouse/posthouse/waypoint/model"
	"github.com/posthouse/posthouse/waypoint/rpc"
)

var tenMinutes = model.DedupWindow{Millis: 600_000, Messages: 1000}

// named publishes messages that are called what they say.
func (a *agent) named(address, producer string, window model.DedupWindow, ids ...string) {
	p := &rpc.PublishBatch{}
	for _, id := range ids {
		a.n++
		k := &model.DedupKey{Window: window}
		copy(k.Producer[:], producer)
		copy(k.ID[:], id)
		p.Items = append(p.Items, rpc.PublishItem{StreamSeq: a.n, Address: address, Payload: []byte(id), Key: k})
	}
	a.say(p)
}

func (w *world) backlog(sub uint64) uint64 { return w.cursor(sub).Backlog.Messages }

// TestG04AProducersMessageIsKeptOnce: whichever way it comes again it is answered as kept, and adds nothing.
func TestG04AProducersMessageIsKeptOnce(t *testing.T) {
	inWorld(t, nil, func(t *testing.T, w *world) {
		sub := w.start("news", model.Limits{})
		a, b := w.agent("r1", 1), w.agent("r2", 1)
		a.hear()
		b.hear()
		a.named("news", "p", tenMinutes, "1", "2", "1") // in one command
		a.want("answers through 3")
		b.named("news", "p", tenMinutes, "2", "3") // through another router
		b.want("answers through 2")
		// While the first is on its way.
		w.raft.set(func(f *fakeRaft) { f.hold = true })
		a.named("news", "p", tenMinutes, "4")
		b.named("news", "p", tenMinutes, "4")
		w.raft.release()
		a.want("answers through 4")
		b.want("answers through 3")
		if got := w.backlog(sub); got != 4 {
			t.Errorf("%d messages are kept, want 4", got)
		}
		b.named("news", "q", tenMinutes, "1", "2", "3", "4")
		if got := w.backlog(sub); got != 8 {
			t.Errorf("%d messages are kept, want those of two producers", got)
		}
	})
}

// TestNobodysMessageIsNotRemembered: a subscription that is made later gets what comes again.
func TestNobodysMessageIsNotRemembered(t *testing.T) {
	inWorld(t, nil, func(t *testing.T, w *world) {
		a := w.agent("r1", 1)
		a.hear()
		a.named("news", "p", tenMinutes, "1")
		a.want("answers through 1 no-view 1")
		sub := w.start("news", model.Limits{})
		a.named("news", "p", tenMinutes, "1")
		a.want("answers through 2")
		if got := w.backlog(sub); got != 1 {
			t.Errorf("%d messages are kept", got)
		}
	})
}

// TestG04AProducersMessageIsKeptOnceAcrossLeaders: an answer is lost with the leader, and the publisher goes to another router.
func TestG04AProducersMessageIsKeptOnceAcrossLeaders(t *testing.T) {
	for name, fate := range map[string]struct {
		err  error
		kept bool
	}{"applied": {raft.ErrUnknown, true}, "void": {raft.ErrVoid, false}} {
		t.Run(name, func(t *testing.T) {
			inWorld(t, nil, func(t *testing.T, w *world) {
				sub := w.start("news", model.Limits{})
				a := w.agent("r1", 1)
				a.named("news", "p", tenMinutes, "1")
				w.raft.set(func(f *fakeRaft) { f.fail = fate.err })
				a.named("news", "p", tenMinutes, "2", "3")
				if got := w.backlog(sub); got == 3 != fate.kept {
					t.Fatalf("%d messages are kept", got)
				}
				w.restart()
				b := w.agent("r2", 1)
				b.hear()
				b.named("news", "p", tenMinutes, "1", "2", "3", "4")
				b.want("answers through 4")
				if got := w.backlog(sub); got != 4 {
					t.Errorf("%d messages are kept, want 4", got)
				}
			})
		})
	}
}

// TestARefusedMessageIsNotRemembered, but one that was kept is known also where others are refused.
func TestARefusedMessageIsNotRemembered(t *testing.T) {
	inWorld(t, nil, func(t *testing.T, w *world) {
		sub := w.start("news", model.Limits{MaxMessages: 2, Overflow: model.OverflowReject})
		a := w.agent("r1", 1)
		a.named("news", "p", tenMinutes, "1", "2")
		a.hear()
		a.named("news", "p", tenMinutes, "3", "2")
		a.want("answers through 4 refused 3(limit s1 2/2)")
		w.setLimits(sub, model.Limits{MaxMessages: 10})
		a.named("news", "p", tenMinutes, "3")
		if got := w.backlog(sub); got != 3 {
			t.Errorf("%d messages are kept, want 3", got)
		}
	})
}

// TestG03WhatWasRefusedIsNotKeptBehindItsSuccessor: an edge whose messages are numbered sends again what it has no answer for. One that was refused stays refused when a later one is kept.
func TestG03WhatWasRefusedIsNotKeptBehindItsSuccessor(t *testing.T) {
	inWorld(t, nil, func(t *testing.T, w *world) {
		sub := w.start("news", model.Limits{MaxMessages: 1, Overflow: model.OverflowReject})
		number := func(n byte) string { return string(append(make([]byte, 15), n)) }
		a, b := w.agent("r1", 1), w.agent("r2", 1)
		a.hear()
		b.hear()
		a.named("news", "edge", tenMinutes, number(1), number(2))
		if got := a.hear(); !strings.Contains(got, "refused 2(limit s1 1/1)") {
			t.Errorf("heard %s", got)
		}
		w.setLimits(sub, model.Limits{MaxMessages: 10})
		a.named("news", "edge", tenMinutes, number(3))
		b.hear()
		b.named("news", "edge", tenMinutes, number(1), number(2), number(3), number(4))
		b.want("answers through 4 refused 2(out-of-order)")
		b.named("news", "edge", tenMinutes, number(7), number(6)) // in one command
		b.want("answers through 6 refused 6(out-of-order)")
		b.named("news", "other", tenMinutes, number(2))
		b.want("answers through 7")
		if got := w.backlog(sub); got != 5 {
			t.Errorf("%d messages are kept, want 5", got)
		}
		// Nobody is left who has got a later one.
		w.end(sub)
		sub = w.start("news", model.Limits{})
		b.named("news", "edge", tenMinutes, number(5))
		b.want("answers through 8")
		if got := w.backlog(sub); got != 1 {
			t.Errorf("%d messages are kept for who came later", got)
		}
	})
}

func TestALargeMessageIsKeptOnce(t *testing.T) {
	inWorld(t, nil, func(t *testing.T, w *world) {
		sub := w.start("news", model.Limits{})
		a := w.agent("r1", 1)
		for range 2 {
			a.n++
			a.say(&rpc.UploadPart{Upload: a.n, Address: "news", Payload: []byte("rest")})
			a.say(&rpc.PublishBatch{Items: []rpc.PublishItem{{StreamSeq: a.n, Address: "news", Payload: []byte("head"), Upload: a.n, TailSize: 4, Key: &model.DedupKey{Window: tenMinutes}}}})
		}
		if got := a.hear(); !strings.HasSuffix(got, "answers through 2") {
			t.Errorf("heard %s", got)
		}
		if uploads, _ := w.machine.UploadUsage(); w.backlog(sub) != 1 || uploads != 0 {
			t.Errorf("%d messages are kept, %d uploads are left", w.backlog(sub), uploads)
		}
	})
}

// TestProducersAreForgotten when their windows have passed, also where nobody publishes, and when they take too much.
func TestProducersAreForgotten(t *testing.T) {
	const most = 64 << 10
	inWorld(t, func(c *Config) { c.DedupBytes = most }, func(t *testing.T, w *world) {
		sub := w.start("news", model.Limits{})
		a := w.agent("r1", 1)
		for i := range 3 {
			a.named("news", "p", tenMinutes, fmt.Sprint(i))
			time.Sleep(4 * time.Minute)
		}
		a.named("news", "p", tenMinutes, "1", "2") // 8 and 4 minutes old
		if got := w.backlog(sub); got != 3 {
			t.Errorf("%d messages are kept, want 3", got)
		}
		a.named("news", "p", tenMinutes, "0") // 12 minutes old
		if got := w.backlog(sub); got != 4 {
			t.Errorf("%d messages are kept, want 4", got)
		}
		time.Sleep(12 * time.Minute)
		w.settle()
		if n, bytes := w.machine.Dedup.Usage(); n != 0 || bytes != 0 {
			t.Errorf("%d messages of %d bytes are remembered after all windows", n, bytes)
		}
		for i := range 1000 {
			a.named("news", fmt.Sprint("p", i), tenMinutes, "m")
		}
		a.named("news", "p999", tenMinutes, "m")
		if _, bytes := w.machine.Dedup.Usage(); bytes > most {
			t.Errorf("%d bytes are remembered, want at most %d", bytes, most)
		}
		if got := w.backlog(sub); got != 1004 {
			t.Errorf("%d messages are kept, want 1004", got)
		}
	})
}
