package leader

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/test/harness/testenv"
	"github.com/posthouse/posthouse/waypoint/internal/leader/disk"
	"github.com/posthouse/posthouse/waypoint/internal/leader/ingest"
	"github.com/posthouse/posthouse/waypoint/internal/leader/move"
	"github.com/posthouse/posthouse/waypoint/internal/leader/pressure"
	"github.com/posthouse/posthouse/waypoint/internal/leader/work"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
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
		bob.attach(attachment{sub: heavy, gen: 1, credit: 40})
		alice.attach(attachment{sub: light, gen: 1, credit: 1})
		ts.connect("p", 1).publishN("news", bodySet{count: 40, size: 10})

		waited := ts.commandsBefore(func() {
			bob.modify(onLink{sub: heavy, gen: 1}, 0, annotationMap{"a": strings.Repeat("x", 1000)}, bob.deliveries()...)
			alice.accept(onLink{sub: light, gen: 1}, alice.deliveries()...)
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
	share := &disk.Share{User: "me", BacklogBytes: 3 * shard.MessageBytes(1)}
	withShard(t, func(c *Config) { c.DiskShare = func() *disk.Share { return share } }, func(t *testing.T, ts *testShard) {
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
		router.attach(attachment{sub: sub, gen: 1, credit: 1})
		router.publishValues("jobs", "poison")
		router.outcome(onLink{sub: sub, gen: 1}, rpc.Rejected, 0, router.deliveries()...)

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

// Bob's queue is full of delayed messages. It stops at its share of the budget and says so, and alice's queue goes on.
func TestG15DispatchBudgetLeavesAShare(t *testing.T) {
	const limit = 400_000
	budget := NewDispatchBudget(limit)
	var events eventLog
	configure := func(c *Config) {
		c.DispatchBudget = budget
		c.Events = events.record
	}
	withShard(t, configure, func(t *testing.T, ts *testShard) {
		bobs, alices := ts.subscribeShared("bob", model.Limits{}), ts.subscribeShared("alice", model.Limits{})
		ts.onLoop(func(s *leaderState) {
			s.links.openCursor(bobs).payer = "bob"
			s.links.openCursor(alices).payer = "alice"
		})
		bob, alice := ts.connect("r1", 1), ts.connect("r2", 1)
		bob.attachAll(attachments{sub: bobs, links: 1, credit: 100})
		bob.publish("bob", append(slices.Repeat([]string{delayedBy(t, time.Hour)}, 2000), "plain")...)
		bob.after(ts, 6*time.Second)
		stall := ts.stats(bobs).Stalls[0]
		if stall.Reason != rpc.StallMemory || stall.Size < limit*3/4 || stall.Size > limit {
			t.Errorf("got the stall %v, want one for about three quarters of %d bytes", stall, limit)
		}
		if got := events.since(ts, 0); !strings.HasSuffix(got, " out-of-memory") {
			t.Errorf("got the events %q, want an alarm", got)
		}

		alice.attachAll(attachments{sub: alices, links: 1, credit: 100})
		alice.publish("alice", append(slices.Repeat([]string{delayedBy(t, time.Hour)}, 100), "plain")...)
		alice.after(ts, time.Second, 2102)

		ts.request(&pb.DropMessagesRequest{Sub: bobs, Through: 1500}, nil)
		bob.after(ts, time.Second, 2001)
		ts.unsubscribe(bobs)
		ts.unsubscribe(alices)
		if u := budget.Usage(); u.Entries != 0 || u.Users != 0 {
			t.Errorf("%d bytes of %d users are still charged", u.Entries, u.Users)
		}
	})
}

// One after the other, many queues of one user take their shares of the budget. The earlier ones give some back, so that a
// small queue still passes over its messages, and nothing that they have shed is lost.
func TestG14SmallQueueGoesOnBesideLargeOnes(t *testing.T) {
	testenv.Slow(t)
	const queues, perQueue = 30, 4000
	budget := NewDispatchBudget(4 << 20)
	withShard(t, func(c *Config) { c.DispatchBudget = budget }, func(t *testing.T, ts *testShard) {
		worker := ts.connect("r1", 1)
		later := delayedBy(t, time.Hour)
		var first uint64
		for i := range queues {
			name := fmt.Sprint("large", i)
			sub := ts.subscribeShared(name, model.Limits{MaxInFlight: perQueue})
			first = cmp.Or(first, sub)
			worker.attachAll(attachments{sub: sub, links: 1, credit: 1})
			worker.publish(name, slices.Repeat([]string{later}, perQueue)...)
			ts.sleep(time.Second)
		}
		if u := budget.Usage(); u.Entries > u.Limit {
			t.Errorf("the large queues hold %d bytes, more than the limit", u.Entries)
		}

		worker.attach(attachment{sub: ts.subscribeShared("small", model.Limits{}), gen: 1, credit: 10})
		worker.publish("small", append(slices.Repeat([]string{later}, 100), "plain")...)
		worker.after(ts, time.Second, queues*perQueue+101)

		ts.sleep(time.Hour)
		worker.send(&pb.Credit{Sub: first, Gen: 1, Limit: perQueue})
		for next := uint64(1); next <= perQueue; {
			list := slices.DeleteFunc(worker.deliveries(), func(d rpc.Deliver) bool { return d.Sub != first })
			if len(list) == 0 || list[0].Seq != next || list[0].Redelivered {
				t.Fatalf("got %d messages of the first queue, want those from %d on", len(list), next)
			}
			worker.accept(onLink{sub: first, gen: 1}, list...)
			next += uint64(len(list))
		}
	})
}

func TestG15PreparedTransactionsLeaveAShare(t *testing.T) {
	withTransactions(t, model.Limits{}, model.Limits{}, func(t *testing.T, x *txnTest) {
		x.onLoop(func(s *leaderState) { s.transactions.PreparedBytes.Add("bob", ingest.MaxPreparedBytes*9/10) })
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
			s.dispatcher.setCredit(router.s, &pb.Credit{Sub: sub, Gen: 1, Limit: 1})
			more := s.dispatcher.run()
			if examined := s.dispatcher.find(sub).core.Scanned().Seq; !more || examined == 0 || examined > messages/2 {
				t.Errorf("one step has examined %d of %d messages (more: %v)", examined, messages, more)
			}
		})
	})
}

func TestG15PublisherHasACooldownAfterALongCommand(t *testing.T) {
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
		ts.sleep(2 * commandTime)
		if isDeferred("bob") {
			t.Error("bob is deferred after his rest")
		}
	})
}

