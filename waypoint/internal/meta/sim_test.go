package meta

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"os"
	"slices"
	"sync"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/posthouse/posthouse/raft"
	"github.com/posthouse/posthouse/raft/clustertime"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
	"github.com/posthouse/posthouse/waypoint/rpctest"
)

// sim is a simulated cluster in a synctest bubble. Consensus is a mutex and random delays, the shards are maps, and the
// network can inject faults.
type sim struct {
	t      *testing.T
	fabric *rpctest.Fabric
	log    *slog.Logger
	ctx    context.Context
	cancel context.CancelFunc
	wg     sync.WaitGroup
	shards *simShards
	nodes  []*simNode
	config func(*Config) // if set, modifies each leader's configuration

	mu       sync.Mutex
	rnd      *rand.Rand
	index    uint64
	term     uint64
	epoch    uint64
	leader   *simNode // the quorum's leader, or nil
	inFlight []*simProposal
	commit   time.Duration  // maximum commit latency
	after    func(*Machine) // if set, is called for each replica after each entry
}

// simProposal is a command in flight.
type simProposal struct {
	data    []byte
	result  *applyResult
	decided bool
	done    func(any, error)
}

func newSim(t *testing.T, seed uint64, config func(*Config)) *sim {
	s := &sim{t: t, fabric: rpctest.NewFabric(), rnd: rand.New(rand.NewPCG(seed, 2)), config: config, commit: 8 * time.Millisecond}
	s.ctx, s.cancel = context.WithCancel(context.Background())
	level := slog.LevelError
	if testing.Verbose() && os.Getenv("META_SIM_LOG") != "" {
		level = slog.LevelDebug
	}
	s.log = slog.New(slog.NewTextHandler(t.Output(), &slog.HandlerOptions{Level: level}))
	s.shards = &simShards{sim: s, cursors: map[uint64]cursor{}, links: map[uint64]string{},
		numbers: map[uint32]uint64{}}
	for i := range 3 {
		s.nodes = append(s.nodes, s.newNode(fmt.Sprintf("n%d", i)))
	}
	return s
}

// close stops the simulation and waits for its goroutines.
func (s *sim) close() {
	s.cancel()
	for _, n := range s.nodes {
		<-n.ended
		n.hub.Close()
	}
	s.wg.Wait()
	s.fabric.Close()
}

// within returns a random duration below limit.
func (s *sim) within(limit time.Duration) time.Duration {
	s.mu.Lock()
	defer s.mu.Unlock()
	return time.Duration(s.rnd.Int64N(int64(limit)))
}

func (s *sim) chance(oneIn int) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.rnd.IntN(oneIn) == 0
}

func (s *sim) pick(n int) int {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.rnd.IntN(n)
}

// simNode is one replica of meta. It implements Group.
type simNode struct {
	sim     *sim
	name    string
	hub     *rpc.Hub
	machine *Machine
	state   *memory
	ended   chan struct{}

	leadership raft.Leadership // the node's view of the leadership; guarded by sim.mu
	watch      chan raft.Leadership
}

func (s *sim) newNode(name string) *simNode {
	n := &simNode{sim: s, name: name, state: newMemory(), ended: make(chan struct{}), watch: make(chan raft.Leadership, 1000)}
	n.machine = NewMachine(MachineConfig{State: n.state, Logger: s.log, Fatal: func(msg string, err error) { s.t.Errorf("%s: %v", msg, err) }})
	n.hub = s.hub(name)
	cfg := Config{Machine: n.machine, Group: n, Hub: n.hub, Shards: s.shards, Logger: s.log.With("node", name),
		Seed: Seed{Shards: 3}, Lease: simLease}
	if s.config != nil {
		s.config(&cfg)
	}
	leader, err := NewLeader(withStubs(cfg))
	if err != nil {
		s.t.Fatal(err)
	}
	go func() {
		defer close(n.ended)
		leader.Run(s.ctx)
	}()
	return n
}

func (s *sim) hub(name string) *rpc.Hub {
	h, err := rpc.Open(rpc.Config{Network: s.fabric.Node(name), Logger: s.log.With("hub", name)})
	if err != nil {
		s.t.Fatal(err)
	}
	return h
}

