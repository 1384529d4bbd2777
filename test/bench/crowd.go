package main

import (
	"fmt"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/test/harness/cluster"
)

// crowd measures the attach rate and the memory per client with many clients on one node. It fails if the node uses
// more than o.bound MiB.
func crowd(t testing.TB, o options) error {
	servers := cluster.Start(t, cluster.Options{Nodes: 1, OnDisk: true})
	n := servers.Nodes[0]
	fmt.Printf("%-44s %10s %14s %14s %12s\n", "CASE", "COUNT", "PER SECOND", "BYTES EACH", "NODE'S RSS")
	for _, c := range []struct {
		what    string
		count   int
		connect func(n *cluster.Node, count int) (leave func(), err error)
	}{
		{"connections with one subscriber each", o.connections, oneLinkEach},
		{"subscribers on one connection", o.links, linksOnOne},
	} {
		before := settledRSS(n)
		start := time.Now()
		leave, err := c.connect(n, c.count)
		if err != nil {
			leave()
			return fmt.Errorf("%s: %w", c.what, err)
		}
		took := time.Since(start)
		rss := settledRSS(n)
		each, rate := (rss-before)/int64(c.count), float64(c.count)/took.Seconds()
		fmt.Printf("%-44s %10d %14.0f %14d %8d MiB\n", c.what, c.count, rate, each, rss>>20)
		leave()
		if o.bound > 0 && float64(rss)/(1<<20) > o.bound {
			return fmt.Errorf("a node with %d %s uses %d MiB, more than %.0f", c.count, c.what, rss>>20, o.bound)
		}
		n.Kill()
		n.Restart()
		servers.WaitReady(time.Minute)
	}
	return nil
}

// settledRSS returns a node's memory once it has stopped changing.
func settledRSS(n *cluster.Node) int64 {
	last := n.RSS()
	for range 20 {
		time.Sleep(250 * time.Millisecond)
		now := n.RSS()
		if d := now - last; -1<<20 < d && d < 1<<20 {
			return now
		}
		last = now
	}
	return last
}

func oneLinkEach(n *cluster.Node, count int) (func(), error) {
	var mu sync.Mutex
	var clients []*subscriber
	leave := func() {
		for _, c := range clients {
			c.Conn.Abort()
		}
	}
	var next atomic.Int64
	errs := make(chan error, 16)
	for range cap(errs) {
		go func() {
			for {
				i := next.Add(1)
				if i > int64(count) {
					errs <- nil
					return
				}
				c, err := newSubscriber(n.AMQP, fmt.Sprint("crowd.", i%100), "", 10)
				if err != nil {
					errs <- err
					return
				}
				mu.Lock()
				clients = append(clients, c)
				mu.Unlock()
			}
		}()
	}
	for range cap(errs) {
		if err := <-errs; err != nil {
			return leave, err
		}
	}
	return leave, nil
}

func linksOnOne(n *cluster.Node, count int) (func(), error) {
	links := make([]amqp.Attach, count)
	for i := range links {
		links[i] = subscription(fmt.Sprint("crowd.", i), "")
	}
	s := &subscriber{}
	if err := s.attach(n.AMQP, 10, links...); err != nil {
		return func() {}, err
	}
	return s.Conn.Abort, nil
}
