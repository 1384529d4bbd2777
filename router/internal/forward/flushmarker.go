package forward

import (
	"sync"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
)

// transitMarkers tracks the flush markers (path.go) that this router is forwarding. A marker may wait here behind a
// long backlog on a slow link. Its origin times out unless it sees progress, and it sees only the first hop, so transit
// routers report progress.
type transitMarkers struct {
	mu  sync.Mutex
	all map[*Delivery]*transitMarker
}

// transitMarker is a flush marker that is being forwarded.
type transitMarker struct {
	hops  []hop
	acked uint64 // bytes acknowledged on the hops' connections at the last check
}

func (m *transitMarkers) add(d *Delivery, hops []hop) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.all == nil {
		m.all = map[*Delivery]*transitMarker{}
	}
	m.all[d] = &transitMarker{hops, bytesAcked(hops)}
}

func (m *transitMarkers) remove(d *Delivery) {
	m.mu.Lock()
	defer m.mu.Unlock()
	delete(m.all, d)
}

func bytesAcked(hops []hop) (bytes uint64) {
	for _, w := range hops {
		bytes += w.queue.bytesAcked()
	}
	return bytes
}

// reportProgress notifies the sender of each marker whose next hop has made progress since the last call.
func (m *transitMarkers) reportProgress() {
	var moving []*Delivery
	m.mu.Lock()
	for d, x := range m.all {
		acked := bytesAcked(x.hops)
		if Progressed(x.acked, acked) {
			moving = append(moving, d)
		}
		x.acked = acked
	}
	m.mu.Unlock()
	for _, d := range moving {
		d.source.origin.(*Inbound).reportProgress(d, nil)
	}
}

// reportProgress tells the router that sent a flush marker that the path ahead of it is still moving.
func (in *Inbound) reportProgress(d *Delivery, b *endpoint.Batch) {
	in.link.Settle(d.source.ref, amqp.Received{}, b)
}

// markerOrigin is the origin of a flush marker.
type markerOrigin interface {
	reportProgress(*Delivery, *endpoint.Batch)
}
