package leader

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/amqp/selector"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/leader/disk"
	"github.com/posthouse/posthouse/waypoint/internal/leader/replay"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// retain creates the cursor that holds the history of a pattern.
func (ts *testShard) retain(pattern string, limits model.Limits) uint64 {
	ts.subs++
	ts.request(&pb.UpdateCursorsRequest{Start: []*pb.StartCursor{
		{Sub: ts.subs, Address: pattern, Owner: model.RetentionOwner, Name: pattern, Limits: limits.Encode()},
	}}, nil)
	return ts.subs
}

func (ts *testShard) seekRequest(sub uint64, to string) *pb.SeekRequest {
	return &pb.SeekRequest{Sub: sub, To: to, Id: rand.Uint64(), Seeks: ts.cursor(sub).Seeks}
}

// seekResult holds the numbers of messages that a seek reports.
type seekResult struct{ backlog, replayed, skipped uint64 }

// seek moves a cursor, and checks that a dry run predicts the result.
func (ts *testShard) seek(sub uint64, to string, expected seekResult) {
	ts.t.Helper()
	request := ts.seekRequest(sub, to)
	for _, request.DryRun = range []bool{true, false} {
		r := new(pb.SeekResponse)
		ts.request(request, r)
		if r.Backlog.Messages != expected.backlog || r.Replayed.Messages != expected.replayed || r.Skipped.Messages != expected.skipped {
			ts.t.Fatalf("seek to %s (dry run: %v): got %v, want backlog %d, replayed %d, skipped %d",
				to, request.DryRun, r, expected.backlog, expected.replayed, expected.skipped)
		}
	}
	ts.wait()
}

func (ts *testShard) seekFails(sub uint64, to, want string) {
	ts.t.Helper()
	before := ts.cursor(sub)
	if err := ts.tryRequest(ts.seekRequest(sub, to), nil); err == nil || !strings.Contains(err.Error(), want) {
		ts.t.Fatalf("seek to %s: got %v, want an error with %q", to, err, want)
	}
	if after := ts.cursor(sub); after.Floor != before.Floor || after.Seeks != before.Seeks {
		ts.t.Fatalf("a refused seek has moved the cursor from %v to %v", before.Floor, after.Floor)
	}
}

// A seek replays acknowledged messages and those in flight, and outcomes from before it count for nothing, under any
// leader.
func TestG04SeekReplaysDeliveriesAndIgnoresOldOutcomes(t *testing.T) {
	for _, failover := range []bool{false, true} {
		withShard(t, nil, func(t *testing.T, ts *testShard) {
			ts.retain("news", model.Limits{})
			sub := ts.subscribe("news", model.Limits{})
			p, c := ts.connect("r1", 1), ts.connect("r2", 1)
			c.attach(attachment{sub: sub, gen: 1, credit: 4})
			p.publishN("news", bodySet{count: 5, size: 1})
			old := wantSeqs(t, c, "1 2 3 4")
			c.accept(onLink{sub: sub, gen: 1}, old[0], old[1], old[3])
			time.Sleep(time.Minute) // for the trimmer
			ts.seek(sub, "2", seekResult{backlog: 4, replayed: 2, skipped: 0})
			if failover {
				ts.restart()
				c = ts.reconnect(c)
				c.attach(attachment{sub: sub, gen: 1, credit: 10}, unackedOf(old[2])...)
			} else {
				c.send(&pb.Credit{Sub: sub, Gen: 1, Limit: 14})
			}
			c.accept(onLink{sub: sub, gen: 1}, old[2])
			again := c.deliveries()
			if len(again) != 4 || ts.backlog(sub) != 4 {
				t.Fatalf("got [%s] and a backlog of %d, want messages 2 to 5 in both", seqs(again), ts.backlog(sub))
			}
			for i, d := range again {
				if seen := d.Seq <= 4; d.Seq != uint64(i+2) || (seen && !d.Redelivered) || seen != (d.Attempts == 1) {
					t.Errorf("delivery %d is %s", i, show(&d))
				}
			}
			c.accept(onLink{sub: sub, gen: 1}, again...)
			if s := ts.stats(sub); s.Enqueued != 4 || s.Acknowledged != 4 || s.Seeks != 1 {
				t.Fatalf("got %v, want 4 messages stored and acknowledged in generation 1", s)
			}
		})
	}
}

