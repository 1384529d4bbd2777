package main

import (
	"errors"
	"fmt"
	"path/filepath"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/test/harness/cluster"
)

// shardCost compares clusters with 3 and with 12 shards on slow disks. Each publisher has a namespace of its own, and waits
// for every outcome. It fails if a median ratio is below o.bound.
func shardCost(t testing.TB, o options) error {
	const publishers = 64
	fmt.Printf("%-8s %12s %12s %8s\n", "SYNC", "3 SHARDS/S", "12 SHARDS/S", "RATIO")
	var errs []error
	for _, delay := range []time.Duration{3 * time.Millisecond, 20 * time.Millisecond} {
		few, err := startSlowCluster(t, 3, delay, publishers)
		if err != nil {
			return err
		}
		many, err := startSlowCluster(t, 12, delay, publishers)
		if err != nil {
			return err
		}
		var fewRates, manyRates, ratios []float64
		for range alternations {
			fewRate, fewErr := few.rate(o.length)
			manyRate, manyErr := many.rate(o.length)
			if err := errors.Join(fewErr, manyErr); err != nil {
				return err
			}
			fewRates = append(fewRates, fewRate)
			manyRates = append(manyRates, manyRate)
			ratios = append(ratios, manyRate/fewRate)
		}
		few.stop()
		many.stop()
		ratio := median(ratios)
		fmt.Printf("%-8v %12.0f %12.0f %8.2f\n", delay, median(fewRates), median(manyRates), ratio)
		if ratio < o.bound {
			errs = append(errs, fmt.Errorf("syncs of %v: 12 shards reach %.2f of the rate of 3, less than %.2f", delay, ratio, o.bound))
		}
	}
	fmt.Printf("\n%d publishers send 1 KiB. All values are medians of %d.\n", publishers, alternations)
	return errors.Join(errs...)
}

// slowCluster is a cluster with slow disks, and its publishers.
type slowCluster struct {
	nodes      []*cluster.Node
	publishers []*publisher
}

func startSlowCluster(t testing.TB, shards int, delay time.Duration, publishers int) (*slowCluster, error) {
	sockets := t.TempDir()
	c := cluster.Start(t, cluster.Options{
		Shards: shards, Tags: []string{"posthouse_faults"}, Env: map[string]string{"POSTHOUSE_TEST_FAULTS": filepath.Join(sockets, "$NODE")},
	})
	c.WaitBalanced(2 * time.Minute)
	s := &slowCluster{nodes: c.Nodes}
	for i := range publishers {
		node := c.Nodes[i%len(c.Nodes)]
		topic := newTopic()
		if _, err := makeSubscription(node, topic, topic, model.Limits{}); err != nil {
			return nil, err
		}
		p, err := newPublisher(node.AMQP, topic, 1)
		if err != nil {
			return nil, err
		}
		s.publishers = append(s.publishers, p)
	}
	for _, node := range c.Nodes {
		if err := cluster.DriveDisk(filepath.Join(sockets, node.Name), fmt.Sprint("slow op=sync by=", delay)); err != nil {
			return nil, err
		}
	}
	return s, nil
}

// rate returns the accepted messages per second of all publishers together.
func (s *slowCluster) rate(length time.Duration) (float64, error) {
	next := messages(1024)
	errs := make([]error, len(s.publishers))
	var accepted atomic.Int64
	var running sync.WaitGroup
	start := time.Now()
	for i, p := range s.publishers {
		running.Go(func() {
			for errs[i] == nil && time.Since(start) < length {
				errs[i] = p.publishSync(next())
				accepted.Add(1)
			}
		})
	}
	running.Wait()
	return float64(accepted.Load()) / time.Since(start).Seconds(), errors.Join(errs...)
}

func (s *slowCluster) stop() {
	for _, p := range s.publishers {
		p.Close()
	}
	for _, node := range s.nodes {
		node.Kill()
	}
}
