package leader

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"go.uber.org/goleak"
	"google.golang.org/protobuf/proto"

	"github.com/posthouse/posthouse/raft"
	"github.com/posthouse/posthouse/raft/clustertime"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/storage/storagetest"
	"github.com/posthouse/posthouse/waypoint/internal/leader/pressure"
	"github.com/posthouse/posthouse/waypoint/internal/loop"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// testShard is one replica of a shard with its Leader and a fake Raft group. Tests run under synctest, and the helpers
// wait until the leader is idle.
type testShard struct {
	t       testing.TB
	config  Config
	store   *storage.Store
	state   *storage.State
	machine *shard.Machine
	raft    *fakeRaft
	leader  *Leader

	mu      sync.Mutex
	server  *server // of the current epoch
	stopped int

	pressure atomic.Pointer[rpc.Pressure] // if nil, the pressure follows memory
	memory   *pressure.Memory
	subs     uint64
}

// newTestShard opens a store, in memory unless configureStore changes that, and makes the replica the leader.
func newTestShard(t testing.TB, configureStore func(*storage.Config), configure func(*Config)) *testShard {
	t.Helper()
	ts := &testShard{t: t, memory: pressure.NewMemory(1<<29, 1<<30)}
	fatal := func(msg string, err error) { panic(fmt.Sprint(msg, ": ", err)) }
	var err error
	config := storage.Config{Dir: "data", FS: storagetest.New().Handle(), Cluster: "c", Node: "n", Reserve: -1, Fatal: fatal}
	if configureStore != nil {
		configureStore(&config)
	}
	ts.store, err = storage.Open(context.Background(), config)
	if err != nil {
		t.Fatal(err)
	}
	if ts.state, err = ts.store.State(1); err != nil {
		t.Fatal(err)
	}
	ts.machine = shard.New(shard.Config{State: ts.state, Fatal: fatal})
	if err := ts.machine.Restore(); err != nil {
		t.Fatal(err)
	}
	ts.raft = &fakeRaft{ts: ts, epoch: 1, term: 1}
	ts.config = Config{
		Shard: 1, Machine: ts.machine, Raft: ts.raft, Serve: ts.serve,
		Pressure: func() rpc.Pressure {
			if p := ts.pressure.Load(); p != nil {
				return *p
			}
			return rpc.Pressure{Level: ts.memory.Level(), Reason: model.ReasonMemory}
		},
		Memory: ts.memory,
		Logger: slog.New(slog.NewTextHandler(testLog{t}, &slog.HandlerOptions{Level: slog.LevelDebug})),
	}
	if configure != nil {
		configure(&ts.config)
		ts.memory = ts.config.Memory
	}
	if ts.config.TestHook == nil {
		ts.config.TestHook = ts.checkActiveCursors
	}
	if ts.leader, err = New(withStubs(ts.config)); err != nil {
		t.Fatal(err)
	}
	ts.lead()
	return ts
}

// withShard runs test in a synctest bubble with a new testShard. configure may be nil.
func withShard(t *testing.T, configure func(*Config), test func(t *testing.T, ts *testShard)) {
	withShardOn(t, nil, configure, test)
}

func withShardOn(t *testing.T, configureStore func(*storage.Config), configure func(*Config), test func(t *testing.T, ts *testShard)) {
	synctest.Test(t, func(t *testing.T) {
		ts := newTestShard(t, configureStore, configure)
		defer ts.close()
		test(t, ts)
	})
}

func (ts *testShard) close() {
	ts.leader.Close()
	if err := ts.machine.Check(); err != nil {
		ts.t.Errorf("the state machine is inconsistent: %v", err)
	}
	if err := ts.store.Close(); err != nil {
		ts.t.Error(err)
	}
}

// wait blocks until all goroutines are idle.
func (ts *testShard) wait() { synctest.Wait() }

// onLoop queues f to run on the leader's goroutine.
func (ts *testShard) onLoop(f func(*leaderState)) {
	ts.leader.loop.Do(func(s loop.State) { f(s.(*leaderState)) }, func(err error) { ts.t.Errorf("onLoop: %v", err) })
}

func (ts *testShard) serve(term uint64, s rpc.Server) func() {
	ts.mu.Lock()
	defer ts.mu.Unlock()
	ts.server = s.(*server)
	return func() {
		ts.mu.Lock()
		defer ts.mu.Unlock()
		ts.server = nil
		ts.stopped++
	}
}

func (ts *testShard) lead() {
	ts.leader.Lead(raft.Leadership{Leader: true, Term: ts.raft.term, Epoch: ts.raft.epoch, LeaderNode: "n"})
	ts.wait()
}