func TestG06SeekForwardReportsTheSkippedMessages(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("news", model.Limits{MaxMessages: 2, Overflow: model.OverflowSuspend})
		p, c := ts.connect("r1", 1), ts.connect("r2", 1)
		c.attach(attachment{sub: sub, gen: 1, credit: 2})
		p.publishN("news", bodySet{count: 6, size: 1})
		c.accept(onLink{sub: sub, gen: 1}, wantSeqs(t, c, "1 2")[1])
		ts.seekFails(sub, "earliest", "no policy retains")
		ts.seekFails(sub, "8", "the next one is 7")

		request := ts.seekRequest(sub, "latest")
		ts.request(request, nil)
		p.publish("news", "new")
		ts.request(request, nil) // a retry does not skip the new message
		c.receive()
		c.send(&pb.Credit{Sub: sub, Gen: 1, Limit: 3})
		c.want("deliver 1.1 #7 new gap 5 suspended:2 seek:3")
		ts.seekFails(sub, "6", "the earliest is sequence 7")
	})
}

// A new view gets the matching messages of a wider history, and keeps them when the history is gone.
func TestSeekBackfillsAView(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		history := ts.retain("news.#", model.Limits{})
		p, c := ts.connect("r1", 1), ts.connect("r2", 1)
		var want []string
		for range 4 {
			for _, address := range []string{"news.eu", "news.us.ny"} {
				var bodies []string
				for i := range replay.MaxBackfillMessages / 3 {
					bodies = append(bodies, colored([]string{"red", "blue"}[i%2], 3000))
					if i%2 == 0 && address == "news.eu" {
						want = append(want, fmt.Sprint(p.n+uint64(i)+1))
					}
				}
				p.publish(address, bodies...)
			}
		}
		n := uint64(len(want))
		plain, sub := ts.subscribe("news.eu", model.Limits{}), ts.subscribeSelector("news.*", "color = 'red'", model.Limits{})
		ts.seek(plain, "earliest", seekResult{backlog: 2 * n, replayed: 2 * n, skipped: 0})
		ts.seek(sub, want[n/2], seekResult{backlog: n / 2, replayed: n / 2, skipped: 0})
		ts.seek(sub, "earliest", seekResult{backlog: n, replayed: n / 2, skipped: 0})
		ts.unsubscribe(history)
		ts.unsubscribe(plain)
		ts.restart()
		c = ts.reconnect(c)
		c.attach(attachment{sub: sub, gen: 1, credit: 10_000})
		for _, d := range wantSeqs(t, c, strings.Join(want, " ")) {
			if d.Address != "news.eu" || string(d.Payload) != colored("red", 3000) {
				t.Fatalf("message %d came from %q with %d bytes", d.Seq, d.Address, len(d.Payload))
			}
		}
	})
}

// A rule for news.# replaces three narrower ones, and is then replaced by a narrower one itself.
func TestHistoryInheritsFromNestedOnes(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		const rounds, perAddress = 3, replay.MaxBackfillMessages / 2
		old := []uint64{ts.retain("news.eu.#", model.Limits{}), ts.retain("news.eu.de", model.Limits{}), ts.retain("news.us", model.Limits{})}
		p, c := ts.connect("r1", 1), ts.connect("r2", 1)
		var want []string
		for range rounds {
			for _, address := range []string{"news.eu.de", "news.us", "news.eu.fr"} {
				p.publishN(address, bodySet{count: perAddress, size: 1})
				want = append(want, slices.Repeat([]string{address}, perAddress)...)
			}
		}
		wide := ts.retain("news.#", model.Limits{})
		p.publishN("news.asia", bodySet{count: 1, size: 1})
		want = append(want, "news.asia")
		ts.seek(wide, "earliest", seekResult{backlog: uint64(len(want)), replayed: uint64(len(want)) - 1, skipped: 0})
		for _, sub := range old {
			ts.unsubscribe(sub)
		}
		ts.sleep(2 * disk.TrimDelay)
		ts.restart()

		reader := ts.subscribe("news.#", model.Limits{MaxInFlight: 10_000})
		ts.seek(reader, "earliest", seekResult{backlog: uint64(len(want)), replayed: uint64(len(want)), skipped: 0})
		c = ts.reconnect(c)
		c.attach(attachment{sub: reader, gen: 1, credit: 10_000})
		var got []string
		for _, d := range c.deliveries() {
			got = append(got, d.Address)
		}
		if !slices.Equal(got, want) {
			t.Errorf("the reader got %d messages, want %d in the order of publishing", len(got), len(want))
		}

		// The narrower history takes its part, and then drops what exceeds its own limit.
		narrow := ts.retain("news.us", model.Limits{MaxMessages: 100})
		ts.seek(narrow, "earliest", seekResult{backlog: rounds * perAddress, replayed: rounds * perAddress, skipped: 0})
		ts.unsubscribe(wide)
		ts.sleep(time.Second)
		if got := ts.backlog(narrow); got != 100 {
			t.Errorf("the narrower history has %d messages, want its limit of 100", got)
		}
	})
}

