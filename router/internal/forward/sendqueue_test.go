package forward

import (
	"testing"

	dto "github.com/prometheus/client_model/go"
)

// Copies lost with a link to a peer count as dropped, since a publisher of pre-settled messages gets no other signal.
func TestClosedPeerQueueCountsDrops(t *testing.T) {
	f := newTestForwarder("a", fakeNetwork{})
	for _, node := range []string{"b", ""} {
		o := &SendQueue{fwd: f, Node: node}
		d := newOwnDelivery(noOrigin{}, nil, f.Budget)
		d.source.settled = true
		d.AddPending()
		o.pushLocked(waitingCopy{d: d})
		o.Close(nil)
		d.AddPending()
		o.offer(d, nil, nil)
		d.Distributed(nil)
		var m dto.Metric
		if err := f.metrics.dropped.WithLabelValues(dropNoPath).Write(&m); err != nil {
			t.Fatal(err)
		}
		if n := m.GetCounter().GetValue(); n != 2 {
			t.Errorf("got %v dropped copies after closing the queue to %q, want 2", n, node)
		}
	}
}
