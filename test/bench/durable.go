package main

import (
	"errors"
	"fmt"
	"sync"
	"time"
)

// createSubscription creates a durable subscription on a topic and detaches from it.
func createSubscription(e *environment, topic string) error {
	s, err := newSubscriber(e.nodes[0].AMQP, topic, "sub-"+topic, 0)
	if err != nil {
		return err
	}
	s.close()
	return nil
}

// durable measures publishing to a detached durable subscription, with the publishers spread over the nodes. With a
// window of 1 it also records latencies.
func durable(size, publishers, window int) func(*environment) (result, error) {
	return func(e *environment) (result, error) {
		topic := e.newTopic()
		if err := createSubscription(e, topic); err != nil {
			return result{}, err
		}
		return publishing(e, topic, size, publishers, window)
	}
}

// publishing runs the load of durable, and records its disk cost.
func publishing(e *environment, topic string, size, publishers, window int) (result, error) {
	all := make([]*client, publishers)
	for i := range all {
		var err error
		if all[i], err = newPublisher(e.nodes[i%len(e.nodes)].AMQP, topic, window, false); err != nil {
			return result{}, err
		}
		defer all[i].close()
	}
	next := messages(size)
	return e.costing(func() (result, error) {
		if window == 1 {
			return e.timedEach(publishers, func(w int) error { return all[w].publishSync(next()) })
		}
		r, err := e.timed(publishers, func(w int) error { return all[w].publish(next()) })
		if err != nil {
			return r, err
		}
		start := time.Now()
		for _, p := range all {
			if err := p.flush(); err != nil {
				return r, err
			}
		}
		r.took += time.Since(start)
		return r, nil
	})
}

// replay measures consuming a backlog, with an acknowledgement for each message.
func replay(size int) func(*environment) (result, error) {
	return func(e *environment) (result, error) {
		topic := e.newTopic()
		if err := createSubscription(e, topic); err != nil {
			return result{}, err
		}
		backlog := e.scale.backlog
		if err := fill(e, topic, size, backlog); err != nil {
			return result{}, err
		}
		start := time.Now()
		s, err := newSubscriber(e.nodes[1%len(e.nodes)].AMQP, topic, "sub-"+topic, 5000)
		if err != nil {
			return result{}, err
		}
		defer s.close()
		return result{ops: backlog, took: wait(s, int64(backlog), start)}, nil
	}
}

// fill publishes a backlog at all nodes concurrently.
func fill(e *environment, topic string, size, count int) error {
	var wg sync.WaitGroup
	errs := make([]error, len(e.nodes))
	for i, n := range e.nodes {
		wg.Go(func() { errs[i] = publishAll(n.AMQP, topic, size, (count+i)/len(e.nodes)) })
	}
	wg.Wait()
	return errors.Join(errs...)
}

func publishAll(node, topic string, size, count int) error {
	p, err := newPublisher(node, topic, 5000, false)
	if err != nil {
		return err
	}
	defer p.close()
	next := messages(size)
	for range count {
		if err := p.publish(next()); err != nil {
			return err
		}
	}
	return p.flush()
}

func wait(s *client, n int64, start time.Time) time.Duration {
	for s.received.Load() < n {
		time.Sleep(time.Millisecond)
	}
	return time.Since(start)
}

// ten measures deliveries per second on a topic with ten consumed durable subscriptions.
func ten(size int) func(*environment) (result, error) {
	return func(e *environment) (result, error) {
		topic := e.newTopic()
		var subs []*client
		for i := range 10 {
			s, err := newSubscriber(e.nodes[i%len(e.nodes)].AMQP, topic, fmt.Sprintf("sub-%s-%d", topic, i), 2000)
			if err != nil {
				return result{}, err
			}
			defer s.close()
			subs = append(subs, s)
		}
		p, err := newPublisher(e.nodes[0].AMQP, topic, 1000, false)
		if err != nil {
			return result{}, err
		}
		defer p.close()
		next := messages(size)
		start := time.Now()
		sent, err := e.timed(1, func(int) error { return p.publish(next()) })
		if err != nil {
			return result{}, err
		}
		if err := p.flush(); err != nil {
			return result{}, err
		}
		r := result{}
		for _, s := range subs {
			r.took = wait(s, int64(sent.ops), start)
			r.ops += sent.ops
		}
		return r, nil
	}
}
