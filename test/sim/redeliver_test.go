package sim

import (
	"bytes"
	"maps"
	"math/rand/v2"
	"sync"
	"testing"
	"time"

	"github.com/posthouse/posthouse/raft"
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/test/harness/testenv"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// occasionalReader consumes a subscription only when it is told to, so the subscription overflows in between.
type occasionalReader struct {
	c       *Cluster
	ref     admin.SubscriptionRef
	address string

	mu       sync.Mutex
	received map[uint64]string // the ID at each seq
}

func (c *Cluster) newOccasionalReader(name, address string, limits model.Limits) *occasionalReader {
	c.T.Helper()
	request := admin.CreateSubscriptionRequest{Name: name, Address: address, Limits: limits}
	if _, err := c.Node("a").Admin().CreateSubscription(c.T.Context(), anonymous, request); err != nil {
		c.T.Fatal(err)
	}
	return &occasionalReader{c: c, ref: admin.SubscriptionRef{Name: name}, address: address, received: map[uint64]string{}}
}

// show waits until the shard has a leader, and describes the subscription.
func (r *occasionalReader) show() (s admin.Subscription) {
	r.c.Await("the state of "+r.ref.Name, func() bool {
		var err error
		s, err = r.c.Node("a").Admin().Subscription(r.c.T.Context(), r.ref)
		return err == nil && s.Error == ""
	})
	return s
}

// drain consumes until the backlog is empty, and ends a suspension.
func (r *occasionalReader) drain() {
	request := store.SubscribeRequest{
		Owner: r.show().Owner, ContainerID: "c", LinkName: r.ref.Name,
		Source:     &amqp.Source{Address: r.address, Durable: amqp.DurabilityUnsettledState, ExpiryPolicy: amqp.ExpireNever},
		Properties: map[amqp.Symbol]any{"posthouse:subscription": r.ref.Name},
	}
	l := &drainingLink{reader: r, result: make(chan bool, 1)}
	l.sub = r.c.Node("a").Waypoint().Store().Subscribe(request, l)
	l.sub.Credit(0, 1<<20, false)
	if !await(r.c.T, "the attach of "+r.ref.Name, l.result) {
		r.c.T.Fatalf("the attach of %s is refused", r.ref.Name)
	}
	r.c.Await(r.ref.Name+" is empty", func() bool { return r.show().Messages == 0 })
	l.sub.Detach(store.DetachInfo{Event: store.ConnectionClose}, nil)
	if _, err := r.c.Node("a").Admin().Resume(r.c.T.Context(), r.ref); err != nil {
		r.c.T.Fatal(err)
	}
}

type drainingLink struct {
	attachProbe
	reader *occasionalReader
	sub    store.Subscription
}

func (l *drainingLink) Deliver(d store.Delivery) {
	l.reader.mu.Lock()
	defer l.reader.mu.Unlock()
	id, _, _ := bytes.Cut(d.Payload, []byte{0})
	l.reader.received[d.Handle.Seq] = string(id)
	d.Buffer.Release()
	l.sub.Outcome(d.Handle, amqp.Accepted{})
}

// redeliver requests one page. A failure only leaves more for a later request.
func (r *occasionalReader) redeliver(node string) {
	_, _ = r.c.Node(node).Admin().Redeliver(r.c.T.Context(), anonymous, admin.RedeliverRequest{SubscriptionRef: r.ref})
}

// recoverAll redelivers and consumes until nothing is kept.
func (r *occasionalReader) recoverAll() {
	r.c.Await(r.ref.Name+" has recovered all drops", func() bool {
		r.redeliver("a")
		r.drain()
		return r.show().Recoverable.Messages == 0
	})
}

func (r *occasionalReader) ids() map[string]bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	ids := map[string]bool{}
	for _, id := range r.received {
		ids[id] = true
	}
	return ids
}

// Subscriptions with each lossy overflow policy share a topic. Two operators redeliver their drops at the same time, while
// the leader crashes. In the end each subscription has acknowledged each message exactly once.
func TestG17RedeliveryAmongCrashesRecoversEachMessageOnce(t *testing.T) {
	seeds(t, testenv.Size(1, 30), func(t *testing.T, seed uint64) {
		rng := random(seed)
		c := Start(t, Options{Waypoint: true, Think: 100 * time.Millisecond})
		witness := c.newOccasionalReader("witness", "events", model.Limits{})
		var lossy []*occasionalReader
		for _, policy := range []model.Overflow{model.OverflowDropOldest, model.OverflowDropNewest, model.OverflowSuspend} {
			lossy = append(lossy, c.newOccasionalReader(policy.String(), "events", model.Limits{MaxMessages: 10, Overflow: policy}))
		}
		shard := witness.show().Shard
		publisher := c.StartPublisher("b", "events")
		for range testenv.Size(3, 10) {
			r := pick(rng, lossy)
			c.Await(r.ref.Name+" overflows", func() bool { return r.show().Recoverable.Messages > 0 })
			r.drain()
			c.crashDuringRedelivery(r, shard, rng)
		}
		publisher.Stop()

		witness.drain()
		published := witness.ids()
		for _, r := range append(lossy, witness) {
			r.recoverAll()
			if got := r.ids(); !maps.Equal(got, published) {
				t.Errorf("%s has received %d of %d messages", r.ref.Name, len(got), len(published))
			}
			s := r.show()
			if n := uint64(len(published)); s.Acknowledged != n || s.Redelivered != s.Dropped || s.Enqueued != n+s.Redelivered {
				t.Errorf("the sums of %s do not add up for %d messages: %+v", r.ref.Name, n, s)
			}
		}
		if accepted := int(publisher.accepted.Load()); len(published) < accepted {
			t.Errorf("%d of %d accepted messages have arrived", len(published), accepted)
		}
		c.SettleWaypoints()
		c.CheckWaypoints()
	})
}

