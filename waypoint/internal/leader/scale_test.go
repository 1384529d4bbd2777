package leader

import (
	"fmt"
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/test/harness/testenv"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// 10,000 subscriptions with different limits share a feed, and a hundred reach each kind of limit. Their backlogs and
// drops are exact, and the others cost nothing.
func TestG06LimitsAreExactAmongTenThousandSubscriptions(t *testing.T) {
	testenv.Slow(t)
	const (
		all, each = 10_000, 100
		size      = 100
		published = 2000
	)
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		bytes := shard.MessageBytes(size)
		q := new(pb.UpdateCursorsRequest)
		for i := range uint64(all) {
			l := model.Limits{MaxMessages: 100_000 + i, MaxBytes: 1<<30 + i, MaxAgeMS: 3_600_000 + i}
			switch {
			case i < each:
				l.MaxMessages = 10 + 15*i // 10 to 1495
			case i < 2*each:
				l.MaxBytes = bytes * (10 + 15*(i-each))
			case i < 3*each:
				l.MaxAgeMS = 20_000 + 100*(i-2*each)
			}
			q.Start = append(q.Start,
				&pb.StartCursor{Sub: i + 1, Address: "news", Owner: "me", Name: fmt.Sprint("s", i+1), Limits: l.Encode()})
		}
		ts.request(q, nil)
		p := ts.connect("r1", 1)
		p.receive()
		entries, before := ts.raft.count(), ts.raft.size()
		for range published / 50 {
			p.publishN("news", bodySet{count: 50, size: size})
		}
		if got := p.receive(); len(got) == 0 {
			t.Fatal("the publishes were not acknowledged")
		}
		// Only the 200 overflowing subscriptions add to the commands, one range each.
		spent := ts.raft.size() - before - published*size
		if n := ts.raft.count() - entries; n != published/50 || spent > n*(200*64+50*32) {
			t.Errorf("got %d commands with %d bytes of overhead", n, spent)
		}
		for i := range uint64(2 * each) {
			retained := 10 + 15*(i%each)
			cause := model.CauseMaxMessages
			if i >= each {
				cause = model.CauseMaxBytes
			}
			ts.wantCounts(i+1, backlogCounts{total: published, retained: min(retained, published)}, cause)
		}
		ts.wantCounts(2*each+1, backlogCounts{total: published, retained: published}, model.CauseMaxAge)
		time.Sleep(25 * time.Second) // half of the subscriptions with a short max-age have reached it
		ts.wait()
		for i := range uint64(each) {
			retained := uint64(0)
			if 20_000+100*i > 25_000 {
				retained = published
			}
			ts.wantCounts(2*each+i+1, backlogCounts{total: published, retained: retained}, model.CauseMaxAge)
		}
		for _, sub := range []uint64{3*each + 1, all / 2, all} {
			ts.wantCounts(sub, backlogCounts{total: published, retained: published}, 0)
		}
		rejectAmongMany(t, ts, p, 3*each, each, published)
		if err := ts.machine.Check(); err != nil {
			t.Fatal(err)
		}
	})
}

// backlogCounts says how many of the messages that were published are still in a backlog.
type backlogCounts struct{ total, retained uint64 }

// wantCounts checks that a subscription has retained the expected messages, and reports the others as a gap with
// cause.
func (ts *testShard) wantCounts(sub uint64, counts backlogCounts, cause model.Cause) {
	ts.t.Helper()
	cur := ts.cursor(sub)
	lost := counts.total - counts.retained
	if cur.Backlog.Messages != counts.retained || cur.Dropped.Messages != lost || cur.Gap.Messages != lost {
		ts.t.Fatalf("subscription %d has backlog %v, drops %v and a gap of %d; want %d retained and %d dropped",
			sub, cur.Backlog, cur.Dropped, cur.Gap.Messages,
			counts.retained, lost)
	}
	if lost > 0 && (cur.Causes[cause].Messages != lost || cur.Gap.Causes[cause] != lost || cur.Floor.Seq != lost) {
		ts.t.Fatalf("subscription %d: want %d dropped for %v, got floor %d and drops %s", sub,
			lost, cause, cur.Floor.Seq, ts.dropCauses(sub))
	}
}

// rejectAmongMany gives n subscriptions overflow reject, with limits that they reach one after another. The feed must
// refuse exactly at each limit and accept again at that subscription's low mark.
func rejectAmongMany(t *testing.T, ts *testShard, p *fakeClient, from, n, published uint64) {
	t.Helper()
	limit := func(i uint64) uint64 { return published + 2*(i+1) }
	for i := range n {
		ts.setLimits(from+i+1, model.Limits{MaxMessages: limit(i), MaxInFlight: 5000, Overflow: model.OverflowReject})
	}
	p.receive()
	c := ts.connect("r2", 1)
	for i := range n {
		sub := from + i + 1
		p.publishN("news", bodySet{count: 3, size: 100}) // only two fit
		reached := fmt.Sprintf("s%d %[2]d/%[2]d", sub, limit(i))
		p.want(fmt.Sprintf("ack through %[1]d refused %[1]d(limit %[2]s)", p.n, reached), fmt.Sprintf("addresses refusing news(%s)", reached))
		acked := limit(i) - shard.LowMark(limit(i))
		c.attach(attachment{sub: sub, gen: 1, credit: acked})
		d := c.deliveries()
		c.accept(onLink{sub: sub, gen: 1}, d[:acked-1]...)
		p.want() // one message above the low mark
		c.accept(onLink{sub: sub, gen: 1}, d[acked-1])
		p.want("addresses cleared news")
	}
	for i := range n {
		cur := ts.cursor(from + i + 1)
		if want := limit(n-1) - (limit(i) - shard.LowMark(limit(i))); cur.Dropped.Messages != 0 || cur.Backlog.Messages != want {
			t.Fatalf("subscription %d has backlog %v, want %d; drops %v, limits %+v", cur.Sub, cur.Backlog, want, cur.Dropped, cur.Limits)
		}
	}
	// No subscription has stored the refused messages.
	ts.wantCounts(from+n+1, backlogCounts{total: limit(n - 1), retained: limit(n - 1)}, 0)
}

// A publish takes the same command size with one subscription as with 10,000.
func TestG06IdleSubscriptionsCostNothing(t *testing.T) {
	cost := func(n int) (bytes int) {
		withShard(t, nil, func(t *testing.T, ts *testShard) {
			q := new(pb.UpdateCursorsRequest)
			for i := range uint64(n) {
				q.Start = append(q.Start, &pb.StartCursor{Sub: i + 1, Address: "news",
					Limits: model.Limits{MaxMessages: 1000 + i, MaxAgeMS: 1000_000 + i}.Encode()})
			}
			ts.request(q, nil)
			p := ts.connect("r1", 1)
			before := ts.raft.size()
			p.publishN("news", bodySet{count: 500, size: 100})
			bytes = ts.raft.size() - before
		})
		return bytes
	}
	if one, many := cost(1), cost(10_000); one != many {
		t.Fatalf("500 messages take %d bytes of commands with one subscription, and %d with 10,000", one, many)
	}
}
