package system

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/endpoint/endpointtest"
	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// conditionCase is a fault, and the condition that it must cause.
type conditionCase struct {
	kind   admin.ConditionKind
	health string
	inject func(*testing.T, *simulation) (repair func())
}

var conditionCases = []conditionCase{
	{admin.NodeDown, admin.Degraded, func(_ *testing.T, s *simulation) func() {
		s.machine("c").kill()
		return s.machine("c").start
	}},
	{admin.NoQuorum, "no-quorum", func(_ *testing.T, s *simulation) func() {
		s.machine("b").kill()
		s.machine("c").kill()
		return func() {
			s.machine("b").start()
			s.machine("c").start()
		}
	}},
	{admin.NodeCrashing, admin.Degraded, crashRepeatedly},
	{admin.DiskLow, admin.Healthy, func(_ *testing.T, s *simulation) func() {
		s.machine("c").disk.SetFree(60 << 20)
		return func() { s.machine("c").disk.SetFree(diskSize) }
	}},
	{admin.NotReady, admin.Degraded, func(_ *testing.T, s *simulation) func() { return fillDisks(s, "c") }},
	{admin.CannotStore, "cannot-store", func(t *testing.T, s *simulation) func() {
		repair := fillDisks(s, s.Members()...)
		return func() {
			if view := awaitView(t, s, "full disks", func(admin.Cluster) bool { return true }); view.Degraded {
				t.Errorf("full disks forbid a restart: %v", view.Conditions)
			}
			repair()
		}
	}},
	{admin.MemoryLow, admin.Healthy, fillMemory},
	{admin.ClockJump, admin.Healthy, func(t *testing.T, s *simulation) func() {
		// Downtime is a pending jump too, but must not raise the condition.
		for _, name := range s.Members() {
			s.machine(name).kill()
		}
		time.Sleep(time.Minute)
		for _, name := range s.Members() {
			s.machine(name).start()
		}
		awaitView(t, s, "downtime", func(view admin.Cluster) bool { return len(view.Conditions) == 0 })
		time.Sleep(time.Second) // the leaders compare the clocks again
		setClocks := func(offset time.Duration) {
			s.machine("b").clock.Set(offset)
			s.machine("c").clock.Set(offset)
		}
		setClocks(8 * 24 * time.Hour)
		return func() { setClocks(0) }
	}},
	{admin.NodeDrained, admin.Healthy, func(t *testing.T, s *simulation) func() {
		must(t, s, (*admin.Client).ChangeMembers, admin.ChangeMembersRequest{Drain: []string{"c"}})
		return func() { must(t, s, (*admin.Client).ChangeMembers, admin.ChangeMembersRequest{Resume: []string{"c"}}) }
	}},
	{admin.Dropping, admin.Healthy, overflow(model.OverflowDropOldest)},
	{admin.Dropping, admin.Healthy, overflow(model.OverflowDropNewest)},
	{admin.Dropping, admin.Healthy, overflow(model.OverflowSuspend)},
	{admin.Rejecting, admin.Healthy, overflow(model.OverflowReject)},
	{admin.RuleStalled, admin.Healthy, func(t *testing.T, s *simulation) func() {
		send := func(request adminRequest) {
			if err := request(t.Context(), s.Admin(FirstMember)); err != nil {
				t.Fatal(err)
			}
		}
		rule := model.BrokerRule{Name: "legacy", Broker: "old", Address: "legacy", Mode: "out"}
		send(bridgeRequest(admin.ManifestBroker{Name: "old", URLs: []string{"amqp://10.0.9.9"}}, rule))
		return func() { send(deleteRequest(admin.KindBrokerRule, rule.Name)) }
	}},
	{admin.ReplicasDiffer, "replicas-differ", func(t *testing.T, s *simulation) func() {
		c := s.machine("c")
		changeState(t, c)
		return func() {
			wantOutcast(t, s)
			c.kill()
			c.replaceDisk()
			c.start()
		}
	}},
}

func TestG18EachFaultRaisesItsConditionAndEachRepairClearsIt(t *testing.T) {
	for _, tc := range conditionCases {
		t.Run(string(tc.kind), func(t *testing.T) {
			t.Parallel()
			var log logBuffer
			inVirtualTime(t, &log, func(t *testing.T) {
				s := startSimulation(t, 1, &log)
				defer s.close()
				isClear := func(view admin.Cluster) bool { return len(view.Conditions) == 0 }
				awaitView(t, s, "the start", isClear)

				repair := tc.inject(t, s)
				awaitView(t, s, "the fault", func(view admin.Cluster) bool {
					return view.Health == tc.health && slices.ContainsFunc(view.Conditions, func(c admin.Condition) bool { return c.Kind == tc.kind })
				})
				metrics, err := s.Metrics(t.Context(), FirstMember)
				series := fmt.Sprintf("posthouse_cluster_conditions{kind=%q,severity=%q} ", tc.kind, tc.kind.Newf("").Severity)
				if !strings.Contains(metrics, series) || strings.Contains(metrics, series+"0") {
					t.Errorf("the metric does not show the condition (error: %v)", err)
				}

				repair()
				awaitView(t, s, "the repair", isClear)
			})
		})
	}
}

