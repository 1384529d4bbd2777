package raft

import (
	"sync"
	"time"

	hraft "github.com/hashicorp/raft"
)

// absence is what is known of replicas that don't answer. The library sends to such a one less and less often, in the end every 10 s: for so
// long it would get nothing after it is back, and the next leader's death would have to wait until it has all that it lacks. Its heartbeats
// pause for half a heartbeat timeout at most; so what has failed here comes back to the library only when a heartbeat gets through.
type absence struct {
	mu       sync.Mutex
	answered map[hraft.ServerID]time.Time // when the last heartbeat was sent that was answered
	news     chan struct{}                // closed with each
}

func newAbsence() *absence {
	return &absence{answered: map[hraft.ServerID]time.Time{}, news: make(chan struct{})}
}

func (a *absence) hear(id hraft.ServerID, sent time.Time) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.answered[id] = sent
	close(a.news)
	a.news = make(chan struct{})
}

func (a *absence) last(id hraft.ServerID) (sent time.Time, news <-chan struct{}) {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.answered[id], a.news
}

// isHeartbeat: the library sets nothing else in them.
func isHeartbeat(args *hraft.AppendEntriesRequest) bool {
	return len(args.Entries) == 0 && args.PrevLogEntry == 0 && args.LeaderCommitIndex == 0
}

// AppendEntries is the embedded transport's, filled up. An error of one that is no heartbeat is returned when the replica answers again, or when this
// one does not lead in that term any more, or not that replica. It takes the entries out of args then, so that they are not kept for as long.
func (t *transport) AppendEntries(id hraft.ServerID, target hraft.ServerAddress, args *hraft.AppendEntriesRequest, resp *hraft.AppendEntriesResponse) error {
	if err := t.inst.complete(args); err != nil {
		return err
	}
	sent := time.Now()
	err := t.NetworkTransport.AppendEntries(id, target, args, resp)
	switch {
	case isHeartbeat(args):
		if err == nil {
			t.absence.hear(id, sent)
		}
	case err != nil:
		args.Entries = nil
		t.awaitReturn(id, args.Term)
	}
	return err
}

func (t *transport) awaitReturn(id hraft.ServerID, term uint64) {
	failed := time.Now()
	tick := time.NewTicker(max(t.inst.group.cfg.HeartbeatTimeout/6, 10*time.Millisecond))
	defer tick.Stop()
	for t.inst.leads(id, term) {
		sent, news := t.absence.last(id)
		if sent.After(failed) {
			return
		}
		select {
		case <-t.inst.ctx.Done():
			return
		case <-news:
		case <-tick.C:
		}
	}
}

// leads says whether this replica leads another one in a term.
func (inst *instance) leads(id hraft.ServerID, term uint64) bool {
	r := inst.group.instance()
	if r != inst || r.raft.State() != hraft.Leader || r.raft.CurrentTerm() != term {
		return false
	}
	for _, s := range r.raft.GetConfiguration().Configuration().Servers {
		if s.ID == id {
			return true
		}
	}
	return false
}