// A subscription to the new pattern has left a hole in the feed, so the older history has to stay until that is gone.
func TestHistoryDoesNotInheritAcrossAHole(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		ts.retain("news.eu", model.Limits{})
		sub := ts.subscribe("news.#", model.Limits{})
		p := ts.connect("r1", 1)
		p.attach(attachment{sub: sub, gen: 1, credit: 10})
		p.publishN("news.eu", bodySet{count: 3, size: 1})
		deliveries := p.deliveries()
		p.accept(onLink{sub: sub, gen: 1}, deliveries[1])
		ts.sleep(2 * disk.TrimDelay)

		wide := ts.retain("news.#", model.Limits{})
		ts.seekFails(wide, "earliest", "out of order")
		p.accept(onLink{sub: sub, gen: 1}, deliveries[0])
		ts.sleep(2 * disk.TrimDelay)
		ts.seek(wide, "earliest", seekResult{backlog: 3, replayed: 3, skipped: 0})
	})
}

// The hole lasts as long as its subscriber stays away, so it must not keep other readers waiting.
func TestHistoryThatWaitsForAHoleStopsNoReader(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		ts.retain("news.eu", model.Limits{})
		sub := ts.subscribe("news.#", model.Limits{})
		p := ts.connect("r1", 1)
		p.attach(attachment{sub: sub, gen: 1, credit: 10})
		p.publishN("news.eu", bodySet{count: 3, size: 1})
		p.accept(onLink{sub: sub, gen: 1}, p.deliveries()[1])
		ts.sleep(2 * disk.TrimDelay)
		ts.retain("news.us", model.Limits{}) // begins after the hole
		p.publishN("news.us", bodySet{count: 2, size: 1})

		wide := ts.retain("news.#", model.Limits{})
		ts.seekFails(wide, "earliest", "out of order")
		ts.seek(ts.subscribe("news.us", model.Limits{}), "earliest", seekResult{backlog: 2, replayed: 2, skipped: 0})
	})
}

// A new history inherits although a message at its front has expired. Until then, a reader cannot choose its position.
func TestHistoryInheritsAfterAnExpiry(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		ts.retain("news.eu", model.Limits{})
		p := ts.connect("r1", 1)
		p.publishN("news.eu", bodySet{count: 3, size: 1})
		wide := ts.retain("news.#", model.Limits{})
		shortLived := amqp.Message{Header: &amqp.Header{TTL: amqp.Optional[uint32]{Value: 100, Set: true}}}
		p.publish("news.us", string(shortLived.Append(nil)))
		ts.sleep(5 * time.Second)
		if got := ts.backlog(wide); got != 0 {
			t.Fatalf("the new history has %d messages, want its only one to have expired", got)
		}

		reader := ts.subscribe("news.*", model.Limits{})
		ts.seekFails(reader, "earliest", "still taking over")
		ts.seek(wide, "earliest", seekResult{backlog: 4, replayed: 4, skipped: 0})
		ts.seek(reader, "earliest", seekResult{backlog: 4, replayed: 4, skipped: 0})
	})
}

// A link that starts before the oldest retained message starts there. It gets a gap only if the history has dropped any.
func TestG06AdjustedStartReportsDroppedHistory(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		ts.retain("news.#", model.Limits{MaxMessages: 3})
		p := ts.connect("r1", 1)
		p.publishN("news.eu", bodySet{count: 2, size: 1})
		ts.sleep(time.Minute)
		ts.wantStart("news.eu", "-1h", "backlog 2, adjusted")

		p.publishN("news.eu", bodySet{count: 3, size: 1})
		ts.sleep(time.Minute)
		ts.restart()
		ts.wantStart("news.eu", "-1h", "backlog 3, adjusted, gap max-messages")
		ts.wantStart("news.eu", "1", "backlog 3, adjusted, gap max-messages")
		ts.wantStart("news.eu", "earliest", "backlog 3")
		ts.wantStart("news.eu", "-30s", "backlog 0")

		// A history that inherits knows of the drops too.
		ts.seek(ts.retain("news.eu", model.Limits{}), "earliest", seekResult{backlog: 3, replayed: 3, skipped: 0})
		ts.unsubscribe(1)
		ts.wantStart("news.eu", "-1h", "backlog 3, adjusted, gap max-messages")
	})
}