// awaitView returns the first member's view of the cluster, once that has a property. It waits for a minute.
func awaitView(t *testing.T, s *simulation, after string, has func(admin.Cluster) bool) admin.Cluster {
	t.Helper()
	for start := time.Now(); ; time.Sleep(time.Second) {
		view, err := s.Admin(FirstMember).ClusterDetails(t.Context())
		if err == nil && has(view) {
			return view
		}
		if time.Since(start) > time.Minute {
			t.Fatalf("a minute after %s, the cluster is %q with the conditions %v (error: %v)", after, view.Health, view.Conditions, err)
		}
	}
}

func must[Request, Response any](t *testing.T, s *simulation, call func(*admin.Client, context.Context, Request) (Response, error), req Request) {
	t.Helper()
	if _, err := call(s.Admin(FirstMember), t.Context(), req); err != nil {
		t.Fatal(err)
	}
}

// crashRepeatedly kills member c every 15 seconds. As many orderly restarts must not raise the condition.
func crashRepeatedly(t *testing.T, s *simulation) (repair func()) {
	c := s.machine("c")
	isCrashing := func(c admin.Condition) bool { return c.Kind == admin.NodeCrashing }
	for range 4 {
		c.terminate()
		c.start()
		awaitView(t, s, "a restart", func(view admin.Cluster) bool {
			if slices.ContainsFunc(view.Conditions, isCrashing) {
				t.Errorf("after an orderly restart: %v", view.Conditions)
			}
			return !view.Degraded
		})
	}
	for crashes := 1; crashes <= 5; crashes++ {
		c.kill()
		c.start()
		for range 5 {
			time.Sleep(3 * time.Second)
			for _, member := range s.Members() {
				view, err := s.Admin(member).Cluster(t.Context())
				if crashes >= 3 && (err != nil || view.FailuresTolerated > 0 || !slices.ContainsFunc(view.Conditions, isCrashing)) {
					t.Errorf("after %d crashes, %s tolerates %d failures, and reports %v (error: %v)",
						crashes, member, view.FailuresTolerated, view.Conditions, err)
				}
			}
		}
	}
	return func() {}
}

// A burst of publishes has just ended, so member c does not know yet how long it will take to catch up.
func TestG18StatusNoticesAMemberThatHasJustFallenBehind(t *testing.T) {
	t.Parallel()
	var log logBuffer
	inVirtualTime(t, &log, func(t *testing.T) {
		s := startSimulation(t, 1, &log)
		defer s.close()
		isHealthy := func(view admin.Cluster) bool { return view.Health == admin.Healthy && view.FailuresTolerated == 1 }
		awaitView(t, s, "the start", isHealthy)
		must(t, s, (*admin.Client).ChangeMembers, admin.ChangeMembersRequest{Drain: []string{"c"}}) // so that c leads nothing
		must(t, s, (*admin.Client).CreateSubscription, admin.CreateSubscriptionRequest{Name: "billing", Owner: "admin", Address: "orders"})
		awaitView(t, s, "the drain", func(view admin.Cluster) bool { return isHealthy(view) && view.Nodes[2].LeaderCount == 0 })

		_, repair := s.Inject(SlowLink, "c", nil)
		for range 20 {
			must(t, s, (*admin.Client).Publish, admin.PublishRequest{Address: "orders", Text: strings.Repeat("x", 10_000)})
		}
		view := awaitView(t, s, "the burst", func(admin.Cluster) bool { return true })
		if !view.Degraded || view.FailuresTolerated != 0 || view.Nodes[2].State != admin.MemberBehind {
			t.Errorf("c is %s, and the cluster tolerates %d failures: %v", view.Nodes[2].State, view.FailuresTolerated, view.Conditions)
		}
		time.Sleep(time.Second) // until the leader of meta has the same report
		preview, err := s.Admin(FirstMember).ChangeMembers(t.Context(), admin.ChangeMembersRequest{Resume: []string{"c"}, DryRun: true})
		if err != nil || preview.ToleratedAfter != 0 {
			t.Errorf("a preview promises that %d failures are tolerated (error: %v)", preview.ToleratedAfter, err)
		}
		repair()
		awaitView(t, s, "the repair", isHealthy)
	})
}

