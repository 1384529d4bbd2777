package leader

import (
	"fmt"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/test/harness/testenv"
	"github.com/posthouse/posthouse/waypoint/internal/leader/message"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// subscribeAs creates a queue that is charged to a user.
func (ts *testShard) subscribeAs(user, name string) (sub uint64) {
	sub = ts.subscribeShared(name, model.Limits{})
	ts.onLoop(func(s *leaderState) { s.links.openCursor(sub).payer = user })
	return sub
}

// acceptAll accepts the deliveries of the links with generation 1, until no more arrive.
func (a *fakeClient) acceptAll() {
	for list := a.deliveries(); len(list) > 0; list = a.deliveries() {
		bySub := map[uint64][]rpc.Deliver{}
		for _, d := range list {
			bySub[d.Sub] = append(bySub[d.Sub], d)
		}
		for sub, deliveries := range bySub {
			a.accept(onLink{sub: sub, gen: 1}, deliveries...)
		}
	}
}

// Bob fills the budget with deliveries and then fails them all, which takes more memory without any scan.
func TestG15FailuresBeyondTheBudgetStopNoSmallUser(t *testing.T) {
	testenv.Slow(t)
	budget := NewDispatchBudget(2 << 20)
	withShard(t, func(c *Config) { c.DispatchBudget = budget }, func(t *testing.T, ts *testShard) {
		bob, alice := ts.connect("r1", 1), ts.connect("r2", 1)
		held := map[uint64][]rpc.Deliver{}
		for _, name := range []string{"bob1", "bob2", "bob3"} {
			sub := ts.subscribeAs("bob", name)
			bob.publishN(name, bodySet{count: 8000, size: 10})
			bob.attachAll(attachments{sub: sub, links: 8, credit: 1000})
			ts.sleep(time.Second)
			held[sub] = bob.deliveries()
		}
		for sub, deliveries := range held {
			for gen, list := range byLink(deliveries) {
				bob.send(&pb.Credit{Sub: sub, Gen: gen, Limit: uint64(len(list))}) // withdraws the rest
			}
			for gen, list := range byLink(deliveries) {
				bob.outcome(onLink{sub: sub, gen: gen}, rpc.Modified, rpc.FlagFailed, list...)
			}
		}
		ts.sleep(10 * time.Second)
		if u := budget.Usage(); u.Tracked+u.Entries < u.Limit*5/4 {
			t.Fatalf("bob holds only %d of %d bytes, so the test shows nothing", u.Tracked+u.Entries, u.Limit)
		}

		alice.attachAll(attachments{sub: ts.subscribeAs("alice", "alice"), links: 1, credit: 100})
		alice.publish("alice", delayedBy(t, time.Hour))
		alice.publishN("alice", bodySet{count: 50, size: 10})
		ts.sleep(time.Second)
		if got := len(alice.deliveries()); got != 50 {
			t.Errorf("alice got %d of 50 messages", got)
		}
	})
}

// Each queue begins with a message that no consumer selects, followed by blue and red ones in turns. The red ones are
// consumed, which makes the budget tight. A blue consumer that comes later must still drain its queue.
func TestG14SheddingLeavesAQueueAbleToDrain(t *testing.T) {
	testenv.Slow(t)
	withShard(t, func(c *Config) { c.DispatchBudget = NewDispatchBudget(1 << 20) }, func(t *testing.T, ts *testShard) {
		red, blue := ts.connect("red", 1), ts.connect("blue", 1)
		consumeFor := func(seconds int) {
			for range seconds {
				red.acceptAll()
				blue.acceptAll()
				ts.sleep(time.Second)
			}
		}
		var subs []uint64
		for i := range 4 {
			name := fmt.Sprint("q", i)
			subs = append(subs, ts.subscribeShared(name, model.Limits{}))
			red.publish(name, colored("green", 1))
			red.publish(name, slices.Repeat([]string{colored("blue", 1), colored("red", 1)}, 2500)...)
			red.attachSelecting(subs[i], "red", 1<<30)
			consumeFor(5)
		}
		blue.attachSelecting(subs[0], "blue", 1<<30)
		consumeFor(60)
		if left := ts.backlog(subs[0]); left != 1 {
			t.Errorf("%d messages are left, want only the green one: %v", left, ts.stats(subs[0]).Stalls)
		}
	})
}

// Two queues that wait for memory must not take each other's read buffers and fill them again without end.
func TestQueuesThatWaitForMemoryDoNotRead(t *testing.T) {
	testenv.Slow(t)
	var reads atomic.Int64
	configure := func(c *Config) {
		c.DispatchBudget = NewDispatchBudget(20_000)
		c.ReadBytes = 4 << 20
		c.TestHook = func(step string) {
			if step == "read" {
				reads.Add(1)
			}
		}
	}
	withShard(t, configure, func(t *testing.T, ts *testShard) {
		worker := ts.connect("r1", 1)
		const dataOf32KiB = "\x00\x53\x75\xb0\x00\x00\x80\x00"
		large := delayedBy(t, time.Hour) + dataOf32KiB + strings.Repeat("x", 32<<10)
		var subs []uint64
		for _, name := range []string{"a", "b"} {
			subs = append(subs, ts.subscribeShared(name, model.Limits{}))
			for range 25 {
				worker.publish(name, slices.Repeat([]string{large}, 10)...)
			}
		}
		ts.restart() // empties the cache
		worker = ts.reconnect(worker)
		for _, sub := range subs {
			worker.attach(attachment{sub: sub, gen: 1, credit: 0})
		}
		worker.send(&pb.ReattachDone{})
		for _, sub := range subs {
			worker.send(&pb.Credit{Sub: sub, Gen: 1, Limit: 1000})
			ts.sleep(2 * time.Second)
		}

		before := reads.Load()
		ts.sleep(5 * time.Second)
		if n := reads.Load() - before; n > 0 {
			t.Errorf("%d reads while nothing happened", n)
		}
		if used := ts.leader.Status().ReadBytes; used > 8*message.ChunkBytes {
			t.Errorf("the two queues buffer %d bytes, want a few reads each", used)
		}
	})
}

func TestG07AnnotationsCountTowardReadBytes(t *testing.T) {
	testenv.Slow(t)
	withShard(t, func(c *Config) { c.ReadBytes = 6 << 20 }, func(t *testing.T, ts *testShard) {
		worker := ts.connect("r1", 1)
		var credit []rpc.Message
		for i := range 4 {
			name := fmt.Sprint("q", i)
			sub := ts.subscribeShared(name, model.Limits{})
			worker.publishN(name, bodySet{count: 1000, size: 10})
			worker.attachAll(attachments{sub: sub, links: 1, credit: 1000})
			worker.modify(onLink{sub: sub, gen: 1}, 0, annotationMap{"a": strings.Repeat("x", 4000)}, worker.deliveries()...)
			credit = append(credit, &pb.Credit{Sub: sub, Gen: 1, Limit: 1001})
		}
		ts.sleep(time.Second)
		worker.send(credit...)
		ts.sleep(time.Second)
		if got := len(worker.deliveries()); got != 4 {
			t.Errorf("got %d messages again, want one of each queue", got)
		}
		if used := ts.leader.Status().ReadBytes; used > ts.config.ReadBytes {
			t.Errorf("the buffers hold %d bytes, but ReadBytes is %d", used, ts.config.ReadBytes)
		}
	})
}