// depose takes the leadership away. elect returns it in a new term.
func (ts *testShard) depose() {
	ts.raft.mu.Lock()
	ts.raft.epoch++
	ts.raft.term++
	ts.raft.mu.Unlock()
	ts.leader.Lead(raft.Leadership{Term: ts.raft.term, LeaderNode: "other"})
	ts.wait()
}

func (ts *testShard) elect() { ts.lead() }

// restart replaces the leader and the state machine with new ones on the same storage, as a failover to another replica
// does.
func (ts *testShard) restart() {
	ts.t.Helper()
	ts.depose()
	ts.leader.Close()
	ts.machine = shard.New(shard.Config{State: ts.state, Fatal: func(msg string, err error) { panic(fmt.Sprint(msg, ": ", err)) }})
	if err := ts.machine.Restore(); err != nil {
		ts.t.Fatal(err)
	}
	ts.config.Machine = ts.machine
	var err error
	if ts.leader, err = New(withStubs(ts.config)); err != nil {
		ts.t.Fatal(err)
	}
	ts.elect()
}

// request sends a request to the leader and waits for a successful response.
func (ts *testShard) request(in, out proto.Message) {
	ts.t.Helper()
	if err := ts.tryRequest(in, out); err != nil {
		ts.t.Fatalf("%s: %v", rpc.Name(in), err)
	}
}

// tryRequest sends a copy of in to the leader, and decodes the response into out unless that is nil.
func (ts *testShard) tryRequest(in, out proto.Message) error {
	errs := make(chan error, 2)
	ts.leader.Handle("meta", proto.Clone(in), func(response proto.Message, err error) {
		if err == nil && out != nil {
			var encoded []byte
			if encoded, err = proto.Marshal(response); err == nil {
				err = proto.Unmarshal(encoded, out)
			}
		}
		errs <- err
	})
	return <-errs
}

// subscribe creates a cursor and returns its subscription ID.
func (ts *testShard) subscribe(address string, limits model.Limits) uint64 {
	ts.t.Helper()
	return ts.subscribeSelector(address, "", limits)
}

// subscribeSelector is like subscribe, with a selector.
func (ts *testShard) subscribeSelector(address, selector string, limits model.Limits) uint64 {
	ts.t.Helper()
	ts.subs++
	out := new(pb.UpdateCursorsResponse)
	ts.request(&pb.UpdateCursorsRequest{Start: []*pb.StartCursor{{Sub: ts.subs, Address: address, Selector: selector, Owner: "me",
		Name: fmt.Sprint("s", ts.subs), Limits: limits.Encode()}}}, out)
	if len(out.Refused) > 0 {
		ts.t.Fatalf("cannot create the cursor: %+v", out)
	}
	return ts.subs
}

func (ts *testShard) setLimits(sub uint64, limits model.Limits) {
	ts.t.Helper()
	ts.request(&pb.UpdateCursorsRequest{Limits: []*pb.CursorLimits{{Sub: sub, Limits: limits.Encode()}}}, nil)
	ts.wait()
}

func (ts *testShard) unsubscribe(sub uint64) {
	ts.t.Helper()
	ts.request(&pb.UpdateCursorsRequest{End: []uint64{sub}}, nil)
	ts.wait()
}

func (ts *testShard) stats(sub uint64) *pb.CursorStats {
	ts.t.Helper()
	out := new(pb.StatsResponse)
	ts.request(&pb.StatsRequest{Subs: []uint64{sub}}, out)
	if len(out.Stats) != 1 {
		ts.t.Fatalf("stats of subscription %d: got %+v, want one entry", sub, out)
	}
	return out.Stats[0]
}

// stalledBy returns the reason of the first stall, or "" if there is none.
func stalledBy(s *pb.CursorStats) string {
	if len(s.Stalls) == 0 {
		return ""
	}
	return s.Stalls[0].Reason
}

func (ts *testShard) cursor(sub uint64) shard.Cursor {
	ts.t.Helper()
	cur, ok := ts.machine.Cursor(sub)
	if !ok {
		ts.t.Fatalf("subscription %d has no cursor", sub)
	}
	return cur
}

// pending returns the seqs of a backlog.
func (ts *testShard) pending(sub uint64) (seqs []uint64) {
	ts.t.Helper()
	walk, err := ts.machine.Pending(sub, 0)
	if err != nil {
		ts.t.Fatal(err)
	}
	for walk.Next() {
		seqs = append(seqs, walk.Message().Seq)
	}
	if err := walk.Close(); err != nil {
		ts.t.Fatal(err)
	}
	return seqs
}

// fakeRaft applies proposals at once, unless a test holds them back or makes them fail.
type fakeRaft struct {
	ts       *testShard
	timeline atomic.Pointer[clustertime.Timeline]

	mu          sync.Mutex
	epoch, term uint64
	index       uint64
	skew        int64 // the group's clock minus the bubble's, in milliseconds
	hold        bool  // hold proposals back until release or drop
	held        []proposal
	fail        error // the next proposal's error; with raft.ErrUnknown the command is still applied
	overloaded  int   // the number of proposals to refuse with raft.ErrOverloaded
	verify      error
	entries     []*shard.Command
	bytes       int
}

