package forward

import (
	"sync"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
)

// A mark (courses.go) that this node hands on may wait here behind much that a poor line takes slowly. Who has sent it waits for its answer only while something moves, and can't see that beyond
// his own connection. So he is told.

// transitMarkers are those that are on their way through this node.
type transitMarkers struct {
	mu  sync.Mutex
	all map[*Delivery]*transitMarker
}

// transitMarker is one of them.
type transitMarker struct {
	hops  []hop
	acked uint64 // by these, when it was looked at last
}

func (m *transitMarkers) add(d *Delivery, ways []hop) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.all == nil {
		m.all = map[*Delivery]*transitMarker{}
	}
	m.all[d] = &transitMarker{ways, bytesAcked(ways)}
}

func (m *transitMarkers) remove(d *Delivery) {
	m.mu.Lock()
	defer m.mu.Unlock()
	delete(m.all, d)
}

func bytesAcked(ways []hop) (bytes uint64) {
	for _, w := range ways {
		bytes += w.queue.bytesAcked()
	}
	return bytes
}

// reportProgress tells the senders of those in front of which something has moved.
func (m *transitMarkers) reportProgress() {
	var on []*Delivery
	m.mu.Lock()
	for d, x := range m.all {
		passed := bytesAcked(x.hops)
		if Progressed(x.acked, passed) {
			on = append(on, d)
		}
		x.acked = passed
	}
	m.mu.Unlock()
	for _, d := range on {
		d.from.(*Inbound).reportProgress(d, nil)
	}
}

// reportProgress tells the node that has sent a mark that something moves in front of it.
func (in *Inbound) reportProgress(d *Delivery, b *endpoint.Batch) {
	in.link.Settle(d.ref, amqp.Received{}, b)
}
