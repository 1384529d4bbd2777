package leader

import (
	"maps"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/test/harness/testenv"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// publishGroups publishes one message to "jobs" for each group-id. An empty one stands for no group.
func (a *fakeClient) publishGroups(groups ...string) {
	bodies := make([]string, len(groups))
	for i, id := range groups {
		bodies[i] = string((&amqp.Message{Properties: &amqp.Properties{GroupID: id}, Data: [][]byte{{0}}}).Append(nil))
	}
	a.publish("jobs", bodies...)
}

// Groups move although their owner always has credit.
func TestMessageGroupsScaleOutUnderABacklog(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribeShared("jobs", model.Limits{MaxInFlight: 16})
		clients := []*fakeClient{ts.connect("a", 1), ts.connect("b", 1)}
		clients[0].publishGroups(slices.Repeat([]string{"w", "x", "y", "z"}, 50)...)
		for _, c := range clients {
			c.attachAll(attachments{sub: sub, links: 1, credit: 1000})
		}
		var held [2][]rpc.Deliver
		var done [2]int
		for range 200 {
			for i, c := range clients {
				if held[i] = append(held[i], c.deliveries()...); len(held[i]) > 0 {
					c.accept(onLink{sub: sub, gen: 1}, held[i][0])
					held[i] = held[i][1:]
					done[i]++
				}
			}
		}
		if done != [2]int{108, 92} { // a had 16 messages when b attached
			t.Errorf("the consumers processed %v messages, want 108 and 92", done)
		}
	})
}

// Groups stay with their consumers under a new leader, although nothing was in flight.
func TestMessageGroupsStayAfterALeaderChange(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribeShared("jobs", model.Limits{})
		a, b := ts.connect("a", 1), ts.connect("b", 1)
		a.attachAll(attachments{sub: sub, links: 1, credit: 1})
		a.publishGroups("x")
		got := wantSeqs(t, a, "1")
		a.accept(onLink{sub: sub, gen: 1}, got...)
		b.attachAll(attachments{sub: sub, links: 1, credit: 10})
		ts.restart()
		b = ts.reconnect(b)
		b.send(&pb.Attach{Sub: sub, Gen: 1, Credit: 10, Active: true}, &pb.ReattachDone{})
		b.publishGroups("", "x", "y")
		wantSeqs(t, b, "2")
		a = ts.reconnect(a)
		a.send(&pb.Attach{Sub: sub, Gen: 1, Active: true, Buckets: []*pb.BucketClaim{{Bucket: uint32(got[0].Bucket), Seq: 1}}}, &pb.ReattachDone{})
		wantSeqs(t, b, "4")
		a.send(&pb.Credit{Sub: sub, Gen: 1, Limit: 1})
		wantSeqs(t, a, "3")
	})
}

// groupConsumer is a router with one link.
type groupConsumer struct {
	*fakeClient
	gen, limit, received uint64
	held                 map[uint64]rpc.Deliver
}

