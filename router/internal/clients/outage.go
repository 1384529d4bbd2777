package clients

import (
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/forward"
	"github.com/posthouse/posthouse/router/internal/wire"
)

// An outage is a time in which the store cannot serve a request, for example for lack of a quorum. By default, requests wait for
// the outage to end. This file implements that for attaches, and for acknowledgments in receiver settle mode second, in which the
// client waits for the router's confirmation. forward/publisher/outage.go does the same for publishes.

// propOutage is the connection property with which a client asks for errors instead of waiting. Its value is a model.Outage.
const propOutage amqp.Symbol = "posthouse:outage"

// parseOutageProperty reports whether a client's requests wait during an outage.
func parseOutageProperty(open *amqp.Open) (waits bool, err *amqp.Error) {
	value, isSet := open.Properties[propOutage]
	text, _ := wire.PropertyText(value)
	switch {
	case !isSet || model.Outage(text) == model.OutageWait:
		return true, nil
	case model.Outage(text) == model.OutageReject:
		return false, nil
	}
	return false, amqp.Errorf(amqp.ErrCondInvalidField, "connection property %s: %.64s is not valid; use %q or %q",
		propOutage, fmt.Sprint(value), model.OutageWait, model.OutageReject)
}

// waitsInOutage reports whether the connection's requests for an address wait during an outage.
func (h *clientConn) waitsInOutage(address string) bool {
	return h.waits && !h.server.store.RejectsInOutage(address)
}

// retryAttach calls attach on the connection's reader goroutine after a pause, unless the link has ended by then.
func retryAttach(l endpoint.Link, attach func()) {
	time.AfterFunc(forward.TickInterval, func() { l.Post(attach) })
}

// outageWatch closes the connections that are waiting for an outage to end, once the router has had no quorum for
// Config.OutageTimeout (30 s). The clients can then reconnect to another node, which may have a quorum. An edge router looks for
// such a node itself, so an edge's clients keep waiting. Only Server.Tick uses outageWatch.
type outageWatch struct {
	server    *Server
	lastSweep time.Time
}

func (w *outageWatch) tick(now time.Time) {
	srv := w.server
	// Pause between sweeps over the connections. Some clients reconnect to this node and resend immediately, and would otherwise
	// be disconnected in a tight loop.
	if srv.store.PartitionedFor() < srv.cfg.OutageTimeout || now.Sub(w.lastSweep) < srv.cfg.OutageTimeout/3 {
		return
	}
	w.lastSweep = now
	cause := srv.quorum.errNoQuorum()
	for _, entry := range srv.connections.from(0) {
		if entry.client.waits {
			entry.client.closeIfWaiting(cause)
		}
	}
}

// closeIfWaiting closes the connection if an attach, a publish or an acknowledgment is waiting for the outage to end. Other
// connections stay open, because they may be carrying direct (unstored) messages, which must keep flowing without a quorum
// (guarantee G9).
func (h *clientConn) closeIfWaiting(cause *amqp.Error) {
	h.mu.Lock()
	links := slices.Collect(maps.Keys(h.links))
	h.mu.Unlock()
	for _, l := range links {
		// Check on the connection's reader goroutine. No attach is being handled at that moment, so a pending link must be
		// waiting for the store.
		l.Post(func() {
			waiter, ok := l.Data().(interface{ WaitsForRecovery() bool })
			if l.Pending() || (ok && waiter.WaitsForRecovery()) {
				h.server.fwd.Publishers.CloseForOutage(l.Conn(), cause)
			}
		})
	}
}

// WaitsForRecovery reports whether the link is waiting for the store without a timeout. Either an acknowledgment in settle mode
// second is not committed yet, or the link's queue has been replaced by a queue that is bound to an exchange, and the link has
// not joined the new queue yet (see joinBoundQueue).
func (d *durableLink) WaitsForRecovery() bool {
	d.mu.Lock()
	defer d.mu.Unlock()
	isMoving := d.hasMoved && !d.attached && !d.ended
	return d.request.WaitsInOutage && (len(d.second) > 0 || isMoving)
}

// retryInOutage schedules another subscribe if the store's refusal is due to an outage and the link waits during outages. It
// reports whether a retry was scheduled.
func (d *durableLink) retryInOutage(refusal *amqp.Error) bool {
	if !d.request.WaitsInOutage || !store.IsOutage(refusal) {
		return false
	}
	d.mu.Lock()
	d.sub = nil
	d.mu.Unlock()
	retryAttach(d.link, d.subscribe)
	return true
}
