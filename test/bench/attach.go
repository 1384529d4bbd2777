package main

import (
	"fmt"
	"time"
)

// attach measures the attach that creates a durable subscription, at each node in turn, excluding the connection setup.
// On a new address every router must acknowledge the durable interest first; on a known one that is not needed.
func attach(known bool) func(*environment) (result, error) {
	return func(e *environment) (result, error) {
		topic := e.newTopic()
		if err := createSubscription(e, topic); err != nil {
			return result{}, err
		}
		r := result{}
		for start := time.Now(); time.Since(start) < e.scale.length; r.ops++ {
			name := fmt.Sprintf("%s-%d", topic, r.ops)
			address := name
			if known {
				address = topic
			}
			s, err := newSubscriber(e.nodes[r.ops%len(e.nodes)].AMQP, address, name, 0)
			if err != nil {
				return result{}, err
			}
			s.close()
			r.each = append(r.each, s.attachLatency)
			r.took += s.attachLatency
		}
		return r, nil
	}
}

// attachTo measures reattaching to a subscription with the given backlog, up to its first message. The size of the
// backlog should make no difference.
func attachTo(backlog int) func(*environment) (result, error) {
	return func(e *environment) (result, error) {
		topic := e.newTopic()
		if err := createSubscription(e, topic); err != nil {
			return result{}, err
		}
		if err := fill(e, topic, 8, backlog); err != nil {
			return result{}, err
		}
		r := result{}
		for start := time.Now(); time.Since(start) < e.scale.length; r.ops++ {
			s := &client{passive: true}
			if err := s.subscribe(e.nodes[r.ops%len(e.nodes)].AMQP, topic, "sub-"+topic, 1); err != nil {
				return result{}, err
			}
			wait(s, int64(min(backlog, 1)), s.attachSent)
			took := time.Since(s.attachSent)
			s.close()
			r.each = append(r.each, took)
			r.took += took
		}
		return r, nil
	}
}
