package operations

import (
	"context"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
)

// slowMeta takes a second for each response.
type slowMeta struct{ fakeMeta }

func (m *slowMeta) CallLeader(ctx context.Context, group uint32, req proto.Message) (proto.Message, error) {
	time.Sleep(time.Second)
	return m.fakeMeta.CallLeader(ctx, group, req)
}

// Concurrent lists of all subscriptions would take more memory than the node has.
func TestG07ListsTakeTurns(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const requests = 16
		a := New(Config{Leaders: new(slowMeta)}, nil)
		start := time.Now()
		var wg sync.WaitGroup
		for range requests {
			wg.Go(func() {
				if all, err := a.listAll(t.Context(), new(pb.ListSubscriptionsRequest)); err != nil || len(all) != 1 {
					t.Errorf("listed %d subscriptions, want 1: %v", len(all), err)
				}
			})
		}
		wg.Wait()
		if took := time.Since(start); took != requests*time.Second {
			t.Errorf("%d lists of one second each took %v", requests, took)
		}
	})
}

// metaWithLostShard lists pages of one subscription each, all in a shard that does not respond.
type metaWithLostShard struct {
	pages uint64
	waits int // how often it has waited for the shard
}

func (m *metaWithLostShard) CallLeader(_ context.Context, _ uint32, req proto.Message) (proto.Message, error) {
	list := req.(*pb.ListSubscriptionsRequest)
	info := &pb.SubscriptionInfo{Id: list.After + 1, Owner: "alice", Shard: 2, ShardUnreachable: true, StatsError: "timeout"}
	if list.UnreachableShards[info.Shard] != info.StatsError {
		m.waits++
	}
	page := &pb.ListSubscriptionsResponse{Subscriptions: []*pb.SubscriptionInfo{info}}
	if info.Id < m.pages {
		page.Next = info.Id
	}
	return page, nil
}

// Lists take turns, so a wait on every page would also stall the requests of other users.
func TestG15ListWaitsOnceForLostShard(t *testing.T) {
	const pages = 6
	leader := &metaWithLostShard{pages: pages}
	a := New(Config{Leaders: leader}, nil)
	for name, list := range map[string]func(context.Context, *pb.ListSubscriptionsRequest) ([]*pb.SubscriptionInfo, error){
		"a monitor": a.listAll,
		"an owner":  a.OwnedBy(&auth.Permissions{User: "alice"}).firstVisible,
	} {
		leader.waits = 0
		all, err := list(t.Context(), &pb.ListSubscriptionsRequest{Stats: true})
		if err != nil || len(all) != pages {
			t.Errorf("%s listed %d subscriptions, want %d: %v", name, len(all), pages, err)
		}
		if leader.waits != 1 {
			t.Errorf("%s waited %d times for the shard, want once", name, leader.waits)
		}
	}
}