// wantStart starts a link's subscription at a position, and checks its backlog, whether the start was adjusted, and its gap.
func (ts *testShard) wantStart(address, to, want string) {
	ts.t.Helper()
	sub := ts.subscribe(address, model.Limits{})
	request := ts.seekRequest(sub, to)
	request.Adjust = true
	ts.request(request, new(pb.SeekResponse))
	ts.wait()
	cur := ts.cursor(sub)
	got := fmt.Sprint("backlog ", cur.Backlog.Messages)
	if cur.StartAdjusted {
		got += ", adjusted"
	}
	if cur.Gap.UnknownCause != 0 {
		got += fmt.Sprint(", gap ", cur.Gap.UnknownCause)
	}
	if got != want {
		ts.t.Errorf("%s from %s: got %q, want %q", address, to, got, want)
	}
	ts.unsubscribe(sub)
}

// replaceHistories does what meta does when a rule for pattern replaces others.
func (ts *testShard) replaceHistories(pattern string, limits model.Limits, old ...uint64) uint64 {
	ts.t.Helper()
	sub := ts.retain(pattern, limits)
	ts.request(ts.seekRequest(sub, "earliest"), new(pb.SeekResponse))
	for _, id := range old {
		ts.unsubscribe(id)
	}
	return sub
}

// After news.eu is widened to news.#, the history is complete for news.eu, but not for the other addresses.
func TestWidenedHistoryIsCompleteOnlyForItsOldAddresses(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		narrow := ts.retain("news.eu", model.Limits{})
		p := ts.connect("r1", 1)
		for range 2 {
			p.publishN("news.eu", bodySet{count: 2, size: 1})
			ts.sleep(time.Minute)
		}
		wide := ts.replaceHistories("news.#", model.Limits{}, narrow)
		p.publishN("news.us", bodySet{count: 1, size: 1})
		ts.sleep(time.Minute) // 1 and 2 are now three minutes old, 3 and 4 two, and 5 one
		ts.restart()

		for _, before := range []string{"-150s", "3"} {
			ts.wantStart("news.eu", before, "backlog 2")
			ts.wantStart("news.us", before, "backlog 1, adjusted")
			ts.wantStart("news.#", before, "backlog 3, adjusted")
			ts.seekFails(ts.subscribe("news.*", model.Limits{}), before, "older than what is retained for some of the addresses")
		}
		ts.wantStart("news.#", "5", "backlog 1")
		ts.wantStart("news.#", "-30s", "backlog 0")
		ts.wantStart("news.#", "earliest", "backlog 5")

		// The next history inherits that knowledge.
		ts.replaceHistories("news.*", model.Limits{}, wide)
		ts.wantStart("news.eu", "-150s", "backlog 2")
		ts.wantStart("news.us", "-150s", "backlog 1, adjusted")
	})
}

// Of two merged histories, one had dropped messages that are younger than the other's oldest.
func TestG06MergedHistoryReportsTheDropsOfAPart(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		us, eu := ts.retain("news.us", model.Limits{}), ts.retain("news.eu.#", model.Limits{MaxMessages: 1})
		p := ts.connect("r1", 1)
		for _, address := range []string{"news.us", "news.eu.de", "news.eu.de", "news.us"} {
			p.publishN(address, bodySet{count: 1, size: 1})
			ts.sleep(time.Minute)
		}
		wide := ts.replaceHistories("news.#", model.Limits{}, us, eu)
		ts.restart()

		for _, beforeTheDrop := range []string{"-210s", "2"} {
			ts.wantStart("news.us", beforeTheDrop, "backlog 1")
			ts.wantStart("news.eu.de", beforeTheDrop, "backlog 1, adjusted, gap max-messages")
			ts.wantStart("news.*.de", beforeTheDrop, "backlog 1, adjusted, gap max-messages")
			ts.wantStart("news.#", beforeTheDrop, "backlog 2, adjusted, gap max-messages")
		}
		ts.wantStart("news.us", "-1h", "backlog 2, adjusted")
		ts.wantStart("news.eu.de", "3", "backlog 1")
		ts.wantStart("news.#", "3", "backlog 2, adjusted")

		// The merged history drops inherited messages itself.
		ts.setLimits(wide, model.Limits{MaxMessages: 2})
		ts.sleep(time.Second)
		ts.wantStart("news.us", "-1h", "backlog 1, adjusted, gap max-messages")
	})
}

