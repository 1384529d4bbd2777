package leader

import (
	"fmt"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
	"github.com/posthouse/posthouse/waypoint/model"
)

// commandsBefore lets the work of send pile up behind one command, and returns how many commands precede the wanted one.
func (ts *testShard) commandsBefore(send func(), wanted func(*shard.Command) bool) int {
	ts.t.Helper()
	start := ts.raft.count()
	ts.raft.set(func(f *fakeRaft) { f.hold = true })
	send()
	ts.raft.release()
	n := slices.IndexFunc(ts.raft.all()[start:], wanted)
	if n < 0 {
		ts.t.Fatal("the wanted command was not proposed")
	}
	return n
}

func TestG15OutcomesTakeTurns(t *testing.T) {
	withShard(t, func(c *Config) { c.CommandBytes = 4000 }, func(t *testing.T, ts *testShard) {
		heavy := ts.subscribe("news", model.Limits{})
		light := ts.subscribe("news", model.Limits{})
		bob := ts.connect("bob", 1)
		alice := ts.connect("alice", 1)
		bob.attach(heavy, 1, 40)
		alice.attach(light, 1, 1)
		ts.connect("p", 1).publishN("news", 40, 10)

		waited := ts.commandsBefore(func() {
			bob.modify(heavy, 1, 0, annotationMap{"a": strings.Repeat("x", 1000)}, bob.deliveries()...)
			alice.accept(light, 1, alice.deliveries()...)
		}, func(c *shard.Command) bool { return len(c.Ack) > 0 })
		if waited > 2 {
			t.Errorf("alice's acknowledgement waited for %d commands", waited)
		}
	})
}

func TestG15SeeksTakeTurnsWithPublishes(t *testing.T) {
	// With this clock, each seek uses up the scan time of its batch.
	var readings atomic.Int64
	slowClock := func() time.Time { return time.Unix(readings.Add(1), 0) }
	withShard(t, func(c *Config) { c.Clock = slowClock }, func(t *testing.T, ts *testShard) {
		var seeks []*pb.SeekRequest
		for range 10 {
			seeks = append(seeks, ts.seekRequest(ts.subscribe("bob", model.Limits{}), "latest"))
		}
		alice := ts.connect("alice", 1)

		waited := ts.commandsBefore(func() {
			for _, seek := range seeks {
				ts.leader.Handle("meta", seek, func(proto.Message, error) {})
			}
			ts.wait()
			alice.publish("alice", "x")
		}, func(c *shard.Command) bool { return len(c.Publish) > 0 })
		if waited != 1 || ts.cursor(seeks[9].Sub).Seeks != 1 {
			t.Errorf("alice's publish waited for %d commands, and the last cursor has %d seeks", waited, ts.cursor(seeks[9].Sub).Seeks)
		}
	})
}

func TestG15DiskShareRefusesOnlyItsUser(t *testing.T) {
	share := &DiskShare{User: "me", BacklogBytes: 3 * shard.MessageBytes(1)}
	withShard(t, func(c *Config) { c.DiskShare = func() *DiskShare { return share } }, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("news", model.Limits{})
		router := ts.connect("r1", 1)
		for _, step := range []struct {
			user string
			want uint64
		}{{"me", 3}, {"me", 3}, {"alice", 8}} {
			router.publishItems(slices.Repeat([]rpc.PublishItem{{User: step.user, Address: "news", Payload: []byte("x")}}, 5)...)
			refused := strings.Contains(router.receive(), "disk")
			if got := ts.backlog(sub); got != step.want || refused != (step.user == share.User) {
				t.Fatalf("%s has filled the backlog to %d messages, want %d (refused: %v)", step.user, got, step.want, refused)
			}
		}
	})
}

func TestG15DeadLettersAreChargedToTheirSubscriber(t *testing.T) {
	withMover(t, func(t *testing.T, ts *testShard, mover *fakeMover) {
		sub := ts.subscribe("jobs", model.Limits{})
		ts.subscribe("dead", model.Limits{})
		router := ts.connect("r1", 1)
		router.attach(sub, 1, 1)
		router.publishValues("jobs", "poison")
		router.outcome(sub, 1, rpc.Rejected, 0, router.deliveries()...)

		letter := mover.got[0]
		item := rpc.PublishItem{User: letter.User, Address: letter.Address, Payload: letter.Payload, Key: &letter.Key}
		router.publishItems(item)
		if ts.machine.Dedup.HeldBy("me") == 0 {
			t.Error("the subscription's owner is not charged for the key")
		}
		if p := item.Publisher(); p == rpc.NewPublisher("me", 0) || p == rpc.NewPublisher(rpc.MovedFor+"alice", 0) {
			t.Error("the dead letter shares its turn with other messages")
		}
	})
}