// Consumers acknowledge, fail, time out, release, detach and die at random, under changing leaders. No group is ever at two
// consumers, and no message is sent before an earlier one of its group that is still in the backlog and not in flight.
func TestG03MessageGroupsKeepOrder(t *testing.T) {
	for seed := range testenv.Seeds(testenv.Size(10, 300)) {
		t.Logf("seed %d", seed)
		rnd := rand.New(rand.NewPCG(seed, 0))
		withShard(t, func(c *Config) { c.CacheBytes = int64(1 + rnd.IntN(2)<<20) }, func(t *testing.T, ts *testShard) {
			limits := model.Limits{MaxInFlight: 12, RedeliveryDelayMS: uint64(rnd.IntN(2) * 100), MaxActiveConsumers: uint64(max(rnd.IntN(5)-2, 0))}
			limits.AckTimeoutMS = 50
			sub := ts.subscribeShared("jobs", limits)
			p := ts.connect("p", 1)
			var consumers []*groupConsumer
			for _, name := range []string{"a", "b", "c"} {
				c := &groupConsumer{fakeClient: ts.connect(name, 1), gen: 1, held: map[uint64]rpc.Deliver{}}
				c.attachAll(attachments{sub: sub, links: 1, credit: 0})
				consumers = append(consumers, c)
			}
			backlog, published := map[uint64]string{}, uint64(0)
			receive := func() {
				for _, c := range consumers {
					for _, d := range c.deliveries() {
						for seq, group := range backlog {
							if limits.MaxActiveConsumers != 1 && (group == "" || group != backlog[d.Seq]) {
								continue
							}
							_, own := c.held[seq]
							elsewhere := slices.ContainsFunc(consumers, func(o *groupConsumer) bool { return o != c && o.held[seq].Seq != 0 })
							if elsewhere || (seq < d.Seq && !own) {
								t.Fatalf("%s got message %d out of order with message %d of group %q", c.name, d.Seq, seq, group)
							}
						}
						c.held[d.Seq] = d
						c.received++
					}
				}
			}
			settle := func(c *groupConsumer, state rpc.OutcomeState, flags uint8) {
				if len(c.held) == 0 {
					return
				}
				d := c.held[slices.Sorted(maps.Keys(c.held))[rnd.IntN(len(c.held))]]
				if delete(c.held, d.Seq); state == rpc.Accepted {
					delete(backlog, d.Seq)
				}
				c.outcome(onLink{sub: sub, gen: c.gen}, state, flags, d)
			}
			grant := func(c *groupConsumer) {
				c.limit += uint64(1 + rnd.IntN(4))
				c.send(&pb.Credit{Sub: sub, Gen: c.gen, Limit: c.limit})
			}
			for range 300 {
				switch c, n := consumers[rnd.IntN(len(consumers))], rnd.IntN(100); {
				case n < 25:
					published++
					backlog[published] = []string{"", "w", "x", "y", "z"}[rnd.IntN(5)]
					p.publishGroups(backlog[published])
				case n < 45:
					grant(c)
				case n < 75:
					settle(c, rpc.Accepted, 0)
				case n < 82:
					settle(c, rpc.Released, 0)
				case n < 87:
					settle(c, rpc.Modified, rpc.FlagFailed)
				case n < 89:
					settle(c, rpc.Modified, rpc.FlagFailed|rpc.FlagOverdue)
				case n < 93:
					time.Sleep(300 * time.Millisecond)
				case n < 95:
					c.send(&pb.Detach{Sub: sub, Gen: c.gen})
					*c = groupConsumer{fakeClient: c.fakeClient, gen: c.gen + 1, held: map[uint64]rpc.Deliver{}}
					c.attach(attachment{sub: sub, gen: c.gen, credit: 0})
				case n < 97:
					*c = groupConsumer{fakeClient: ts.connect(c.name, c.incarnation+1), gen: 1, held: map[uint64]rpc.Deliver{}}
					c.attachAll(attachments{sub: sub, links: 1, credit: 0})
				default:
					ts.restart()
					p = ts.reconnect(p)
					for _, i := range rnd.Perm(len(consumers)) {
						c := consumers[i]
						c.fakeClient, c.limit, c.received = ts.reconnect(c.fakeClient), c.limit-c.received, 0
						attach := &pb.Attach{Sub: sub, Gen: c.gen, Credit: c.limit, Active: len(c.held) > 0}
						for _, d := range c.held {
							attach.Unacked = append(attach.Unacked, &pb.UnackedDelivery{Seq: d.Seq, Attempts: d.Attempts, Bucket: uint32(d.Bucket)})
						}
						c.send(attach, &pb.ReattachDone{})
					}
				}
				receive()
			}
			for round := 0; len(backlog) > 0; round++ {
				if round == 1000 {
					t.Fatalf("dispatch has stopped with %v", backlog)
				}
				time.Sleep(100 * time.Millisecond)
				for _, c := range consumers {
					receive()
					grant(c)
					receive()
					settle(c, rpc.Accepted, 0)
				}
			}
		})
	}
}
