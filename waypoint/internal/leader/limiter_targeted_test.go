package leader

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// publishTargeted publishes one message for each of subs in a single batch. 0 means all subscriptions.
func (a *fakeClient) publishTargeted(address string, subs ...uint64) {
	p := &rpc.PublishBatch{}
	for _, sub := range subs {
		a.n++
		p.Items = append(p.Items, rpc.PublishItem{StreamSeq: a.n, Address: address, Payload: []byte("x"), TargetSub: sub})
	}
	a.send(p)
}

// A targeted message does not count toward the limits of other subscriptions, whatever their overflow.
func TestTargetedIgnoresOtherLimits(t *testing.T) {
	for overflow, want := range map[model.Overflow]string{
		model.OverflowDropOldest: "[7 8]",
		model.OverflowDropNewest: "[4 5]",
		model.OverflowSuspend:    "[4 5]",
		model.OverflowReject:     "[4 5]",
	} {
		t.Run(fmt.Sprint(overflow), func(t *testing.T) {
			withShard(t, nil, func(t *testing.T, ts *testShard) {
				one, near := ts.subscribe("jobs", model.Limits{}), ts.subscribe("jobs", model.Limits{MaxMessages: 2, Overflow: overflow})
				p := ts.connect("r1", 1)
				p.receive()
				p.publishTargeted("jobs", one, one, one, 0, 0)
				if s := p.receive(); strings.Contains(s, "refused") {
					t.Errorf("got %q, want no refusal", s)
				}
				ts.wantPending(near, span(4, 5))
				ts.wantPending(one, span(1, 5))
				p.publishTargeted("jobs", one, 0, 0)
				if got := fmt.Sprint(ts.pending(near)); got != want {
					t.Errorf("got backlog %s, want %s", got, want)
				}
			})
		})
	}
}

// A message for a full subscription that would skip it is refused, so that it stays at its source.
func TestTargetedMessageToAFullSubscriptionIsRefused(t *testing.T) {
	for _, overflow := range []model.Overflow{model.OverflowDropNewest, model.OverflowSuspend} {
		t.Run(fmt.Sprint(overflow), func(t *testing.T) {
			withShard(t, nil, func(t *testing.T, ts *testShard) {
				one, near := ts.subscribe("jobs", model.Limits{}), ts.subscribe("jobs", model.Limits{MaxMessages: 2, Overflow: overflow})
				p := ts.connect("r1", 1)
				p.receive()
				p.publishTargeted("jobs", one, near, near, near)
				p.want("ack through 4 refused 4(limit s2 2/2)")
				ts.wantPending(near, span(2, 3))
				p.publish("jobs", "for all")
				if cur := ts.cursor(near); cur.SuspendCause == 0 {
					t.Fatal("the subscription is not suspended")
				}
				p.receive()
				p.publishTargeted("jobs", near)
				p.want("ack through 6 refused 6(limit s2 2/2)")
			})
		})
	}
}

// A message for a removed subscription is refused, even while the subscription can be restored.
func TestTargetedMessageToARemovedSubscriptionIsRefused(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("jobs", model.Limits{})
		ts.request(&pb.UpdateCursorsRequest{Limits: []*pb.CursorLimits{{Sub: sub, Removed: true, Version: 1}}}, nil)
		p := ts.connect("r1", 1)
		p.receive()
		p.publishTargeted("jobs", sub)
		p.want("ack through 1 refused 1(removed)")
	})
}

// A targeted message causes no event or forecast for other subscriptions.
func TestTargetedCausesNoEvents(t *testing.T) {
	var events []rpc.Event
	withShard(t, func(c *Config) { c.Events = func(e rpc.Event) { events = append(events, e) } }, func(t *testing.T, ts *testShard) {
		one, other := ts.subscribe("jobs", model.Limits{}), ts.subscribe("jobs", model.Limits{MaxMessages: 100})
		p := ts.connect("r1", 1)
		ts.sleep(time.Minute)
		p.publishTargeted("jobs", one, one, one)
		ts.sleep(20 * time.Second)
		if o := ts.stats(other).Forecast; o == nil || o.In.Messages != 0 {
			t.Errorf("got forecast %+v, want no incoming messages", o)
		}
		if len(events) > 0 {
			t.Errorf("got events %+v, want none", events)
		}
	})
}