// A history drops old messages silently. A seek never passes over them silently, and respects the subscription's
// limits.
func TestSeekIsNeverClamped(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		history := ts.retain("news.#", model.Limits{MaxAgeMS: 60_000})
		sub := ts.subscribe("news.eu", model.Limits{})
		p := ts.connect("r1", 1)
		for range 3 {
			p.publishN("news.eu", bodySet{count: 2, size: 1})
			time.Sleep(25 * time.Second)
		}
		ts.seek(sub, "-74s", seekResult{backlog: 4, replayed: 0, skipped: 2}) // within its own backlog
		ts.seek(sub, "latest", seekResult{backlog: 0, replayed: 0, skipped: 4})
		time.Sleep(5 * time.Second) // the messages are now 80, 55 and 30 seconds old
		ts.restart()
		ts.seekFails(sub, "2", "the earliest is sequence 3")
		ts.seekFails(sub, "-81s", "older than what is retained; the earliest is 2000-01-01T00:00:00.0")
		ts.setLimits(sub, model.Limits{MaxMessages: 3})
		ts.seekFails(sub, "earliest", "would have 4 messages, but max-messages is 3")
		ts.setLimits(sub, model.Limits{MaxAgeMS: 40_000})
		ts.seekFails(sub, "earliest", "would be 55s old, but max-age is 40s")
		ts.setLimits(sub, model.Limits{})
		ts.seek(sub, "-70s", seekResult{backlog: 4, replayed: 4, skipped: 0}) // older than retain-age, but nothing since then is missing
		ts.seek(sub, "-31s", seekResult{backlog: 2, replayed: 0, skipped: 2})
		ts.seek(sub, "latest", seekResult{backlog: 0, replayed: 0, skipped: 2})

		time.Sleep(2 * time.Minute)
		ts.seek(sub, "-90s", seekResult{backlog: 0, replayed: 0, skipped: 0})
		for _, feed := range ts.machine.Feeds() {
			if feed.Stored.Messages > 0 {
				t.Errorf("%s still stores %d messages", feed.Address, feed.Stored.Messages)
			}
		}
		if cur := ts.cursor(history); cur.Gap.Messages > 0 || cur.Status.AtMaxAge {
			t.Errorf("the history has a gap or an alarm: %+v", cur)
		}
	})
}

func TestSeekOnAQueueRedeliversAndIgnoresOldOutcomes(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		ts.retain("jobs", model.Limits{})
		ts.subs++
		sub := ts.subs
		ts.request(&pb.UpdateCursorsRequest{Start: []*pb.StartCursor{{Sub: sub, Address: "jobs", Shared: true}}}, nil)
		p, a, b := ts.connect("r1", 1), ts.connect("r2", 1), ts.connect("r3", 1)
		a.attach(attachment{sub: sub, gen: 1, credit: 2})
		p.publishN("jobs", bodySet{count: 2, size: 1})
		held := wantSeqs(t, a, "1 2")
		a.accept(onLink{sub: sub, gen: 1}, held[0])
		ts.seek(sub, "earliest", seekResult{backlog: 2, replayed: 1, skipped: 0})
		b.attach(attachment{sub: sub, gen: 1, credit: 10})
		again := b.deliveries()
		a.outcome(onLink{sub: sub, gen: 1}, rpc.Rejected, 0, held[1])
		if len(again) != 2 || ts.backlog(sub) != 2 {
			t.Fatalf("got [%s] and a backlog of %d, want both messages", seqs(again), ts.backlog(sub))
		}
		b.accept(onLink{sub: sub, gen: 1}, again...)
		if s := ts.stats(sub); s.Acknowledged != 2 || s.Dropped != 0 {
			t.Fatalf("got %v, want 2 messages acknowledged", s)
		}
	})
}

// A replay would bring back the messages that no-local has excluded, so it is refused.
func TestG11NoLocalCannotReplay(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		ts.retain("news", model.Limits{})
		p := ts.connect("r1", 1)
		p.publishN("news", bodySet{count: 2, size: 1})
		sub := ts.subscribeSelector("news", selector.Exclude(7, ""), model.Limits{})
		p.publishN("news", bodySet{count: 2, size: 1})
		ts.seekFails(sub, "earliest", "no-local")
		ts.seekFails(sub, "1", "no-local")
		ts.seek(sub, "latest", seekResult{backlog: 0, replayed: 0, skipped: 2})
	})
}

