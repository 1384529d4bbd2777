package main

import (
	"bytes"
	"encoding/json"
	"fmt"
	"net/http"
	"sync"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/model"
	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/waypoint/admin"
)

var (
	highLimits = model.Limits{MaxMessages: 3_000_000, MaxBytes: 10 << 30}
	lowLimits  = model.Limits{MaxMessages: 1000, MaxBytes: 10 << 30}
)

// idle measures publishing to n detached durable subscriptions. Below their limits the cost does not depend on n. At
// its limit, each drops one message per publish.
func idle(size, n int, l model.Limits) func(*environment) (result, error) {
	return func(e *environment) (result, error) {
		topic := e.newTopic()
		if err := subscribeMany(e, topic, n, l); err != nil {
			return result{}, err
		}
		return publishing(e, topic, size, 1, 1000)
	}
}

// consuming is like idle, but all subscribers acknowledge every message. An operation is a message that all have
// received.
func consuming(size, n int) func(*environment) (result, error) {
	return func(e *environment) (result, error) {
		topic := e.newTopic()
		if err := subscribeMany(e, topic, n, highLimits); err != nil {
			return result{}, err
		}
		readers, err := readAll(e, topic, n)
		for _, r := range readers {
			defer r.close()
		}
		if err != nil {
			return result{}, err
		}
		p, err := newPublisher(e.nodes[0].AMQP, topic, 1000, false)
		if err != nil {
			return result{}, err
		}
		defer p.close()
		next, sent := messages(size), 0
		return e.costing(func() (result, error) {
			const ahead = 100_000 // deliveries that may be outstanding
			start := time.Now()
			r, err := e.timed(1, func(int) error {
				sent++
				if err := p.publish(next()); err != nil {
					return err
				}
				return readers.until((sent+1)*n - max(ahead, n))
			})
			if err == nil {
				err = p.flush()
			}
			if err == nil {
				err = readers.until(sent * n)
			}
			r.took = time.Since(start)
			return r, err
		})
	}
}

// readers are the connections that carry a topic's subscribers.
type readers []*multiLink

// readAll attaches to the subscriptions that subscribeMany created.
func readAll(e *environment, topic string, n int) (all readers, err error) {
	for c := range min(n, 2*len(e.nodes)) {
		var names []string
		for i := c; i < n; i += min(n, 2*len(e.nodes)) {
			names = append(names, nameOf(topic, i))
		}
		m, err := attachMany(e.nodes[c%len(e.nodes)].AMQP, len(names), 1000, func(i int) amqp.Attach {
			a := durableAttach(topic, names[i])
			// without limits, so that the existing ones stay
			a.Properties = map[amqp.Symbol]any{"posthouse:subscription": names[i]}
			return a
		})
		if m != nil {
			all = append(all, m)
		}
		if err != nil {
			return all, err
		}
	}
	return all, nil
}

// until waits for the given total of deliveries.
func (all readers) until(deliveries int) error {
	for {
		got := int64(0)
		for _, r := range all {
			got += r.received.Load()
		}
		if got >= int64(deliveries) {
			return nil
		}
		for _, r := range all {
			if err := r.failure(); err != nil {
				return err
			}
		}
		time.Sleep(100 * time.Microsecond)
	}
}

// subscribeMany creates n subscriptions concurrently through the admin API. Each has slightly higher limits than l.
func subscribeMany(e *environment, topic string, n int, l model.Limits) error {
	return subscribeEach(e, topic, n, l, func(int) string { return topic })
}

// subscribeEach is subscribeMany with an address or pattern for each subscription.
func subscribeEach(e *environment, topic string, n int, l model.Limits, address func(i int) string) error {
	const atOnce = 64
	numbers, errs := make(chan int), make([]error, atOnce)
	var wg sync.WaitGroup
	for w := range atOnce {
		wg.Go(func() {
			for i := range numbers {
				if errs[w] == nil {
					own := model.Limits{MaxMessages: l.MaxMessages + uint64(i%100), MaxBytes: l.MaxBytes + uint64(i)}
					_, errs[w] = makeSubscription(e.nodes[i%len(e.nodes)], nameOf(topic, i), address(i), own)
				}
			}
		})
	}
	for i := range n {
		numbers <- i
	}
	close(numbers)
	wg.Wait()
	for _, err := range errs {
		if err != nil {
			return err
		}
	}
	return nil
}

// nameOf returns the name of subscribeMany's i-th subscription.
func nameOf(topic string, i int) string { return fmt.Sprintf("sub-%s-%d", topic, i) }

// makeSubscription creates a durable subscription through the admin API.
func makeSubscription(n *cluster.Node, name, topic string, l model.Limits) (s admin.Subscription, err error) {
	body, err := json.Marshal(admin.CreateSubscriptionRequest{Name: name, Address: topic, Limits: l})
	if err != nil {
		return s, err
	}
	return s, n.Call(http.MethodPost, admin.PathSubscriptions, bytes.NewReader(body), &s)
}
