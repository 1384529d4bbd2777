package edge

import (
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/internal/wire"
)

// clientGaps remembers which drops the client has been told of, so that the next interior router does not report them
// again. A report counts once its delivery has an outcome, which every delivery gets when the uplink is lost. Before
// that, it may still turn out not to have reached the client. It is guarded by subscription.mu.
type clientGaps struct {
	reported         store.ReportedGaps
	unsettledReports map[store.Handle]store.GapMark // the deliveries that have a report and no outcome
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
