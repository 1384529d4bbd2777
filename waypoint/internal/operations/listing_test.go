package operations

import (
	"context"
	"sync"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/posthouse/posthouse/test/harness/testenv"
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
	testenv.Synctest(t, func(t *testing.T) {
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
