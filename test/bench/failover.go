package main

import (
	"errors"
	"fmt"
	"testing"
	"time"

	"github.com/posthouse/posthouse/test/proc"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// failoverOptions configures the failover benchmark.
type failoverOptions struct {
	rounds int           // how many times a leader is killed
	bound  time.Duration // the limit for the median pause; 0 disables all limits
}

// maxPause is the limit for any single pause. It is the bound that G8 gives for a degraded node.
const maxPause = 10 * time.Second

// checkPauses returns an error if the median of the pauses exceeds bound, or if any of them exceeds maxPause.
func checkPauses(what string, pauses []time.Duration, bound time.Duration) error {
	switch median, worst := percentile(pauses, 50), percentile(pauses, 100); {
	case bound == 0:
	case median > bound:
		return fmt.Errorf("the median pause in %s is %v; the limit is %v", what, median.Round(time.Millisecond), bound)
	case worst > max(bound, maxPause):
		return fmt.Errorf("the longest pause in %s is %v; the limit is %v", what, worst.Round(time.Millisecond), max(bound, maxPause))
	}
	return nil
}

// stop is what one leader's death did to a publisher and a subscriber at the other nodes.
type stop struct {
	publishing time.Duration // the longest time in which no message was accepted
	delivery   time.Duration // the longest time in which none was delivered
	elections  uint64        // terms of the shard that began
}

// failover kills the leader of a topic's shard repeatedly, and checks the pauses that clients of the other nodes see.
func failover(t testing.TB, o failoverOptions) error {
	c := proc.Start(t, proc.Options{OnDisk: true})
	var publishing, delivery []time.Duration
	elections := uint64(0)
	for round := range o.rounds {
		s, err := oneFailover(c, fmt.Sprintf("failover.%d", round))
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
		ms := func(p int) time.Duration { return percentile(x.all, p).Round(time.Millisecond) }
		fmt.Printf("%-10s  p50 %v, p99 %v, worst %v of %d\n", x.what, ms(50), ms(99), ms(100), len(x.all))
		errs = append(errs, checkPauses(x.what, x.all, o.bound))
	}
	fmt.Printf("%-10s  %d in %d rounds\n", "elections", elections, o.rounds)
	return errors.Join(errs...)
}

// oneFailover kills the leader of the topic's shard under a publisher and a subscriber at the two other nodes, looks for as long as
// it takes, and starts the node again.
func oneFailover(c *proc.Cluster, topic string) (stop, error) {
	const watched = 5 * time.Second // at least: a second stop, as the leaders settle, counts as well
	name := "sub-" + topic
	s, err := makeSubscription(c.Nodes[0], name, topic, admin.Limits{})
	if err != nil {
		return stop{}, err
	}
	leader := c.Leader(s.Shard, 30*time.Second)
	others := c.Others(leader)
	sub, err := newSubscriber(others[0].AMQP, topic, name, 1000)
	if err != nil {
		return stop{}, err
	}
	defer sub.close()
	p, err := newPublisher(others[1].AMQP, topic, 10, false)
	if err != nil {
		return stop{}, err
	}
	defer p.close()
	before, err := term(others[0], s.Shard)
	if err != nil {
		return stop{}, err
	}
	halt, failed := make(chan struct{}), make(chan error, 1)
	go func() {
		payload := message(128)
		for {
			select {
			case <-halt:
				failed <- p.flush()
				return
			default:
				if err := p.publish(payload); err != nil {
					failed <- err
					return
				}
			}
		}
	}()
	accepted, delivered := &pause{count: &p.accepted}, &pause{count: &sub.received}
	for end := time.Now().Add(time.Minute); sub.received.Load() < 1000; time.Sleep(time.Millisecond) {
		if time.Now().After(end) {
			return stop{}, fmt.Errorf("nothing flows before the leader is killed")
		}
	}
	leader.Kill()
	began := time.Now()
	accepted.start(began)
	delivered.start(began)
	for {
		now := time.Now()
		accepted.look(now)
		delivered.look(now)
		if took := now.Sub(began); took > watched && accepted.moving(now) && delivered.moving(now) {
			break
		} else if took > time.Minute {
			return stop{}, fmt.Errorf("a minute after the leader's death, the last message was accepted %v and the last delivered %v ago",
				now.Sub(accepted.last), now.Sub(delivered.last))
		}
		time.Sleep(time.Millisecond)
	}
	close(halt)
	if err := <-failed; err != nil {
		return stop{}, err
	}
	after, err := term(others[0], s.Shard)
	if err != nil {
		return stop{}, err
	}
	leader.Restart()
	c.WaitReady(60 * time.Second)
	return stop{publishing: accepted.longest, delivery: delivered.longest, elections: after - before}, nil
}

// pause finds the longest time in which a count did not grow.
type pause struct {
	count   interface{ Load() int64 }
	seen    int64
	last    time.Time // it grew
	longest time.Duration
}

func (p *pause) start(now time.Time) { p.seen, p.last = p.count.Load(), now }

func (p *pause) look(now time.Time) {
	p.longest = max(p.longest, now.Sub(p.last))
	if n := p.count.Load(); n != p.seen {
		p.seen, p.last = n, now
	}
}

func (p *pause) moving(now time.Time) bool { return now.Sub(p.last) < 100*time.Millisecond }

// term is the shard's term, as a node knows it.
func term(n *proc.Node, shard uint32) (uint64, error) {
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
