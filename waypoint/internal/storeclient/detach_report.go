package storeclient

import (
	"sync"

	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// detachReports queues the detaches to be reported to meta. A report is retried indefinitely, because meta would otherwise
// consider the subscription attached forever, and the subscription would never expire. The number of workers is bounded, because
// all clients of a node can disconnect while meta has no leader.
type detachReports struct {
	mu      sync.Mutex
	waiting map[uint64]detachReport // by subscription ID, because meta considers only the latest link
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
		// If the event is unknown, report ConnectionClose. As the last store.EndEvent, it starts the timeout of any terminus that
		// expires.
		e = store.ConnectionClose
	}
	old := l.waiting[s.link.sub]
	// Keep the newest link's report. For the same link, a later event implies the earlier events.
	if s.link.gen > old.gen || (s.link.gen == old.gen && e > old.event) {
		l.waiting[s.link.sub] = detachReport{s.link.gen, e}
	}
	if l.workers < maxDetachWorkers && c.spawn(c.runDetachWorker) {
		l.workers++
	}
}

// next removes and returns a report. If there is none, the calling worker must exit.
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
