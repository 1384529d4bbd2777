package leader

import (
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

func (ts *testShard) rebind(sub uint64, address, selector string) {
	ts.request(&pb.RebindRequest{Sub: sub, Address: address, Selector: selector, Version: ts.cursor(sub).BindingVersion + 1}, nil)
	ts.wait()
}

func TestG03RebindKeepsTheBacklogAndItsLink(t *testing.T) {
	for _, sharesFeed := range []bool{false, true} {
		withShard(t, nil, func(t *testing.T, ts *testShard) {
			sub := ts.subscribe("shop.orders", model.Limits{})
			other := ts.subscribe("shop.orders", model.Limits{})
			if !sharesFeed {
				ts.unsubscribe(other)
			}
			p, c := ts.connect("r1", 1), ts.connect("r2", 1)
			c.attach(attachment{sub: sub, gen: 1, credit: 3})
			p.publishN("shop.orders", bodySet{count: 4, size: 1})
			held := wantSeqs(t, c, "1 2 3")
			c.accept(onLink{sub: sub, gen: 1}, held[1])
			ts.sleep(time.Minute) // for the trimmer

			ts.rebind(sub, "shop.refunds", "")
			p.publish("shop.refunds", "5")
			p.publish("shop.orders", "6")
			if sharesFeed {
				ts.wantPending(other, []uint64{1, 2, 3, 4, 6})
				ts.unsubscribe(other)
			}
			c.send(&pb.Credit{Sub: sub, Gen: 1, Limit: 10})
			rest := wantSeqs(t, c, "4 5")
			if rest[0].Address != "shop.orders" || rest[1].Address != "shop.refunds" {
				t.Errorf("the messages came from %q and %q, want the old address and the new one", rest[0].Address, rest[1].Address)
			}
			c.accept(onLink{sub: sub, gen: 1}, held[0], held[2], rest[0], rest[1])
			ts.sleep(time.Minute)
			if feed, _ := ts.machine.Feed(ts.cursor(sub).Feed); feed.Stored.Messages != 0 {
				t.Errorf("%d messages are still stored", feed.Stored.Messages)
			}
		})
	}
}

// atNewestLevel configures a shard whose cluster has finished its upgrade.
func atNewestLevel(c *Config) { c.FeatureLevel = func() uint32 { return pb.FeatureLevel } }

// The first of two subscriptions on one feed moves to a fork when it is edited. It must still recognize a resent message
// once the original feed no longer does.
func TestG04RebindKeepsDeduplicationKeys(t *testing.T) {
	for name, leave := range map[string]func(ts *testShard, other uint64){
		"the other subscription is edited":  func(ts *testShard, other uint64) { ts.rebind(other, "shop.refunds", "") },
		"the other subscription is deleted": (*testShard).unsubscribe,
	} {
		t.Run(name, func(t *testing.T) {
			withShard(t, atNewestLevel, func(t *testing.T, ts *testShard) {
				sub := ts.subscribe("shop.orders", model.Limits{})
				other := ts.subscribe("shop.orders", model.Limits{})
				p := ts.connect("r1", 1)
				p.publishKeyed("shop.orders", "p", tenMinutes, "1", "2")
				ts.rebind(sub, "shop.*", "")
				leave(ts, other)

				p.publishKeyed("shop.orders", "p", tenMinutes, "1", "2", "3")
				ts.wantPending(sub, span(1, 3))
				ts.restart()
				p = ts.reconnect(p)
				p.publishKeyed("shop.orders", "p", tenMinutes, "1", "2", "3", "4")
				ts.wantPending(sub, span(1, 4))
			})
		})
	}
}

func TestG14RebindWakesAnIdleConsumerForTheNewAddress(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("shop.orders", model.Limits{})
		ts.subscribe("shop.orders", model.Limits{})
		p, c := ts.connect("r1", 1), ts.connect("r2", 1)
		c.attach(attachment{sub: sub, gen: 1, credit: 10})
		ts.rebind(sub, "shop.*", "")
		ts.request(&pb.RebindRequest{Sub: sub, Address: "shop.stale", Version: 1}, nil)
		p.publish("shop.refunds", "1")
		wantSeqs(t, c, "1")
	})
}

func TestRebindReplacesTheSelector(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribeSelector("news", "JMSPriority = 9", model.Limits{})
		p := ts.connect("r1", 1)
		p.publishValues("news", "unselected")
		ts.rebind(sub, "news", "JMSPriority = 4")
		p.publishValues("news", "selected")
		ts.wantPending(sub, []uint64{1})
	})
}