// A replay is paced while another subscriber gets live messages, also under a new leader, and at no other time.
func TestReplayYieldsToLiveMessages(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		const n = 5 * replay.PacedReadMessages // 2n must fit in the default max-in-flight, since none is acknowledged
		ts.retain("old", model.Limits{})
		old := ts.subscribe("old", model.Limits{})
		ts.connect("r1", 1).publishN("old", bodySet{count: 2 * n, size: 1})
		ts.seek(old, "earliest", seekResult{backlog: 2 * n, replayed: 0, skipped: 0})
		ts.restart()
		ts.deliverLiveMessage()
		replayer := ts.connect("r2", 1)
		replayer.attach(attachment{sub: old, gen: 1, credit: n})
		got := len(replayer.deliveries())
		if got > replay.PacedReadMessages {
			t.Fatalf("%d messages were replayed at once beside a live subscriber", got)
		}
		ts.sleep(replay.LiveTrafficWindow)
		replayer.send(&pb.Credit{Sub: old, Gen: 1, Limit: 2 * n})
		if got += len(replayer.deliveries()); got != 2*n {
			t.Errorf("got %d messages after the live traffic ended, want %d", got, 2*n)
		}
	})
}

// The clock stands still until the test sleeps, so the replays keep waiting for their turns.
func TestG15PacedReplaysLeaveReadMemoryToOthers(t *testing.T) {
	withShard(t, memoryForOneRead, func(t *testing.T, ts *testShard) {
		const n = 5 * replay.PacedReadMessages
		ts.retain("old", model.Limits{})
		behind := ts.subscribe("old", model.Limits{})
		ts.connect("r1", 1).publishN("old", bodySet{count: n, size: 1})
		var replays []uint64
		for range 10 {
			replays = append(replays, ts.subscribeFromEarliest("old", "crowd"))
		}
		ts.deliverLiveMessage()
		replayer := ts.connect("r2", 1)
		for _, sub := range replays {
			replayer.attach(attachment{sub: sub, gen: 1, credit: n})
		}
		ts.wait()

		consumer := ts.connect("r3", 1)
		consumer.attach(attachment{sub: behind, gen: 1, credit: n})
		if got := len(consumer.deliveries()); got != n {
			t.Errorf("a consumer beside the replays got %d messages, want %d", got, n)
		}
		ts.sleep(replay.LiveTrafficWindow / 2)
		if got, want := len(replayer.deliveries()), n*len(replays); got != want {
			t.Errorf("the replays got %d messages in their turns, want %d", got, want)
		}
	})
}

func TestG15ReplayDoesNotQueueBehindACrowdOfReplays(t *testing.T) {
	const n = 5 * replay.PacedReadMessages
	for name, test := range map[string]struct {
		user       string
		crowdEnds  bool
		finishesIn time.Duration
	}{
		"of another user":             {user: "other", finishesIn: replay.LiveTrafficWindow / 4},
		"that have ended":             {user: "crowd", crowdEnds: true, finishesIn: replay.LiveTrafficWindow / 4},
		"once the live traffic stops": {user: "crowd", finishesIn: replay.LiveTrafficWindow * 5 / 4},
	} {
		t.Run(name, func(t *testing.T) {
			withShard(t, nil, func(t *testing.T, ts *testShard) {
				ts.retain("old", model.Limits{})
				ts.connect("r1", 1).publishN("old", bodySet{count: n, size: 1})
				var crowd []uint64
				for range 200 {
					crowd = append(crowd, ts.subscribeFromEarliest("old", "crowd"))
				}
				sub := ts.subscribeFromEarliest("old", test.user)
				ts.deliverLiveMessage()
				crowded := ts.connect("r2", 1)
				for _, sub := range crowd {
					crowded.attach(attachment{sub: sub, gen: 1, credit: 1})
				}
				if test.crowdEnds {
					ts.request(&pb.UpdateCursorsRequest{End: crowd}, nil)
				}

				replayer := ts.connect("r3", 1)
				replayer.attach(attachment{sub: sub, gen: 1, credit: n})
				ts.sleep(test.finishesIn)
				if got := len(replayer.deliveries()); got != n {
					t.Errorf("%d messages were replayed in %v, want %d", got, test.finishesIn, n)
				}
			})
		})
	}
}