type proposal struct {
	data []byte
	done func(any, error)
}

func (f *fakeRaft) Propose(epoch uint64, data []byte, done func(any, error)) {
	f.mu.Lock()
	defer f.mu.Unlock()
	switch {
	case epoch != f.epoch:
		done(nil, raft.ErrNotLeader)
	case f.overloaded > 0:
		f.overloaded--
		done(nil, raft.ErrOverloaded)
	case f.hold:
		f.held = append(f.held, proposal{data, done})
	default:
		f.applyLocked(proposal{data, done})
	}
}

// release applies the held proposals.
func (f *fakeRaft) release() { f.applyHeld(false) }

// applyHeld applies the held proposals, and holds the later ones if keepHolding is set.
func (f *fakeRaft) applyHeld(keepHolding bool) {
	f.mu.Lock()
	held := f.held
	f.held, f.hold = nil, keepHolding
	for _, p := range held {
		f.applyLocked(p)
	}
	f.mu.Unlock()
	f.ts.wait()
}

// drop fails the held proposals without applying them.
func (f *fakeRaft) drop(err error) {
	f.mu.Lock()
	held := f.held
	f.held, f.hold = nil, false
	f.mu.Unlock()
	for _, p := range held {
		p.done(nil, err)
	}
	f.ts.wait()
}

func (f *fakeRaft) applyLocked(p proposal) {
	fail := f.fail
	f.fail = nil
	if fail != nil && !errors.Is(fail, raft.ErrUnknown) {
		p.done(nil, fail)
		return
	}
	c := new(shard.Command)
	if err := c.Decode(append([]byte(nil), p.data...)); err != nil {
		f.ts.t.Errorf("cannot decode the proposal: %v", err)
	}
	f.entries = append(f.entries, c)
	f.bytes += len(p.data)
	f.index++
	if err := f.ts.store.Log(1).Append([]storage.Entry{{Index: f.index, Term: f.term, Data: p.data}}); err != nil {
		f.ts.t.Errorf("append: %v", err)
	}
	b := f.ts.state.NewBatch()
	defer b.Close()
	res := f.ts.machine.Apply(b, shard.Entry{Index: f.index, Time: f.nowLocked(), Data: p.data})
	if err := b.Commit(f.index); err != nil {
		f.ts.t.Errorf("commit: %v", err)
	}
	f.ts.machine.Applied(f.index)
	if len(res.Faults) > 0 || res.Err != nil {
		f.ts.t.Errorf("entry %d: faults %+v, error %v", f.index, res.Faults, res.Err)
	}
	p.done(res, fail)
}

func (f *fakeRaft) nowLocked() int64 { return time.Now().UnixMilli() + f.skew }

func (f *fakeRaft) Timeline() *clustertime.Timeline { return f.timeline.Load() }

func (f *fakeRaft) Now() int64 {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.nowLocked()
}

func (f *fakeRaft) VerifyLeader(context.Context) error {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.verify
}

// set calls change under the lock.
func (f *fakeRaft) set(change func(*fakeRaft)) {
	f.mu.Lock()
	defer f.mu.Unlock()
	change(f)
}

// all returns the commands applied so far.
func (f *fakeRaft) all() []*shard.Command {
	f.mu.Lock()
	defer f.mu.Unlock()
	return slices.Clone(f.entries)
}

func (f *fakeRaft) count() int { return len(f.all()) }

func (f *fakeRaft) size() int {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.bytes
}

func (f *fakeRaft) waiting() int {
	f.mu.Lock()
	defer f.mu.Unlock()
	return len(f.held)
}

// testLog writes the leader's log to the test's log.
type testLog struct{ t testing.TB }

func (l testLog) Write(p []byte) (int, error) {
	l.t.Log(strings.TrimSpace(string(p)))
	return len(p), nil
}

// leaderStatus is a snapshot of a Leader's activity. It is zero on a replica that does not lead.
type leaderStatus struct {
	Leading                bool
	Attached, Unacked      int
	QueuedBytes, ReadBytes int64
}

// Status waits for the loop to finish its current iteration.
func (l *Leader) Status() leaderStatus {
	out := make(chan leaderStatus, 1)
	l.loop.Do(func(state loop.State) {
		s := state.(*leaderState)
		out <- leaderStatus{true, s.links.bound, s.dispatcher.unacked(), s.ingest.QueuedBytes(), s.reads.used}
	}, func(error) { out <- leaderStatus{} })
	return <-out
}
