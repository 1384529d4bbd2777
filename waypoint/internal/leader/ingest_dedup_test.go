package leader

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/posthouse/posthouse/raft"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

var tenMinutes = model.DedupWindow{Millis: 600_000, Messages: 1000}

// publishKeyed publishes one message for each ID, with the ID as its body.
func (a *fakeClient) publishKeyed(address, producer string, window model.DedupWindow, ids ...string) {
	p := &rpc.PublishBatch{}
	for _, id := range ids {
		a.n++
		k := &model.DedupKey{Window: window}
		copy(k.Producer[:], producer)
		copy(k.ID[:], id)
		p.Items = append(p.Items, rpc.PublishItem{StreamSeq: a.n, Address: address, Payload: []byte(id), Key: k})
	}
	a.send(p)
}

func (ts *testShard) backlog(sub uint64) uint64 { return ts.cursor(sub).Backlog.Messages }

// A duplicate is acknowledged as stored and adds nothing, however it arrives.
func TestG04DuplicateIsStoredOnce(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("news", model.Limits{})
		a, b := ts.connect("r1", 1), ts.connect("r2", 1)
		a.receive()
		b.receive()
		a.publishKeyed("news", "p", tenMinutes, "1", "2", "1") // in one batch
		a.want("ack through 3")
		b.publishKeyed("news", "p", tenMinutes, "2", "3") // through another router
		b.want("ack through 2")
		// While the first copy is in flight.
		ts.raft.set(func(f *fakeRaft) { f.hold = true })
		a.publishKeyed("news", "p", tenMinutes, "4")
		b.publishKeyed("news", "p", tenMinutes, "4")
		ts.raft.release()
		a.want("ack through 4")
		b.want("ack through 3")
		if got := ts.backlog(sub); got != 4 {
			t.Errorf("got backlog %d, want 4", got)
		}
		b.publishKeyed("news", "q", tenMinutes, "1", "2", "3", "4")
		if got := ts.backlog(sub); got != 8 {
			t.Errorf("got backlog %d, want 8 from two producers", got)
		}
	})
}

// A message that no subscription stored is not a duplicate when it is published again.
func TestUnmatchedMessageIsNotRemembered(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		a := ts.connect("r1", 1)
		a.receive()
		a.publishKeyed("news", "p", tenMinutes, "1")
		a.want("ack through 1 unmatched 1")
		sub := ts.subscribe("news", model.Limits{})
		a.publishKeyed("news", "p", tenMinutes, "1")
		a.want("ack through 2")
		if got := ts.backlog(sub); got != 1 {
			t.Errorf("unexpected backlog %d", got)
		}
	})
}

// A publisher loses its acknowledgement in a leader change and publishes again through another router.
func TestG04DuplicateIsDetectedAcrossALeaderChange(t *testing.T) {
	for name, proposalResult := range map[string]struct {
		err  error
		kept bool
	}{"applied": {raft.ErrUnknown, true}, "void": {raft.ErrVoid, false}} {
		t.Run(name, func(t *testing.T) {
			withShard(t, nil, func(t *testing.T, ts *testShard) {
				sub := ts.subscribe("news", model.Limits{})
				a := ts.connect("r1", 1)
				a.publishKeyed("news", "p", tenMinutes, "1")
				ts.raft.set(func(f *fakeRaft) { f.fail = proposalResult.err })
				a.publishKeyed("news", "p", tenMinutes, "2", "3")
				if got := ts.backlog(sub); got == 3 != proposalResult.kept {
					t.Fatalf("unexpected backlog %d", got)
				}
				ts.restart()
				b := ts.connect("r2", 1)
				b.receive()
				b.publishKeyed("news", "p", tenMinutes, "1", "2", "3", "4")
				b.want("ack through 4")
				if got := ts.backlog(sub); got != 4 {
					t.Errorf("got backlog %d, want 4", got)
				}
			})
		})
	}
}

// A refused message is not remembered. A duplicate of a stored one is acknowledged even while the feed refuses.
func TestRefusedMessageIsNotRemembered(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("news", model.Limits{MaxMessages: 2, Overflow: model.OverflowReject})
		a := ts.connect("r1", 1)
		a.publishKeyed("news", "p", tenMinutes, "1", "2")
		a.receive()
		a.publishKeyed("news", "p", tenMinutes, "3", "2")
		a.want("ack through 4 refused 3(limit s1 2/2)")
		ts.setLimits(sub, model.Limits{MaxMessages: 10})
		a.publishKeyed("news", "p", tenMinutes, "3")
		if got := ts.backlog(sub); got != 3 {
			t.Errorf("got backlog %d, want 3", got)
		}
	})
}

