package sim

import (
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"github.com/posthouse/posthouse/raft"
)

// A replica that was away for long gets what it lacks as soon as it is back: the next leader's death must not wait for that.
func TestWhoIsBackCatchesUpAtOnce(t *testing.T) {
	bubble(t, func(t *testing.T) {
		c := Start(t, Options{})
		l := c.StartLoad(1, "l", 200)
		for i, name := range append(c.Names(), c.Names()...) {
			l.AwaitMore(50)
			if name == c.Leader(1) {
				continue
			}
			c.Crash(name, 0, 1)
			time.Sleep(25*time.Second + time.Duration(i)*time.Second) // the library pauses for 10 s by now
			c.Up(name)
			began := time.Now()
			c.Await("it has caught up", func() bool {
				g := c.Node(name).Group(1)
				return g != nil && g.CaughtUp()
			})
			if took := time.Since(began); took > 1500*time.Millisecond {
				t.Errorf("%s has what it lacked after %v of the bubble's time", name, took)
			}
		}
		l.Stop()
		c.Settle(1)
		c.Check(1)
	})
}

// One that dies while it is given the state gets the rest as soon as it is back, too.
func TestWhoDiedBeingFilledIsFilledAtOnce(t *testing.T) {
	bubble(t, func(t *testing.T) {
		c := Start(t, Options{Tune: small})
		l := c.StartLoad(1, "l", 200)
		l.AwaitMore(50)
		c.Crash("c", 0, 1)
		c.Wipe("c")
		l.AwaitMore(200)
		dead := c.CrashAt("c", "import.before", 0, 100, 1)
		c.Up("c")
		c.CrashTo("c", await(t, "it is given the state", dead))
		time.Sleep(63 * time.Second) // the library pauses for 10 s by now, and has just begun to
		c.Up("c")
		began := time.Now()
		c.Await("it is filled", func() bool { return c.Node("c").Group(1).CaughtUp() })
		if took := time.Since(began); took > 1500*time.Millisecond {
			t.Errorf("c is filled after %v of the bubble's time", took)
		}
		l.Stop()
		c.Settle(1)
		c.Check(1)
	})
}

// A replica that begins anew hears nothing more at some point while it is filled, or is not heard, connections standing, and may die in that
// silence. When that is over it has soon all that the others have.
func TestSilenceWhileAReplicaIsFilled(t *testing.T) {
	rounds(t, 2, func(t *testing.T, rng *rand.Rand) {
		c := Start(t, Options{Groups: []uint32{1, 2}, Think: 20 * time.Millisecond, Tune: func(node string, rc *raft.Config) {
			small(node, rc)
			rc.TransferRate = 2 << 20
		}})
		loads := []*Load{c.StartLoad(1, "large", 4000), c.StartLoad(2, "small", 20)}
		loads[0].AwaitMore(100)
		c.Crash("c", 0, rng.Uint64())
		c.Wipe("c")
		for range 1 + rng.IntN(3) {
			c.Up("c")
			nap(rng, []time.Duration{200 * time.Millisecond, 3 * time.Second}[rng.IntN(2)])
			switch rng.IntN(3) {
			case 0:
				c.Net.Partition("c", "a", "b")
			case 1:
				c.Net.Block("a", "c")
				c.Net.Block("b", "c")
			case 2:
				c.Net.Block("c", "a")
				c.Net.Block("c", "b")
			}
			nap(rng, 20*time.Second)
			if rng.IntN(4) > 0 {
				c.Crash("c", survives(rng), rng.Uint64())
				nap(rng, 10*time.Second)
			} else {
				c.Down("c")
			}
			c.Net.Heal("c", "a", "b")
		}
		c.Up("c")
		for i, l := range loads {
			c.Await("it has all", func() bool { return c.Node("c").Group(uint32(i + 1)).CaughtUp() })
			l.Stop()
			c.Settle(uint32(i + 1))
			c.Check(uint32(i + 1))
		}
	})
}

// One that loses its connections in the middle of catching up goes on as fast as it began, though nothing new is proposed.
func TestCatchingUpGoesOnInAnIdleGroup(t *testing.T) {
	bubble(t, func(t *testing.T) {
		c := Start(t, Options{Think: time.Millisecond})
		l := c.StartLoad(1, "l", 20)
		l.AwaitMore(10)
		c.Crash("c", 0, 1)
		l.AwaitMore(1000)
		l.Stop()
		c.Net.Delay(c.Leader(1), "c", 10*time.Millisecond) // so that there is a middle
		c.Up("c")
		g := c.Node("c").Group(1)
		c.Await("it has begun to catch up", func() bool { return g.Status().Applied > 100 })
		if g.CaughtUp() {
			t.Fatal("c has caught up before it could be disturbed")
		}
		c.Net.Reset("c")
		began := time.Now()
		c.Await("it has caught up", g.CaughtUp)
		if took := time.Since(began); took > 2*time.Second {
			t.Errorf("c has what it lacked after %v of the bubble's time", took)
		}
		c.Net.DelayAll(delay)
		c.Settle(1)
		c.Check(1)
	})
}

// One that is much further from the leader than the other follower keeps pace with many small commands: when that one dies nobody waits for it.
func TestAFarReplicaKeepsPace(t *testing.T) {
	bubble(t, func(t *testing.T) {
		c := Start(t, Options{Think: time.Millisecond})
		leader := c.Leader(1)
		far := c.another(leader)
		c.Net.Delay(leader, far, 50*time.Millisecond)
		l := c.StartLoad(1, "l", 20)
		l.AwaitMore(1000)
		has := c.Node(far).Group(1).Status().Applied
		if lag := c.Node(leader).Group(1).Status().Applied - has; lag > 200 { // 35 come in the time of an append
			t.Errorf("%s lacks %d of 1000 entries", far, lag)
		}
		l.Stop()
		c.Net.DelayAll(delay)
		c.Settle(1)
		c.Check(1)
	})
}

// Connections that a replica has kept from when it led, and that the other end has lost since, cost it no election.
func TestOldConnectionsCostNoElection(t *testing.T) {
	bubble(t, func(t *testing.T) {
		c := Start(t, Options{})
		first := c.Leader(1)
		second := c.another(first)
		move := func(from, to string) {
			t.Helper()
			time.Sleep(time.Second)
			began := time.Now()
			if err := c.Node(from).Group(1).TransferLeadership(t.Context(), to); err != nil {
				t.Fatal(err)
			}
			c.Await(to+" leads", func() bool { return c.leaderNow(1) == to })
			if took := time.Since(began); took > 300*time.Millisecond {
				t.Errorf("%s leads after %v of the bubble's time", to, took)
			}
		}
		move(first, second)
		time.Sleep(time.Second)
		c.Net.Reset(first)
		move(second, first)
	})
}

// another is a node that is not the one named.
func (c *Cluster) another(name string) string {
	return slices.DeleteFunc(c.Names(), func(n string) bool { return n == name })[0]
}