func TestG15UsersTakeTurnsToIndexTheHistory(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		ts.retain("old.#", model.Limits{})
		ts.connect("r1", 1).publishN("old.news", bodySet{count: 500, size: 1})
		ts.deliverLiveMessage()
		var crowd sync.WaitGroup
		defer crowd.Wait()
		for i := range 50 {
			request := ts.seekRequest(ts.subscribeOwned(fmt.Sprint("old.", i), "crowd"), "earliest")
			crowd.Go(func() {
				if err := ts.tryRequest(request, nil); err != nil {
					t.Error(err)
				}
			})
		}
		ts.wait()

		start := time.Now()
		ts.subscribeFromEarliest("old.news", "other")
		if took := time.Since(start); took > replay.LiveTrafficWindow/4 {
			t.Errorf("the other user's seek took %v", took)
		}
	})
}

// subscribeOwned creates a subscription that a user owns.
func (ts *testShard) subscribeOwned(address, user string) uint64 {
	ts.subs++
	ts.request(&pb.UpdateCursorsRequest{Start: []*pb.StartCursor{
		{Sub: ts.subs, Address: address, Owner: user, Name: fmt.Sprint("s", ts.subs)},
	}}, nil)
	return ts.subs
}

// subscribeFromEarliest creates a subscription of a user that replays the whole history of an address.
func (ts *testShard) subscribeFromEarliest(address, user string) uint64 {
	sub := ts.subscribeOwned(address, user)
	ts.request(ts.seekRequest(sub, "earliest"), nil)
	return sub
}

func TestReplayIsNotPacedIfItsBacklogCouldOverflow(t *testing.T) {
	const n = 5 * replay.PacedReadMessages
	const size = 1000
	for name, test := range map[string]struct {
		limits   model.Limits
		arrivals int // after the seek
		paced    bool
	}{
		"near max-messages":   {limits: model.Limits{MaxMessages: n * 3 / 2}, arrivals: 1},
		"near max-bytes":      {limits: model.Limits{MaxBytes: n * size * 3 / 2}, arrivals: 1},
		"far from its limits": {limits: model.Limits{MaxMessages: n * 3}, arrivals: 1, paced: true},
		"nothing arrives":     {limits: model.Limits{MaxMessages: n * 3 / 2}, paced: true},
	} {
		t.Run(name, func(t *testing.T) {
			withShard(t, nil, func(t *testing.T, ts *testShard) {
				ts.retain("old", model.Limits{})
				sub := ts.subscribe("old", test.limits)
				publisher := ts.connect("r1", 1)
				publisher.publishN("old", bodySet{count: n, size: size})
				ts.seek(sub, "earliest", seekResult{backlog: n, replayed: 0, skipped: 0})
				publisher.publishN("old", bodySet{count: test.arrivals, size: size})
				ts.deliverLiveMessage()

				replayer := ts.connect("r2", 1)
				const credit = n / 2
				replayer.attach(attachment{sub: sub, gen: 1, credit: credit})
				want := credit
				if test.paced {
					want = replay.PacedReadMessages
				}
				if got := len(replayer.deliveries()); got != want {
					t.Errorf("%d messages were replayed at once, want %d", got, want)
				}
			})
		})
	}
}

// deliverLiveMessage makes the shard pace its replays for replay.LiveTrafficWindow.
func (ts *testShard) deliverLiveMessage() {
	listener := ts.connect("listener", 1)
	listener.attach(attachment{sub: ts.subscribe("live", model.Limits{}), gen: 1, credit: 10})
	listener.publishN("live", bodySet{count: 1, size: 1})
	ts.wait()
}

// A seek waits for a dead letter that is being moved. The message that it brings back can be moved again, once, under any
// leader.
func TestMessageCanBecomeADeadLetterAgainAfterASeek(t *testing.T) {
	withMover(t, func(t *testing.T, ts *testShard, o *fakeMover) {
		ts.retain("jobs", model.Limits{})
		sub := ts.subscribe("jobs", model.Limits{})
		p, c := ts.connect("r1", 1), ts.connect("r2", 1)
		p.publishValues("jobs", "a")
		c.attach(attachment{sub: sub, gen: 1, credit: 10})
		o.set(func(o *fakeMover) { o.fail = errors.New("away") })
		c.outcome(onLink{sub: sub, gen: 1}, rpc.Rejected, 0, wantSeqs(t, c, "1")...)
		sought := make(chan error, 1)
		request := ts.seekRequest(sub, "earliest")
		go func() { sought <- ts.tryRequest(request, nil) }()
		ts.sleep(time.Second)
		if len(sought) > 0 || ts.cursor(sub).Seeks != 0 {
			t.Fatal("the seek did not wait for the dead letter")
		}
		o.set(func(o *fakeMover) { o.fail = nil })
		if err := <-sought; err != nil {
			t.Fatal(err)
		}
		ts.wait()
		o.set(func(o *fakeMover) { o.fail = errors.New("away") })
		c.outcome(onLink{sub: sub, gen: 1}, rpc.Rejected, 0, c.deliveries()...)
		ts.restart()
		o.set(func(o *fakeMover) { o.fail = nil })
		ts.sleep(time.Minute)
		ts.wantMoved(o, "dead:a(rejected jobs/1.1 of s2 x1) dead:a(rejected jobs/1.1 of s2 x1)")
		ts.wantPending(sub, nil)
	})
}

