package storeclient

import (
	"fmt"
	"log/slog"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/test/harness/testenv"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// admit admits one publish that has a live subscriber.
func (w *harness) admit(address string) store.AdmissionKind {
	a := w.client.Admit(address)
	if a.MissingQueue {
		a = w.client.AdmitQueue(store.QueueRequest{Address: address})
	}
	if a.Kind == store.Direct && a.Partitioned && !w.client.CountPartitioned(address) {
		return store.Wait
	}
	return a.Kind
}

// waitLeased starts meta's leader and waits for the lease.
func (w *harness) waitLeased() {
	w.t.Helper()
	w.meta.lead("b", 1)
	w.wait("a lease", func() bool { return w.client.lease.currentMode() == leased })
}

func TestPublishesWaitForFirstLease(t *testing.T) {
	run(t, Config{}, func(t *testing.T, w *harness) {
		w.meta.durable["a"] = true
		advance(9 * time.Second)
		if v := w.admit("a"); v != store.Wait {
			t.Fatalf("before the first lease: got %v, want wait", v)
		}
		if origin := w.client.PolicyOrigin(); origin != store.PolicyConfigured {
			t.Errorf("before the first lease, the policy's origin is %v", origin)
		}
		before := w.admissionChanges.Load()
		w.waitLeased()
		if origin := w.client.PolicyOrigin(); origin != store.PolicyReceived {
			t.Errorf("with a lease, the policy's origin is %v", origin)
		}
		if w.admit("a") != store.Durable || w.admit("x") != store.Direct || w.admissionChanges.Load() == before {
			t.Fatal(w.admit("a"), w.admit("x"))
		}
		if n := len(w.meta.reports); n != 0 {
			t.Errorf("%d reports", n)
		}
	})
}

// G9: a router that restarts without a cluster is isolated after a time, and direct traffic flows.
func TestG09RouterRestartedWithoutAClusterRoutesDirectly(t *testing.T) {
	cfg := Config{Dir: t.TempDir()}
	run(t, cfg, func(t *testing.T, w *harness) { w.waitLeased() })
	run(t, cfg, func(t *testing.T, w *harness) {
		advance(10*time.Second + 2*tickInterval)
		w.wait("direct", func() bool { return w.admit("x") == store.Direct })
		if st := w.client.Status(); !st.Partitioned || st.PartitionedPublishes != 1 {
			t.Fatalf("%+v", st)
		}
		w.waitLeased()
		w.wait("the report", func() bool { return len(w.meta.reports) == 1 })
		if r := w.meta.reports[0]; r.Period != 1 || r.Router != "r" || r.Incarnation != 1 || len(r.Counts) != 1 ||
			!proto.Equal(r.Counts[0], &pb.AddressCount{Address: "x", Messages: 1}) {
			t.Errorf("%+v", r)
		}
	})
}

// Once a router acknowledges an epoch, every new publish uses that epoch's table.
func TestG02TableIsAppliedBeforeEpochIsAcked(t *testing.T) {
	run(t, Config{}, func(t *testing.T, w *harness) {
		w.meta.max = 3
		w.waitLeased()
		captured, epochs := map[string]uint64{}, 0
		w.meta.set(func() {
			w.meta.onRenew = func(r *pb.RenewLease) {
				epochs++
				for address, epoch := range captured {
					if is := w.admit(address) == store.Durable; is != (r.AckedEpoch >= epoch) {
						t.Errorf("epoch %d is acknowledged, but %s, added in epoch %d, has interest %v", r.AckedEpoch, address, epoch, is)
					}
				}
			}
		})
		for i := range 50 {
			var add []string
			w.meta.mu.Lock()
			for j := range 1 + i%9 {
				address := fmt.Sprintf("a/%d/%d", i, j)
				add = append(add, address)
				captured[address] = w.meta.epoch + 1
			}
			w.meta.mu.Unlock()
			w.meta.setDurable(add, nil)
			start := time.Now()
			w.wait("confirmed", func() bool { return w.meta.ackedEpoch() == w.meta.epoch })
			if d := time.Since(start); d != 0 {
				t.Fatalf("acknowledged after %v, want immediately", d)
			}
		}
		if epochs < 50 {
			t.Fatalf("%d renewals", epochs)
		}
	})
}

func TestAddressStopsBeingDurable(t *testing.T) {
	run(t, Config{}, func(t *testing.T, w *harness) {
		w.meta.durable["a"] = true
		w.meta.durable["b"] = true
		w.waitLeased()
		w.meta.setDurable([]string{"c"}, []string{"a"})
		synctest.Wait()
		for address, want := range map[string]store.AdmissionKind{"a": store.Direct, "b": store.Durable, "c": store.Durable} {
			if v := w.admit(address); v != want {
				t.Errorf("%s: %v", address, v)
			}
		}
	})
}

// The lease counts from when its renewal was sent, not from when the grant arrived.
func TestLeaseCountsFromSending(t *testing.T) {
	run(t, Config{}, func(t *testing.T, w *harness) {
		w.fabric.Delay("r", "b", 400*time.Millisecond)
		var sent time.Time
		w.meta.set(func() { w.meta.onRenew = func(*pb.RenewLease) { sent = time.Now().Add(-400 * time.Millisecond) } })
		w.waitLeased()
		// This is the last renewal that is answered.
		w.meta.set(func() { w.meta.mute = true })
		advance(400 * time.Millisecond)
		w.meta.set(func() { w.meta.onRenew = nil })
		w.wait("no lease", func() bool { return w.client.Status().Lease == 0 })
		expiry := time.Duration(w.client.lease.expiry.Load())
		if at := time.Since(w.start); at < expiry || at > expiry+20*time.Millisecond {
			t.Errorf("the lease expired at %v, but was valid until %v", expiry, at)
		}
		if end := w.start.Add(expiry); end.After(sent.Add(1500 * time.Millisecond)) {
			t.Errorf("the lease ends %v after the renewal", end.Sub(sent))
		}
	})
}

// If a lease expires and is renewed between two ticks, the publishes that waited meanwhile are admitted again.
func TestLateRenewalWakesPublishers(t *testing.T) {
	run(t, Config{}, func(t *testing.T, w *harness) {
		w.waitLeased()
		w.meta.set(func() { w.meta.mute = true })
		advance(tickInterval / 4) // between two ticks
		l := w.client.lease
		l.expiry.Store(int64(w.client.cfg.Clock()))
		if v := w.admit("x"); v != store.Wait || l.currentMode() != leased {
			t.Fatal(v, l.currentMode())
		}
		before := w.admissionChanges.Load()
		l.mu.Lock()
		session, id := l.session, l.lastID+1
		l.lastID++
		l.renewals[id] = w.client.cfg.Clock()
		l.mu.Unlock()
		l.Received(session, []rpc.Message{&pb.LeaseUpdate{Id: id, DurationMs: 1500, Epoch: l.table.Load().epoch}})
		if v := w.admit("x"); v != store.Direct || w.admissionChanges.Load() == before {
			t.Errorf("got %v, and no admission callback", v)
		}
	})
}

func TestPartitionedRouterFollowsItsTableAndReportsTheLoss(t *testing.T) {
	cfg := Config{MaxLossAddresses: 2}
	run(t, cfg, func(t *testing.T, w *harness) {
		w.meta.durable["a"] = true
		w.meta.policy = model.Policy{Rules: []model.Rule{{Pattern: "strict/#", Isolated: model.IsolatedRefuse}}}
		w.waitLeased()
		advance(time.Second)
		w.fabric.Partition("r", "b")
		at := time.Now()
		w.wait("the partition", func() bool { return w.client.Status().Partitioned })
		if d := time.Since(at); d > 1500*time.Millisecond+tickInterval || d < 500*time.Millisecond {
			t.Errorf("partitioned after %v", d)
		}
		if v := w.admit("a"); v != store.Durable {
			t.Errorf("known durable address: got %v", v)
		}
		if v := w.admit("strict/x"); v != store.Wait {
			t.Errorf("got %v during the grace period, want wait", v)
		}
		for _, address := range []string{"x", "y", "x", "z", "x"} {
			if v := w.admit(address); v != store.Direct {
				t.Errorf("%s: %v", address, v)
			}
		}
		if a := w.client.Admit("x"); a.Kind != store.Direct { // Admit alone counts nothing
			t.Errorf("%+v", a)
		}
		since := w.client.Status().PartitionedFor
		advance(time.Second)
		if d := w.client.Status().PartitionedFor; d != since+time.Second ||
			w.client.policyView().For("strict/x").Isolated != model.IsolatedRefuse {
			t.Errorf("partitioned for %v, and a second earlier for %v; policy %+v", d, since, w.client.Policies())
		}
		before := w.admissionChanges.Load()
		advance(w.client.cfg.LeaderTimeout)
		if a := w.client.Admit("strict/x"); a.Kind != store.Reject || a.Err.Info[infoReason] != "isolated" ||
			w.admissionChanges.Load() == before {
			t.Errorf("got %+v and %d admission callbacks", a, w.admissionChanges.Load()-before)
		}
		w.meta.setDurable([]string{"x"}, nil) // the router does not receive this
		if v := w.admit("x"); v != store.Direct {
			t.Error(v)
		}
		w.fabric.Heal("r", "b")
		w.wait("captured", func() bool { return w.admit("x") == store.Durable })
		w.wait("the report", func() bool { return len(w.meta.reports) == 1 })
		r := w.meta.reports[0]
		var counts []any
		for _, c := range r.Counts {
			counts = append(counts, c.Address, c.Messages)
		}
		if fmt.Sprint(counts) != "[x 4 y 1]" || r.Other != 1 || r.Period != 1 || r.Until <= r.From {
			t.Errorf("%+v", r)
		}
		if st := w.client.Status(); st.Partitioned || st.PartitionedFor != 0 || st.PartitionedPublishes != 6 {
			t.Errorf("%+v", st)
		}
	})
}

// After a suspension, no publish passes until a renewal has been attempted.
func TestG02PublishesWaitAfterSuspension(t *testing.T) {
	run(t, Config{}, func(t *testing.T, w *harness) {
		w.waitLeased()
		advance(5 * time.Second)
		before := w.admissionChanges.Load()
		w.clockJump.Store(int64(10 * time.Second))
		// A publish may arrive before any of the client's goroutines has run again.
		if v := w.admit("x"); v != store.Wait {
			t.Fatalf("with an expired lease: got %v, want wait", v)
		}
		w.wait("a lease", func() bool { return w.admit("x") == store.Direct })
		if w.admissionChanges.Load() == before {
			t.Error("no admission callback")
		}
		if n := w.client.Status().PartitionedPublishes; n != 0 {
			t.Errorf("got %d partitioned publishes, want 0", n)
		}
		// Meta has recorded the expiry and waits for a report.
		w.wait("the report", func() bool { return len(w.meta.reports) == 1 })
		if r := w.meta.reports[0]; len(r.Counts) != 0 || r.Other != 0 {
			t.Errorf("%+v", r)
		}
	})
}

func TestResumeGraceIsBounded(t *testing.T) {
	run(t, Config{}, func(t *testing.T, w *harness) {
		w.waitLeased()
		advance(5 * time.Second)
		w.fabric.Partition("r", "b")
		w.clockJump.Store(int64(10 * time.Second))
		at := time.Now()
		w.wait("direct admission", func() bool { return w.admit("x") == store.Direct })
		if d := time.Since(at); d < time.Second-tickInterval || d > time.Second+3*tickInterval {
			t.Errorf("publishes waited for %v", d)
		}
		if !w.client.Status().Partitioned {
			t.Error("not partitioned")
		}
	})
}

func TestUngrantedRenewalsAreRateLimited(t *testing.T) {
	run(t, Config{}, func(t *testing.T, w *harness) {
		w.meta.lease = 0
		w.meta.lead("b", 1)
		advance(10 * time.Second)
		if n := len(w.meta.ackedEpochs); n < 10 || n > 40 {
			t.Errorf("%d renewals in 10 s", n)
		}
	})
}

func TestLeaseSurvivesALeaderChange(t *testing.T) {
	run(t, Config{}, func(t *testing.T, w *harness) {
		w.meta.durable["a"] = true
		w.waitLeased()
		advance(time.Second)
		w.meta.depose()
		advance(500 * time.Millisecond)
		w.meta.setDurable([]string{"c"}, nil)
		w.meta.lead("c", 2)
		for range 100 {
			if v := w.admit("x"); v != store.Direct {
				t.Fatal(v)
			}
			advance(20 * time.Millisecond)
		}
		if v := w.admit("c"); v != store.Durable {
			t.Error(v)
		}
		if h := w.meta.hellos[1]; h.Router != "r" || h.Incarnation != 1 || h.Term != 1 {
			t.Errorf("%+v", h)
		}
	})
}

// An update that does not apply to the table is refused, and the next session gets a full one.
func TestInvalidTableUpdateIsRefusedAndAFullOneRequested(t *testing.T) {
	for name, bad := range map[string]*pb.LeaseUpdate{
		"wrong base epoch": {Epoch: 9, Since: 7, Add: []string{"x"}},
		"old":              {Epoch: 0, Full: true, Add: []string{"x"}},
		"bad policy":       {Epoch: 9, Since: 1, Policy: []byte("{")},
		"bad slots":        {Epoch: 9, Since: 1, Slots: []uint32{1}},
		"bad shard":        {Epoch: 9, Since: 1, Slots: make([]uint32, rpc.Slots)},
	} {
		t.Run(name, func(t *testing.T) {
			run(t, Config{}, func(t *testing.T, w *harness) {
				w.meta.durable["a"] = true
				w.waitLeased()
				w.meta.set(func() {
					w.meta.sessions[0].Send(bad)
					w.meta.sessions[0].Flush()
				})
				synctest.Wait()
				if w.admit("x") != store.Direct || w.admit("a") != store.Durable {
					t.Error(w.admit("x"), w.admit("a"))
				}
				w.wait("another session", func() bool { return len(w.meta.hellos) == 2 })
				w.meta.setDurable([]string{"x"}, nil)
				w.wait("everything", func() bool { return w.admit("x") == store.Durable })
				whole := 0
				for _, confirmed := range w.meta.ackedEpochs {
					if confirmed == 0 {
						whole++
					}
				}
				if whole != 2 {
					t.Errorf("requested a full update %d times: %v", whole, w.meta.ackedEpochs)
				}
			})
		})
	}
}

// TestLayeredTableAgreesWithAPlainMap compares the layered table with a plain map.
func TestLayeredTableAgreesWithAPlainMap(t *testing.T) {
	testenv.Slow(t)
	rng := testenv.Rand(3)
	now := &addressTable{}
	model := map[string]interest{}
	merges := 0
	for epoch := range uint64(3000) {
		c := tableUpdate{epoch: epoch + 1, since: epoch}
		for range rng.IntN(4) {
			a := fmt.Sprint(rng.IntN(1000))
			c.add = append(c.add, a)
		}
		for range rng.IntN(4) {
			a := fmt.Sprint(rng.IntN(1000))
			c.del = append(c.del, a)
		}
		for range rng.IntN(2) {
			a := fmt.Sprint(rng.IntN(1000))
			c.queues = append(c.queues, a)
		}
		for _, a := range c.del {
			delete(model, a)
		}
		for _, a := range c.add {
			model[a] = subscriptionInterest
		}
		for _, a := range c.queues {
			model[a] = queueInterest
		}
		before := now
		next, err := c.apply(now, nil)
		if err != nil {
			t.Fatal(err)
		}
		now = next
		if len(before.changes) > 0 && len(now.changes) == 0 {
			merges++
		}
		if now.count != len(model) {
			t.Fatalf("count %d, want %d", now.count, len(model))
		}
		for i := range 1000 {
			if a := fmt.Sprint(i); now.interest(a) != model[a] {
				t.Fatalf("epoch %d: %s is %v", epoch, a, now.interest(a))
			}
		}
	}
	if merges < 3 {
		t.Fatalf("merged %d times", merges)
	}
}

func TestAdmitDoesNotAllocate(t *testing.T) {
	run(t, Config{}, func(t *testing.T, w *harness) {
		w.meta.durable["a"] = true
		w.waitLeased()
		for _, address := range []string{"a", "some/other/address"} {
			if n := testing.AllocsPerRun(100, func() { w.client.Admit(address) }); n != 0 {
				t.Errorf("%s: %v allocations", address, n)
			}
		}
	})
}

func TestBootClockIsPositiveAndDoesNotGoBack(t *testing.T) {
	c := BootClock()
	a := c()
	if b := c(); a <= 0 || b < a {
		t.Fatal(a, b)
	}
}

// The combined clock notices sleep immediately, and ignores steps of the wall clock.
func TestSleepClockNoticesSleepAndIgnoresWallClockSteps(t *testing.T) {
	var mono, wall, boot time.Duration
	reads := 0
	run := func(d time.Duration) { mono, wall, boot = mono+d, wall+d, boot+d }
	c := sleepClock(func() (time.Duration, time.Duration) { return mono, wall }, func() time.Duration { reads++; return boot })
	check := func(what string, maxReads int) {
		t.Helper()
		reads = 0
		if got := c(); got != boot {
			t.Errorf("%s: %v, want %v", what, got, boot)
		}
		if reads > maxReads {
			t.Errorf("%s: unexpected number of boot clock reads", what)
		}
	}
	run(time.Hour)
	check("first", 1)
	run(20 * time.Millisecond)
	check("soon after", 0)
	run(time.Second)
	check("later", 1)
	wall, boot = wall+time.Minute, boot+time.Minute
	check("after a sleep", 1)
	wall += time.Hour
	check("wall clock set forward", 1)
	wall -= 2 * time.Hour
	check("wall clock set back", 1)
	wall, boot = wall+10*time.Millisecond, boot+10*time.Millisecond
	check("after a short sleep", 1)
	run(time.Millisecond)
	check("soon after", 0)
}

func BenchmarkAdmit(b *testing.B) {
	t := &addressTable{base: map[string]interest{"orders/eu": subscriptionInterest}, policy: &model.Policy{},
		shards: new([rpc.Slots]*shard)}
	a := &Client{cfg: Config{Clock: BootClock()}}
	a.lease = &lease{client: a}
	a.lease.table.Store(t)
	a.lease.expiry.Store(1<<63 - 1)
	for i := range t.shards {
		t.shards[i] = &shard{}
	}
	for _, address := range []string{"orders/eu", "orders/us"} {
		b.Run(a.Admit(address).Kind.String(), func(b *testing.B) {
			b.ReportAllocs()
			for b.Loop() {
				a.Admit(address)
			}
		})
	}
}

// A goroutine stalls in Admit or Publish while its partitioned router gets a new table and a lease. The new lease must
// not vouch for the old table.
func TestG02NewLeaseDoesNotCoverOldTable(t *testing.T) {
	stalling := func() (c *Client, current *shard) {
		c = &Client{lease: new(lease)}
		table := func(addresses map[string]interest) *addressTable {
			t := &addressTable{policy: new(model.Policy), base: addresses, shards: new([rpc.Slots]*shard)}
			t.shards[rpc.Slot("a")] = newShard(c, 1)
			return t
		}
		c.cfg.StreamMessages, c.cfg.StreamBytes = 10, 1<<20
		c.log = slog.New(slog.DiscardHandler)
		c.lease.table.Store(table(nil))
		next := table(map[string]interest{"a": subscriptionInterest})
		c.cfg.Clock = func() time.Duration {
			c.lease.table.Store(next)
			c.lease.expiry.Store(int64(time.Second))
			return 0
		}
		return c, next.shardOf("a")
	}
	c, _ := stalling()
	if got := c.Admit("a").Kind; got != store.Durable {
		t.Errorf("Admit: got %v, want durable", got)
	}
	c, current := stalling()
	c.Publish(store.Publish{Address: "a", Payload: []byte("x")})
	if !current.busy() {
		t.Error("Publish chose the shard by the old table")
	}
}

func TestSkippedTicksDelayNoRenewal(t *testing.T) {
	run(t, Config{}, func(t *testing.T, w *harness) {
		w.waitLeased()
		advance(2 * resumeGrace)
		l := w.client.lease
		for range 100 {
			advance(tickInterval / 2)
			l.mu.Lock()
			late := w.client.cfg.Clock() - l.renewed - l.interval // the interval is five ticks
			l.mu.Unlock()
			if late > 0 {
				t.Fatalf("a renewal is %v late", late)
			}
		}
	})
}

// A router would otherwise wait for the leaders of those shards, and never be ready.
func TestStatusOmitsShardsThatTheClusterDoesNotHave(t *testing.T) {
	run(t, Config{}, func(t *testing.T, w *harness) {
		w.client.shardOf(2) // as New does with a larger Config.Shards
		w.waitLeased()
		if shards := w.client.Status().Shards; len(shards) != 1 {
			t.Errorf("got the shards %+v, want only the first", shards)
		}
	})
}
