package raft

import (
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/posthouse/posthouse/raft/internal/membership"
	"github.com/posthouse/posthouse/storage/tick"
)

// replicaStatus holds the mutable state of a replica. mu guards all fields.
//
// Lock order: replicaStatus.mu, then proposer.mu; see Group.announce.
type replicaStatus struct {
	mu sync.Mutex

	inst    *instance // the open Raft instance, or nil
	replica string    // server ID
	err     error     // why the replica is not running
	damaged error     // why the replica must discard its log and rejoin; see damage.go

	leadership Leadership
	watchers   map[*watcher]struct{}

	handover    membership.Handover
	handoverAt  time.Time
	suspendedAt [2]time.Time // the last two times that the watchdog disconnected the replica, newest first
}

func (s *replicaStatus) instance() *instance {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.inst
}

// setInstance records the open Raft instance, which may be nil, and reports whether the replica has stopped.
func (s *replicaStatus) setInstance(inst *instance) (stopped bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.inst = inst
	return s.err != nil
}

func (s *replicaStatus) serverID() string {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.replica
}

func (s *replicaStatus) failure() error {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.err
}

// fail records why the replica has stopped. The first error wins.
func (s *replicaStatus) fail(err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.err == nil {
		s.err = err
	}
}

// close records ErrClosed unless an error is already recorded, and returns the watchers, which the caller must stop.
func (s *replicaStatus) close() []*watcher {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.err == nil {
		s.err = ErrClosed
	}
	return slices.Collect(maps.Keys(s.watchers))
}

func (s *replicaStatus) isDamaged() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.damaged != nil
}

// reseeded records that the log was discarded, which gives the replica a new server ID.
func (s *replicaStatus) reseeded(replica string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.replica = replica
	s.damaged = nil
}

func (s *replicaStatus) currentLeadership() Leadership {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.leadership
}

// setLeadershipLocked records l, and wakes the watchers if the Leadership has changed.
func (s *replicaStatus) setLeadershipLocked(l Leadership) {
	if s.leadership == l {
		return
	}
	s.leadership = l
	for w := range s.watchers {
		tick.Wake(w.changed)
	}
}

func (s *replicaStatus) addWatcher(w *watcher) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.watchers[w] = struct{}{}
}

func (s *replicaStatus) removeWatcher(w *watcher) {
	s.mu.Lock()
	defer s.mu.Unlock()
	delete(s.watchers, w)
}

func (s *replicaStatus) lastHandover() membership.Handover {
	s.mu.Lock()
	defer s.mu.Unlock()
	h := s.handover
	if h.From != "" {
		h.Age = time.Since(s.handoverAt)
	}
	return h
}

// recordHandover stores h, a stalled leader's attempt to transfer the leadership, unless a later handover is known. A term can
// have several handovers, because a failed attempt may be retried.
func (s *replicaStatus) recordHandover(h membership.Handover) {
	s.mu.Lock()
	defer s.mu.Unlock()
	at := time.Now().Add(-h.Age)
	// Peers report the same handover repeatedly, and its computed time varies slightly, because h.Age omits the network delay. So
	// within a term, only a much later time means a new attempt.
	if h.Term > s.handover.Term || (h.Term == s.handover.Term && at.Sub(s.handoverAt) > membership.HandoverInterval/2) {
		s.handover = h
		s.handoverAt = at
	}
}

func (s *replicaStatus) recordSuspension() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.suspendedAt = [2]time.Time{time.Now(), s.suspendedAt[0]}
}

func (s *replicaStatus) wasSuspendedTwiceWithin(d time.Duration) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return time.Since(s.suspendedAt[1]) < d
}
