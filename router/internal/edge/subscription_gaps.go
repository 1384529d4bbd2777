package edge

import (
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/internal/wire"
)

// clientGaps remembers which gaps have been reported to the client, so that the next interior router does not repeat the reports.
// A report counts only once the delivery that carries it has an outcome, because until then the delivery may turn out not to have
// reached the client (see Unseen). Every delivery gets an outcome when the uplink is lost. subscription.mu guards clientGaps.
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

// Unseen implements store.Subscription.
func (sub *subscription) Unseen(h store.Handle) {
	sub.mu.Lock()
	defer sub.mu.Unlock()
	delete(sub.gaps.unsettledReports, h)
}
