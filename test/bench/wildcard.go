package main

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/posthouse/posthouse/cmd/posthouse/bench"
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/test/harness/cluster"
)

// wildcardCost compares one pattern with many, of which only the first matches what is published. It fails if a publish
// takes more than o.bound times as long with many.
func wildcardCost(t testing.TB, o options) error {
	nodes := startBalanced(t)
	fmt.Printf("%-18s %14s %14s %8s\n", "SUBSCRIBERS", "ONE PATTERN/S", "MANY/S", "COST")
	var errs []error
	for _, row := range []struct {
		name    string
		measure func(patterns int) (result, error)
	}{
		{"direct", func(n int) (result, error) { return directPatterns(nodes[0], n, 0, o.length) }},
		{"direct-anonymous", func(n int) (result, error) { return directPatterns(nodes[0], n, o.many, o.length) }},
		{"durable", func(n int) (result, error) { return durablePatterns(nodes, n, o.length) }},
	} {
		if !strings.Contains(row.name, o.run) {
			continue
		}
		one, err := row.measure(1)
		if err != nil {
			return fmt.Errorf("%s, one pattern: %w", row.name, err)
		}
		many, err := row.measure(o.many)
		if err != nil {
			return fmt.Errorf("%s, %d patterns: %w", row.name, o.many, err)
		}
		fmt.Printf("%-18s %14.0f %14.0f %8.2f\n", row.name, one.rate(), many.rate(), one.rate()/many.rate())
		if err := checkCost(many, one, o.bound); err != nil {
			errs = append(errs, fmt.Errorf("%s, %d patterns: %w", row.name, o.many, err))
		}
	}
	fmt.Printf("\nMessages have 128 B. COST is the time per message with %d patterns, as a multiple of the time with one.\n", o.many)
	return errors.Join(errs...)
}

// checkCost returns an error if a message of r took more than bound times as long as one of base, unless bound is 0.
func checkCost(r, base result, bound float64) error {
	if cost := base.rate() / r.rate(); bound > 0 && cost > bound {
		return fmt.Errorf("a message takes %.2f times as long as with one; the limit is %.2f", cost, bound)
	}
	return nil
}

// patternOf returns the i-th pattern in a namespace. Only the first matches "TOPIC.0.*".
func patternOf(topic string, i int) string {
	return fmt.Sprintf([...]string{"%s.%d.#", "%s.%d.*", "%s.*.word-%d"}[i%3], topic, i)
}

// directPatterns measures publishing at a node with n non-durable wildcard subscribers. If addresses is positive, the
// publisher has an anonymous link and cycles through that many addresses.
func directPatterns(node *cluster.Node, n, addresses int, length time.Duration) (result, error) {
	const linksPerConnection = 2000
	topic := newTopic()
	links := make([]amqp.Attach, n)
	for i := range links {
		links[i] = subscription(patternOf(topic, i), "")
	}
	var subscribers []*subscriber
	for part := range slices.Chunk(links, linksPerConnection) {
		s := &subscriber{}
		if err := s.attach(node.AMQP, 5000, part...); err != nil {
			return result{}, err
		}
		defer s.Close()
		subscribers = append(subscribers, s)
	}

	target := topic + ".0.x"
	next := messages(128)
	if addresses > 0 {
		target = ""
		next = messagesTo(topic+".0", addresses)
	}
	r, err := publishFor(length, node.AMQP, target, next)
	if err != nil {
		return r, err
	}
	// The rate would mean nothing if the first pattern did not match.
	return r, subscribers[0].await(1, time.Minute)
}

// messagesTo is like messages(128), with n different addresses below prefix.
func messagesTo(prefix string, n int) (next func() []byte) {
	body := bench.JSONBodies(128)[0]
	all := make([][]byte, n)
	for i := range all {
		m := amqp.Message{Properties: &amqp.Properties{To: fmt.Sprintf("%s.%d", prefix, i)}, Data: [][]byte{body}}
		all[i] = m.Append(nil)
	}
	return cycle(all)
}

// durablePatterns measures publishing with n detached durable wildcard subscriptions.
func durablePatterns(nodes []*cluster.Node, n int, length time.Duration) (result, error) {
	topic := newTopic()
	if err := makeSubscriptions(nodes, topic, n, func(i int) string { return patternOf(topic, i) }); err != nil {
		return result{}, err
	}
	return publishFor(length, nodes[0].AMQP, topic+".0.x", messages(128))
}
