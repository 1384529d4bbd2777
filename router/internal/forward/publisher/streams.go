package publisher

import (
	"sync"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/account"
	"github.com/posthouse/posthouse/router/endpoint"
)

// incomingStreams tracks the progress of the streams that clients are sending. A stream is a large message that the router
// forwards while its bytes still arrive.
type incomingStreams struct {
	mu  sync.Mutex
	all map[*endpoint.Stream]progress

	fullEdges map[*endpoint.Budget]bool // The memory budgets of the edges that were out of memory at the last call of freeEdgeMemory.
}

type progress struct {
	size  int64
	since time.Time
	user  string // set only for a message from an edge
}

func (s *incomingStreams) add(in *endpoint.Stream, user string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.all[in] = progress{since: time.Now(), user: user}
}

func (s *incomingStreams) remove(in *endpoint.Stream) {
	s.mu.Lock()
	defer s.mu.Unlock()
	delete(s.all, in)
}

// detachStalled detaches publishers that have stopped in the middle of a message, because the unfinished message blocks every
// outgoing link on which it is being forwarded. Time during which the router itself applies backpressure does not count.
func (s *incomingStreams) detachStalled(now time.Time, timeout time.Duration) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for in, was := range s.all {
		link := in.Receiver()
		if size := in.Size(); size != was.size || link.Session().Backpressured() {
			s.all[in] = progress{size, now, was.user}
		} else if now.Sub(was.since) >= timeout {
			link.Detach(true, amqp.Errorf(amqp.ErrCondResourceLimitExceeded, "no data received for %v in the middle of a message", timeout))
		}
	}
}

// freeEdgeMemory keeps one user's unfinished streams from stalling all users of an edge router (guarantee G15). These users share
// the edge's one connection, which this router stops reading while the connection's memory budget is exhausted. If that lasts for
// two ticks in a row, the user with the most unfinished streams keeps only one, and the links of the rest are detached.
// freeEdgeMemory is called once per tick.
func (s *incomingStreams) freeEdgeMemory() {
	type edgeUser struct {
		edge *endpoint.Budget
		user string
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	links := map[edgeUser][]*endpoint.Receiver{}
	heaviest := map[*endpoint.Budget]edgeUser{}
	for in, p := range s.all {
		if !account.IsUser(p.user) {
			// Skip the stream unless a logged-in user has sent it through an edge.
			continue
		}
		link := in.Receiver()
		key := edgeUser{link.Conn().Budget(), p.user}
		links[key] = append(links[key], link)
		if len(links[key]) > len(links[heaviest[key.edge]]) {
			heaviest[key.edge] = key
		}
	}
	wasFull := s.fullEdges
	s.fullEdges = map[*endpoint.Budget]bool{}
	for edge, key := range heaviest {
		// An edge counts as out of memory unless this percentage of its budget is free. Without a margin the edge would seem to
		// recover whenever a little memory is freed, although reading resumes only briefly.
		const margin = 2
		if edge.HasRoom(margin) {
			continue
		}
		s.fullEdges[edge] = true
		if wasFull[edge] {
			for _, link := range links[key][1:] {
				link.Detach(true, errTooManyUnfinished)
			}
		}
	}
}

var errTooManyUnfinished = amqp.Errorf(amqp.ErrCondResourceLimitExceeded,
	"the interior router has no memory for so many unfinished large messages of one user; send fewer at a time")