// overflow returns a fault in which a subscription without a consumer gets more messages than it may keep.
func overflow(mode model.Overflow) func(*testing.T, *simulation) func() {
	return func(t *testing.T, s *simulation) func() {
		policy := model.Policy{Rules: []model.Rule{{Pattern: "orders", AllowReject: true}}}
		must(t, s, (*admin.Client).SetPolicy, admin.SetPolicyRequest{Policy: admin.PolicyDocument{Policy: policy}})
		must(t, s, (*admin.Client).CreateSubscription, admin.CreateSubscriptionRequest{
			Name: "billing", Owner: "admin", Address: "orders", Limits: model.Limits{MaxMessages: 1, Overflow: mode},
		})
		messages := 3
		if mode == model.OverflowReject {
			messages = 1 // a further publish would fail
		}
		for range messages {
			must(t, s, (*admin.Client).Publish, admin.PublishRequest{Address: "orders"})
		}
		// The next leader, whichever it is, has to find the drops in its data.
		for _, name := range s.Members() {
			s.machine(name).kill()
		}
		for _, name := range s.Members() {
			s.machine(name).start()
		}
		return func() {
			billing := admin.SubscriptionRef{Name: "billing", Owner: "admin"}
			must(t, s, (*admin.Client).SetLimits, admin.SetLimitsRequest{SubscriptionRef: billing, Limits: model.Limits{MaxMessages: 100}})
			if mode == model.OverflowSuspend {
				must(t, s, (*admin.Client).Resume, billing)
			}
			time.Sleep(10 * time.Second) // the last drop counts for a minute
		}
	}
}

func fillDisks(s *simulation, nodes ...string) (repair func()) {
	setFree := func(bytes int64) {
		for _, node := range nodes {
			s.machine(node).disk.SetFree(bytes)
		}
	}
	setFree(20 << 20)
	return func() { setFree(diskSize) }
}

// changeState restarts a member with one more key in each group, as a bug in Apply might write it.
func changeState(t *testing.T, m *machine) {
	m.terminate()
	m.awaitExit()
	cfg := storage.Config{
		Dir: storeDir, FS: m.disk.Handle(), Cluster: "posthouse", Node: m.name, Reserve: 64 << 10, Logger: slog.New(slog.DiscardHandler),
		Fatal: func(msg string, err error) { t.Error(msg, err) },
	}
	store, err := storage.Open(t.Context(), cfg)
	if err != nil {
		t.Fatal(err)
	}
	for group := range uint32(4) {
		state, err := store.State(group)
		if err != nil {
			t.Fatal(err)
		}
		batch := state.NewBatch()
		batch.Set([]byte{0, 0xff}, []byte("stray"))
		if err := errors.Join(batch.Commit(state.Applied()), state.Flush(t.Context())); err != nil {
			t.Fatal(err)
		}
	}
	if err := store.Close(); err != nil {
		t.Fatal(err)
	}
	m.start()
}

// wantOutcast checks that only the replicas on c differ, and that they neither lead nor heal, even while b is down.
func wantOutcast(t *testing.T, s *simulation) {
	check := func(when string) {
		t.Helper()
		time.Sleep(40 * time.Second)
		view := awaitView(t, s, when, func(admin.Cluster) bool { return true })
		for _, g := range view.Groups {
			for _, r := range g.Replicas {
				if r.Differs != (r.Node == "c") || g.Leader == "c" {
					t.Errorf("%s: %s is led by %q, and has the replica %+v", when, g.Name, g.Leader, r)
				}
			}
		}
	}
	check("the verdict")
	s.machine("b").kill()
	check("the loss of b")
	s.machine("b").start()
	s.machine("c").kill()
	s.machine("c").start()
	check("a restart of c")
}

// fillMemory starts publishers at member c that hang in the middle of their messages, until those fill its memory for messages.
func fillMemory(t *testing.T, s *simulation) (repair func()) {
	const publishers, messageSize, bytesBeforeHanging = 240, 950_000, 900_000
	must(t, s, (*admin.Client).CreateUser, admin.CreateUserRequest{Name: "uploader", Password: password, Roles: []string{"administrator"}})
	ctx, hangUp := context.WithCancel(t.Context())
	message := (&amqp.Message{Value: make([]byte, messageSize)}).Append(nil)
	var running sync.WaitGroup
	for range publishers {
		running.Go(func() {
			socket, err := s.Dial(ctx, "c")
			if err != nil {
				t.Error(err)
				return
			}
			context.AfterFunc(ctx, func() { socket.Close() })
			// Once the memory is full, the node no longer serves the remaining publishers, so their errors do not matter.
			config := endpoint.Config{ContainerID: "uploader", SASL: &endpoint.Credentials{User: "uploader", Password: password}}
			c, err := endpointtest.New(ctx, &hangingConn{socket, bytesBeforeHanging, ctx.Done()}, config)
			if err != nil {
				return
			}
			defer c.Abort()
			if sender, err := c.Sender(ctx, "uploads"); err == nil {
				_, _ = sender.Transfer(ctx, endpoint.Outgoing{Tail: message})
			}
		})
	}
	return func() {
		hangUp()
		running.Wait()
	}
}

// hangingConn is a connection that stops writing after some bytes, until released is closed.
type hangingConn struct {
	net.Conn
	remaining int
	released  <-chan struct{}
}

func (c *hangingConn) Write(p []byte) (int, error) {
	if c.remaining -= len(p); c.remaining < 0 {
		<-c.released
		return 0, net.ErrClosed
	}
	return c.Conn.Write(p)
}
