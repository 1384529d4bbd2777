package leader

import (
	"fmt"
	"testing"

	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
	"github.com/posthouse/posthouse/waypoint/model"
)

// A resuming client's outcomes for its lost link are committed, even if the attempt was counted as failed in between.
// Messages in doubt are reported as pending and redelivered. Impossible claims are ignored.
func TestG04ClaimsOfAnEarlierGeneration(t *testing.T) {
	for _, restarted := range []bool{false, true} {
		t.Run(fmt.Sprint("new leader: ", restarted), func(t *testing.T) {
			withShard(t, nil, func(t *testing.T, ts *testShard) {
				sub := ts.subscribe("news", model.Limits{})
				p, c := ts.connect("r1", 1), ts.connect("r2", 1)
				c.attach(sub, 1, 6)
				p.publish("news", "1", "2", "3", "4", "5", "6", "7", "8")
				d := wantSeqs(t, c, "1 2 3 4 5 6")
				c.accept(sub, 1, d[0])
				c.outcome(sub, 1, rpc.Modified, rpc.FlagFailed, d[1:]...) // the lost link's default outcome
				c.send(&pb.Detach{Sub: sub, Gen: 1})
				if restarted {
					ts.restart()
				}
				other := ts.connect("r3", 1)
				other.receive()
				other.send(
					&pb.Attach{Sub: sub, Gen: 2, Unacked: []*pb.UnackedDelivery{{Seq: 2},
						{Seq: 4, Attempts: 1}, {Seq: 5}, {Seq: 6, Attempts: 7}, {Seq: 7}, {Seq: 99}}, InDoubt: []uint64{1, 3, 8, 99}},
					&rpc.Outcome{Sub: sub, Gen: 2,
						Items: []rpc.OutcomeItem{{Seq: 2, State: rpc.Accepted}, {Seq: 4, Attempts: 1, State: rpc.Accepted},
							{Seq: 5, State: rpc.Modified, Flags: rpc.FlagFailed},
							{Seq: 6, Attempts: 7, State: rpc.Accepted}, {Seq: 7, State: rpc.Accepted}, {Seq: 99, State: rpc.Accepted}}})
				other.want("attached 1.2 backlog 7 pending [3]", "committed 1.2 6 7 99", "committed 1.2 2 4 5")
				other.send(&pb.Credit{Sub: sub, Gen: 2, Limit: 10})
				other.want("deliver 1.2 #5 5 count 1 again", "deliver 1.2 #3 3 count 1 again",
					"deliver 1.2 #6 6 count 1 again", "deliver 1.2 #7 7", "deliver 1.2 #8 8")
			})
		})
	}
}

// If the attaching session is lost, the next one gets the same response, and the message in doubt is not treated as
// held.
func TestG01ClaimsRepeatInNewSession(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("news", model.Limits{})
		p, c := ts.connect("r1", 1), ts.connect("r2", 1)
		c.attach(sub, 1, 3)
		p.publish("news", "1", "2", "3")
		wantSeqs(t, c, "1 2 3")
		c.send(&pb.Detach{Sub: sub, Gen: 1})
		for range 2 {
			other := ts.connect("r3", 1)
			other.receive()
			other.send(&pb.Attach{Sub: sub, Gen: 2, InDoubt: []uint64{2}})
			other.want("attached 1.2 backlog 3 pending [2]")
			c = other
		}
		c.send(&pb.Credit{Sub: sub, Gen: 2, Limit: 10})
		c.want("deliver 1.2 #1 1 again", "deliver 1.2 #2 2 again", "deliver 1.2 #3 3 again")
	})
}

// Claims cannot create more ranges above the floor than a cursor may have.
func TestClaimsBoundRanges(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("news", model.Limits{MaxInFlight: 5})
		p, c := ts.connect("r1", 1), ts.connect("r2", 1)
		c.attach(sub, 1, 100)
		p.publishN("news", 100, 1)
		ts.restart() // everything below the high-water mark may now have been dispatched
		c = ts.connect("r2", 2)
		m, o := &pb.Attach{Sub: sub, Gen: 2}, &rpc.Outcome{Sub: sub, Gen: 2}
		for seq := uint64(2); seq <= 100; seq += 2 {
			m.Unacked = append(m.Unacked, &pb.UnackedDelivery{Seq: seq})
			o.Items = append(o.Items, rpc.OutcomeItem{Seq: seq, State: rpc.Accepted})
		}
		c.send(m, o)
		if cur := ts.cursor(sub); cur.Ranges == 0 || cur.Ranges > 10 {
			t.Errorf("got %d ranges, want 1 to 10", cur.Ranges)
		}
	})
}
