package leader

import (
	"slices"
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/common/model"
)

const slowCommit = 4 * time.Millisecond

// withSlowCommits runs test with a router that can publish to "news". Commands are in flight until commitSlowly.
func withSlowCommits(t *testing.T, configure func(*Config), test func(*testing.T, *testShard, *fakeClient)) {
	withShard(t, configure, func(t *testing.T, ts *testShard) {
		ts.subscribe("news", model.Limits{})
		router := ts.connect("r1", 1)
		ts.raft.applyHeld(true)
		test(t, ts, router)
	})
}

// commitSlowly applies the command in flight after slowCommit, and checks how many publishes it has.
func (ts *testShard) commitSlowly(publishes int) {
	ts.t.Helper()
	ts.wait()
	if ts.raft.waiting() == 0 {
		ts.t.Fatal("the leader has not proposed a batch")
	}
	time.Sleep(slowCommit)
	ts.raft.applyHeld(true)
	commands := ts.raft.all()
	if got := len(commands[len(commands)-1].Publish); got != publishes {
		ts.t.Fatalf("the batch has %d publishes, want %d", got, publishes)
	}
}

func TestWaitingPublishersShareOneBatch(t *testing.T) {
	withSlowCommits(t, nil, func(t *testing.T, ts *testShard, router *fakeClient) {
		router.publish("news", "alice 1", "bob 1")
		router.publish("news", "carol 1")
		ts.commitSlowly(2)
		router.publish("news", "alice 2")
		router.publish("news", "bob 2")
		ts.commitSlowly(3)
	})
}

func TestSolePublisherIsNeverDelayed(t *testing.T) {
	withSlowCommits(t, nil, func(t *testing.T, ts *testShard, router *fakeClient) {
		for range 3 {
			router.publish("news", "next")
			ts.commitSlowly(1)
		}
	})
}

func TestSolePublisherOfTransactionsIsNeverDelayed(t *testing.T) {
	withSlowCommits(t, nil, func(t *testing.T, ts *testShard, router *fakeClient) {
		for range 3 {
			router.send(router.partBatch(part(nil, "one", "two")))
			ts.commitSlowly(3) // the part and its messages
		}
	})
}

func TestBatchWithoutRoomIsNotDelayed(t *testing.T) {
	withSlowCommits(t, func(c *Config) { c.CommandBytes = 1000 }, func(t *testing.T, ts *testShard, router *fakeClient) {
		router.publishN("news", bodySet{count: 2, size: 1000})
		ts.commitSlowly(1)
		ts.commitSlowly(1)
	})
}

func TestLeaderWaitsEverMoreRarelyForPublishersThatDoNotReturn(t *testing.T) {
	withSlowCommits(t, nil, func(t *testing.T, ts *testShard, router *fakeClient) {
		router.publish("news", "first")
		var delayed []int
		for batch := 1; batch <= 20; batch++ {
			router.publish("news", "sent during the commit")
			ts.commitSlowly(1)
			if ts.raft.waiting() == 0 {
				delayed = append(delayed, batch)
				time.Sleep(slowCommit / 2)
				ts.wait()
			}
		}
		if want := []int{1, 2, 4, 8, 16}; !slices.Equal(delayed, want) {
			t.Errorf("the leader waited after the batches %v, want %v", delayed, want)
		}
	})
}

func TestBatchAfterAFastCommitIsNotDelayed(t *testing.T) {
	withSlowCommits(t, nil, func(t *testing.T, ts *testShard, router *fakeClient) {
		router.publish("news", "alice", "bob")
		router.publish("news", "carol")
		time.Sleep(time.Millisecond)
		ts.raft.applyHeld(true)
		ts.commitSlowly(1)
	})
}

func TestBatchThatFillsWaitsNoLonger(t *testing.T) {
	withSlowCommits(t, func(c *Config) { c.CommandBytes = 1000 }, func(t *testing.T, ts *testShard, router *fakeClient) {
		router.publish("news", "alice", "bob")
		ts.commitSlowly(2)
		router.publishN("news", bodySet{count: 1, size: 1000})
		ts.commitSlowly(1)
	})
}
