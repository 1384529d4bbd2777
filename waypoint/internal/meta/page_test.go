package meta

import (
	"fmt"
	"strings"
	"testing"

	"google.golang.org/protobuf/proto"

	"github.com/posthouse/posthouse/test/harness/testenv"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// Long names make a page shorter, not larger.
func TestListPageSizeIsBounded(t *testing.T) {
	testenv.Slow(t)
	inCluster(t, 1, nil, func(t *testing.T, c *cluster) {
		const all = 300
		long := strings.Repeat("\x01", maxNameBytes-3)
		for i := range all {
			in := attachRequest(fmt.Sprintf("%s%03d", long, i), long, c.routers[0])
			in.Identity.ContainerId = long
			c.open(in)
		}
		seen := 0
		for after := uint64(0); ; {
			page, err := callMeta[*pb.ListSubscriptionsResponse](c.sim, c.client, &pb.ListSubscriptionsRequest{After: after, AnyOwner: true, Stats: true})
			if err != nil {
				t.Fatal(err)
			}
			b, err := proto.Marshal(page)
			if err != nil || len(b) > rpc.MaxPacketBytes/2 {
				t.Fatalf("a page of %d subscriptions has %d bytes, %v", len(page.Subscriptions), len(b), err)
			}
			seen += len(page.Subscriptions)
			if after = page.Next; after == 0 {
				break
			}
		}
		if seen != all {
			t.Errorf("listed %d subscriptions", seen)
		}
	})
}

func TestG15PageSkipsUnreachableShard(t *testing.T) {
	inCluster(t, 1, nil, func(t *testing.T, c *cluster) {
		for i := range 10 {
			c.open(attachRequest(fmt.Sprint("link-", i), fmt.Sprint("topic-", i), c.routers[0]))
		}
		const lostShard = 1
		req := &pb.ListSubscriptionsRequest{AnyOwner: true, Stats: true, UnreachableShards: map[uint32]string{lostShard: "timeout"}}
		page, err := callMeta[*pb.ListSubscriptionsResponse](c.sim, c.client, req)
		if err != nil {
			t.Fatal(err)
		}
		skipped := 0
		for _, s := range page.Subscriptions {
			switch {
			case s.Shard == lostShard && s.ShardUnreachable && s.StatsError == "timeout":
				skipped++
			case s.Shard == lostShard:
				t.Errorf("the leader asked the unreachable shard about %s", s.Name)
			case s.Stats == nil:
				t.Errorf("%s in shard %d has no statistics: %s", s.Name, s.Shard, s.StatsError)
			}
		}
		if skipped == 0 || skipped == len(page.Subscriptions) {
			t.Errorf("skipped %d of %d subscriptions, want only some", skipped, len(page.Subscriptions))
		}
	})
}