// elect makes n the leader. The old leader learns of it after noticeDelay. A random prefix of its proposals in flight
// is committed.
func (s *sim) elect(n *simNode, noticeDelay time.Duration) {
	s.mu.Lock()
	old := s.leader
	s.leader = nil
	for _, f := range s.inFlight {
		if f.decided = true; s.rnd.IntN(2) == 0 {
			break
		}
		s.applyLocked(f)
	}
	for _, f := range s.inFlight {
		f.decided = true
	}
	s.inFlight = nil
	s.term++
	s.epoch++
	s.leader = n
	now := raft.Leadership{Leader: true, Term: s.term, Epoch: s.epoch, LeaderNode: n.name}
	n.leadership = now
	n.watch <- now
	s.mu.Unlock()
	if old == nil || old == n {
		return
	}
	s.wg.Go(func() {
		time.Sleep(noticeDelay)
		s.mu.Lock()
		defer s.mu.Unlock()
		if s.leader != old {
			old.leadership = raft.Leadership{LeaderNode: n.name, Term: s.term}
			old.watch <- old.leadership
		}
	})
}

// depose leaves the cluster without a leader, as after the loss of its quorum.
func (s *sim) depose() {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, f := range s.inFlight {
		f.decided = true
	}
	s.inFlight = nil
	s.leader.leadership = raft.Leadership{Term: s.term}
	s.leader.watch <- s.leader.leadership
	s.leader = nil
}

func (s *sim) applyLocked(f *simProposal) {
	s.index++
	for _, n := range s.nodes {
		r := n.machine.apply(n.state, s.index, time.Now().UnixMilli(), nil, f.data)
		n.machine.Applied(s.index)
		f.result = r
		if err := n.machine.checkInvariants(); err != nil {
			s.t.Errorf("%s after entry %d: %v", n.name, s.index, err)
		}
		if s.after != nil {
			s.after(n.machine)
		}
	}
}

func (n *simNode) Propose(epoch uint64, data []byte, done func(any, error)) {
	s := n.sim
	f := &simProposal{data: data, done: done}
	s.mu.Lock()
	if !n.leadership.Leader || n.leadership.Epoch != epoch {
		s.mu.Unlock()
		done(nil, raft.ErrNotLeader)
		return
	}
	if s.leader != n { // deposed without knowing it, so the command is never committed
		f.decided = true
	} else {
		s.inFlight = append(s.inFlight, f)
	}
	s.mu.Unlock()
	s.wg.Go(func() {
		time.Sleep(s.within(s.commit))
		s.mu.Lock()
		if !f.decided {
			for len(s.inFlight) > 0 && !f.decided {
				first := s.inFlight[0]
				s.inFlight = s.inFlight[1:]
				first.decided = true
				s.applyLocked(first)
			}
			s.mu.Unlock()
			done(f.result, nil)
			return
		}
		s.mu.Unlock()
		n.awaitEpochEnd(epoch)
		done(nil, raft.ErrUnknown)
	})
}

// awaitEpochEnd waits until the node knows that a leadership epoch has ended.
func (n *simNode) awaitEpochEnd(epoch uint64) {
	for {
		n.sim.mu.Lock()
		ended := n.leadership.Epoch != epoch
		n.sim.mu.Unlock()
		if ended || n.sim.ctx.Err() != nil {
			return
		}
		time.Sleep(time.Millisecond)
	}
}

func (n *simNode) VerifyLeader(ctx context.Context) error {
	s := n.sim
	s.mu.Lock()
	epoch := n.leadership.Epoch
	s.mu.Unlock()
	time.Sleep(s.within(3 * time.Millisecond))
	s.mu.Lock()
	leads := s.leader == n && n.leadership.Epoch == epoch
	s.mu.Unlock()
	time.Sleep(s.within(3 * time.Millisecond)) // the leadership may change while the response travels
	if !leads {
		return raft.ErrNotLeader
	}
	return ctx.Err()
}

func (n *simNode) Watch(fn func(raft.Leadership)) func() {
	stop, stopped := make(chan struct{}), make(chan struct{})
	go func() {
		defer close(stopped)
		for {
			select {
			case <-stop:
				return
			case l := <-n.watch:
				fn(l)
			}
		}
	}()
	return func() {
		close(stop)
		<-stopped
	}
}

func (n *simNode) Timeline() *clustertime.Timeline { return nil }

func (n *simNode) Now() int64 { return time.Now().UnixMilli() }

// simShards simulates all shards. Calls take time and may fail, before or after taking effect.
type simShards struct {
	sim *sim

	mu        sync.Mutex
	cursors   map[uint64]cursor
	links     map[uint64]string // the router that has each subscription's link
	numbers   map[uint32]uint64 // of each shard's last applied call
	busy      map[uint64]bool   // subscriptions with a backlog or links
	refuse    string            // cursors on this address are refused
	failOneIn int               // one in this many calls fails; 0 for none
	calls     int
	seeks     int
	seekError error // the result of every seek
	down      bool
	onEmpty   func() // called before the shard checks whether a cursor is empty
	onFence   func() // called once, after the shard has fenced a cursor and before it responds
}

