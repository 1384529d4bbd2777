package main

import (
	"bytes"
	"cmp"
	"encoding/json"
	"fmt"
	"net/http"
	"sync"
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/waypoint/admin"
)

const highLimits = `
policies:
  - default-max-messages: 5000000
    default-max-bytes: 20GiB
    default-max-in-flight: 5000
`

// startBalanced starts three nodes, and waits until no leader is going to move during a measurement.
func startBalanced(t testing.TB) []*cluster.Node {
	c := cluster.Start(t, cluster.Options{OnDisk: true, Config: highLimits})
	c.WaitBalanced(time.Minute)
	return c.Nodes
}

var topics int

// newTopic returns an unused address in a namespace of its own, so that the measurements spread over the shards.
func newTopic() string {
	topics++
	return fmt.Sprintf("bench-%d", topics)
}

// makeSubscriptions creates n durable subscriptions concurrently, with names that derive from topic. Their limits all
// differ, and no benchmark reaches them.
func makeSubscriptions(nodes []*cluster.Node, topic string, n int, address func(i int) string) error {
	return concurrently(n, func(i int) error {
		limits := model.Limits{MaxMessages: 3_000_000 + uint64(i%100), MaxBytes: 10<<30 + uint64(i)}
		_, err := makeSubscription(nodes[i%len(nodes)], fmt.Sprintf("sub-%s-%d", topic, i), address(i), limits)
		return err
	})
}

// concurrently calls f for 0 to n-1, many at a time, and returns one of the errors.
func concurrently(n int, f func(i int) error) error {
	const atOnce = 64
	errs := make([]error, atOnce)
	var wg sync.WaitGroup
	for w := range atOnce {
		wg.Go(func() {
			for i := w; i < n && errs[w] == nil; i += atOnce {
				errs[w] = f(i)
			}
		})
	}
	wg.Wait()
	return cmp.Or(errs...)
}

// makeSubscription creates a durable subscription through the admin API.
func makeSubscription(n *cluster.Node, name, topic string, l model.Limits) (s admin.Subscription, err error) {
	body, err := json.Marshal(admin.CreateSubscriptionRequest{Name: name, Address: topic, Limits: l})
	if err != nil {
		return s, err
	}
	return s, n.Call(http.MethodPost, admin.PathSubscriptions, bytes.NewReader(body), &s)
}
