package storeclient

import (
	"fmt"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// sendLoss sends a partition loss update from meta.
func (w *harness) sendLoss(n *pb.PartitionLossUpdate) {
	w.meta.set(func() {
		w.meta.sessions[0].Send(n)
		w.meta.sessions[0].Flush()
	})
}

func (c *consumer) last() store.SubscriptionState {
	c.take()
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.state
}

// Partition loss is reported like any gap: in the attach response, in flows, and with the first delivery after each
// change, once on each link, until the subscriber accepts that delivery or the one after its return.
func TestG02PartitionLossIsReported(t *testing.T) {
	run(t, Config{}, func(t *testing.T, w *harness) {
		w.startLeaders()
		w.wait("a lease", func() bool { return w.client.lease.currentMode() == leased })
		w.meta.loss = rpc.PartitionLoss{PendingNodes: 1}
		s, c := w.subscribe(request())
		if p := c.info.Properties; p[PropertyGapPartitionedUnknown] != uint64(1) || p[PropertyGapPartitioned] != uint64(0) {
			t.Errorf("got attach properties %v", p)
		}
		w.shard.fill(100, 9)
		c.allow(s, 2, false)
		want(t, c.take(), "attached", "deliver 1", "deliver 2")
		if g := c.got[0].Gap; g == nil || g.Messages != 0 || g.PendingNodes != 1 || g.Causes != [model.NumCauses]uint64{} {
			t.Errorf("first delivery: got gap %+v", g)
		}
		if g := c.got[1].Gap; g != nil {
			t.Errorf("second delivery: got gap %+v, want none", g)
		}

		w.sendLoss(&pb.PartitionLossUpdate{Sub: 100, Loss: rpc.PartitionLoss{UpperBound: 7}.Proto()})
		if st := c.last(); st.Properties[PropertyGapMessages] != uint64(7) || st.Properties[PropertyGapTotal] != uint64(7) ||
			st.Properties[PropertyGapPartitioned] != uint64(7) || st.Properties[PropertyGapPartitionedUnknown] != uint64(0) {
			t.Errorf("after the router's report: got %+v", st)
		}
		accept(s, c.got...)
		want(t, c.take(), "settled 1", "settled 2")
		c.allow(s, 1, false)
		want(t, c.take(), "deliver 3")
		if g := c.got[2].Gap; g == nil || g.Messages != 7 || g.Causes[model.CausePartitioned] != 7 || g.PendingNodes != 0 {
			t.Errorf("after the router's report: got gap %+v", g)
		}
		s.Outcome(c.got[2].Handle, amqp.Released{})
		c.allow(s, 1, false)
		c.take()
		if g := c.got[3].Gap; g != nil {
			t.Errorf("after a release: got gap %+v, want none on the same link", g)
		}
		accept(s, c.got[3])
		if st := c.last(); st.Properties[PropertyGapMessages] != uint64(0) || st.Properties[PropertyGapTotal] != uint64(7) {
			t.Errorf("after the acknowledgment: got %+v", st)
		}
		w.wait("the acknowledgment at meta", func() bool {
			w.meta.mu.Lock()
			defer w.meta.mu.Unlock()
			return len(w.meta.ackedLoss) == 2
		})
		if h := w.meta.ackedLoss; !proto.Equal(h[0], &pb.AckLossRequest{Sub: 100, Loss: rpc.PartitionLoss{PendingNodes: 1}.Proto()}) ||
			!proto.Equal(h[1], &pb.AckLossRequest{Sub: 100, Loss: rpc.PartitionLoss{UpperBound: 7}.Proto()}) {
			t.Errorf("got acknowledged loss %+v", h)
		}
	})
}

// A loss update may overtake the attach response, whose count is then outdated.
func TestEarlyLossUpdateIsApplied(t *testing.T) {
	run(t, Config{}, func(t *testing.T, w *harness) {
		w.startLeaders()
		w.wait("a lease", func() bool { return w.client.lease.currentMode() == leased })
		w.meta.loss = rpc.PartitionLoss{PendingNodes: 1}
		w.sendLoss(&pb.PartitionLossUpdate{Sub: 100, Loss: rpc.PartitionLoss{UpperBound: 7}.Proto()})
		advance(time.Second)
		_, c := w.subscribe(request())
		if st := c.info; st.Properties[PropertyGapPartitioned] != uint64(7) || st.Properties[PropertyGapPartitionedUnknown] != uint64(0) {
			t.Errorf("%+v", st)
		}
		_, c = w.subscribe(store.SubscribeRequest{Owner: "alice", ContainerID: "c1", LinkName: "l1", Lookup: true})
		if p := c.info.Properties; p[PropertyGapPartitionedUnknown] != uint64(1) {
			t.Errorf("lookup: got properties %v", p)
		}
	})
}

// A link removes from a leader's report what it has reported before, unless the client never got that.
func TestG06LinkReportsEachDropOnce(t *testing.T) {
	var gaps linkGaps
	report := func(after, through uint64, want string) *delivery {
		t.Helper()
		gap := &model.Gap{After: after, Version: through, Total: through, Messages: through - after}
		gap.Causes[model.CauseMaxAge] = gap.Messages
		gap.Ranges = []model.GapRange{{Version: through, Messages: gap.Messages, Cause: model.CauseMaxAge}}
		d := &delivery{msg: &rpc.Deliver{Gap: gap}, gap: &carriedGap{span: store.GapSpan{After: after, Through: through}}}
		got := "nothing"
		if r := gaps.report(d, 100, 0); r != nil {
			got = fmt.Sprintf("%d of %d, %d max-age", r.Messages, r.Total, r.Causes[model.CauseMaxAge])
		}
		if got != want {
			t.Fatalf("versions (%d, %d]: got %s, want %s", after, through, got, want)
		}
		return d
	}
	report(0, 5, "5 of 5, 5 max-age")
	report(0, 5, "nothing")           // the first delivery was released
	report(0, 8, "3 of 8, 3 max-age") // a new leader has merged pieces
	unsent := report(10, 12, "2 of 12, 2 max-age")
	report(12, 13, "1 of 13, 1 max-age")
	gaps.unseen(unsent)
	report(0, 13, "4 of 13, 4 max-age") // versions 9 and 10 come back from another link
	gaps.unseen(report(0, 14, "1 of 14, 1 max-age"))
	report(0, 13, "nothing") // the unseen report has left these out

	gaps.loss = rpc.PartitionLoss{UpperBound: 7}
	report(13, 14, "8 of 21, 1 max-age")
	gaps.loss = rpc.PartitionLoss{UpperBound: 9}
	report(13, 14, "2 of 23, 0 max-age")

	// New partition loss raises the total, even if it arrives with an earlier drop that has come back from another link.
	report(15, 20, "5 of 29, 5 max-age")
	gaps.loss = rpc.PartitionLoss{UpperBound: 10}
	report(14, 15, "2 of 30, 1 max-age")

	// The total of a report of partition loss leaves out the drops that the client has yet to hear of.
	first, second := report(20, 25, "5 of 35, 5 max-age"), report(25, 30, "5 of 40, 5 max-age")
	gaps.unseen(first)
	gaps.unseen(second)
	gaps.loss = rpc.PartitionLoss{UpperBound: 13}
	report(20, 25, "8 of 38, 5 max-age")
	report(25, 30, "5 of 43, 5 max-age")

	// However, the total never falls below that of a later report which the client has seen.
	first, second = report(30, 35, "5 of 48, 5 max-age"), report(35, 40, "5 of 53, 5 max-age")
	gaps.settled(second)
	gaps.unseen(first)
	gaps.loss = rpc.PartitionLoss{UpperBound: 14}
	report(30, 35, "6 of 54, 5 max-age")
	if gaps.highest.previous != nil {
		t.Error("the link still keeps the totals from before a settled delivery")
	}
}

func TestG06LinkReportsEachGapOfUnknownSizeOnce(t *testing.T) {
	var gaps linkGaps
	report := func(what string, version uint64, want bool) *delivery {
		t.Helper()
		gap := &model.Gap{After: version - 1, Version: version, UnknownCause: model.CauseUpstream, UnknownVersion: version}
		d := &delivery{msg: &rpc.Deliver{Gap: gap}, gap: &carriedGap{span: store.GapSpan{After: gap.After, Through: gap.Version}}}
		r := gaps.report(d, 100, 0)
		if got := r != nil && r.UnknownCause == model.CauseUpstream; got != want {
			t.Fatalf("%s: reported is %v, want %v", what, got, want)
		}
		return d
	}
	report("the first loss", 1, true)
	report("the first loss after a release", 1, false)
	unsent := report("a second loss with the same cause", 2, true)
	gaps.unseen(unsent)
	report("a loss that the client never got", 2, true)
	report("the second loss after a release", 2, false)
}

// A limit can drop messages that the client had received before its edge failed over, so the gap is not exact.
func TestG06GapAfterAnEdgeFailoverIsAnUpperBound(t *testing.T) {
	for _, isReattach := range []bool{false, true} {
		run(t, Config{}, func(t *testing.T, w *harness) {
			leader := w.startLeaders()
			req := request()
			req.Reattach = isReattach
			s, c := w.subscribe(req)
			c.allow(s, 5, false)
			c.take()
			gap := &model.Gap{Version: 1, Total: 1, Messages: 1}
			gap.Causes[model.CauseExpired] = 1
			gap.Ranges = []model.GapRange{{Version: 1, From: 1, Through: 1, Messages: 1, Cause: model.CauseExpired}}
			w.shard.mu.Lock()
			leader.session.Send(&rpc.Deliver{Sub: 100, Gen: 1, Seq: 2, Gap: gap})
			leader.session.Flush()
			w.shard.mu.Unlock()
			want(t, c.take(), "deliver 2")

			if _, isUpperBound := c.got[0].Gap.Annotation().Get("upper-bound"); isUpperBound != isReattach {
				t.Errorf("upper-bound is %t, want %t", isUpperBound, isReattach)
			}
		})
	}
}

// If the acceptance reached the leader before the notice, the leader would take the omitted gap report as acknowledged.
func TestG06NoticeOfAnOmittedGapPrecedesTheOutcome(t *testing.T) {
	run(t, Config{}, func(t *testing.T, w *harness) {
		w.startLeaders()
		s, c := w.subscribe(request())
		// The goroutine that calls Deliver also sends to the leader, so both items wait for the same flush.
		c.onDeliver = func(d store.Delivery) {
			s.OmitGap(d.Handle)
			accept(s, d)
		}
		w.shard.fill(100, 1)
		c.allow(s, 1, false)
		w.wait("the notice and the outcome", func() bool { return len(w.shard.messages("Outcome")) == 2 })
		if first := w.shard.messages("Outcome")[0].(*rpc.Outcome).Items[0]; first.Flags != rpc.FlagsGapOmitted {
			t.Errorf("the leader first got %+v, want the notice", first)
		}
	})
}