type cursor struct {
	shard   uint32
	address string
	limits  model.Limits
	removed bool
	name    string
}

var errShard = errors.New("the shard has no leader")

func (s *simShards) CallLeader(ctx context.Context, shard uint32, req proto.Message) (proto.Message, error) {
	if update, ok := req.(*pb.UpdateCursorsRequest); ok {
		return s.change(ctx, shard, update)
	}
	if check, ok := req.(*pb.CheckLinksRequest); ok {
		return s.checkLinks(check), nil
	}
	if rebind, ok := req.(*pb.RebindRequest); ok {
		return nil, s.rebind(rebind)
	}
	if _, ok := req.(*pb.SeekRequest); ok {
		return s.seek()
	}
	stats, err := s.stats(ctx, shard, req.(*pb.StatsRequest).Subs)
	return &pb.StatsResponse{Stats: stats}, err
}

// seek moves nothing, because these shards store no messages.
func (s *simShards) seek() (proto.Message, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.seeks++
	if s.seekError != nil {
		return nil, s.seekError
	}
	return new(pb.SeekResponse), nil
}

// failSeeks sets the result of the following seeks, and returns the number of seeks since its last call.
func (s *simShards) failSeeks(err error) (seeks int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.seekError = err
	seeks = s.seeks
	s.seeks = 0
	return seeks
}

func (s *simShards) checkLinks(req *pb.CheckLinksRequest) *pb.CheckLinksResponse {
	response, fenced := new(pb.CheckLinksResponse), func() {}
	s.mu.Lock()
	for _, check := range req.Checks {
		if s.links[check.Sub] != "" {
			response.InUse = append(response.InUse, check.Sub)
		} else if check.Fence > 0 && s.onFence != nil {
			fenced, s.onFence = s.onFence, nil
		}
	}
	s.mu.Unlock()
	fenced()
	return response
}

func (s *simShards) change(ctx context.Context, shard uint32, c *pb.UpdateCursorsRequest) (proto.Message, error) {
	time.Sleep(s.sim.within(8 * time.Millisecond))
	s.mu.Lock()
	defer s.mu.Unlock()
	s.calls++
	if s.down {
		return nil, errShard
	}
	if s.failOneIn > 0 && s.sim.chance(s.failOneIn) {
		return nil, errShard
	}
	if expected := s.numbers[shard] + 1; c.Number != expected {
		return &pb.UpdateCursorsResponse{ExpectedNumber: expected}, nil
	}
	s.numbers[shard]++
	var refused []*pb.CursorRefusal
	for _, x := range c.Start {
		if s.refuse != "" && x.Address == s.refuse {
			refused = append(refused, &pb.CursorRefusal{Sub: x.Sub, Error: &pb.RequestError{Condition: "amqp:resource-limit-exceeded", Description: "no capacity"}})
			continue
		}
		if _, ok := s.cursors[x.Sub]; !ok {
			s.cursors[x.Sub] = cursor{shard: shard, address: x.Address, limits: rpc.Limits(x.Limits), name: x.Name}
		}
	}
	for _, id := range c.End {
		delete(s.cursors, id)
	}
	if len(c.EndEmpty) > 0 && s.onEmpty != nil {
		s.onEmpty()
	}
	for _, id := range slices.Concat(c.EndIdle, c.EndEmpty, c.EndUnbound) {
		if _, is := s.cursors[id]; is && s.busy[id] {
			refused = append(refused, &pb.CursorRefusal{Sub: id, Error: &pb.RequestError{Condition: "amqp:resource-locked"}})
		} else {
			delete(s.cursors, id)
		}
	}
	for _, x := range c.Limits {
		if cur, ok := s.cursors[x.Sub]; ok {
			cur.limits, cur.removed, cur.name = rpc.Limits(x.Limits), x.Removed, x.Name
			s.cursors[x.Sub] = cur
		}
	}
	if s.failOneIn > 0 && s.sim.chance(s.failOneIn) {
		return nil, errShard // after taking effect
	}
	return &pb.UpdateCursorsResponse{Refused: refused}, ctx.Err()
}

func (s *simShards) stats(_ context.Context, shard uint32, subs []uint64) ([]*pb.CursorStats, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.down {
		return nil, errShard
	}
	var list []*pb.CursorStats
	for _, id := range subs {
		if c, ok := s.cursors[id]; ok && c.shard == shard {
			list = append(list, &pb.CursorStats{Sub: id, Messages: id, Router: s.links[id]})
		}
	}
	return list, nil
}

// link sets the router that has a subscription's link, or "" for none.
func (s *simShards) link(id uint64, router string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.links[id] = router
}