// An edge router resends numbered messages. One that was refused stays refused once a later one is stored.
func TestG03RefusedMessageCannotFollowItsSuccessor(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("news", model.Limits{MaxMessages: 1, Overflow: model.OverflowReject})
		number := func(n byte) string { return string(append(make([]byte, 15), n)) }
		a, b := ts.connect("r1", 1), ts.connect("r2", 1)
		a.receive()
		b.receive()
		a.publishKeyed("news", "edge", tenMinutes, number(1), number(2))
		if got := a.receive(); !strings.Contains(got, "refused 2(limit s1 1/1)") {
			t.Errorf("got %q", got)
		}
		ts.setLimits(sub, model.Limits{MaxMessages: 10})
		a.publishKeyed("news", "edge", tenMinutes, number(3))
		b.receive()
		b.publishKeyed("news", "edge", tenMinutes, number(1), number(2), number(3), number(4))
		b.want("ack through 4 refused 2(out-of-order)")
		b.publishKeyed("news", "edge", tenMinutes, number(7), number(6)) // in one batch
		b.want("ack through 6 refused 6(out-of-order)")
		b.publishKeyed("news", "other", tenMinutes, number(2))
		b.want("ack through 7")
		if got := ts.backlog(sub); got != 5 {
			t.Errorf("got backlog %d, want 5", got)
		}
		// No remaining subscription has had a later message.
		ts.unsubscribe(sub)
		sub = ts.subscribe("news", model.Limits{})
		b.publishKeyed("news", "edge", tenMinutes, number(5))
		b.want("ack through 8")
		if got := ts.backlog(sub); got != 1 {
			t.Errorf("got backlog %d for the new subscription, want 1", got)
		}
	})
}

func TestLargeDuplicateIsStoredOnce(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("news", model.Limits{})
		a := ts.connect("r1", 1)
		for range 2 {
			a.n++
			a.send(&rpc.UploadPart{Upload: a.n, Address: "news", Payload: []byte("rest")})
			a.send(&rpc.PublishBatch{Items: []rpc.PublishItem{{StreamSeq: a.n, Address: "news",
				Payload: []byte("head"), Upload: a.n, TailSize: 4, Key: &model.DedupKey{Window: tenMinutes}}}})
		}
		if got := a.receive(); !strings.HasSuffix(got, "ack through 2") {
			t.Errorf("got %q", got)
		}
		if uploads, _ := ts.machine.UploadUsage(); ts.backlog(sub) != 1 || uploads != 0 {
			t.Errorf("got backlog %d and %d uploads, want 1 and 0", ts.backlog(sub), uploads)
		}
	})
}

// Keys are deleted when their window has passed, even without publishes, and when they exceed Config.DedupBytes.
func TestDedupKeysExpire(t *testing.T) {
	const peak = 64 << 10
	withShard(t, func(c *Config) { c.DedupBytes = peak }, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("news", model.Limits{})
		a := ts.connect("r1", 1)
		for i := range 3 {
			a.publishKeyed("news", "p", tenMinutes, fmt.Sprint(i))
			time.Sleep(4 * time.Minute)
		}
		a.publishKeyed("news", "p", tenMinutes, "1", "2") // 8 and 4 minutes old
		if got := ts.backlog(sub); got != 3 {
			t.Errorf("got backlog %d, want 3", got)
		}
		a.publishKeyed("news", "p", tenMinutes, "0") // 12 minutes old
		if got := ts.backlog(sub); got != 4 {
			t.Errorf("got backlog %d, want 4", got)
		}
		time.Sleep(12 * time.Minute)
		ts.wait()
		if n, bytes := ts.machine.Dedup.Usage(); n != 0 || bytes != 0 {
			t.Errorf("%d keys of %d bytes remain after their window", n, bytes)
		}
		for i := range 1000 {
			a.publishKeyed("news", fmt.Sprint("p", i), tenMinutes, "m")
		}
		a.publishKeyed("news", "p999", tenMinutes, "m")
		if _, bytes := ts.machine.Dedup.Usage(); bytes > peak {
			t.Errorf("keys take %d bytes, want at most %d", bytes, peak)
		}
		if got := ts.backlog(sub); got != 1004 {
			t.Errorf("got backlog %d, want 1004", got)
		}
	})
}

// A requeue is resent after a failover, and its first copy has filled the target.
func TestG04RepeatedMoveIntoAFullTargetIsADuplicate(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("news", model.Limits{MaxMessages: 1, Overflow: model.OverflowDropNewest})
		a := ts.connect("r1", 1)
		a.receive()
		key := &model.DedupKey{Producer: model.Digest{1}, ID: model.Digest{1}, Window: tenMinutes}
		for range 2 {
			a.n++
			item := rpc.PublishItem{StreamSeq: a.n, Address: "news", Payload: []byte("x"), Key: key, TargetSub: sub}
			a.send(&rpc.PublishBatch{Items: []rpc.PublishItem{item}})
			a.want(fmt.Sprint("ack through ", a.n))
		}
		if got := ts.backlog(sub); got != 1 {
			t.Errorf("got backlog %d, want 1", got)
		}
	})
}
