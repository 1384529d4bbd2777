package meta

import (
	"fmt"
	"sync"
	"testing"
	"time"

	"github.com/posthouse/posthouse/waypoint/internal/pb"
)

func TestUnsubscribedSubscriptionsAreEvictedWithoutDelay(t *testing.T) {
	const rounds, atOnce = 5, 20
	configure := func(c *Config) {
		c.UndeleteWindow = time.Hour
		c.MaxSubscriptions = 2 * atOnce
	}
	inCluster(t, 1, configure, func(t *testing.T, c *cluster) {
		for round := range rounds {
			start := time.Now()
			var wg sync.WaitGroup
			for i := range atOnce {
				wg.Go(func() {
					link, err := callMeta[*pb.OpenResponse](c.sim, c.client, attachRequest(fmt.Sprint(round, "-", i), "a", c.routers[0]))
					if err == nil {
						err = send(c.sim, c.client, &pb.RemoveRequest{Sub: link.Sub, Owner: "anna", Gen: link.Gen})
					}
					if err != nil {
						t.Errorf("round %d: %v", round, err)
					}
				})
			}
			wg.Wait()
			if took := time.Since(start); took >= tickInterval {
				t.Errorf("round %d took %v of simulated time", round, took)
			}
		}
	})
}
