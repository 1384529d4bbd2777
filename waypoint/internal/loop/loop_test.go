package loop

import (
	"errors"
	"fmt"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/posthouse/posthouse/raft"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// harness is a loop with a fake Raft group. It records what happens as a list of events.
type harness struct {
	t    *testing.T
	loop *Loop

	mu     sync.Mutex
	events []string
	done   func(any, error) // of the last proposal
}

type testState struct {
	h     *harness
	epoch *Epoch
}

func (s *testState) Step() time.Duration { return time.Hour }
func (s *testState) End(reason string)   { s.h.record("end: %s", reason) }

// runLeading runs test with a loop whose replica is the leader in term 1.
func runLeading(t *testing.T, test func(h *harness)) {
	synctest.Test(t, func(t *testing.T) {
		h := &harness{t: t}
		h.loop = New(Config{
			Raft: h,
			Begin: func(e *Epoch) State {
				h.record("begin %d", e.Term())
				return &testState{h, e}
			},
		})
		defer h.loop.Close()
		h.loop.Lead(raft.Leadership{Leader: true, Term: 1, Epoch: 1})
		h.want("begin 1")
		test(h)
	})
}

func (h *harness) record(format string, args ...any) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.events = append(h.events, fmt.Sprintf(format, args...))
}

// want waits until the loop is idle and checks the events since the last call.
func (h *harness) want(events ...string) {
	h.t.Helper()
	synctest.Wait()
	h.mu.Lock()
	defer h.mu.Unlock()
	if got, want := strings.Join(h.events, "; "), strings.Join(events, "; "); got != want {
		h.t.Fatalf("got events %q, want %q", got, want)
	}
	h.events = nil
}

func (h *harness) Propose(_ uint64, data []byte, done func(any, error)) {
	h.done = done
	h.record("propose %s", data)
}

func (h *harness) do(f func(*Epoch)) {
	h.loop.Do(func(s State) { f(s.(*testState).epoch) }, func(err error) {
		h.record("not leader %q", err.(*rpc.NotLeaderError).Leader)
	})
}

func (h *harness) propose(data string) {
	h.do(func(e *Epoch) { e.Propose([]byte(data), func(result any) { h.record("applied %v", result) }) })
	h.want("propose " + data)
}

func TestEpochEndsWithLeadership(t *testing.T) {
	runLeading(t, func(h *harness) {
		var old *Epoch
		h.do(func(e *Epoch) {
			old = e
			e.Go(func() {
				<-e.Context().Done()
				time.Sleep(time.Second)
				h.record("goroutine exited")
			})
		})
		h.loop.Lead(raft.Leadership{Term: 2, LeaderNode: "b"})
		h.do(func(*Epoch) { h.record("ran") })
		time.Sleep(2 * time.Second)
		h.want("end: not the leader", "goroutine exited", `not leader "b"`)

		h.loop.Lead(raft.Leadership{Leader: true, Term: 3, Epoch: 2})
		old.Post(func() { h.record("ran") })
		old.PostOr(func() { h.record("ran") }, func() { h.record("ended") })
		h.want("begin 3", "ended")

		h.loop.Close()
		h.do(func(*Epoch) { h.record("ran") })
		h.want("end: closing", `not leader ""`)
	})
}

func TestProposalIsRetriedWhileOverloaded(t *testing.T) {
	runLeading(t, func(h *harness) {
		h.propose("a")
		h.done(nil, raft.ErrOverloaded)
		h.want()
		time.Sleep(2 * retryDelay)
		h.want("propose a")
		if got := h.loop.Busy(); got < retryDelay {
			h.t.Errorf("Busy() = %v, want at least %v", got, retryDelay)
		}
		h.done(7, nil)
		h.want("applied 7")
		if got := h.loop.Busy(); got != 0 {
			h.t.Errorf("Busy() = %v, want 0", got)
		}
		h.propose("b")
	})
}

func TestFailedProposalEndsEpoch(t *testing.T) {
	runLeading(t, func(h *harness) {
		h.propose("a")
		h.done(nil, errors.New("lost"))
		h.want("end: proposal failed: lost")
		h.loop.Lead(raft.Leadership{Leader: true, Term: 1, Epoch: 1})
		h.want()
		h.loop.Lead(raft.Leadership{Leader: true, Term: 1, Epoch: 2})
		h.want("begin 1")
	})
}

func TestRestartBeginsNewEpoch(t *testing.T) {
	runLeading(t, func(h *harness) {
		h.do(func(e *Epoch) { e.Restart("inconsistent") })
		h.want("end: inconsistent", "begin 1")
	})
}
