package leader

import (
	"fmt"
	"strings"
	"testing"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// publishTo sends one batch with a message to each address. key may be nil.
func (a *fakeClient) publishTo(key *model.DedupKey, addresses ...string) {
	m := &rpc.PublishBatch{}
	for _, address := range addresses {
		a.n++
		m.Items = append(m.Items, rpc.PublishItem{StreamSeq: a.n, Address: address, Payload: []byte(colored("red", 1)), Key: key})
	}
	a.send(m)
}

// A pattern has one order over all of its addresses, and a message has the same seq in every subscription.
func TestG03PatternHasOneOrder(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		subs := map[uint64]string{
			ts.subscribe("n.#", model.Limits{}):                            "1 n.a, 2 n, 3 n.b.c, 4 n.b, 5 n.a",
			ts.subscribe("n.*", model.Limits{}):                            "1 n.a, 4 n.b, 5 n.a",
			ts.subscribe("n.b", model.Limits{}):                            "4 ",
			ts.subscribeSelector("n.*.c", "color = 'red'", model.Limits{}): "3 n.b.c",
			ts.subscribeSelector("n.#", "color = 'blue'", model.Limits{}):  "",
		}
		p := ts.connect("r1", 1)
		p.receive()
		p.publishTo(nil, "n.a", "n", "n/a", "n.b.c", "n.b", "n.a")
		p.want("ack through 6 unmatched 3")
		ts.restart()
		c := ts.connect("r2", 1)
		for sub, want := range subs {
			c.attach(attachment{sub: sub, gen: 1, credit: 10})
			var got []string
			for _, d := range c.deliveries() {
				got = append(got, fmt.Sprint(d.Seq, " ", d.Address))
			}
			if got := strings.Join(got, ", "); got != want {
				t.Errorf("%v got %q, want %q", ts.cursor(sub).View, got, want)
			}
		}
		ts.connect("r3", 1).publishTo(nil, "n.new.x")
		if got := c.deliveries(); len(got) != 1 || got[0].Address != "n.new.x" {
			t.Errorf("got %+v from the cache, want one message to n.new.x", got)
		}
	})
}

// The limits of a pattern count the messages of all its addresses, also within one batch.
func TestG06PatternLimitsAreExact(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		dropping := ts.subscribe("n.#", model.Limits{MaxMessages: 2})
		ts.subscribe("m.*", model.Limits{MaxMessages: 2, Overflow: model.OverflowReject})
		p := ts.connect("r1", 1)
		p.receive()
		p.publishTo(nil, "n.a", "n.b", "n.c", "n.d", "n.a")
		p.want("ack through 5")
		if cur := ts.cursor(dropping); cur.Backlog.Messages != 2 || cur.Dropped.Messages != 3 {
			t.Errorf("got backlog %v and dropped %v, want 2 and 3 messages", cur.Backlog, cur.Dropped)
		}
		p.publishTo(nil, "m.a", "m.b", "m.c")
		if got := p.receive(); !strings.Contains(got, "ack through 8 refused 8(limit s2 2/2)") || !strings.Contains(got, "m.*") {
			t.Errorf("got %q, want the third message refused and the pattern announced", got)
		}
	})
}

// A message ID is unique only within its address, although the addresses share the pattern's feed.
func TestG01PatternDeduplicatesPerAddress(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("n.*", model.Limits{})
		key := &model.DedupKey{ID: model.Digest{1}, Window: tenMinutes}
		ts.connect("r1", 1).publishTo(key, "n.a", "n.b", "n.a")
		ts.restart()
		ts.connect("r2", 1).publishTo(key, "n.b", "n.c")
		if got := ts.backlog(sub); got != 3 {
			t.Errorf("got backlog %d, want one message for each of 3 addresses", got)
		}
	})
}
