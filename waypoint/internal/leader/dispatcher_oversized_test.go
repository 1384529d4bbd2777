package leader

import (
	"testing"

	"google.golang.org/protobuf/proto"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// consumeSmall acts as a link that takes at most limit bytes, until nothing more comes. It returns the number of
// messages that it accepted and that it returned.
func (a *fakeClient) consumeSmall(l onLink, limit int) (accepted, returned int) {
	for list := a.deliveries(); len(list) > 0; list = a.deliveries() {
		o := &rpc.Outcome{Sub: l.sub, Gen: l.gen}
		for _, d := range list {
			item := rpc.OutcomeItem{Seq: d.Seq, Attempts: d.Attempts, State: rpc.Accepted}
			if len(d.Payload) > limit {
				item.State, item.Flags = rpc.Modified, rpc.FlagUndeliverable|rpc.FlagOversized
				item.Size, item.Limit = uint64(len(d.Payload)), uint64(limit)
				returned++
			} else {
				accepted++
			}
			o.Items = append(o.Items, item)
		}
		a.send(o)
	}
	return accepted, returned
}

// Oversized messages wait, many more than max-in-flight, without holding up the queue or being offered twice.
func TestG01OversizedMessagesWaitForAnotherConsumer(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribeShared("jobs", model.Limits{MaxInFlight: 4, MaxDeliveries: 1})
		small, large := ts.connect("small", 1), ts.connect("large", 1)
		small.attachAll(attachments{sub: sub, links: 1, credit: 1000})
		for range 20 {
			small.publishN("jobs", bodySet{count: 1, size: 200})
			small.publishN("jobs", bodySet{count: 1, size: 10})
		}
		if accepted, returned := small.consumeSmall(onLink{sub: sub, gen: 1}, 100); accepted != 20 || returned != 20 {
			t.Fatalf("accepted %d and returned %d, want 20 each", accepted, returned)
		}
		want := &pb.Stall{Reason: rpc.StallTooLarge, Seq: 1, Count: 20, Size: 200, Limit: 100}
		if got := ts.stats(sub).Stalls; len(got) != 1 || !proto.Equal(got[0], want) {
			t.Errorf("why: %+v, want %+v", got, want)
		}
		small.publishN("jobs", bodySet{count: 20, size: 10}) // the small consumer always has fewest, and new messages wait for it
		large.attachAll(attachments{sub: sub, links: 1, credit: 1000})
		if accepted, _ := large.consumeSmall(onLink{sub: sub, gen: 1}, 200); accepted < 20 {
			t.Errorf("the other consumer got %d messages, want at least 20", accepted)
		}
		small.consumeSmall(onLink{sub: sub, gen: 1}, 100)
		large.consumeSmall(onLink{sub: sub, gen: 1}, 200)
		if s := ts.stats(sub); s.Acknowledged != 60 || stalledBy(s) != rpc.StallEmpty {
			t.Errorf("unexpected stats %+v", s)
		}
	})
}

// A consumer that can take none of the waiting messages does not keep them from one that can.
func TestUndeliverableMessagesReachAnotherConsumer(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribeShared("jobs", model.Limits{MaxInFlight: 4})
		a, b := ts.connect("a", 1), ts.connect("b", 1)
		a.attachAll(attachments{sub: sub, links: 1, credit: 1000})
		a.publishN("jobs", bodySet{count: 20, size: 10})
		for list := a.deliveries(); len(list) > 0; list = a.deliveries() {
			a.outcome(onLink{sub: sub, gen: 1}, rpc.Modified, rpc.FlagUndeliverable, list...)
		}
		b.attachAll(attachments{sub: sub, links: 1, credit: 1000})
		wantSeqs(t, b, "1! 2! 3! 4!")
	})
}
