package transport

import (
	"errors"
	"sync"

	hraft "github.com/hashicorp/raft"
)

var errStillBehind = errors.New("the follower has not caught up since the last attempt")

// handoverGuard prevents a leadership transfer that would never end.
//
// For a transfer, hashicorp/raft asks the leader's replication goroutine for the follower to bring that follower up to date,
// through a channel with room for one request. If that goroutine is waiting for the follower, the transfer times out and the
// request stays in the channel. A second transfer then blocks without a timeout, and the leader refuses all commands meanwhile.
// If the term ends while that transfer is blocked, the replica also refuses commands whenever it leads again.
//
// So after a failed transfer, the guard allows another only when the follower has acknowledged the log as of the failure, which
// shows that the goroutine is free. For example, if a transfer fails while the log ends at index 100, the follower must first
// acknowledge index 100.
type handoverGuard struct {
	mu        sync.Mutex
	followers map[hraft.ServerID]*followerProgress
}

// followerProgress is valid for a single term, because each term has new replication goroutines.
type followerProgress struct {
	term     uint64
	matched  uint64 // the last index that the follower has acknowledged
	required uint64 // the leader's last index when a transfer to the follower last failed
}

func (g *handoverGuard) progressLocked(id hraft.ServerID, term uint64) *followerProgress {
	p := g.followers[id]
	switch {
	case p == nil || p.term < term:
		p = &followerProgress{term: term}
		g.followers[id] = p
	case p.term > term:
		return new(followerProgress) // ignore a late result from an earlier term
	}
	return p
}

// recordSuccess notes an append that the follower has acknowledged.
func (g *handoverGuard) recordSuccess(id hraft.ServerID, args *hraft.AppendEntriesRequest) {
	g.mu.Lock()
	defer g.mu.Unlock()
	p := g.progressLocked(id, args.Term)
	p.matched = max(p.matched, args.PrevLogEntry+uint64(len(args.Entries)))
}

func (g *handoverGuard) recordFailedTransfer(id hraft.ServerID, term, lastIndex uint64) {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.progressLocked(id, term).required = lastIndex
}

func (g *handoverGuard) allows(id hraft.ServerID, term uint64) bool {
	g.mu.Lock()
	defer g.mu.Unlock()
	p := g.progressLocked(id, term)
	return p.matched >= p.required
}

// HandOver calls transfer and returns its error. transfer must ask Raft to move the leadership of term to the follower id.
// Meanwhile, requests are sent without the delays of an idle leader (pacer.go). HandOver fails at once if an earlier transfer to
// the follower has failed, and the follower has not caught up since. Calls must not overlap.
func (t *Transport) HandOver(id hraft.ServerID, term uint64, transfer func() error) error {
	if !t.handovers.allows(id, term) {
		return errStillBehind
	}
	t.pacer.add(&t.pacer.urgent, 1)
	defer t.pacer.add(&t.pacer.urgent, -1)
	err := transfer()
	if err != nil {
		t.handovers.recordFailedTransfer(id, term, t.cfg.LastIndex())
	}
	return err
}
