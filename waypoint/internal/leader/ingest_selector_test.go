package leader

import (
	"bytes"
	"fmt"
	"strings"
	"testing"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/waypoint/model"
	"github.com/posthouse/posthouse/waypoint/rpc"
	"github.com/posthouse/posthouse/waypoint/shard"
)

// coloured is an encoded message with a colour and a body of that many bytes.
func coloured(colour string, size int) string {
	m := amqp.Message{ApplicationProperties: amqp.Map{{Key: "colour", Value: colour}}, Data: [][]byte{bytes.Repeat([]byte(colour[:1]), size)}}
	return string(m.Append(nil))
}

// TestSelectors has each subscription hold what it selects and nothing else, whoever leads.
func TestSelectors(t *testing.T) {
	inWorld(t, nil, func(t *testing.T, w *world) {
		red, redToo := w.startSome("news", "colour = 'red'", model.Limits{}), w.startSome("news", "colour = 'red'", model.Limits{})
		blue, green := w.startSome("news", "colour = 'blue'", model.Limits{}), w.startSome("news", "colour = 'green'", model.Limits{})
		p := w.agent("r1", 1)
		p.hear()
		p.publish("news", coloured("red", 10), coloured("white", 10), coloured("blue", 10), coloured("red", 20))
		p.want("answers through 4 no-view 2")
		all := w.start("news", model.Limits{})
		p.publish("news", coloured("white", 10), coloured("blue", 30))
		p.want("answers through 6")
		want := map[uint64]uint64{red: 2, redToo: 2, blue: 2, green: 0, all: 2}
		check := func() {
			t.Helper()
			for sub, n := range want {
				if got := w.backlog(sub); got != n {
					t.Errorf("subscription %d holds %d messages, want %d", sub, got, n)
				}
			}
		}
		check()
		if s := w.stats(green).Stalls; len(s) != 1 || s[0].Reason != rpc.StallNoMatch || s[0].Count != 6 {
			t.Errorf("nothing flows to green because of %+v, want no match in 6 messages", s)
		}
		w.restart()
		check()
		c := w.agent("r2", 1)
		c.attach(red, 1, 10)
		got := c.deliveries()
		if len(got) != 2 || string(got[0].Payload) != coloured("red", 10) || string(got[1].Payload) != coloured("red", 20) || got[0].Address != "news" {
			t.Fatalf("red gets %+v", got)
		}
		c.accept(red, 1, got...)
		want[red] = 0
		p = w.agent("r3", 1)
		p.publish("news", coloured("red", 40)) // while its subscriber waits
		if got = c.deliveries(); len(got) != 1 || string(got[0].Payload) != coloured("red", 40) {
			t.Fatalf("red gets %+v", got)
		}
		want[red], want[redToo], want[all] = 1, 3, 3
		check()
	})
}

// TestSelectedRefusals: at its limit a subscription refuses what it selects, and nothing else. All nodes are told.
func TestSelectedRefusals(t *testing.T) {
	inWorld(t, nil, func(t *testing.T, w *world) {
		red := w.startSome("news", "colour = 'red'", model.Limits{MaxMessages: 2, Overflow: model.OverflowReject})
		w.start("news", model.Limits{})
		p := w.agent("r1", 1)
		p.hear()
		p.publish("news", coloured("red", 1), coloured("blue", 1), coloured("red", 1), coloured("red", 1), coloured("blue", 1))
		const refuses = "selections of news refusing colour = 'red'(s1 2/2)"
		p.want("answers through 5 refused 4(limit s1 2/2)", refuses)
		late := w.agent("r2", 1)
		late.want("welcome lane 2 last 0", refuses)
		w.depose()
		w.lead()
		p = w.agent("r3", 1)
		p.want("welcome lane 3 last 0", refuses)
		p.attach(red, 1, 10)
		p.accept(red, 1, p.deliveries()...)
		if got := p.hear(); !strings.HasSuffix(got, "\nselections of news") {
			t.Errorf("when there is room again agents hear %q", got)
		}
	})
}

