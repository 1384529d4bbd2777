package edge

import (
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/internal/wire"
)

// clientGaps remembers which gaps (messages that the subscription has dropped) the client has been told about. After a failover,
// the edge passes this record to its next interior router, so that the client is not told of the same gap twice.
//
// A gap report is attached to a delivery, which may never reach the client (see Unseen). So a gap counts as reported only once
// that delivery has an outcome. No report is left undecided at a failover, because every delivery gets an outcome when the
// connection to the interior router is lost.
//
// subscription.mu guards clientGaps.
type clientGaps struct {
	reported         store.ReportedGaps
	unsettledReports map[store.Handle]store.GapMark // the deliveries that carry a gap report and have no outcome yet
}

func (g *clientGaps) delivered(h store.Handle, tag []byte) {
	mark, ok := wire.ParseGapTag(tag)
	if !ok {
		return
	}
	if g.unsettledReports == nil {
		g.unsettledReports = map[store.Handle]store.GapMark{}
	}
	g.unsettledReports[h] = mark
}

func (g *clientGaps) settled(h store.Handle) {
	if mark, ok := g.unsettledReports[h]; ok {
		g.reported.Add(mark)
		delete(g.unsettledReports, h)
	}
}

// Unseen implements store.Subscription. The delivery may not have reached the client, so its gap must not count as reported.
func (sub *subscription) Unseen(h store.Handle) {
	sub.mu.Lock()
	defer sub.mu.Unlock()
	delete(sub.gaps.unsettledReports, h)
}

// OmitGap implements store.Subscription. It is never called, because the interior router has already encoded each gap report into
// its message, or has omitted the report.
func (sub *subscription) OmitGap(store.Handle) {}
