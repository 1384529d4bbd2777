package main

import (
	"errors"
	"fmt"
	"testing"
	"time"

	"github.com/posthouse/posthouse/cmd/posthouse/bench"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// maxPause is the limit for any single pause. It is the bound that G8 gives for a degraded node.
const maxPause = 10 * time.Second

// checkPauses returns an error if the median of the pauses exceeds bound, or if any of them exceeds maxPause.
// A bound of 0 disables both limits.
func checkPauses(command string, pauses []time.Duration, bound time.Duration) error {
	switch median, worst := bench.Percentile(pauses, 50), bench.Percentile(pauses, 100); {
	case bound == 0:
	case median > bound:
		return fmt.Errorf("the median pause in %s is %v; the limit is %v", command, median.Round(time.Millisecond), bound)
	case worst > max(bound, maxPause):
		return fmt.Errorf("the longest pause in %s is %v; the limit is %v", command, worst.Round(time.Millisecond), max(bound, maxPause))
	}
	return nil
}

// outage is the effect of one leader failure on clients at the other nodes.
type outage struct {
	publishing time.Duration // the longest time without an accepted message
	delivery   time.Duration // the longest time without a delivery
	elections  uint64        // new terms of the shard
}

// failover kills the leader of a topic's shard repeatedly, and checks the pauses that clients of the other nodes see.
func failover(t testing.TB, o options) error {
	bound := time.Duration(o.bound * float64(time.Second))
	c := cluster.Start(t, cluster.Options{OnDisk: true})
	var publishing, delivery []time.Duration
	elections := uint64(0)
	for round := range o.failovers {
		s, err := oneFailover(c, fmt.Sprintf("failover-%d", round))
		if err != nil {
			return fmt.Errorf("round %d: %w", round+1, err)
		}
		publishing, delivery, elections = append(publishing, s.publishing), append(delivery, s.delivery), elections+s.elections
		fmt.Printf("round %2d: nothing accepted for %v, nothing delivered for %v, elections: %d\n", round+1,
			s.publishing.Round(time.Millisecond), s.delivery.Round(time.Millisecond), s.elections)
	}
	fmt.Println()
	var errs []error
	for _, x := range []struct {
		what string
		all  []time.Duration
	}{{"publishing", publishing}, {"delivery", delivery}} {
		ms := func(p int) time.Duration { return bench.Percentile(x.all, p).Round(time.Millisecond) }
		fmt.Printf("%-10s  p50 %v, p99 %v, worst %v of %d\n", x.what, ms(50), ms(99), ms(100), len(x.all))
		errs = append(errs, checkPauses(x.what, x.all, bound))
	}
	fmt.Printf("%-10s  %d in %d rounds\n", "elections", elections, o.failovers)
	return errors.Join(errs...)
}

// oneFailover kills the leader of the topic's shard under load, waits for traffic to resume, and restarts the node.
func oneFailover(c *cluster.Cluster, topic string) (outage, error) {
	const watched = 5 * time.Second // minimum observation time, which also catches a second pause
	name := "sub-" + topic
	s, err := makeSubscription(c.Nodes[0], name, topic, model.Limits{})
	if err != nil {
		return outage{}, err
	}
	leader := c.Leader(s.Shard, 30*time.Second)
	others := c.Others(leader)
	sub, err := newSubscriber(others[0].AMQP, topic, name, 1000)
	if err != nil {
		return outage{}, err
	}
	defer sub.Close()
	p, err := newPublisher(others[1].AMQP, topic, 10)
	if err != nil {
		return outage{}, err
	}
	defer p.Close()
	before, err := term(others[0], s.Shard)
	if err != nil {
		return outage{}, err
	}
	halt, failed := make(chan struct{}), make(chan error, 1)
	go func() {
		next := messages(128)
		for {
			select {
			case <-halt:
				failed <- p.flush()
				return
			default:
				if err := p.publish(next()); err != nil {
					failed <- err
					return
				}
			}
		}
	}()
	accepted, delivered := &pause{count: &p.accepted}, &pause{count: &sub.received}
	if err := sub.await(1000, time.Minute); err != nil {
		return outage{}, fmt.Errorf("before the leader is killed: %w", err)
	}
	leader.Kill()
	start := time.Now()
	accepted.start(start)
	delivered.start(start)
	for {
		now := time.Now()
		accepted.sample(now)
		delivered.sample(now)
		if took := now.Sub(start); took > watched && accepted.moving(now) && delivered.moving(now) {
			break
		} else if took > time.Minute {
			return outage{}, fmt.Errorf("a minute after the kill, the last accept was %v ago and the last delivery %v ago",
				now.Sub(accepted.last), now.Sub(delivered.last))
		}
		time.Sleep(time.Millisecond)
	}
	close(halt)
	if err := <-failed; err != nil {
		return outage{}, err
	}
	after, err := term(others[0], s.Shard)
	if err != nil {
		return outage{}, err
	}
	leader.Restart()
	c.WaitReady(60 * time.Second)
	return outage{publishing: accepted.longest, delivery: delivered.longest, elections: after - before}, nil
}

// pause tracks the longest time in which a counter did not grow.
type pause struct {
	count   interface{ Load() int64 }
	seen    int64
	last    time.Time // when the counter last grew
	longest time.Duration
}

func (p *pause) start(now time.Time) { p.seen, p.last = p.count.Load(), now }

func (p *pause) sample(now time.Time) {
	p.longest = max(p.longest, now.Sub(p.last))
	if n := p.count.Load(); n != p.seen {
		p.seen, p.last = n, now
	}
}

func (p *pause) moving(now time.Time) bool { return now.Sub(p.last) < 100*time.Millisecond }

// term returns a shard's Raft term, as seen by a node.
func term(n *cluster.Node, shard uint32) (uint64, error) {
	var s admin.Cluster
	if err := n.Get(admin.PathCluster, &s); err != nil {
		return 0, err
	}
	for _, g := range s.Groups {
		if g.ID == shard {
			return g.Term, nil
		}
	}
	return 0, fmt.Errorf("node %s knows no shard %d", n.Name, shard)
}
