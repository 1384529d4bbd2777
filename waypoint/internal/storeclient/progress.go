package storeclient

import (
	"slices"
	"sync/atomic"

	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// Waiting returns the Raft groups whose leader has made no progress on this client's work since the previous call. The node's
// monitor calls Waiting periodically to detect stalled leaders. A leader has made no progress in either of these cases:
//   - The client has no session with the leader.
//   - Requests of one kind (publishes, uploads, outcomes or lease renewals) are outstanding, and none of them was answered. A
//     refusal counts as an answer. Work that is unsent because of backpressure is not outstanding.
//
// Only one goroutine may call Waiting.
func (c *Client) Waiting() (groups []uint32) {
	// The client renews its lease with the leader of meta (the metadata group). Treat a renewal as always outstanding: renewals
	// are so frequent that a healthy leader answers one long before the caller would consider the group stalled.
	if c.lease.progress.sample(true) {
		groups = append(groups, rpc.MetaGroup)
	}
	for _, s := range c.shardList() {
		if s.waiting() {
			groups = append(groups, s.id)
		}
	}
	return groups
}

// progress tracks one kind of request to a leader.
type progress struct {
	responded   atomic.Bool // a response has arrived since the previous sample
	outstanding bool        // requests were outstanding at the previous sample
}

// sample reports whether the leader has made no progress: requests were outstanding at the previous call, requests are
// outstanding now (as the argument says), and no response has arrived in between.
func (p *progress) sample(outstanding bool) (waiting bool) {
	waiting = !p.responded.Swap(false) && p.outstanding && outstanding
	p.outstanding = outstanding
	return waiting
}

// shardProgress tracks each kind of request separately, so that progress of one kind does not hide a stall of another.
type shardProgress struct {
	publishes, parts, outcomes progress
	// outcomesSent is set when a link sends outcomes, and shard.waiting clears the flag when it finds no uncommitted outcome.
	// While the flag is clear, shard.waiting need not scan the links.
	outcomesSent atomic.Bool
}

// received records a message from the leader.
func (p *shardProgress) received(m rpc.Message) {
	switch m.(type) {
	case *rpc.PublishAck:
		p.publishes.responded.Store(true)
	case *pb.UploadAck:
		p.parts.responded.Store(true)
	case *rpc.OutcomeAck:
		p.outcomes.responded.Store(true)
	}
}

func (s *shard) waiting() bool {
	p := &s.progress
	s.mu.Lock()
	noSession := s.session == nil
	publishes := p.publishes.sample(s.stream.numbered > 0)
	parts := p.parts.sample(slices.ContainsFunc(s.uploads, func(u *upload) bool { return u.sent > 0 }))
	var links []*subscription
	// Clear the flag before the scan, so that outcomes sent during the scan set it again.
	if p.outcomesSent.Swap(false) {
		links = s.linkList()
	}
	s.mu.Unlock()
	// The links are checked after unlocking s.mu, because subscription.mu precedes shard.mu in the lock order.
	uncommitted := slices.ContainsFunc(links, (*subscription).hasUncommittedOutcome)
	if uncommitted {
		p.outcomesSent.Store(true)
	}
	outcomes := p.outcomes.sample(uncommitted)
	return noSession || publishes || parts || outcomes
}

func (s *subscription) hasUncommittedOutcome() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, d := range s.deliveries.unacked {
		if d.outcome != nil {
			return true
		}
	}
	return false
}
