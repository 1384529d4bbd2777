package meta

import (
	"fmt"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/waypoint/rpc"
)

// Many are made at once, half of them by links: there are never more than the cap, what can be made is, and whoever asks for one that is
// just being made has it.
func TestTheCapHoldsWhenManyAreMadeAtOnce(t *testing.T) {
	const most = 10
	inCluster(t, 1, func(c *Config) { c.MaxSubscriptions = most }, func(t *testing.T, c *cluster) {
		var wg sync.WaitGroup
		var made, same atomic.Int32
		for i := range 200 {
			wg.Go(func() {
				name := fmt.Sprint("n", i)
				if i%20 == 0 {
					name = "same"
				}
				var err error
				if i%2 == 0 {
					_, err = c.meta.Create(c.ctx, CreateRequest{Owner: "anna", Name: name, Address: "a"})
				} else {
					_, err = ask[rpc.OpenResponse](c.sim, c.client, rpc.OpOpen, attachRequest(name, "a", c.routers[0]))
				}
				switch {
				case err != nil:
					wantRefused(t, err, amqp.ErrCondResourceLimitExceeded, "max-subscriptions")
				case name == "same":
					same.Add(1)
				default:
					made.Add(1)
				}
			})
		}
		wg.Wait()
		if n := c.machine().count(); n != most {
			t.Errorf("%d subscriptions, want %d", n, most)
		}
		if made, same := made.Load(), same.Load(); made != most-1 && made != most || made == most-1 && same != 10 {
			t.Errorf("%d were made, and %d of the same", made, same)
		}
	})
}
