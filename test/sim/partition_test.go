package sim

import (
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"github.com/posthouse/posthouse/raft"
)

// Links come and go, in one direction or both, slow and fast, under load from two publishers.
func TestPartitionsHealUnderLoad(t *testing.T) {
	rounds(t, 10, func(t *testing.T, rng *rand.Rand) {
		c := Start(t, Options{Tune: small, Think: 40 * time.Millisecond})
		a, b := c.StartLoad(1, "a", 600), c.StartLoad(1, "b", 100)
		a.AwaitMore(10)
		for range 10 {
			from, to := pick(rng, c.Names()), pick(rng, c.Names())
			switch rng.IntN(4) {
			case 0:
				c.Net.Block(from, to)
			case 1:
				c.Net.Partition(from, c.Names()...)
			case 2:
				c.Net.Delay(from, to, time.Duration(rng.IntN(300))*time.Millisecond)
			case 3:
				c.Net.Reset(from)
			}
			nap(rng, 3*time.Second)
			if rng.IntN(3) == 0 {
				c.heal()
			}
		}
		c.heal()
		a.AwaitMore(20)
		b.AwaitMore(20)
		a.Stop()
		b.Stop()
		c.Settle(1)
		c.Check(1)
	})
}

// The leadership moves every second while commands flow: some are refused, none is lost, doubled or in doubt.
func TestLeadershipMovesEverySecond(t *testing.T) {
	rounds(t, 10, func(t *testing.T, rng *rand.Rand) {
		const times = 10
		c := Start(t, Options{Tune: small, Think: time.Duration(5+rng.IntN(50)) * time.Millisecond})
		a, b := c.StartLoad(1, "a", 600), c.StartLoad(1, "b", 300)
		a.AwaitMore(1 + rng.IntN(20))
		moves := 0
		every := time.NewTicker(time.Second)
		defer every.Stop()
		for range times {
			<-every.C
			from := c.Leader(1)
			to := pick(rng, slices.DeleteFunc(c.Names(), func(name string) bool { return name == from }))
			if err := c.Node(from).Group(1).TransferLeadership(context.Background(), to); err != nil {
				t.Logf("from %s to %s: %v", from, to, err)
				continue
			}
			moves++
		}
		a.AwaitMore(10)
		for _, l := range []*Load{a, b} {
			l.Stop()
		}
		c.Settle(1)
		c.Check(1)
		if moves < times-1 {
			t.Errorf("the leadership was moved %d times of %d", moves, times)
		}
		for _, l := range []*Load{a, b} {
			if l.unknown.Load() > 0 {
				t.Errorf("load %s: %d outcomes unknown, though every leader was alive", l.name, l.unknown.Load())
			}
		}
	})
}

// A leader that is cut off, and has not noticed, hears of its successor first by a heartbeat, while commands come in. None of them may
// be appended under the successor's term (hashicorp/raft#695): two logs would hold two entries of one index and term, for good. (The
// moment for that is microseconds long; that heartbeats have no way of their own is TestHeartbeatsTakeNoFastPath in raft.)
func TestHeartbeatsRaceWithAppends(t *testing.T) {
	var ran, met atomic.Int64
	t.Cleanup(func() {
		if ran.Load() >= 10 && met.Load() == 0 {
			t.Error("no two leaders ever met: this test tests nothing")
		}
	})
	rounds(t, 10, func(t *testing.T, rng *rand.Rand) {
		c := Start(t, Options{Tune: func(node string, rc *raft.Config) {
			small(node, rc)
			rc.MaxInFlight = 1 << 20 // what waits for its commit keeps nothing else from being appended
		}})
		l := c.StartLoad(1, "l", 100)
		ran.Add(1)
		for i := range 5 {
			l.AwaitMore(10)
			old := c.Leader(1)
			g := c.Node(old).Group(1)
			turn := g.Leadership().Epoch
			page := c.Ledger.Publisher(fmt.Sprint("stale ", i), address(1))
			others := slices.DeleteFunc(c.Names(), func(name string) bool { return name == old })
			// Answers come late, so the lease ends later than the others' patience.
			for _, name := range others {
				c.Net.Delay(name, old, time.Duration(350+rng.IntN(100))*time.Millisecond)
			}
			nap(rng, 2*time.Second)
			for _, name := range others {
				c.Net.Block(old, name)
			}
			answered := make(chan struct{}, 1<<20)
			sent := 0
			propose := func() {
				n, id := page.Send()
				sent++
				g.Propose(turn, command(id, 50), func(_ any, err error) {
					outcome, _ := outcomeOf(err)
					page.Settle(n, outcome)
					answered <- struct{}{}
				})
			}
			c.Await("another one leads", func() bool {
				propose()
				return c.Node(others[0]).Group(1).Leadership().Leader || c.Node(others[1]).Group(1).Leadership().Leader
			})
			if g.Leadership().Epoch == turn {
				met.Add(1) // both believe that they lead
			}
			c.heal()
			for range 500 {
				for range 5 {
					propose()
				}
				time.Sleep(time.Duration(1+rng.IntN(20)) * time.Microsecond)
			}
			for range sent {
				await(t, "an answer", answered)
			}
		}
		l.Stop()
		c.Settle(1)
		c.Check(1)
	})
}

// A follower that is cut off asks for votes without raising its term: pre-vote is on. Else it would depose the leader when it
// comes back.
func TestIsolatedFollowerDeposesNobody(t *testing.T) {
	bubble(t, func(t *testing.T) {
		c := Start(t, Options{Think: time.Second})
		leader := c.Leader(1)
		l := c.StartLoad(1, "l", 100)
		l.AwaitMore(5)
		term := c.Node(leader).Group(1).Status().Term
		for _, name := range c.Names() {
			if name == leader {
				continue
			}
			c.Net.Partition(name, c.Names()...)
			time.Sleep(30 * time.Second)
			if got := c.Node(name).Group(1).Status().Term; got != term {
				t.Errorf("term of the isolated %s: %d, was %d", name, got, term)
			}
			c.Net.Heal(name, c.Names()...)
			time.Sleep(5 * time.Second)
			if s := c.Node(leader).Group(1).Status(); !s.Leader || s.Term != term {
				t.Errorf("%s leads no more after %s came back: %+v", leader, name, s)
			}
		}
		l.Stop()
	})
}

// The loss of a leader costs less than three seconds.
func TestG08LeaderLost(t *testing.T) {
	rounds(t, 5, func(t *testing.T, rng *rand.Rand) {
		c := Start(t, Options{})
		l := c.StartLoad(1, "l", 100)
		l.AwaitMore(10)
		nap(rng, time.Second)
		leader := c.Leader(1)
		began := time.Now() // the bubble's time: nothing of the machine's speed is in it
		c.Net.Partition(leader, c.Names()...)
		n := 0
		c.Await("another leader", func() bool {
			n++
			for _, name := range c.Names() {
				if name != leader && c.Node(name).Group(1).Leadership().Leader {
					return true
				}
			}
			return false
		})
		if took := time.Since(began); took > 3*time.Second {
			t.Errorf("no leader for %v", took)
		}
		c.Net.Heal(leader, c.Names()...)
		l.AwaitMore(10)
		l.Stop()
		c.Settle(1)
		c.Check(1)
	})
}
