package client

import (
	"sync"

	"github.com/posthouse/posthouse/router/store"
	"github.com/posthouse/posthouse/waypoint/rpc"
)

// leaves is what meta is to be told of links that are gone, however long it takes: else it would take a subscription as attached for ever, and
// neither end it in time nor show that nobody is there. Few are told at a time, since a node may lose all its clients while meta has no leader.
type leaves struct {
	mu      sync.Mutex
	waiting map[link]store.EndEvent
	tellers int
}

const maxTellers = 16

// tellMeta tells meta that the link is gone, and by what.
func (s *Subscription) tellMeta(e store.EndEvent) {
	if s.req.Queue {
		return // meta does not know the links of these
	}
	a, l := s.agent, &s.agent.leaves
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.waiting == nil {
		l.waiting = map[link]store.EndEvent{}
	}
	if e == 0 {
		e = store.ConnectionClose
	}
	l.waiting[s.link] = max(l.waiting[s.link], e)
	if l.tellers < maxTellers && a.begin(a.tellLeaves) {
		l.tellers++
	}
}

// take gives out one of them; false if there is none, and the teller is done.
func (l *leaves) take() (gone link, e store.EndEvent, ok bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for gone, e = range l.waiting {
		delete(l.waiting, gone)
		return gone, e, true
	}
	l.tellers--
	return gone, e, false
}

var eventNames = map[store.EndEvent]string{store.LinkDetach: rpc.EventLinkDetach, store.SessionEnd: rpc.EventSessionEnd, store.ConnectionClose: rpc.EventConnectionClose}

func (a *Client) tellLeaves() {
	for {
		gone, e, ok := a.leaves.take()
		if !ok {
			return
		}
		err := a.askMeta(a.ctx, rpc.OpLeave, &rpc.ReportDetachRequest{Sub: gone.sub, Gen: gone.gen, Event: eventNames[e]}, nil)
		if err != nil && a.ctx.Err() == nil {
			a.log.Warn("meta refuses to hear that a link is gone", "subscription", gone.sub, "error", err)
		}
	}
}