func TestMessageCanBeRequeuedAgainAfterASeek(t *testing.T) {
	withMover(t, func(t *testing.T, ts *testShard, o *fakeMover) {
		ts.retain("dead", model.Limits{})
		sub := ts.subscribe("dead", model.Limits{})
		ts.connect("r1", 1).publishValues("dead", "a")
		for range 2 {
			wantResponse(t, ts.requeue(&pb.RequeueRequest{Sub: sub, To: "jobs", Count: 1}), "{Requeued:1 Busy:0 Failed:[] Next:0} <nil>")
			ts.seek(sub, "earliest", seekResult{backlog: 1, replayed: 1, skipped: 0})
		}
		ts.wantMoved(o, "jobs:a jobs:a")
	})
}

func TestReaderCreatesNoDeadLetters(t *testing.T) {
	withMover(t, func(t *testing.T, ts *testShard, o *fakeMover) {
		o.set(func(o *fakeMover) { o.expired = true })
		ts.subs++
		sub := ts.subs
		ts.request(&pb.UpdateCursorsRequest{Start: []*pb.StartCursor{
			{Sub: sub, Address: "jobs", Name: model.ReaderPrefix + "x", Limits: model.Limits{MaxDeliveries: 1}.Encode()},
		}}, nil)
		p, c := ts.connect("r1", 1), ts.connect("r2", 1)
		p.publishValues("jobs", "a", "b")
		c.attach(attachment{sub: sub, gen: 1, credit: 2})
		d := wantSeqs(t, c, "1 2")
		c.outcome(onLink{sub: sub, gen: 1}, rpc.Rejected, 0, d[0])
		c.outcome(onLink{sub: sub, gen: 1}, rpc.Modified, rpc.FlagFailed, d[1])
		p.publish("jobs", withTTL(time.Second))
		ts.sleep(time.Minute)
		if got := ts.dropCauses(sub); got != "rejected:1 expired:1 max-deliveries:1" {
			t.Errorf("unexpected drops: %s", got)
		}
		ts.wantMoved(o, "")
	})
}

func TestSeekBackRepairsTheGap(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		ts.retain("news", model.Limits{})
		sub, p := ts.subscribe("news", model.Limits{}), ts.connect("r1", 1)
		for range 2 {
			p.publishN("news", bodySet{count: 2, size: 1})
			ts.seek(sub, "latest", seekResult{backlog: 0, replayed: 0, skipped: 2})
		}
		for _, x := range []struct{ to, replayed, gap uint64 }{{3, 2, 2}, {2, 1, 2}, {1, 1, 0}} {
			ts.seek(sub, fmt.Sprint(x.to), seekResult{backlog: 5 - x.to, replayed: x.replayed, skipped: 0})
			ts.restart()
			if gap := ts.cursor(sub).Gap; gap.Messages != x.gap {
				t.Errorf("after a seek to %d the gap is %+v, want %d messages", x.to, gap, x.gap)
			}
		}
	})
}

// A seek waits for a transaction that has locked one of its messages, and gives up if that takes too long.
func TestSeekWaitsForATransaction(t *testing.T) {
	withTransactions(t, model.Limits{}, model.Limits{}, func(t *testing.T, x *txnTest) {
		id := x.prepare(part(x.held[:1], "o"), 0)
		x.seekFails(1, "latest", "a transaction is committing")
		sought, request, response := make(chan error, 1), x.seekRequest(1, "latest"), new(pb.SeekResponse)
		go func() { sought <- x.tryRequest(request, response) }()
		x.sleep(time.Second)
		x.finish(id, true)
		if err := <-sought; err != nil || response.Skipped.Messages != 2 {
			t.Fatalf("got %v, %v, want the 2 messages outside the transaction skipped", response, err)
		}
		x.wantBacklogs(backlogs{in: 0, out: 1})
	})
}