// A pattern's feed stores the address with each message, so a long one counts toward its limits, and those of no other.
func TestG15LongAddressesCountInPatterns(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		address := "n." + strings.Repeat("x", 998)
		plain := ts.subscribe(address, model.Limits{})
		pattern := ts.subscribe("n.*", model.Limits{MaxBytes: 3500})
		ts.connect("r1", 1).publish(address, "1", "2", "3", "4", "5")
		if ts.backlog(plain) != 5 || ts.backlog(pattern) != 3 {
			t.Fatalf("got backlogs of %d and %d messages, want 5 and 3", ts.backlog(plain), ts.backlog(pattern))
		}

		// The sizes must also add up for messages that are read from disk.
		ts.restart()
		router := ts.connect("r2", 1)
		router.attach(attachment{sub: pattern, gen: 1, credit: 10})
		router.accept(onLink{sub: pattern, gen: 1}, router.deliveries()[1:]...)
		if got := ts.cursor(pattern).Backlog; got.Messages != 1 || got.Bytes < 1000 {
			t.Errorf("got the backlog %v, want one message with its address", got)
		}
	})
}

func TestG15PatternsThatDoNotMatchAreWork(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		middle := strings.Repeat(".x", 24)
		for shape := range 64 {
			start := strings.NewReplacer("0", ".a", "1", ".*").Replace(fmt.Sprintf("%06b", shape))
			ts.subscribe("n"+start+middle+".never", model.Limits{})
		}
		items := make([]rpc.PublishItem, 2000)
		for i := range items {
			items[i] = rpc.PublishItem{User: "bob", Address: fmt.Sprint("n.a.a.a.a.a.a", middle, ".", i), Payload: []byte("x")}
		}
		router := ts.connect("r1", 1)
		router.publishItems(items...)
		if !strings.Contains(router.receive(), "(deferred") {
			t.Error("the lookups did not count toward the publisher's turn")
		}
	})
}

func TestG15AnnotationsStopGrowingWhenDiskSpaceIsLow(t *testing.T) {
	var survey atomic.Pointer[disk.Survey]
	withShard(t, func(c *Config) { c.DiskSurvey = survey.Load }, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("news", model.Limits{})
		router := ts.connect("r1", 1)
		router.publishN("news", bodySet{count: 10, size: 1})
		router.attach(attachment{sub: sub, gen: 1, credit: 10})
		deliveries := router.deliveries()
		padding := annotationMap{"a": strings.Repeat("x", 1000)}
		router.modify(onLink{sub: sub, gen: 1}, 0, padding, deliveries[:5]...)
		size := ts.machine.FeedSizes()[0].Needed
		if size < 5000 {
			t.Fatalf("the survey sees %d bytes, want the annotations too", size)
		}

		survey.Store(&disk.Survey{Threshold: size})
		ts.sleep(time.Second)
		router.modify(onLink{sub: sub, gen: 1}, 0, padding, deliveries[5:]...)
		ts.restart()
		if got := ts.cursor(sub).DiskBytes; got != size {
			t.Errorf("the subscription has %d bytes, want %d as before the shortage", got, size)
		}
	})
}

