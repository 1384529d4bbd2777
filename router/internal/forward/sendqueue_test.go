package forward

import (
	dto "github.com/prometheus/client_model/go"
	"testing"

	"github.com/posthouse/posthouse/router/endpoint"
)

// What waits for another node when the link there is lost is counted: who has published it settled does not hear of it.
func TestWhatALostLinkHadToTakeIsCounted(t *testing.T) {
	f := newTestForwarder("a", fakeNetwork{})
	for _, node := range []string{"b", ""} {
		o := &SendQueue{fwd: f, Node: node}
		d := &Delivery{from: noOrigin{}, settled: true, msg: endpoint.NewMessage(nil, f.Budget), pending: 1, refs: 1}
		d.AddPending()
		d.Retain()
		o.push(waitingCopy{d: d})
		o.Close(nil)
		d.AddPending()
		o.offer(d, nil, nil)
		d.Distributed(nil)
		var m dto.Metric
		if err := f.metrics.dropped.WithLabelValues(dropNoPath).Write(&m); err != nil {
			t.Fatal(err)
		}
		if n := m.GetCounter().GetValue(); n != 2 {
			t.Errorf("%v copies are counted when the link to %q is gone", n, node)
		}
	}
}
