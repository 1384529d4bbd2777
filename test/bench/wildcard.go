package main

import (
	"fmt"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/test/harness/payload"
)

// maxPatternCost is how many times as long a publish may take with many patterns as with one.
const maxPatternCost = 1.5

// wildcardCases compares one pattern with many, of which only the first matches what is published.
func wildcardCases(s scale) (cases []benchCase) {
	for _, kind := range []struct {
		name string
		run  func(patterns int) func(*environment) (result, error)
	}{
		{"direct", func(n int) func(*environment) (result, error) { return directPatterns(n, 0) }},
		{"direct-anonymous", func(n int) func(*environment) (result, error) { return directPatterns(n, s.many) }},
		{"durable", durablePatterns},
	} {
		name := func(n int) string { return fmt.Sprintf("wildcard/%s/%d-patterns/128B", kind.name, n) }
		cases = append(cases, benchCase{name: name(1), size: 128, base: name(1), run: kind.run(1)},
			benchCase{name: name(s.many), size: 128, base: name(1), run: kind.run(s.many), maxCost: s.patternCost})
	}
	for _, n := range []int{1, s.many} {
		cases = append(cases, benchCase{name: fmt.Sprintf("wildcard/attach/%d-addresses", n), base: "wildcard/attach/1-addresses",
			run: attachPatterns(s.many, n)})
	}
	return cases
}

// patternOf returns the i-th pattern in a namespace. Only the first matches "TOPIC.0.*".
func patternOf(topic string, i int) string {
	return fmt.Sprintf([...]string{"%s.%d.#", "%s.%d.*", "%s.*.word-%d"}[i%3], topic, i)
}

// attachSpread attaches n links to a node, on as many connections as their number needs.
func attachSpread(node string, n int, link func(i int) amqp.Attach) (all readers, err error) {
	const perConnection = 2000
	for from := 0; from < n && err == nil; from += perConnection {
		var m *multiLink
		m, err = attachMany(node, min(perConnection, n-from), 5000, func(i int) amqp.Attach { return link(from + i) })
		if m != nil {
			all = append(all, m)
		}
	}
	return all, err
}

func (all readers) close() {
	for _, r := range all {
		r.close()
	}
}

func subscribePatterns(node, topic string, n int) (readers, error) {
	return attachSpread(node, n, func(i int) amqp.Attach {
		return amqp.Attach{Name: fmt.Sprint(i), Source: &amqp.Source{Address: patternOf(topic, i)}, Target: &amqp.Target{}}
	})
}

// directPatterns measures publishing at a node with n non-durable wildcard subscribers. If addresses is positive, the
// publisher has an anonymous link and cycles through that many addresses.
func directPatterns(n, addresses int) func(*environment) (result, error) {
	return func(e *environment) (result, error) {
		topic, node := e.newTopic(), e.nodes[0].AMQP
		subscribers, err := subscribePatterns(node, topic, n)
		defer subscribers.close()
		if err != nil {
			return result{}, err
		}
		target, next := topic+".0.x", messages(128)
		if addresses > 0 {
			all, body := make([][]byte, addresses), payload.JSON(128)[0]
			for i := range all {
				m := amqp.Message{Properties: &amqp.Properties{To: fmt.Sprintf("%s.0.%d", topic, i)}, Data: [][]byte{body}}
				all[i] = m.Append(nil)
			}
			target, next = "", cycle(all)
		}
		p, err := newPublisher(node, target, 1000, false)
		if err != nil {
			return result{}, err
		}
		defer p.close()
		r, err := e.timed(1, func(int) error { return p.publish(next()) })
		if err != nil {
			return r, err
		}
		start := time.Now()
		err = p.flush()
		r.took += time.Since(start)
		if err == nil {
			err = subscribers.until(1)
		}
		return r, err
	}
}

// durablePatterns measures publishing with n detached durable wildcard subscriptions.
func durablePatterns(n int) func(*environment) (result, error) {
	return func(e *environment) (result, error) {
		topic := e.newTopic()
		if err := subscribeEach(e, topic, n, highLimits, func(i int) string { return patternOf(topic, i) }); err != nil {
			return result{}, err
		}
		return publishing(e, topic+".0.x", 128, 1, 1000)
	}
}

// attachPatterns measures attaching n wildcard subscribers while some addresses have publishers. The number of addresses
// should make no difference.
func attachPatterns(n, addresses int) func(*environment) (result, error) {
	return func(e *environment) (result, error) {
		topic, node := e.newTopic(), e.nodes[0].AMQP
		publishers, err := attachSpread(node, addresses, func(i int) amqp.Attach {
			return amqp.Attach{Name: fmt.Sprint(i), Target: &amqp.Target{Address: fmt.Sprintf("%s.%d.x", topic, i)}}
		})
		defer publishers.close()
		if err != nil {
			return result{}, err
		}
		start := time.Now()
		subscribers, err := subscribePatterns(node, topic, n)
		defer subscribers.close()
		return result{ops: n, took: time.Since(start)}, err
	}
}
