package leader

import (
	"bytes"
	"fmt"
	"strings"
	"testing"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/test/harness/testenv"
	"github.com/posthouse/posthouse/waypoint/internal/leader/work"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// colored returns an encoded message with a color property and a body of size bytes.
func colored(color string, size int) string {
	m := amqp.Message{ApplicationProperties: amqp.Map{{Key: "color", Value: color}}, Data: [][]byte{bytes.Repeat([]byte(color[:1]), size)}}
	return string(m.Append(nil))
}

// Each subscription stores exactly what its selector matches, across leader changes.
func TestSubscriptionStoresExactlyWhatItsSelectorMatches(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		red, redToo := ts.subscribeSelector("news", "color = 'red'", model.Limits{}),
			ts.subscribeSelector("news", "color = 'red'", model.Limits{})
		blue, green := ts.subscribeSelector("news", "color = 'blue'", model.Limits{}),
			ts.subscribeSelector("news", "color = 'green'", model.Limits{})
		p := ts.connect("r1", 1)
		p.receive()
		p.publish("news", colored("red", 10), colored("white", 10), colored("blue", 10), colored("red", 20))
		p.want("ack through 4 unmatched 2")
		all := ts.subscribe("news", model.Limits{})
		p.publish("news", colored("white", 10), colored("blue", 30))
		p.want("ack through 6")
		want := map[uint64]uint64{red: 2, redToo: 2, blue: 2, green: 0, all: 2}
		check := func() {
			t.Helper()
			for sub, n := range want {
				if got := ts.backlog(sub); got != n {
					t.Errorf("subscription %d has %d messages, want %d", sub, got, n)
				}
			}
		}
		check()
		if s := ts.stats(green).Stalls; len(s) != 1 || s[0].Reason != rpc.StallNoMessagesYet || s[0].Count != 6 {
			t.Errorf("got stalls %+v for green, want no match in 6 messages", s)
		}
		ts.restart()
		check()
		c := ts.connect("r2", 1)
		c.attach(attachment{sub: red, gen: 1, credit: 10})
		got := c.deliveries()
		if len(got) != 2 || string(got[0].Payload) != colored("red", 10) ||
			string(got[1].Payload) != colored("red", 20) || got[0].Address != "" {
			t.Fatalf("unexpected deliveries for red: %+v", got)
		}
		c.accept(onLink{sub: red, gen: 1}, got...)
		want[red] = 0
		p = ts.connect("r3", 1)
		p.publish("news", colored("red", 40)) // delivered from the cache
		if got = c.deliveries(); len(got) != 1 || string(got[0].Payload) != colored("red", 40) {
			t.Fatalf("unexpected deliveries for red: %+v", got)
		}
		want[red], want[redToo], want[all] = 1, 3, 3
		check()
	})
}

// A full subscription refuses only the messages that its selector matches, and all routers are notified.
func TestFullSubscriptionRefusesOnlyWhatItSelects(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		red := ts.subscribeSelector("news", "color = 'red'", model.Limits{MaxMessages: 2, Overflow: model.OverflowReject})
		ts.subscribe("news", model.Limits{})
		p := ts.connect("r1", 1)
		p.receive()
		p.publish("news", colored("red", 1), colored("blue", 1), colored("red", 1), colored("red", 1), colored("blue", 1))
		const refuses = "selectors of news refusing color = 'red'(s1 2/2)"
		p.want("ack through 5 refused 4(limit s1 2/2)", refuses)
		late := ts.connect("r2", 1)
		late.want("welcome stream 2 last 0", refuses)
		ts.depose()
		ts.lead()
		p = ts.connect("r3", 1)
		p.want("welcome stream 3 last 0", refuses)
		p.attach(attachment{sub: red, gen: 1, credit: 10})
		p.accept(onLink{sub: red, gen: 1}, p.deliveries()...)
		if got := p.receive(); !strings.HasSuffix(got, "\nselectors of news") {
			t.Errorf("got %q, want the refusal cleared", got)
		}
	})
}

