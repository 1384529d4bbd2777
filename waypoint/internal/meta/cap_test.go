package meta

import (
	"fmt"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
)

// Concurrent creations, half of them by links, fill a user's share exactly. A request for a subscription that is
// being created succeeds even at the limit.
func TestConcurrentCreationsFillTheSubscriptionCapExactly(t *testing.T) {
	const limit = 9 // the tenth is reserved for other users
	inCluster(t, 1, func(c *Config) { c.MaxSubscriptions = 10 }, func(t *testing.T, c *cluster) {
		var wg sync.WaitGroup
		var created, same atomic.Int32
		for i := range 200 {
			wg.Go(func() {
				name := fmt.Sprint("n", i)
				if i%20 == 0 {
					name = "same"
				}
				var err error
				if i%2 == 0 {
					_, err = c.meta.Create(c.ctx, &pb.CreateSubscriptionRequest{Owner: "anna", Name: name, Address: "a"})
				} else {
					_, err = callMeta[*pb.OpenResponse](c.sim, c.client, attachRequest(name, "a", c.routers[0]))
				}
				switch {
				case err != nil:
					wantRefused(t, err, amqp.ErrCondResourceLimitExceeded, "max-subscriptions")
				case name == "same":
					same.Add(1)
				default:
					created.Add(1)
				}
			})
		}
		wg.Wait()
		if n := c.machine().count(); n != limit {
			t.Errorf("got %d subscriptions, want %d", n, limit)
		}
		if created, same := created.Load(), same.Load(); (created != limit-1 && created != limit) || (created == limit-1 && same != 10) {
			t.Errorf("created %d distinct subscriptions, and %d requests for the shared name succeeded", created, same)
		}
	})
}
