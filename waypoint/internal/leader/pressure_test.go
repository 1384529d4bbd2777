package leader

import (
	"strings"
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/leader/pressure"
	"github.com/posthouse/posthouse/waypoint/internal/loop"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// Routers learn each pressure level. At the full level, only publishes that would be stored are refused.
func TestG10PressureIsBroadcast(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		set := func(level rpc.Level) { ts.pressure.Store(&rpc.Pressure{Level: level, Reason: model.ReasonDisk}) }
		sub := ts.subscribe("news", model.Limits{})
		a, c := ts.connect("r1", 1), ts.connect("r2", 1)
		c.attach(attachment{sub: sub, gen: 1, credit: 10})
		a.want("welcome stream 1 last 0")
		c.want("welcome stream 2 last 0", "attached 1.1 backlog 0")
		// The warn and low levels refuse nothing.
		set(rpc.LevelWarn)
		a.publish("news", "one")
		a.want("addresses pressure warn(disk, 1000 ms)", "ack through 1")
		c.want("addresses pressure warn(disk, 1000 ms)", "deliver 1.1 #1 one")
		set(rpc.LevelLow)
		a.publish("news", "two")
		a.want("addresses pressure low(disk, 1000 ms)", "ack through 2")
		c.want("addresses pressure low(disk, 1000 ms)", "deliver 1.1 #2 two")
		set(rpc.LevelFull)
		// A publish that was already on its way is stored.
		a.publish("news", "three")
		a.want("addresses pressure full(disk, 1000 ms)", "ack through 3")
		c.want("addresses pressure full(disk, 1000 ms)", "deliver 1.1 #3 three")
		time.Sleep(time.Second) // on the fake clock
		a.publish("news", "four")
		a.publish("other", "five")
		a.want("ack through 4 refused 4(disk)", "ack through 5 unmatched 5")
		c.want("status 1.1 backlog 3 gap 0")
		c.send(&rpc.Outcome{Sub: sub, Gen: 1, Items: []rpc.OutcomeItem{{Seq: 1, State: rpc.Accepted}}})
		c.want("committed 1.1 1") // outcomes are still committed
		// A new session gets the level in its Welcome.
		ts.connect("r3", 1).want("welcome stream 3 last 0 pressure full(disk, 1000 ms)")
		// The end of the pressure is broadcast even without publishes.
		set(rpc.LevelOK)
		waitForTick(t, ts)
		a.want("addresses")
		c.want("addresses")
		a.publish("news", "six")
		a.want("ack through 6")
	})
}

// A new leader reports pressure that persists.
func TestNewLeaderReportsPressure(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		ts.pressure.Store(&rpc.Pressure{Level: rpc.LevelLow, Reason: model.ReasonDisk})
		waitForTick(t, ts)
		ts.depose()
		ts.elect()
		if got := ts.connect("r1", 1).receive(); !strings.Contains(got, "pressure low(disk") {
			t.Error(got)
		}
	})
}

// Publishes that are queued at a leader without quorum count toward the node's memory, together with those of other
// leaders. Publishers are throttled and then refused, until the queue drains.
func TestG07QueuedPublishMemoryIsBounded(t *testing.T) {
	withShard(t, func(c *Config) { c.Memory = pressure.NewMemory(5000, 10_000) }, func(t *testing.T, ts *testShard) {
		ts.subscribe("news", model.Limits{})
		a := ts.connect("r1", 1)
		a.want("welcome stream 1 last 0")
		ts.raft.set(func(f *fakeRaft) { f.hold = true })
		for range 7 {
			a.publish("news", strings.Repeat("x", 1000)) // the first is in flight and the others are queued
		}
		waitForTick(t, ts)
		a.want("addresses pressure low(memory, 1000 ms)")
		if n := ts.memory.Used(); n < 6*1000 || n > 8*1000 {
			t.Errorf("unexpected queue size of %d bytes", n)
		}
		ts.memory.Add(5000) // queued at another leader
		waitForTick(t, ts)
		a.want("addresses pressure full(memory, 1000 ms)")
		ts.raft.release()
		ts.wait()
		if got := a.receive(); !strings.Contains(got, "ack through 7 refused 2(memory)") || !strings.Contains(got, "7(memory)") {
			t.Error(got)
		}
		ts.memory.Add(-5000)
		waitForTick(t, ts)
		if n := ts.memory.Used(); n != 0 {
			t.Errorf("unexpected queue size of %d bytes", n)
		}
		if got := a.receive(); !strings.HasSuffix(got, "addresses") {
			t.Error(got)
		}
		a.publish("news", "y")
		a.want("ack through 8")
		// The end of the epoch releases the memory.
		ts.raft.set(func(f *fakeRaft) { f.hold = true })
		a.publish("news", "z")
		a.publish("news", strings.Repeat("x", 1000))
		if n := ts.memory.Used(); n < 1000 {
			t.Errorf("unexpected queue size of %d bytes", n)
		}
		ts.depose()
		if n := ts.memory.Used(); n != 0 {
			t.Errorf("a follower counts %d queued bytes, want 0", n)
		}
		ts.raft.release()
	})
}

// waitForTick lets the leader run its periodic work.
func waitForTick(t *testing.T, ts *testShard) {
	t.Helper()
	time.Sleep(2 * loop.TickInterval)
	ts.wait()
}
