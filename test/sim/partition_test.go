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

// Links are blocked, delayed and reset at random, under load from two publishers.
func TestPartitionsHealUnderLoad(t *testing.T) {
	rounds(t, 10, func(t *testing.T, rng *rand.Rand) {
		c := Start(t, Options{Tune: shortLog, Think: 40 * time.Millisecond})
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
			sleepRandom(rng, 3*time.Second)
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

// Leadership moves every second under load. Some commands are refused, but none is lost, duplicated or unknown.
func TestFrequentLeadershipTransfersLoseNoCommand(t *testing.T) {
	rounds(t, 10, func(t *testing.T, rng *rand.Rand) {
		const times = 10
		c := Start(t, Options{Tune: shortLog, Think: time.Duration(5+rng.IntN(50)) * time.Millisecond})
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
			t.Errorf("only %d of %d transfers succeeded", moves, times)
		}
		for _, l := range []*Load{a, b} {
			if l.unknown.Load() > 0 {
				t.Errorf("load %s: %d outcomes unknown, though every leader was alive", l.name, l.unknown.Load())
			}
		}
	})
}

// A partitioned leader first learns of its successor from a heartbeat, while commands keep arriving. None of them may
// be appended in the successor's term (hashicorp/raft#695).
func TestDeposedLeaderAppendsNothingInItsSuccessorsTerm(t *testing.T) {
	var ran, overlaps atomic.Int64
	t.Cleanup(func() {
		if ran.Load() >= 10 && overlaps.Load() == 0 {
			t.Error("two leaders never overlapped, so the test is ineffective")
		}
	})
	rounds(t, 10, func(t *testing.T, rng *rand.Rand) {
		c := Start(t, Options{Tune: func(node string, rc *raft.Config) {
			shortLog(node, rc)
			rc.MaxInFlight = 1 << 20 // uncommitted commands must not block further appends
		}})
		l := c.StartLoad(1, "l", 100)
		ran.Add(1)
		for i := range 5 {
			l.AwaitMore(10)
			old := c.Leader(1)
			g := c.Node(old).Group(1)
			epoch := g.Leadership().Epoch
			record := c.Ledger.Publisher(fmt.Sprint("stale ", i), address(1))
			others := slices.DeleteFunc(c.Names(), func(name string) bool { return name == old })
			// Delay the responses, so that the leader's lease outlasts the followers' election timeout.
			for _, name := range others {
				c.Net.Delay(name, old, time.Duration(350+rng.IntN(100))*time.Millisecond)
			}
			sleepRandom(rng, 2*time.Second)
			for _, name := range others {
				c.Net.Block(old, name)
			}
			completed := make(chan struct{}, 1<<20)
			sent := 0
			propose := func() {
				n, id := record.Send()
				sent++
				g.Propose(epoch, command(id, 50), func(_ any, err error) {
					outcome, _ := outcomeOf(err)
					record.Settle(n, outcome)
					completed <- struct{}{}
				})
			}
			c.Await("another node leads", func() bool {
				propose()
				return c.Node(others[0]).Group(1).Leadership().Leader || c.Node(others[1]).Group(1).Leadership().Leader
			})
			if g.Leadership().Epoch == epoch {
				overlaps.Add(1) // both act as leader
			}
			c.heal()
			for range 500 {
				for range 5 {
					propose()
				}
				time.Sleep(time.Duration(1+rng.IntN(20)) * time.Microsecond)
			}
			for range sent {
				await(t, "an answer", completed)
			}
		}
		l.Stop()
		c.Settle(1)
		c.Check(1)
	})
}

// With pre-vote, a partitioned follower does not raise its term, so it does not depose the leader when it returns.
func TestPartitionedFollowerDoesNotDeposeLeader(t *testing.T) {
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
				t.Errorf("term of the partitioned %s: %d, was %d", name, got, term)
			}
			c.Net.Heal(name, c.Names()...)
			time.Sleep(5 * time.Second)
			if s := c.Node(leader).Group(1).Status(); !s.Leader || s.Term != term {
				t.Errorf("%s no longer leads after %s returned: %+v", leader, name, s)
			}
		}
		l.Stop()
	})
}

// A new leader is elected within three seconds.
func TestG08LostLeaderIsReplacedWithinThreeSeconds(t *testing.T) {
	rounds(t, 5, func(t *testing.T, rng *rand.Rand) {
		c := Start(t, Options{})
		l := c.StartLoad(1, "l", 100)
		l.AwaitMore(10)
		sleepRandom(rng, time.Second)
		leader := c.Leader(1)
		start := time.Now() // simulated time, independent of the machine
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
		if took := time.Since(start); took > 3*time.Second {
			t.Errorf("no leader for %v", took)
		}
		c.Net.Heal(leader, c.Names()...)
		l.AwaitMore(10)
		l.Stop()
		c.Settle(1)
		c.Check(1)
	})
}
