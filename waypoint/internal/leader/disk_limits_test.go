package leader

import (
	"strings"
	"sync/atomic"
	"testing"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/leader/disk"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// A large backlog keeps its size and applies its overflow mode, also at a new leader that has no survey. A small one
// grows. The limit ends with the shortage.
func TestG15LowDiskSpaceLimitsBacklogs(t *testing.T) {
	for _, test := range []struct {
		overflow model.Overflow
		kept     []uint64
		drops    string
	}{
		{model.OverflowDropOldest, span(6, 15), "disk:5"},
		{model.OverflowDropNewest, span(1, 10), "disk:5"},
		{model.OverflowSuspend, span(1, 10), "disk:5"},
		{model.OverflowReject, span(1, 10), ""},
	} {
		t.Run(test.overflow.String(), func(t *testing.T) {
			var survey atomic.Pointer[disk.Survey]
			withShard(t, func(c *Config) { c.DiskSurvey = survey.Load }, func(t *testing.T, ts *testShard) {
				large := ts.subscribe("news", model.Limits{Overflow: test.overflow})
				small := ts.subscribe("jobs", model.Limits{})
				p := ts.connect("r1", 1)
				p.publishN("news", bodySet{count: 10, size: 100})

				survey.Store(&disk.Survey{Threshold: 8 * shard.MessageBytes(100)})
				p.publishN("news", bodySet{count: 2, size: 100})
				if got := p.receive(); strings.Contains(got, "disk") != (test.overflow == model.OverflowReject) {
					t.Errorf("the publisher got %q", got)
				}
				survey.Store(nil)
				ts.restart()
				p = ts.reconnect(p)
				p.publishN("news", bodySet{count: 3, size: 100})
				if got := ts.dropCauses(large); got != test.drops {
					t.Fatalf("the large backlog has dropped %q, want %q", got, test.drops)
				}
				ts.wantPending(large, test.kept)

				for range 3 {
					survey.Store(&disk.Survey{Threshold: 8 * shard.MessageBytes(100)})
					p.publishN("jobs", bodySet{count: 1, size: 100})
					waitForTick(t, ts)
				}
				if got := ts.cursor(small).Backlog.Messages; got != 3 {
					t.Errorf("the small backlog has %d messages, want 3", got)
				}
				if feed, _ := ts.machine.Feed(ts.cursor(large).Feed); feed.Stored.Messages != 10 {
					t.Errorf("%d messages are on disk for a backlog of 10", feed.Stored.Messages)
				}

				survey.Store(new(disk.Survey))
				waitForTick(t, ts)
				if test.overflow == model.OverflowSuspend {
					ts.request(&pb.UpdateCursorsRequest{Resume: []uint64{large}}, new(pb.UpdateCursorsResponse))
				}
				p.publishN("news", bodySet{count: 4, size: 100})
				if got := ts.cursor(large).Backlog.Messages; got != 14 {
					t.Errorf("after the shortage the backlog has %d messages, want 14", got)
				}
			})
		})
	}
}

// Publishes to a backlog with a disk limit wait once they exceed the rate. Those of another router do not.
func TestG15ChurnIsPaced(t *testing.T) {
	const size = 512 << 10
	var survey atomic.Pointer[disk.Survey]
	withShard(t, func(c *Config) { c.DiskSurvey = survey.Load }, func(t *testing.T, ts *testShard) {
		large := ts.subscribe("news", model.Limits{Overflow: model.OverflowDropOldest})
		small := ts.subscribe("jobs", model.Limits{})
		fast := ts.connect("r1", 1)
		fast.publishN("news", bodySet{count: 1, size: size})
		survey.Store(&disk.Survey{Threshold: size})
		for range 10 {
			fast.publishN("news", bodySet{count: 1, size: size})
		}
		ts.connect("r2", 1).publish("jobs", "one")
		if got := ts.dropCauses(large); got != "disk:7" || len(ts.pending(small)) != 1 {
			t.Errorf("within one tick: drops %q and jobs %v, want 7 drops and one job", got, ts.pending(small))
		}
		waitForTick(t, ts)
		if got := ts.dropCauses(large); got != "disk:10" {
			t.Errorf("after the tick: drops %q, want 10", got)
		}
	})
}