// A duplicate is recognized as long as any feed that stored it exists.
func TestG04DuplicateIsDetectedWhileAnyOfItsFeedsExists(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		all, red := ts.subscribe("news", model.Limits{}), ts.subscribeSelector("news", "color = 'red'", model.Limits{})
		a := ts.connect("r1", 1)
		named := func(ids ...string) {
			m := &rpc.PublishBatch{}
			for _, id := range ids {
				a.n++
				k := &model.DedupKey{Window: tenMinutes}
				copy(k.ID[:], id)
				m.Items = append(m.Items, rpc.PublishItem{StreamSeq: a.n, Address: "news", Payload: []byte(colored("red", 1)), Key: k})
			}
			a.send(m)
		}
		named("1", "2", "1")
		named("2", "3")
		if x, y := ts.backlog(all), ts.backlog(red); x != 3 || y != 3 {
			t.Fatalf("got backlogs %d and %d, want 3 each", x, y)
		}
		ts.unsubscribe(all)
		named("1", "3", "4")
		if got := ts.backlog(red); got != 4 {
			t.Errorf("got backlog %d, want 4", got)
		}
	})
}

// A payload that several feeds store is written once, and each of them delivers it in one piece.
func TestSelectorsSharePayload(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		subs := []uint64{ts.subscribe("news", model.Limits{}), ts.subscribeSelector("news", "color = 'red'", model.Limits{}),
			ts.subscribeSelector("news", "color <> 'blue'", model.Limits{})}
		p := ts.connect("r1", 1)
		payload := colored("red", 500_000)
		p.publish("news", payload)
		if got := ts.raft.size(); got > len(payload)+1000 {
			t.Errorf("the log has %d bytes for a payload of %d", got, len(payload))
		}
		ts.restart()
		c := ts.connect("r2", 1)
		for i, sub := range subs {
			if got := ts.cursor(sub).Backlog; got != shard.Size(len(payload)) {
				t.Fatalf("got backlog %v, want one message of %d bytes", got, len(payload))
			}
			c.attach(attachment{sub: sub, gen: 1, credit: 1})
			d := c.deliveries()
			if len(d) != 1 || string(d[0].Payload) != payload || d[0].TailSize != 0 {
				t.Fatalf("subscription %d got %d messages, want one that equals the publish", i, len(d))
			}
			c.accept(onLink{sub: sub, gen: 1}, d...)
			ts.unsubscribe(sub)
		}
		records := 0
		// The keys of message records start with m.
		err := ts.state.Scan([]byte("m"), []byte("n"), func(_, _ []byte) bool {
			records++
			return true
		})
		if err != nil || records != 0 {
			t.Errorf("%d message records remain, error %v", records, err)
		}
	})
}

// When many selectors match, the records of one command are bounded, and no message is duplicated or reordered.
func TestSelectorRecordsAreBounded(t *testing.T) {
	testenv.Slow(t)
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		const selectors, messages = 250, 46 // within one turn
		subs := make([]uint64, selectors)
		for i := range subs {
			subs[i] = ts.subscribeSelector("news", fmt.Sprintf("color <> '%d'", i), model.Limits{})
		}
		p := ts.connect("r1", 1)
		p.receive()
		list := make([]string, messages)
		for i := range list {
			list[i] = colored("red", 1000+i)
		}
		p.publish("news", list...)
		if got := p.receive(); !strings.HasSuffix(got, fmt.Sprintf("ack through %d", messages)) {
			t.Errorf("the publisher got %q, want all acknowledged", got)
		}
		stored := 0
		for _, c := range ts.raft.all() {
			records := 0
			for _, x := range c.Publish {
				records += len(x.FilteredFeeds)
			}
			if stored += len(c.Publish); work.Times(records-2*selectors, work.Record) >= work.MaxBatch {
				t.Errorf("a command writes %d message records", records)
			}
		}
		c := ts.connect("r2", 1)
		c.attach(attachment{sub: subs[7], gen: 1, credit: messages})
		got := c.deliveries()
		if stored != messages || len(got) != messages {
			t.Fatalf("got %d publishes in commands and %d deliveries, want %d", stored, len(got), messages)
		}
		for i, d := range got {
			if string(d.Payload) != list[i] {
				t.Fatalf("delivery %d has the wrong payload", i)
			}
		}
	})
}
