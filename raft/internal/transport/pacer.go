package transport

import (
	"context"
	"sync"
	"time"

	hraft "github.com/hashicorp/raft"

	"github.com/posthouse/posthouse/storage/tick"
)

// repeatInterval is how often an idle leader repeats a commit index that the follower has acknowledged.
const repeatInterval = 4 * time.Second

// idlePacer delays the requests of an idle leader, so that there are few requests and all groups send at the same moment.
//
// hashicorp/raft sends each follower five to ten heartbeats per timeout, and an empty append after each commit timeout. These
// requests come at random times, and each wakes two nodes. The pacer delays a heartbeat until the next multiple of interval, and
// an append that tells the follower nothing new until the next multiple of repeatInterval. By default, an idle follower thus gets
// a heartbeat every 200 ms instead of every 60 to 120 ms, and an empty append every 4 s. Raft sees only a slower network: the
// pacer never fakes a response, which would count towards the lease and VerifyLeader.
//
// A delayed append blocks the follower's replication goroutine. Log writes and leadership transfers need that goroutine, so
// nothing is delayed during either. No heartbeat is delayed during VerifyLeader.
type idlePacer struct {
	interval time.Duration // between heartbeats
	last     func() uint64 // returns the last index of the log

	mu        sync.Mutex
	followers map[hraft.ServerID]followerPace
	urgent    int           // log writes and leadership transfers in progress
	verifying int           // VerifyLeader calls in progress
	changed   chan struct{} // closed when a delay may have to end; nil if no request is waiting
}

// followerPace is what a follower has acknowledged since its last failed request.
type followerPace struct {
	heartbeat    time.Time // when the last heartbeat was sent
	term, commit uint64    // of the last empty append
}

func newIdlePacer(interval time.Duration, last func() uint64) *idlePacer {
	return &idlePacer{interval: interval, last: last, followers: map[hraft.ServerID]followerPace{}}
}

// wait blocks until a request is due, and reports whether the request was delayed.
func (p *idlePacer) wait(ctx context.Context, id hraft.ServerID, args *hraft.AppendEntriesRequest) (delayed bool) {
	if len(args.Entries) > 0 {
		return false
	}
	for start := time.Now(); ; delayed = true {
		due, changed := p.due(id, args, start)
		// Never delay an append while the log has entries beyond the append's commit index, because those entries could not be
		// replicated until the append returned.
		//
		// p.last does not show a log write that is unfinished, but that is safe. If the write has already begun, p.due has
		// returned no delay. If the write begins later, it closes changed, which wakes the select below.
		if !due.After(time.Now()) || (!isHeartbeat(args) && args.LeaderCommitIndex != p.last()) {
			return delayed
		}
		select {
		case <-changed:
		case <-time.After(time.Until(due)):
			return true
		case <-ctx.Done():
			return true
		}
	}
}

// due returns when to send a request without entries; the zero time means at once. start is when Raft issued the request. The
// channel is closed when the result may change.
func (p *idlePacer) due(id hraft.ServerID, args *hraft.AppendEntriesRequest,
	start time.Time) (time.Time, chan struct{}) {
	p.mu.Lock()
	defer p.mu.Unlock()
	var due time.Time
	switch f, heartbeat := p.followers[id], isHeartbeat(args); {
	case p.urgent > 0:
		// A log write or a leadership transfer needs the replication goroutines, so nothing is delayed.
	case heartbeat && p.verifying == 0:
		due = tick.Next(f.heartbeat, p.interval)
	case !heartbeat && args.Term == f.term && args.LeaderCommitIndex == f.commit:
		// The follower has already acknowledged this commit index, so the append can wait.
		due = tick.Next(start, repeatInterval)
	}
	if p.changed == nil {
		p.changed = make(chan struct{})
	}
	return due, p.changed
}

// record notes the outcome of a request. A failure clears the follower's state, because the follower may have restarted and lost
// its commit index.
func (p *idlePacer) record(id hraft.ServerID, args *hraft.AppendEntriesRequest, sent time.Time, ok bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	f := p.followers[id]
	switch {
	case !ok:
		delete(p.followers, id)
		p.notifyLocked()
		return
	case isHeartbeat(args):
		f.heartbeat = sent
	case len(args.Entries) == 0:
		// Record the commit index that the follower has actually adopted. A follower commits no further than PrevLogEntry,
		// because the request proves only that the logs match up to there; see raft/rpc_admit.go.
		f.term = args.Term
		f.commit = min(args.LeaderCommitIndex, args.PrevLogEntry)
	}
	p.followers[id] = f
}

// add changes p.urgent or p.verifying.
func (p *idlePacer) add(counter *int, delta int) {
	p.mu.Lock()
	defer p.mu.Unlock()
	*counter += delta
	if delta > 0 {
		p.notifyLocked()
	}
}

func (p *idlePacer) notifyLocked() {
	if p.changed != nil {
		close(p.changed)
		p.changed = nil
	}
}

// BeginVerify stops delaying heartbeats until the matching EndVerify, because VerifyLeader waits for the responses.
func (t *Transport) BeginVerify() { t.pacer.add(&t.pacer.verifying, 1) }

// EndVerify undoes one BeginVerify.
func (t *Transport) EndVerify() { t.pacer.add(&t.pacer.verifying, -1) }

// PaceLog returns the log that Raft must write through, so that no request is delayed during a write.
func (t *Transport) PaceLog(log hraft.LogStore) hraft.LogStore { return pacedLog{log, t.pacer} }

// pacedLog makes the pacer send any delayed append as soon as a log write starts. The new entries cannot be replicated until that
// append returns, so its round trip should overlap with the write.
type pacedLog struct {
	hraft.LogStore
	pacer *idlePacer
}

func (l pacedLog) StoreLogs(logs []*hraft.Log) error {
	l.pacer.add(&l.pacer.urgent, 1)
	defer l.pacer.add(&l.pacer.urgent, -1)
	return l.LogStore.StoreLogs(logs)
}