// crashDuringRedelivery requests a redelivery at both followers, and crashes the leader before, during or after its commit.
func (c *Cluster) crashDuringRedelivery(r *occasionalReader, shard uint32, rng *rand.Rand) {
	var leader string
	c.Await("the shard has a leader", func() bool {
		leader = c.Node("a").Waypoint().Groups()[shard].Status.LeaderNode
		return leader != ""
	})
	var operators sync.WaitGroup
	for _, node := range c.Names() {
		if node != leader {
			operators.Go(func() { r.redeliver(node) })
		}
	}
	time.Sleep(time.Duration(rng.IntN(8)) * delay)
	c.Crash(leader, rng.IntN(101), rng.Uint64())
	operators.Wait()
	c.Up(leader)
}

func TestG17OneShortDiskErasesNothing(t *testing.T) {
	bubble(t, func(t *testing.T) {
		c := startOnSmallVolumes(t)
		lossy := c.newOccasionalReader("lossy", "events", model.Limits{MaxMessages: 1})
		c.fill("events", 2*messageSize)
		c.subscribe("jobs")
		jobs, operator := admin.SubscriptionRef{Name: "jobs"}, c.Node("a").Admin()
		if _, err := operator.DeleteSubscription(t.Context(), admin.DeleteSubscriptionRequest{SubscriptionRef: jobs}); err != nil {
			t.Fatal(err)
		}

		_, warn := c.Node("c").Store().WarnRange()
		c.Node("c").FS.SetFree(warn - messageSize)
		time.Sleep(10 * time.Second)
		if lossy.show().Recoverable.Messages == 0 {
			t.Error("the kept messages are erased")
		}
		if _, err := operator.Undelete(t.Context(), admin.UndeleteRequest{SubscriptionRef: jobs}); err != nil {
			t.Errorf("the removed subscription is purged: %v", err)
		}
	})
}

// Another program makes the disks short, by less than the kept messages take. They go, and the largest backlog keeps growing.
func TestG17KeptMessagesLeaveAShortDiskBeforeABacklogIsLimited(t *testing.T) {
	testenv.SoakOnly(t)
	bubble(t, func(t *testing.T) {
		const volume = 2 * smallVolume
		c := startOnVolumes(t, volume, func(*storage.Config) {}, func(*raft.Config) {})
		c.subscribe("jobs")
		lossy := c.newOccasionalReader("lossy", "events", model.Limits{MaxMessages: 1})
		c.fill("jobs", volume/8)
		c.fill("events", volume/8)
		// Other traffic pushes the kept messages out of the shard's log, which would hold their space anyway.
		c.newOccasionalReader("other", "events/other", model.Limits{MaxMessages: 1, KeepDroppedMS: model.Off})
		c.fill("events/other", volume/4)
		time.Sleep(time.Minute) // storage frees what it can
		kept := lossy.show().Recoverable.Bytes
		if kept < volume/20 || kept > volume/10 {
			t.Fatalf("%d bytes are kept, want nearly a tenth of %d", kept, volume)
		}

		_, warn := c.Node("a").Store().WarnRange()
		for _, name := range c.Names() {
			c.Node(name).FS.SetFree(warn - messageSize)
		}
		c.Await("nothing is kept", func() bool { return lossy.show().Recoverable.Messages == 0 })
		c.fill("jobs", 2*messageSize)
		for _, name := range c.Names() {
			c.Await("the space is back at "+name, func() bool { return c.Node(name).FS.Free() > warn+int64(kept)/2 })
		}
		time.Sleep(30 * time.Second) // the disks still count as short, because they are only a little above disk.warn
		c.fill("jobs", 2*messageSize)
		if s := c.show("jobs"); s.Dropped > 0 || s.DiskLimit > 0 {
			t.Fatalf("the backlog is limited: %+v", s)
		}

		// Only the messages that are dropped from now on can be recovered. Their copies need a margin above disk.warn.
		for _, name := range c.Names() {
			c.Node(name).FS.SetFree(warn + warn/3)
		}
		c.fill("events", messageSize)
		lossy.recoverAll()
		if s := lossy.show(); s.Redelivered != 1 || s.Acknowledged != 2 {
			t.Errorf("got %d redelivered and %d acknowledged, want 1 and 2", s.Redelivered, s.Acknowledged)
		}

		c.fill("jobs", volume/4)
		c.Await("the backlog is limited when it makes the disks short itself", func() bool { return c.show("jobs").DiskLimit > 0 })
	})
}
