package meta

import (
	"fmt"
	"sync/atomic"
	"testing"
	"time"

	"golang.org/x/time/rate"

	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
)

func TestG13LinksThatDestroyABacklogAreRecordedAndPaced(t *testing.T) {
	const interval = 2 * time.Second
	for name, destroy := range map[string]func(t *testing.T, c *cluster, in *pb.OpenRequest){
		"replace": func(_ *testing.T, c *cluster, in *pb.OpenRequest) {
			in.Selector = "x = 1"
			c.open(in)
		},
		"lower the limits": func(_ *testing.T, c *cluster, in *pb.OpenRequest) {
			limits := model.Limits{MaxMessages: 1}
			in.Limits = limits.Encode()
			c.open(in)
		},
		"expire": func(t *testing.T, c *cluster, in *pb.OpenRequest) {
			in.Terminus = &pb.Terminus{Durable: 1, ExpiryPolicy: "link-detach"}
			link := c.open(in)
			if err := send(c.sim, c.client, &pb.ReportDetachRequest{Sub: link.Sub, Gen: link.Gen, Event: "link-detach"}); err != nil {
				t.Fatal(err)
			}
			c.awaitRemoved(link.Sub)
		},
	} {
		t.Run(name, func(t *testing.T) {
			var records atomic.Int32
			pace := rate.NewLimiter(rate.Every(interval), 1)
			configure := func(c *Config) {
				c.Audit = func(auth.Actor, string, ...any) { records.Add(1) }
				c.DeletionLimiter = func(string) *rate.Limiter { return pace }
			}
			inCluster(t, 1, configure, func(t *testing.T, c *cluster) {
				start := time.Now()
				for i := range 5 {
					in := attachRequest(fmt.Sprint("link-", i), "orders", c.routers[0])
					c.open(in)
					destroy(t, c, in)
				}
				if took := time.Since(start); records.Load() != 5 || took < 4*interval {
					t.Errorf("got %d records in %v, want 5 in at least %v", records.Load(), took, 4*interval)
				}
			})
		})
	}
}