func TestG15DelayedMessagesLeaveAShare(t *testing.T) {
	withShard(t, func(c *Config) { c.DelayedMessages = 2000 }, func(t *testing.T, ts *testShard) {
		sub := ts.subscribeShared("jobs", model.Limits{})
		ts.onLoop(func(s *leaderState) { s.links.openCursor(sub).payer = "bob" })
		router := ts.connect("r1", 1)
		router.attachAll(sub, 1, 100)
		router.publish("jobs", slices.Repeat([]string{delayedBy(t, time.Hour)}, 2000)...)
		wantHeld := func(want int64) {
			ts.onLoop(func(s *leaderState) {
				if got := s.dispatcher.delays.entries.Held("bob"); got != want {
					t.Errorf("bob holds %d delayed messages, want %d", got, want)
				}
			})
		}
		wantHeld(1800)
		ts.unsubscribe(sub)
		wantHeld(0)
	})
}

func TestG15PreparedTransactionsLeaveAShare(t *testing.T) {
	withTransactions(t, model.Limits{}, model.Limits{}, func(t *testing.T, x *txnTest) {
		x.onLoop(func(s *leaderState) { s.transactions.preparedBytes.Add("bob", maxPreparedBytes*9/10) })
		first := x.prepare(part(nil, "m"), 0)
		for i, user := range []string{"bob", "alice"} {
			p := part(nil, "m")
			p.Id = proto.CloneOf(first)
			p.Id.Number += uint64(i + 1)
			batch := x.a.partBatch(p)
			batch.Items[0].User = user
			x.a.send(batch)
			if got := x.a.receive(); strings.Contains(got, "refused") != (user == "bob") {
				t.Errorf("%s got %q", user, got)
			}
		}
	})
}

func TestG15QueueSelectorsYield(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		const messages = 50
		sub := ts.subscribeShared("jobs", model.Limits{})
		router := ts.connect("r1", 1)
		router.send(&pb.Attach{Sub: sub, Gen: 1, Selector: fmt.Sprintf("color LIKE '%%%sb%%'", strings.Repeat("a_", 1000))})
		router.send(&pb.ReattachDone{})
		router.publish("jobs", slices.Repeat([]string{colored(strings.Repeat("a", 4000), 1)}, messages)...)
		ts.onLoop(func(s *leaderState) {
			for session := range s.sessions.all() {
				s.dispatcher.setCredit(session, &pb.Credit{Sub: sub, Gen: 1, Limit: 1})
			}
			more := s.dispatcher.run()
			if examined := s.dispatcher.find(sub).next; !more || examined == 0 || examined > messages/2 {
				t.Errorf("one step has examined %d of %d messages (more: %v)", examined, messages, more)
			}
		})
	})
}

func TestG15PublisherRestsAfterALongCommand(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		const commandTime = 300 * time.Millisecond
		ts.subscribeViews("out", "color <> '%d'", 30)
		first := ts.connect("r1", 1)
		second := ts.connect("r2", 1)
		wide := first.partBatch(part(nil, slices.Repeat([]string{colored("red", 1)}, 400)...))
		wide.Items[0].User = "bob"
		ts.raft.set(func(f *fakeRaft) { f.hold = true })
		first.send(wide)
		ts.sleep(commandTime)
		ts.raft.release()

		isDeferred := func(user string) bool {
			second.publishItems(rpc.PublishItem{User: user, Address: "news", Payload: []byte("x"), Resumes: true})
			return strings.Contains(second.receive(), "(deferred")
		}
		if !isDeferred("bob") || isDeferred("alice") {
			t.Error("want bob to be deferred, and not alice")
		}
		ts.sleep(commandTime)
		if isDeferred("bob") {
			t.Error("bob is deferred after his rest")
		}
	})
}
