package storeclient

import (
	"sync"

	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// detachReports queues the reports that a subscription's link has ended. They go to meta, the Raft group that records the
// subscriptions and expires unused ones. A report is retried indefinitely, because meta would otherwise consider the subscription
// attached forever, and the subscription would never expire. At most maxDetachWorkers goroutines send the reports. With one
// goroutine for each report, the goroutines would pile up if all clients of a node disconnected while meta has no leader.
type detachReports struct {
	mu sync.Mutex
	// One report for each subscription ID is enough, because meta considers only a subscription's latest link.
	waiting map[uint64]detachReport
	workers int
}

type detachReport struct {
	gen   uint64
	event store.EndEvent
}

const maxDetachWorkers = 16

// reportDetach queues a report that the link has ended with the given event.
func (s *subscription) reportDetach(e store.EndEvent) {
	if s.req.Competes() {
		return // meta does not track the links of queues and shared subscriptions
	}
	c, l := s.client, &s.client.detachReports
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.waiting == nil {
		l.waiting = map[uint64]detachReport{}
	}
	if e == 0 {
		// A subscription's expiry policy says which event starts its expiry timeout: the end of the link, of the session or of
		// the connection. If the event is unknown, report ConnectionClose, which implies the other two, and so starts the timeout
		// under each of these policies.
		e = store.ConnectionClose
	}
	old := l.waiting[s.link.sub]
	// Keep the report of the newest link, which has the highest generation. For the same link, keep the later event: the end of a
	// connection implies the end of its sessions and links.
	if s.link.gen > old.gen || (s.link.gen == old.gen && e > old.event) {
		l.waiting[s.link.sub] = detachReport{s.link.gen, e}
	}
	if l.workers < maxDetachWorkers && c.spawn(c.runDetachWorker) {
		l.workers++
	}
}

// next removes and returns any one of the waiting reports. If there is none, the calling worker is no longer counted in
// l.workers, and must exit.
func (l *detachReports) next() (id linkID, e store.EndEvent, ok bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for sub, report := range l.waiting {
		delete(l.waiting, sub)
		return linkID{sub, report.gen}, report.event, true
	}
	l.workers--
	return id, e, false
}

var eventNames = map[store.EndEvent]string{store.LinkDetach: rpc.EventLinkDetach, store.SessionEnd: rpc.EventSessionEnd,
	store.ConnectionClose: rpc.EventConnectionClose}

func (c *Client) runDetachWorker() {
	for {
		id, e, ok := c.detachReports.next()
		if !ok {
			return
		}
		err := c.callMeta(c.ctx, &pb.ReportDetachRequest{Sub: id.sub, Gen: id.gen, Event: eventNames[e]})
		if err != nil && c.ctx.Err() == nil {
			c.log.Warn("meta refused a detach report", "subscription", id.sub, "error", err)
		}
	}
}