func (s *simShards) setBusy(id uint64, busy bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.busy == nil {
		s.busy = map[uint64]bool{}
	}
	s.busy[id] = busy
}

func (s *simShards) cursor(id uint64) (cursor, bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	c, ok := s.cursors[id]
	return c, ok
}

// callMeta sends a request to meta's leader. Like a router, it repeats an open request that needs to replace a subscription.
func callMeta[Resp proto.Message](s *sim, h *rpc.Hub, req proto.Message) (Resp, error) {
	ctx, cancel := context.WithTimeout(s.ctx, 30*time.Second)
	defer cancel()
	for {
		resp, err := rpc.Call[Resp](ctx, h, rpc.MetaGroup, req)
		refusal, refused := errors.AsType[*rpc.Error](err)
		switch {
		case refused && refusal.Info[rpc.InfoReplaces] != "":
			req.(*pb.OpenRequest).MayReplace = refusal.Info[rpc.InfoReplaces]
		case refused && refusal.Info[rpc.InfoDisplaces] != "":
			req.(*pb.OpenRequest).MayDisplace = refusal.Info[rpc.InfoDisplaces]
		default:
			return resp, err
		}
	}
}

// send is callMeta for operations without a result.
func send(s *sim, h *rpc.Hub, req proto.Message) error {
	ctx, cancel := context.WithTimeout(s.ctx, 30*time.Second)
	defer cancel()
	_, err := h.CallLeader(ctx, rpc.MetaGroup, req)
	return err
}

// adminClient has a shorthand for each request that the tests send as an operator or a shard leader.
type adminClient struct{ Caller rpc.Caller }

func (c adminClient) ReportIdle(ctx context.Context, subs []uint64) error {
	_, err := c.Caller.CallLeader(ctx, rpc.MetaGroup, &pb.ReportIdleRequest{Subs: subs})
	return err
}

func (c adminClient) Create(ctx context.Context, req *pb.CreateSubscriptionRequest) (*pb.SubscriptionInfo, error) {
	return rpc.Call[*pb.SubscriptionInfo](ctx, c.Caller, rpc.MetaGroup, req)
}

func (c adminClient) List(ctx context.Context, req *pb.ListSubscriptionsRequest) (*pb.ListSubscriptionsResponse, error) {
	return rpc.Call[*pb.ListSubscriptionsResponse](ctx, c.Caller, rpc.MetaGroup, req)
}

func (c adminClient) Set(ctx context.Context, req *pb.SetLimitsRequest) (*pb.SubscriptionInfo, error) {
	return rpc.Call[*pb.SubscriptionInfo](ctx, c.Caller, rpc.MetaGroup, req)
}

func (c adminClient) Undelete(ctx context.Context, req *pb.UndeleteRequest) (*pb.SubscriptionInfo, error) {
	return rpc.Call[*pb.SubscriptionInfo](ctx, c.Caller, rpc.MetaGroup, req)
}

func (c adminClient) SetPolicy(ctx context.Context, req *pb.SetPolicyRequest) (*pb.PolicyResponse, error) {
	return rpc.Call[*pb.PolicyResponse](ctx, c.Caller, rpc.MetaGroup, req)
}

func (c adminClient) Policy(ctx context.Context) (*pb.PolicyResponse, error) {
	return rpc.Call[*pb.PolicyResponse](ctx, c.Caller, rpc.MetaGroup, &pb.GetPolicyRequest{})
}

func (c adminClient) Drop(ctx context.Context, ref *pb.SubscriptionRef) error {
	_, err := c.Caller.CallLeader(ctx, rpc.MetaGroup, &pb.DeleteSubscriptionRequest{Ref: ref})
	return err
}

func (c adminClient) DropNow(ctx context.Context, ref *pb.SubscriptionRef) error {
	_, err := c.Caller.CallLeader(ctx, rpc.MetaGroup, &pb.DeleteSubscriptionRequest{Ref: ref, Now: true})
	return err
}

func (c adminClient) Withdraw(ctx context.Context, router string, incarnation uint64) error {
	_, err := c.Caller.CallLeader(ctx, rpc.MetaGroup, &pb.WithdrawRequest{Router: router, Incarnation: incarnation})
	return err
}

// until waits, in virtual time, until ok returns true.
func (s *sim) until(what string, ok func() bool) {
	s.t.Helper()
	if !s.eventually(ok) {
		s.t.Errorf("timed out waiting until %s", what)
	}
}

func (s *sim) eventually(ok func() bool) bool {
	for range 60_000 {
		if ok() {
			return true
		}
		time.Sleep(time.Millisecond)
	}
	return false
}

func (n *simNode) DiskAllowance() time.Duration { return 0 }
