package edge

import (
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/internal/wire"
)

// clientGaps remembers which gaps have been reported to the client, so that the next interior router does not repeat the reports
// after a failover. A gap counts as reported only once the delivery that carries the report has an outcome. Until then, the
// delivery may turn out not to have reached the client (see Unseen). No report stays undecided after the uplink is lost, because
// every delivery then gets an outcome. subscription.mu guards clientGaps.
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
