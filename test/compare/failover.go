package main

import (
	"context"
	"fmt"
	"math/rand/v2"
	"syscall"
	"time"

	"golang.org/x/sys/unix"
)

// failoversPerRound gives a failover row nine failovers by default, each in a new cluster.
const failoversPerRound = 3

// failoverCluster is a cluster whose publisher can outlast the topic's leader.
type failoverCluster interface {
	// leader returns the node that leads the topic.
	leader() (int, error)
	// failoverPublisher connects a publisher that waits for a new leader if necessary.
	failoverPublisher(ctx context.Context) (publishFunc, error)
}

// failover measures the time from a fault of the leader until the next message is accepted.
func failover(fault func(*process) error) func(*load, time.Duration) (sample, error) {
	return func(l *load, length time.Duration) (sample, error) {
		c := l.cluster.(failoverCluster)
		if err := l.createTopic(1); err != nil {
			return sample{}, err
		}
		publish, err := c.failoverPublisher(l.ctx)
		if err != nil {
			return sample{}, err
		}
		// The length is random, so that the fault does not always meet the nodes' timers in the same phase.
		warmUp := (length + rand.N(length)) / 3
		for start := time.Now(); time.Since(start) < warmUp; l.published++ {
			if err := publish(l.nextBody()); err != nil {
				return sample{}, err
			}
		}
		if err := l.verifyAll(1, 0); err != nil {
			return sample{}, err
		}
		leader, err := c.leader()
		if err != nil {
			return sample{}, err
		}

		start := time.Now()
		if err := fault(l.base().nodes[leader]); err != nil {
			return sample{}, err
		}
		if err := publish(l.nextBody()); err != nil {
			return sample{}, fmt.Errorf("publish without node %d: %w", leader, err)
		}
		seconds := time.Since(start).Seconds()
		return sample{Failover: seconds, WorstFailover: seconds}, nil
	}
}

// kill ends the process, which closes its connections.
func kill(p *process) error {
	stopAll(syscall.SIGKILL, p)
	return nil
}

// freeze stops the process, which leaves its connections open and silent.
func freeze(p *process) error {
	if err := p.cmd.Process.Signal(syscall.SIGSTOP); err != nil {
		return err
	}
	// Until all its threads have stopped, the process could still accept a message.
	var info unix.Siginfo
	return unix.Waitid(unix.P_PID, p.cmd.Process.Pid, &info, unix.WSTOPPED, nil)
}
