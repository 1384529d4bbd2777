package sim

import (
	"errors"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/posthouse/posthouse/raft"
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/storage/storagetest"
	"github.com/posthouse/posthouse/test/harness/testenv"
	"github.com/posthouse/posthouse/waypoint"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// groupImage is the exported state of a group. The zero value is an empty group.
type groupImage struct {
	header storage.Header
	chunks [][]byte
}

func (c *Cluster) must(err error) {
	c.T.Helper()
	if err != nil {
		c.T.Fatal(err)
	}
}

func (c *Cluster) readImage(e exportReader) groupImage {
	c.T.Helper()
	image := groupImage{header: e.Header()}
	for last := false; !last; {
		chunk, end, err := e.Chunk(uint64(len(image.chunks)))
		c.must(err)
		image.chunks, last = append(image.chunks, slices.Clone(chunk)), end
	}
	c.must(e.Close())
	return image
}

// images exports the groups of node a, one after the other.
func (c *Cluster) images() (list []groupImage) {
	c.T.Helper()
	for _, id := range waypointGroups {
		state, err := c.Node("a").Store().State(id)
		c.must(err)
		e, err := state.Export(c.T.Context())
		c.must(err)
		list = append(list, c.readImage(e))
	}
	return list
}

// noCommands is the state machine of a group whose log has no commands.
type noCommands struct{}

func (noCommands) Apply(*storage.Batch, raft.Entry) any { panic("unexpected command") }
func (noCommands) Applied(uint64)                       {}
func (noCommands) Restore() error                       { return nil }

// rebuild replaces the disk of node a, which is down, with the images. It restores or recovers the node, and starts it.
func (c *Cluster) rebuild(images []groupImage, restored bool) (before waypoint.Summary, report waypoint.RecoveryReport) {
	c.T.Helper()
	ctx := c.T.Context()
	c.Wipe("a")
	sc := storagetest.Config(c.T, c.Node("a").FS, "data")
	sc.Node, sc.SegmentBytes, sc.Logger = "a", 8<<10, slog.New(slog.DiscardHandler)
	disk, err := storage.Open(ctx, sc)
	c.must(err)
	cfg := raft.RecoveryConfig{Store: disk, Peers: c.peers(), Restored: true, Machines: map[uint32]raft.StateMachine{}, Fatal: sc.Fatal}
	for id, image := range images {
		if cfg.Machines[uint32(id)] = (noCommands{}); image.chunks == nil {
			continue
		}
		state, err := disk.State(uint32(id))
		c.must(err)
		im, err := state.Import(image.header)
		c.must(err)
		for _, chunk := range image.chunks {
			_, err = im.Put(chunk)
			c.must(err)
		}
		c.must(im.Finish(ctx, storage.SnapshotRecord{}))
	}
	if !restored { // only a member's directory can be recovered
		c.must(raft.Recover(ctx, cfg))
		cfg.Restored = false
		node, err := raft.Open(raft.Config{Store: disk, Peers: cfg.Peers, Listener: c.Net.Listen("a"), Dial: c.dialer("a"), Fatal: sc.Fatal})
		c.must(err)
		g, err := node.Group(0, noCommands{})
		c.must(err)
		c.Await("the node has formed a cluster", func() bool { return g.Leadership().Leader })
		c.must(node.Close(ctx))
		time.Sleep(time.Second) // each recovery derives its numbers from the clock
	}
	before, err = waypoint.Summarize(disk)
	c.must(err)
	report, err = waypoint.Recover(ctx, waypoint.RecoveryConfig{RecoveryConfig: cfg})
	c.must(errors.Join(err, disk.Close()))
	c.Up("a")
	return before, report
}

func (c *Cluster) operator() *waypoint.Admin { return c.Node("a").Admin() }

func (c *Cluster) subscription(id uint64) (s admin.Subscription) {
	c.T.Helper()
	s, err := c.operator().Subscription(c.T.Context(), admin.SubscriptionRef{ID: id})
	if err != nil || s.Error != "" {
		c.T.Fatalf("subscription %d: %v %s", id, err, s.Error)
	}
	return s
}

func (c *Cluster) publishAt(w *waypoint.Waypoint, address, text string) {
	c.T.Helper()
	c.Await(address+" is durable", func() bool { return admitsDurably(w.Store(), address) })
	result := make(resultChan, 1)
	w.Store().Publish(store.Publish{Address: address, Payload: []byte(text), Receipt: result})
	if r := await(c.T, "the result of a publish", result); r.Kind != store.Committed {
		c.T.Fatalf("publish to %s: %v, %v", address, r.Kind, r.Err)
	}
}

// watchedLink is a queueLink of any kind that records why it ended.
type watchedLink struct {
	queueLink
	ended chan *amqp.Error
}

func (l *watchedLink) Ended(err *amqp.Error)   { l.ended <- err }
func (l *watchedLink) Refused(err *amqp.Error) { l.ended <- err; l.attachProbe.Refused(err) }

// tryAttach returns nil and the error if the link is refused.
func tryAttach(w *waypoint.Waypoint, req store.SubscribeRequest) (*watchedLink, *amqp.Error) {
	l := &watchedLink{ended: make(chan *amqp.Error, 1)}
	l.result, l.deliveries = make(chan bool, 1), make(chan store.Delivery, 1000)
	if l.sub = w.Store().Subscribe(req, l); !<-l.result {
		return nil, <-l.ended
	}
	return l, nil
}

func (c *Cluster) attachAt(w *waypoint.Waypoint, req store.SubscribeRequest) *watchedLink {
	c.T.Helper()
	l, err := tryAttach(w, req)
	if err != nil {
		c.T.Fatalf("attach %s to %s: %v", req.LinkName, req.Source.Address, err)
	}
	return l
}

func (c *Cluster) take(l *watchedLink, n int) []store.Delivery {
	c.T.Helper()
	list := l.receive(n, time.Minute)
	if len(list) != n {
		c.T.Fatalf("got %d of %d messages", len(list), n)
	}
	return list
}

// close detaches the link and waits until its outcomes are committed.
func (l *watchedLink) close() {
	done := make(chan *amqp.Error, 1)
	l.sub.Detach(store.DetachInfo{Event: store.ConnectionClose}, func(err *amqp.Error) { done <- err })
	<-done
}

// durableRequest names a subscription by container-id and link name. It is shared if the name begins with "shared".
func durableRequest(name, address string) store.SubscribeRequest {
	return store.SubscribeRequest{
		Owner: "o", ContainerID: "c/1", LinkName: name, Shared: strings.HasPrefix(name, "shared"),
		Source: &amqp.Source{Address: address, Durable: amqp.DurabilityUnsettledState, ExpiryPolicy: amqp.ExpireNever},
	}
}

func queueRequest(address string) store.SubscribeRequest {
	return store.SubscribeRequest{Queue: true, Source: &amqp.Source{Address: address}}
}

// skewWorkload changes subscriptions, queues and the policy at random, and keeps an image of every group from each step.
type skewWorkload struct {
	*Cluster
	rng     *rand.Rand
	steps   [][]groupImage
	live    []admin.Subscription
	endedAt map[uint64]int // the step that removed each subscription
}

var (
	skewAddresses = []string{shardAddresses[0], shardAddresses[1], shardAddresses[2], "deep.x", "deep.y"}
	skewQueues    = []string{"q0", "q1", "q2"}
)

// randomPolicy returns a policy with a low default limit, which operators raise.
func (w *skewWorkload) randomPolicy() admin.PolicyDocument {
	p := model.Policy{Default: model.Rule{Defaults: model.Limits{MaxMessages: 3}}}
	p.Rules = append(p.Rules, model.Rule{Pattern: "deep.#", NamespaceDepth: uint64(1 + w.rng.IntN(2))})
	for _, address := range skewQueues {
		p.Rules = append(p.Rules, model.Rule{Pattern: address, Type: model.Queue})
	}
	if w.rng.IntN(2) == 0 {
		p.Rules = append(p.Rules, model.Rule{Pattern: shardAddresses[0], RetainAgeMS: 3_600_000})
	}
	return admin.PolicyDocument{Policy: p}
}

func requestOf(s admin.Subscription) store.SubscribeRequest {
	if s.Queue {
		return queueRequest(s.Address)
	}
	return durableRequest(strings.TrimPrefix(s.Name, "c/1/"), s.Address)
}

// randomOperation returns the next step. It ignores refusals, such as that of a policy that would move an address.
func (w *skewWorkload) randomOperation() func() {
	ctx, operator, node := w.T.Context(), w.operator(), w.Node("a").Waypoint()
	consume := func(req store.SubscribeRequest, n int) func() {
		return func() {
			if l, _ := tryAttach(node, req); l != nil {
				for _, d := range l.receive(n, 50*time.Millisecond) {
					l.sub.Outcome(d.Handle, amqp.Accepted{})
				}
				l.close()
			}
		}
	}
	kind := w.rng.IntN(14)
	switch {
	case kind == 0:
		policy := w.randomPolicy()
		return func() { _ = setPolicy(ctx, operator, policy) }
	case kind == 1:
		return consume(queueRequest(pick(w.rng, skewQueues)), 0)
	case kind <= 4 || len(w.live) == 0: // this may replace a subscription
		return consume(durableRequest(pick(w.rng, []string{"one", "two", "three", "shared1", "shared2"}), pick(w.rng, skewAddresses)), 0)
	}
	s := w.live[w.rng.IntN(len(w.live))]
	ref := admin.SubscriptionRef{ID: s.ID}
	switch kind {
	case 5:
		req := admin.DeleteSubscriptionRequest{SubscriptionRef: ref, Now: s.Queue || w.rng.IntN(2) == 0}
		return func() { _, _ = operator.DeleteSubscription(ctx, req) }
	case 6, 7:
		return func() {
			_, _ = operator.SetLimits(ctx, admin.SetLimitsRequest{SubscriptionRef: ref, Limits: model.Limits{MaxMessages: 500}})
		}
	case 8:
		return func() { _, _ = operator.Seek(ctx, admin.SeekRequest{SubscriptionRef: ref, To: "earliest"}) }
	case 9:
		return consume(requestOf(s), 2)
	}
	live := w.live
	return func() {
		results := make(resultChan, 2*len(live))
		for i := range cap(results) {
			node.Store().Publish(store.Publish{Address: live[i/2].Address, Payload: []byte("old"), Receipt: results})
		}
		for range cap(results) {
			<-results
		}
	}
}

// step runs one operation, and takes the images while it is in progress.
func (w *skewWorkload) step() {
	var wg sync.WaitGroup
	wg.Go(w.randomOperation())
	sleepRandom(w.rng, 20*delay)
	w.steps = append(w.steps, w.images())
	wg.Wait()
	live := w.active()
	for _, s := range w.live {
		if !slices.ContainsFunc(live, func(x admin.Subscription) bool { return x.ID == s.ID }) {
			w.endedAt[s.ID] = len(w.steps) - 1
		}
	}
	w.live = live
}

// active waits until no subscription is being created or removed, and returns them.
func (c *Cluster) active() (list []admin.Subscription) {
	c.T.Helper()
	c.Await("all subscriptions are active", func() bool {
		var err error
		list, err = c.operator().Subscriptions(c.T.Context(), admin.ListSubscriptionsRequest{})
		return err == nil && !slices.ContainsFunc(list, func(s admin.Subscription) bool { return s.State != "active" || s.Error != "" })
	})
	return list
}

// checkBacklogs verifies that every stored message is still in its subscription, unless the subscription was removed in the
// original history or a change of the policy has moved its address.
func (w *skewWorkload) checkBacklogs(before waypoint.Summary, report waypoint.RecoveryReport, metaStep int) {
	w.T.Helper()
	after := map[uint64]admin.Subscription{}
	for _, s := range w.active() {
		after[s.ID] = s
	}
	for _, b := range before.Backlogs {
		s, exists := after[b.ID]
		endedAt, ended := w.endedAt[b.ID]
		reported := slices.ContainsFunc(report.Repairs, func(r waypoint.Repair) bool {
			return r.ID == b.ID && (r.Action == "removed" || r.Action == "replaced")
		})
		switch {
		case exists && s.Messages == b.Messages:
		case !exists && ended && endedAt <= metaStep:
		case !exists && reported && (ended || strings.HasPrefix(b.Address, "deep.")):
		default:
			w.T.Errorf("backlog %+v: the subscription is now %+v (removed at step %d: %t)", b, s, endedAt, ended)
		}
	}
}

// checkService consumes, changes and removes every subscription.
func (w *skewWorkload) checkService() {
	w.T.Helper()
	ctx, operator, node := w.T.Context(), w.operator(), w.Node("a").Waypoint()
	list, addresses := w.active(), map[string]bool{}
	for _, s := range list {
		ref := admin.SubscriptionRef{ID: s.ID}
		_, err := operator.SetLimits(ctx, admin.SetLimitsRequest{SubscriptionRef: ref, Limits: model.Limits{MaxMessages: 1000}})
		if w.must(err); s.UnknownGap != "recovered" || s.AttachedNode != "" {
			w.T.Errorf("got %+v, want a gap and no link", s)
		}
		addresses[s.Address] = true
	}
	for address := range addresses {
		w.publishAt(node, address, "new")
	}
	for _, s := range list {
		l := w.attachAt(node, requestOf(s))
		for i, d := range w.take(l, int(s.Messages)+1) {
			if old := i < int(s.Messages); old != (string(d.Payload) == "old") || old != d.Redelivered || old != (d.DeliveryCount > 0) {
				w.T.Errorf("%s, delivery %d of %d: %+v", s.Name, i, s.Messages+1, d)
			}
			if i == 0 && (d.Gap == nil || d.Gap.UnknownCause != model.CauseRecovered) {
				w.T.Errorf("%s: the first delivery has the gap %+v", s.Name, d.Gap)
			}
			l.sub.Outcome(d.Handle, amqp.Accepted{})
		}
		l.close()
		if s = w.subscription(s.ID); s.Messages != 0 || s.UnknownGap != "" {
			w.T.Errorf("got %+v, want neither a backlog nor a gap", s)
		}
	}
	deleted, err := operator.Subscriptions(ctx, admin.ListSubscriptionsRequest{Deleted: true})
	w.must(err)
	for _, s := range deleted {
		_, err := operator.Undelete(ctx, admin.UndeleteRequest{ID: s.ID, As: fmt.Sprint("u", s.ID)})
		w.must(err)
		w.subscription(s.ID)
	}
	for _, s := range append(list, deleted...) {
		_, err := operator.DeleteSubscription(ctx, admin.DeleteSubscriptionRequest{ID: s.ID, Now: true})
		w.must(err)
	}
	w.must(setPolicy(ctx, operator, w.randomPolicy()))
	if left, err := waypoint.Summarize(w.Node("a").Store()); err != nil || len(left.Backlogs)+left.Subscriptions+left.Queues > 0 {
		w.T.Errorf("after the removal of all subscriptions: %+v, %v", left, err)
	}
}

// Each group returns to a different step of a random workload, or is empty.
func TestG04RecoveryOfSkewedGroupsKeepsStoredMessages(t *testing.T) {
	seeds(t, testenv.Size(1, 30), testRecoveryOfSkewedGroups)
}

// With this seed, the recovery finds two histories of one pattern, and deletes the older one. It must not hold up the next
// change of the policy.
func TestPolicyChangesAfterARecoveryHasDeletedAHistory(t *testing.T) {
	bubble(t, func(t *testing.T) { testRecoveryOfSkewedGroups(t, 71860316) })
}

func testRecoveryOfSkewedGroups(t *testing.T, seed uint64) {
	c := Start(t, Options{Nodes: []string{"a"}, Waypoint: true, Log: slog.LevelError})
	w := &skewWorkload{Cluster: c, rng: random(seed), endedAt: map[uint64]int{}}
	w.steps = append(w.steps, make([]groupImage, len(waypointGroups)))
	c.must(setPolicy(t.Context(), c.operator(), w.randomPolicy()))
	for range 40 {
		w.step()
	}
	last := len(w.steps) - 1
	skews := [][]int{{0, last, last, last}, {last, 0, 0, 0}, {last / 3, last, last, last}}
	for range testenv.Size(2, 6) {
		skews = append(skews, []int{w.rng.IntN(last + 1), w.rng.IntN(last + 1), w.rng.IntN(last + 1), w.rng.IntN(last + 1)})
	}
	for _, skew := range skews {
		var images []groupImage
		for group, step := range skew {
			images = append(images, w.steps[step][group])
		}
		c.Down("a")
		before, report := c.rebuild(images, false)
		t.Logf("steps %v:\n%s", skew, strings.Join(report.Lines(), "\n"))
		time.Sleep(3 * time.Second) // for the policy's limits to be applied
		w.checkBacklogs(before, report, skew[0])
		w.checkService()
	}
}

// A router that is not a member outlives a recovery, and then two restores of the same backup. It has links, deliveries,
// outcomes and a publish in progress.
func TestG01RouterOutlivesRestore(t *testing.T) {
	bubble(t, func(t *testing.T) {
		time.Sleep(30 * 365 * 24 * time.Hour) // Recover takes the bubble's first date for an unset clock
		topic, queue, start, guard := shardAddresses[0], shardAddresses[1], time.Now(), auth.NewGuard(auth.Config{})
		c := Start(t, Options{Nodes: []string{"a"}, Waypoint: true, Log: slog.LevelError, TuneWaypoint: func(_ string, wc *waypoint.Config) {
			wc.Policy.Rules = []model.Rule{{Pattern: queue, Type: model.Queue}}
		}})
		r, err := waypoint.Open(waypoint.Config{
			Incarnation: 1, Network: c.Peers.Node("r"), Guard: guard, Clock: func() time.Duration { return time.Since(start) },
			Fatal: func(msg string, err error) { t.Error(msg, err) },
		})
		c.must(err)
		defer func() { c.must(r.Close(t.Context())) }()
		addUser := func(name string) {
			_, err := c.operator().CreateUser(t.Context(), admin.CreateUserRequest{Name: name})
			c.must(err)
		}
		requests := []store.SubscribeRequest{durableRequest("billing", topic), queueRequest(queue)}
		addUser("old")
		for _, req := range requests {
			c.attachAt(r, req).close()
			c.publishAt(r, req.Source.Address, "in the backup")
		}
		unrecovered := c.images()
		c.Down("a")
		c.rebuild(unrecovered, false)
		c.active()
		backup := c.images()

		seqs := map[store.Handle]bool{} // of the messages that are not in the backup
		for range 2 {
			addUser("lost")
			c.attachAt(r, durableRequest("lost", shardAddresses[2])).close()
			var links []*watchedLink
			var held [][]store.Delivery
			for _, req := range requests {
				c.publishAt(r, req.Source.Address, "lost")
				l := c.attachAt(r, req)
				list := c.take(l, 2)
				position := store.Handle{Shard: list[1].Handle.Shard, Seq: list[1].Handle.Seq}
				if seqs[position] {
					t.Errorf("two messages have the position %+v", position)
				}
				links, held, seqs[position] = append(links, l), append(held, list), true
			}
			c.Peers.Blackhole("a", "r")
			unanswered := make(resultChan, 1)
			r.Store().Publish(store.Publish{Address: topic, Payload: []byte("unanswered"), Receipt: unanswered})
			for i, l := range links {
				for _, d := range held[i] {
					l.sub.Outcome(d.Handle, amqp.Accepted{})
				}
			}
			time.Sleep(2 * time.Second)
			c.Crash("a", 0, 0)
			c.rebuild(backup, true)
			c.Peers.Heal("a", "r")

			if got := await(t, "the result of the publish", unanswered); got.Kind != store.Unknown {
				t.Errorf("the unanswered publish is %v, want unknown", got.Kind)
			}
			for _, l := range links {
				if err := await(t, "the end of a link", l.ended); err.Condition != amqp.ErrCondDetachForced {
					t.Errorf("a link ended with %v", err)
				}
			}
			c.Await("the router has the restored addresses and users", func() bool {
				return r.Store().Admit(shardAddresses[2]).Kind == store.Direct && guard.UserID("lost") == "" && guard.UserID("old") != ""
			})
			for _, req := range requests {
				l := c.attachAt(r, req)
				d := c.take(l, 1)[0]
				if string(d.Payload) != "in the backup" || !d.Redelivered || d.DeliveryCount == 0 || d.Gap == nil ||
					d.Gap.UnknownCause != model.CauseRestored {
					t.Errorf("%s: got %+v", req.Source.Address, d)
				}
				l.sub.Outcome(d.Handle, amqp.Released{})
				l.close()
			}
		}

		// Deliveries since the restore can be settled as usual.
		l := c.attachAt(r, requests[0])
		l.sub.Outcome(c.take(l, 1)[0].Handle, amqp.Accepted{})
		l.close()
		for _, s := range c.active() {
			if s.Queue != (s.Messages == 1) {
				t.Errorf("%s has %d messages", s.Name, s.Messages)
			}
		}
	})
}

// A backup's age counts against max-age like downtime, and the report warns of it. It does not count against expires-after.
func TestBackupAgeCountsForMaxAgeButNotExpiresAfter(t *testing.T) {
	testenv.SoakOnly(t)
	bubble(t, func(t *testing.T) {
		c := Start(t, Options{Nodes: []string{"a"}, Waypoint: true, Log: slog.LevelError, Tune: func(_ string, rc *raft.Config) {
			rc.ClockJumpDelay = 10 * time.Second
		}, Store: func(_ string, sc *storage.Config) {
			sc.WatermarkInterval, sc.SpaceInterval, sc.CollectInterval = time.Second, time.Second, time.Second
		}})
		create := func(name string, limits model.Limits) uint64 {
			s, err := c.operator().CreateSubscription(t.Context(), auth.NewGuard(auth.Config{}).User(auth.Anonymous),
				admin.CreateSubscriptionRequest{Name: name, Address: shardAddresses[0], Limits: limits})
			c.must(err)
			return s.ID
		}
		const hour = 3_600_000
		aging, expiring := create("aging", model.Limits{MaxAgeMS: hour}), create("expiring", model.Limits{ExpiresAfterMS: 40_000})
		create("patient", model.Limits{MaxAgeMS: 3 * hour, ExpiresAfterMS: hour})
		c.publishAt(c.Node("a").Waypoint(), shardAddresses[0], "m")
		backup := c.images()
		c.Down("a")
		time.Sleep(2 * time.Hour)
		_, report := c.rebuild(backup, true)
		if text := strings.Join(report.Lines(), "\n"); !strings.Contains(text, `from "aging";`) || len(report.Repairs) > 0 {
			t.Errorf("the report is:\n%s", text)
		}
		if s := c.subscription(aging); s.Messages != 1 {
			t.Errorf("the message was dropped before the delay: %+v", s)
		}
		c.Await("max-age drops the message", func() bool { return c.subscription(aging).Causes["max-age"] == 1 })
		c.subscription(expiring)
		c.Await("one subscription expires", func() bool { return len(c.active()) == 2 })
		time.Sleep(5 * time.Minute) // a new leader's grace
		if list := c.active(); len(list) != 2 || list[0].Messages+list[1].Messages != 1 {
			t.Errorf("got %+v", list)
		}
	})
}

// Backups are taken in the middle of transactions across three shards, and each is restored. A recovery of groups from
// different backups cannot be atomic, but must finish every transaction and leave no message locked.
func TestRestoreKeepsTransactionsAtomic(t *testing.T) {
	seeds(t, testenv.Size(1, 10), func(t *testing.T, seed uint64) {
		rng := random(seed)
		c := startTokenCluster(t, 12)
		c.startMovers(rng)
		var backups [][]groupImage
		for range testenv.Size(2, 6) {
			c.more(2)
			await(t, "a commit", c.started)
			sleepRandom(rng, commitTime)
			exports, err := c.Node("a").Raft().Cut(t.Context())
			c.must(err)
			var images []groupImage
			for _, id := range waypointGroups {
				images = append(images, c.readImage(exports[id]))
			}
			backups = append(backups, images)
		}
		c.Stop()
		clear(c.results) // those after a backup are lost
		for _, name := range c.Names() {
			c.Down(name)
		}
		c.opts.Nodes = []string{"a"}
		for _, backup := range backups {
			c.Down("a")
			clear(c.metrics)
			if _, report := c.rebuild(backup, true); len(report.Lines()) > 0 {
				t.Errorf("the report is %q", report.Lines())
			}
			c.check()
		}
		for range testenv.Size(1, 4) {
			var images []groupImage
			for _, id := range waypointGroups {
				images = append(images, backups[rng.IntN(len(backups))][id])
			}
			c.Down("a")
			_, report := c.rebuild(images, false)
			t.Log(report.Lines())
			c.Await("all transactions are finished", func() bool {
				return c.gauge("leading") == 3 && c.gauge("transactions_in_doubt")+c.gauge("transactions_finishing") == 0
			})
			for _, address := range shardAddresses {
				c.drain(address)
			}
		}
	})
}

// exportReader is what storage.Export and raft.Export have in common.
type exportReader interface {
	Header() storage.Header
	Chunk(n uint64) (chunk []byte, last bool, err error)
	Close() error
}