func TestG15UploadsLeaveDiskSpace(t *testing.T) {
	var space atomic.Pointer[disk.UploadSpace]
	withShard(t, func(c *Config) { c.UploadSpace = space.Load }, func(t *testing.T, ts *testShard) {
		ts.subscribe("news", model.Limits{})
		router := ts.connect("r1", 1)
		isRefused := func(user string, upload, offset uint64, size int) bool {
			router.send(&rpc.UploadPart{Upload: upload, Offset: offset, Address: "news", User: user, Payload: partAt(offset, size)})
			return strings.Contains(router.receive(), "disk")
		}
		if isRefused("bob", 1, 0, 5000) {
			t.Fatal("bob is refused although there is space")
		}
		space.Store(&disk.UploadSpace{Used: 5000, Free: 4000})
		if !isRefused("bob", 2, 0, 100) || isRefused("alice", 3, 0, 100) {
			t.Error("want bob's next large message to be refused, and not alice's")
		}
		if !isRefused("bob", 1, 5000, 100) {
			t.Error("bob's first message can still grow")
		}
		ts.sleep(time.Second)
		if _, bytes := ts.machine.UploadUsage(); bytes != 100 {
			t.Errorf("uploads take %d bytes, want only alice's 100", bytes)
		}
	})
}

// The parts that are on their way behind a refused one must not look like a gap, which would reset the session of all users.
func TestG15RefusedUploadKeepsTheSession(t *testing.T) {
	short := func(c *Config) {
		c.ShardCount = 1
		c.UploadSpace = func() *disk.UploadSpace { return &disk.UploadSpace{Used: 1 << 30, Free: 5000} }
	}
	withShard(t, short, func(t *testing.T, ts *testShard) {
		ts.subscribe("news", model.Limits{})
		router := ts.connect("r1", 1)
		ts.raft.set(func(f *fakeRaft) { f.hold = true })
		router.publish("news", "so that the parts share the next batch")
		for offset := range uint64(3) {
			router.sendPart(uploadPart{upload: 1, offset: offset * 1000, size: 1000})
		}
		ts.raft.applyHeld(true)
		router.sendPart(uploadPart{upload: 1, offset: 3000, size: 100})
		ts.raft.release()
		if got := router.receive(); !strings.Contains(got, "disk") || router.ended != "" {
			t.Errorf("got %q and the reset %q, want only refusals of the upload", got, router.ended)
		}
		if n, _ := ts.machine.UploadUsage(); n != 0 {
			t.Error("the parts before the refused one are still stored")
		}
	})
}

// slowMover takes 100 ms for each job.
type slowMover struct{ fakeMover }

func (m *slowMover) Move(ctx context.Context, list []move.Message) []error {
	time.Sleep(100 * time.Millisecond)
	return m.fakeMover.Move(ctx, list)
}

func TestDeadLettersOfOneUserTakeTurns(t *testing.T) {
	withShard(t, func(c *Config) { c.Mover = &slowMover{fakeMover{to: "dead"}} }, func(t *testing.T, ts *testShard) {
		busy := ts.subscribe("busy", model.Limits{})
		quiet := ts.subscribe("quiet", model.Limits{})
		router := ts.connect("r1", 1)
		router.attach(attachment{sub: busy, gen: 1, credit: 100})
		router.attach(attachment{sub: quiet, gen: 1, credit: 1})
		rejectOne := func(sub uint64, address string) {
			router.publishValues(address, "poison")
			router.outcome(onLink{sub: sub, gen: 1}, rpc.Rejected, 0, router.deliveries()...)
		}
		rejectOne(busy, "busy")
		rejectOne(quiet, "quiet")
		for range 20 {
			rejectOne(busy, "busy")
			ts.sleep(50 * time.Millisecond)
		}
		if ts.backlog(quiet) != 0 {
			t.Error("a dead letter still waits behind the later ones of another subscription")
		}
		ts.sleep(time.Second) // for the last job
	})
}

// stuckMover never finishes the moves of one user.
type stuckMover struct {
	fakeMover
	user string
}

func (m *stuckMover) Move(ctx context.Context, list []move.Message) []error {
	if list[0].User == rpc.MovedFor+m.user {
		<-ctx.Done()
	}
	return m.fakeMover.Move(ctx, list)
}