// TestG04SelectedIsKeptOnce: a producer's message is known, whichever of the subscriptions it was kept for are left.
func TestG04SelectedIsKeptOnce(t *testing.T) {
	inWorld(t, nil, func(t *testing.T, w *world) {
		all, red := w.start("news", model.Limits{}), w.startSome("news", "colour = 'red'", model.Limits{})
		a := w.agent("r1", 1)
		named := func(ids ...string) {
			m := &rpc.PublishBatch{}
			for _, id := range ids {
				a.n++
				k := &model.DedupKey{Window: tenMinutes}
				copy(k.ID[:], id)
				m.Items = append(m.Items, rpc.PublishItem{StreamSeq: a.n, Address: "news", Payload: []byte(coloured("red", 1)), Key: k})
			}
			a.say(m)
		}
		named("1", "2", "1")
		named("2", "3")
		if x, y := w.backlog(all), w.backlog(red); x != 3 || y != 3 {
			t.Fatalf("%d and %d messages are kept, want 3 each", x, y)
		}
		w.end(all)
		named("1", "3", "4")
		if got := w.backlog(red); got != 4 {
			t.Errorf("%d messages are kept, want 4", got)
		}
	})
}

// TestSelectedPayloadsLieOnce: what several topics keep of a message that is not small lies on disk once, and goes with the last of them.
func TestSelectedPayloadsLieOnce(t *testing.T) {
	inWorld(t, nil, func(t *testing.T, w *world) {
		subs := []uint64{w.start("news", model.Limits{}), w.startSome("news", "colour = 'red'", model.Limits{}), w.startSome("news", "colour <> 'blue'", model.Limits{})}
		p := w.agent("r1", 1)
		payload := coloured("red", 500_000)
		p.publish("news", payload)
		w.restart()
		c := w.agent("r2", 1)
		for i, sub := range subs {
			if got := w.cursor(sub).Backlog; got != shard.Size(len(payload)) {
				t.Fatalf("a backlog of %v, want that of a message of %d bytes", got, len(payload))
			}
			c.attach(sub, 1, 1)
			d := c.deliveries()
			if len(d) != 1 || string(d[0].Payload) != payload || d[0].TailSize != 0 {
				t.Fatalf("subscription %d gets %d messages, want one as it was published", i, len(d))
			}
			if m, err := w.machine.Message(w.cursor(sub).Topic, d[0].Seq); err != nil || len(m.Payload) != headBytes {
				t.Errorf("subscription %d has %d bytes for itself, %v", i, len(m.Payload), err)
			}
			c.accept(sub, 1, d...)
			w.end(sub)
		}
		parts := 0
		// The keys of part records start with b.
		err := w.state.Scan([]byte("b"), []byte("c"), func(_, _ []byte) bool {
			parts++
			return true
		})
		if err != nil || parts != 0 {
			t.Errorf("%d parts are left, %v", parts, err)
		}
	})
}

// TestSelectedManyTimes: however many selectors select a message, what one command writes is bounded, and nothing is kept twice or out of order for it.
func TestSelectedManyTimes(t *testing.T) {
	inWorld(t, nil, func(t *testing.T, w *world) {
		const selectors, messages = 250, 300
		subs := make([]uint64, selectors)
		for i := range subs {
			subs[i] = w.startSome("news", fmt.Sprintf("colour <> '%d'", i), model.Limits{})
		}
		p := w.agent("r1", 1)
		p.hear()
		list := make([]string, messages)
		for i := range list {
			list[i] = coloured("red", 1000+i)
		}
		p.publish("news", list...)
		if got := p.hear(); !strings.HasSuffix(got, fmt.Sprintf("answers through %d", messages)) {
			t.Errorf("the publisher hears %q", got)
		}
		kept := 0
		for _, c := range w.raft.all() {
			copied := 0
			for _, x := range c.Publish {
				copied += len(x.Payload) * len(x.SelectorTopics)
			}
			if kept += len(c.Publish); copied > maxCopiedBytes+selectors*2*headBytes {
				t.Errorf("a command has %d bytes written", copied)
			}
		}
		c := w.agent("r2", 1)
		c.attach(subs[7], 1, messages)
		got := c.deliveries()
		if kept != messages || len(got) != messages {
			t.Fatalf("%d publishes are in commands and %d delivered, want %d", kept, len(got), messages)
		}
		for i, d := range got {
			if string(d.Payload) != list[i] {
				t.Fatalf("message %d is another one", i)
			}
		}
	})
}
