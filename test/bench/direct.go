package main

import "time"

// direct measures one publisher and subs subscribers at one node.
func direct(size, subs int, settled bool) func(*environment) (result, error) {
	return func(e *environment) (result, error) {
		topic, node := e.newTopic(), e.nodes[0].AMQP
		var subscribers []*client
		for range subs {
			s, err := newSubscriber(node, topic, "", 5000)
			if err != nil {
				return result{}, err
			}
			defer s.close()
			subscribers = append(subscribers, s)
		}
		return publishDirect(e, node, topic, size, settled, subscribers[0])
	}
}

// publishDirect publishes for the configured time. For pre-settled messages it counts only those that reach the
// subscriber, since the rest are dropped.
func publishDirect(e *environment, node, topic string, size int, settled bool, to *client) (result, error) {
	p, err := newPublisher(node, topic, 1000, settled)
	if err != nil {
		return result{}, err
	}
	defer p.close()
	next := messages(size)
	sent, err := e.timed(1, func(int) error { return p.publish(next()) })
	if err != nil {
		return result{}, err
	}
	start := time.Now()
	if err := p.flush(); err != nil {
		return result{}, err
	}
	sent.took += time.Since(start)
	if !settled {
		return sent, nil
	}
	for last := int64(-1); last != to.received.Load(); time.Sleep(50 * time.Millisecond) {
		last = to.received.Load()
	}
	sent.ops = int(to.received.Load())
	return sent, nil
}

// directOneByOne measures the end-to-end round trip of a message and its outcome.
func directOneByOne(size int) func(*environment) (result, error) {
	return func(e *environment) (result, error) {
		topic, node := "end-to-end."+e.newTopic(), e.nodes[0].AMQP
		s, err := newSubscriber(node, topic, "", 100)
		if err != nil {
			return result{}, err
		}
		defer s.close()
		p, err := newPublisher(node, topic, 1, false)
		if err != nil {
			return result{}, err
		}
		defer p.close()
		next := messages(size)
		return e.timedEach(1, func(int) error { return p.publishSync(next()) })
	}
}