func TestG15DeadLettersOfOneUserDelayNoOthers(t *testing.T) {
	mover := &stuckMover{to: "dead", user: "me"}
	withShard(t, func(c *Config) { c.Mover = mover }, func(t *testing.T, ts *testShard) {
		var subs []uint64
		for range 2 * maxMoveJobs {
			subs = append(subs, ts.subscribe("jobs", model.Limits{}))
		}
		const alice = 100
		ts.request(&pb.UpdateCursorsRequest{Start: []*pb.StartCursor{{Sub: alice, Address: "jobs", Owner: "alice", Name: "s"}}}, nil)
		router := ts.connect("r1", 1)
		router.publishValues("jobs", "poison")
		for _, sub := range append(subs, alice) {
			router.attach(attachment{sub: sub, gen: 1, credit: 1})
			router.outcome(onLink{sub: sub, gen: 1}, rpc.Rejected, 0, router.deliveries()...)
		}
		if got := ts.backlog(alice); got != 0 {
			t.Error("alice's dead letter waits for those of another user")
		}
	})
}

func TestG15PreparedSettlementsAreClaimed(t *testing.T) {
	withTransactions(t, model.Limits{}, model.Limits{}, func(t *testing.T, x *txnTest) {
		first := x.prepare(part(nil, "m"), 0)
		x.onLoop(func(s *leaderState) {
			held := &s.transactions.PreparedBytes
			held.Add("others", ingest.MaxPreparedBytes-ingest.PreparedOverhead-held.Total())
		})
		p := part(x.held)
		p.Id = proto.CloneOf(first)
		p.Id.Number++
		x.a.send(x.a.partBatch(p))
		if got := x.a.receive(); !strings.Contains(got, "memory") {
			t.Errorf("got %q, want a refusal although the part has no payload", got)
		}
	})
}

func TestG15WindowCountsDeliveries(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("news", model.Limits{})
		router := ts.connect("r1", 1)
		router.publishN("news", bodySet{count: 10, size: 1})
		router.send(&pb.DeliveryWindow{Bytes: 1 << 40, Deliveries: 3})
		router.attach(attachment{sub: sub, gen: 1, credit: 10})
		first := len(router.deliveries())
		router.send(&pb.DeliveryWindow{Bytes: 1 << 40, Deliveries: 5})
		if second := len(router.deliveries()); first != 3 || second != 2 {
			t.Errorf("got %d and then %d deliveries, want 3 and 2", first, second)
		}
	})
}

// While another leader of the node has a wide transaction of bob, his next ones wait, and those of alice do not.
func TestG15WideTransactionsOfOneUserTakeTurns(t *testing.T) {
	node := pressure.NewMemory(1<<29, 1<<30)
	withShard(t, func(c *Config) { c.Memory = node }, func(t *testing.T, ts *testShard) {
		sub := ts.subscribeViews("out", "color <> '%d'", 30)
		router := ts.connect("r1", 1)
		isDeferred := func(user string) bool {
			wide := router.partBatch(part(nil, slices.Repeat([]string{colored("red", 1)}, 400)...))
			wide.Items[0].User = user
			wide.Items[0].Resumes = true
			router.send(wide)
			return strings.Contains(router.receive(), "(deferred")
		}
		otherLeader := work.NewWideSlots(&node.Wide)
		otherLeader.Take(rpc.NewPublisher("bob", 0))
		if !isDeferred("bob") || isDeferred("alice") {
			t.Fatal("want bob to be deferred, and not alice")
		}
		otherLeader.Release()
		ts.sleep(time.Second)
		if isDeferred("bob") || ts.backlog(sub) != 800 {
			t.Errorf("after the other transaction, the backlog has %d of 800 messages", ts.backlog(sub))
		}
		if !otherLeader.Take(rpc.NewPublisher("bob", 0)) {
			t.Error("the slot was not released")
		}
	})
}

func TestG15UsersTakeTurnsAtDispatch(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		c := ts.connect("r1", 1)
		for range 20 {
			c.attach(attachment{sub: ts.subscribeOwned("news", "bob"), gen: 1, credit: 1})
		}
		alices := ts.subscribeOwned("news", "alice")
		c.attach(attachment{sub: alices, gen: 1, credit: 1})
		ts.connect("r2", 1).publish("news", "1")
		all := c.deliveries()
		if place := slices.IndexFunc(all, func(d rpc.Deliver) bool { return d.Sub == alices }); place < 0 || place > 1 {
			t.Errorf("alice's message came after %d others of %d", place, len(all))
		}
	})
}