func TestG01RebindContinuesAfterAFailoverAndGainsOnPublishers(t *testing.T) {
	withShard(t, func(c *Config) { c.CommandBytes = 4096 }, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("news", model.Limits{})
		other := ts.subscribe("news", model.Limits{})
		ts.connect("r1", 1).publishN("news", bodySet{count: 1000, size: 1})
		start := func() {
			ts.raft.set(func(f *fakeRaft) { f.hold = true })
			ts.leader.Handle("meta", &pb.RebindRequest{Sub: sub, Address: "news.#", Version: 1}, func(proto.Message, error) {})
			ts.wait()
		}
		start()
		ts.raft.applyHeld(true)
		ts.depose()
		ts.raft.release()
		ts.restart()
		if next, _, _ := ts.machine.ReadFork(sub, 1); next.GetAfter() == 0 {
			t.Fatalf("the next step is %v, want the middle of a fork", next)
		}

		p := ts.connect("r2", 1)
		start()
		for commands := 0; ts.cursor(sub).BindingVersion == 0; commands++ {
			if commands == 100 {
				t.Fatal("the fork does not reach the head")
			}
			p.publishN("news", bodySet{count: 100, size: 1}) // more than a command takes
			ts.raft.applyHeld(true)
			ts.sleep(10 * time.Millisecond)
		}
		ts.raft.release()
		ts.sleep(time.Second)
		if got, want := ts.pending(sub), ts.pending(other); !slices.Equal(got, want) {
			t.Errorf("the backlog has %d messages, want the same %d as the other subscription", len(got), len(want))
		}
	})
}

func TestG06RebindMovesTheRefusalOfAFullBacklog(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("shop.orders", model.Limits{MaxMessages: 2, Overflow: model.OverflowReject})
		other := ts.subscribe("shop.orders", model.Limits{})
		p := ts.connect("r1", 1)
		p.publishN("shop.orders", bodySet{count: 3, size: 1})
		p.receive()
		ts.rebind(sub, "shop.refunds", "")
		if got := p.receive(); !strings.Contains(got, "cleared shop.orders") || !strings.Contains(got, "refusing shop.refunds") {
			t.Errorf("the router got %q, want only the new address refused", got)
		}
		p.publish("shop.orders", "stored")
		p.publish("shop.refunds", "refused")
		ts.wantPending(sub, []uint64{1, 2})
		ts.wantPending(other, []uint64{1, 2, 3})
	})
}

func TestSeekStopsAtTheLastRebind(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		ts.retain("shop.#", model.Limits{})
		sub := ts.subscribe("shop.orders", model.Limits{})
		p := ts.connect("r1", 1)
		p.publish("shop.refunds", "1")
		ts.rebind(sub, "shop.orders,shop.refunds", "")
		p.publish("shop.refunds", "2")
		ts.seek(sub, "latest", seekResult{backlog: 0, replayed: 0, skipped: 1})
		ts.seekFails(sub, "1", "last edit")
		ts.seekFails(sub, "-1h", "the earliest is sequence 2")
		ts.seekFails(sub, "earliest", "the earliest is sequence 2")
		ts.seek(sub, "2", seekResult{backlog: 1, replayed: 1, skipped: 0})
	})
}

// ordersMover has a dead-letter address only for shop.orders.
type ordersMover struct{ *fakeMover }

func (m ordersMover) DeadLetterAddress(address string, _ model.Cause) string {
	if model.Subscribes(address, "shop.orders") {
		return "dead"
	}
	return ""
}

func TestBacklogKeepsItsDeadLetterAddressAfterARebind(t *testing.T) {
	mover := ordersMover{new(fakeMover)}
	withShard(t, func(c *Config) { c.Mover = mover }, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("shop.orders", model.Limits{})
		p, c := ts.connect("r1", 1), ts.connect("r2", 1)
		p.publishValues("shop.orders", "a")
		ts.rebind(sub, "shop.refunds", "")
		c.attach(attachment{sub: sub, gen: 1, credit: 10})
		c.outcome(onLink{sub: sub, gen: 1}, rpc.Rejected, 0, wantSeqs(t, c, "1")...)
		ts.sleep(time.Second)
		ts.wantMoved(mover.fakeMover, "dead:a(rejected shop.orders/1.1 of s1 x1)")
	})
}
