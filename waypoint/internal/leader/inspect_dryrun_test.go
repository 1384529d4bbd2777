package leader

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// A dry run of limits reports what setting them drops, and changes nothing.
func TestDryRunOfLimitsReportsDropsAndChangesNothing(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		causes := ""
		dryRun := func(sub uint64, l model.Limits) uint64 {
			t.Helper()
			out := new(pb.DryRunLimitsResponse)
			ts.request(&pb.DryRunLimitsRequest{Limits: []*pb.CursorLimits{{Sub: sub, Limits: l.Encode()}}}, out)
			if len(out.Results) != 1 {
				t.Fatalf("%+v", out)
			}
			totals := map[string]string{}
			for cause, a := range out.Results[0].Causes {
				totals[cause] = fmt.Sprintf("{%d %d}", a.Messages, a.Bytes)
			}
			causes = fmt.Sprint(totals)
			return out.Results[0].Messages
		}
		sub := ts.subscribe("news", model.Limits{MaxInFlight: 10})
		p, c := ts.connect("r1", 1), ts.connect("r2", 1)
		p.publishN("news", bodySet{count: 50, size: 10})
		time.Sleep(time.Minute)
		p.publishN("news", bodySet{count: 50, size: 10})
		c.attach(attachment{sub: sub, gen: 1, credit: 5})
		c.accept(onLink{sub: sub, gen: 1}, wantSeqs(t, c, "1 2 3 4 5")[1]) // 4 are in flight, and 95 wait
		ts.wait()
		for _, test := range []struct {
			limits model.Limits
			want   uint64
		}{
			{model.Limits{MaxMessages: 95}, 0}, {model.Limits{MaxMessages: 1, Overflow: model.OverflowReject}, 0},
			{model.Limits{MaxAgeMS: 30_000}, 49}, {model.Limits{MaxMessages: 76}, 19},
			{model.Limits{MaxMessages: 76, MaxAgeMS: 30_000}, 49},
			{model.Limits{MaxBytes: 40 * shard.MessageBytes(10), MaxAgeMS: 30_000}, 59 + 4}, {model.Limits{MaxMessages: 1}, 94},
		} {
			if got := dryRun(sub, test.limits); got != test.want {
				t.Errorf("%+v: would drop %d, want %d", test.limits, got, test.want)
			}
		}
		size := shard.MessageBytes(10)
		if dryRun(sub,
			model.Limits{MaxMessages: 76,
				MaxAgeMS: 30_000}); causes != fmt.Sprintf("map[limit-in-flight:{4 %d} max-age:{26 %d} max-messages:{19 %d}]",
			4*size, 26*size, 19*size) {
			t.Errorf("unexpected causes: %s", causes)
		}
		if dryRun(sub, model.Limits{MaxMessages: 76,
			Overflow: model.OverflowSuspend}); causes != fmt.Sprintf("map[max-messages:{19 %d}]", 19*size) {
			t.Errorf("unexpected causes with overflow suspend: %s", causes)
		}
		if s := ts.stats(sub); s.Messages != 99 || s.Dropped != 0 {
			t.Errorf("the dry run changed the stats: %+v", s)
		}
		ts.setLimits(sub, model.Limits{MaxMessages: 76})
		ts.wait()
		if s := ts.stats(sub); s.Dropped != 19 {
			t.Errorf("%+v", s)
		}
		c.outcome(onLink{sub: sub, gen: 1}, rpc.Modified, rpc.FlagFailed|rpc.FlagUndeliverable, rpc.Deliver{Seq: 3})
		if got := dryRun(sub, model.Limits{MaxDeliveries: 1}); got != 1 || causes != fmt.Sprintf("map[max-deliveries:{1 %d}]", size) {
			t.Errorf("would drop %d with causes %s, want 1 for max-deliveries", got, causes)
		}
		if got := dryRun(sub+1, model.Limits{MaxMessages: 1}); got != 0 {
			t.Errorf("an unknown subscription would drop %d, want 0", got)
		}
	})
}

// A dry run of an operator's drop reports what the drop removes, and changes nothing.
func TestDryRunOfADropReportsItsSizeAndChangesNothing(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("news", model.Limits{})
		p, c := ts.connect("r1", 1), ts.connect("r2", 1)
		p.publishN("news", bodySet{count: 10, size: 10})
		c.attach(attachment{sub: sub, gen: 1, credit: 4})
		c.accept(onLink{sub: sub, gen: 1}, wantSeqs(t, c, "1 2 3 4")[1])
		ts.wait()
		before := ts.raft.count()
		for _, test := range []struct {
			name               string
			in                 *pb.DropMessagesRequest
			messages, inFlight uint64
			gone               bool
		}{
			{"all", &pb.DropMessagesRequest{Through: 1 << 60}, 9, 3, false},
			{"prefix", &pb.DropMessagesRequest{Through: 3}, 2, 2, false},
			{"one", &pb.DropMessagesRequest{Seq: 7}, 1, 0, false},
			{"one in flight", &pb.DropMessagesRequest{Seq: 1}, 1, 1, false},
			{"one acknowledged", &pb.DropMessagesRequest{Seq: 2}, 0, 0, true},
		} {
			test.in.Sub = sub
			want := &pb.DryRunDropResponse{Messages: test.messages, Bytes: test.messages * shard.MessageBytes(10),
				InFlight: test.inFlight, NotFound: test.gone}
			got := new(pb.DryRunDropResponse)
			if ts.request(&pb.DryRunDropRequest{Drop: test.in}, got); !proto.Equal(got, want) {
				t.Errorf("%s: got %+v, want %+v", test.name, got, want)
			}
		}
		ts.wait()
		if s := ts.stats(sub); s.Messages != 9 || s.Dropped != 0 || ts.raft.count() != before {
			t.Errorf("the dry run changed the stats to %+v with %d commands", s, ts.raft.count()-before)
		}
		if got := ts.dropMessages(&pb.DropMessagesRequest{Sub: sub, Through: 1 << 60}); got.DroppedByOperator != 9 {
			t.Errorf("got %+v, want a total of 9", got)
		}
		if err := ts.tryRequest(&pb.DryRunDropRequest{Drop: &pb.DropMessagesRequest{Sub: 99, Seq: 1}}, nil); err == nil ||
			!strings.Contains(err.Error(), "no cursor") {
			t.Errorf("unknown subscription: got error %v", err)
		}
	})
}
