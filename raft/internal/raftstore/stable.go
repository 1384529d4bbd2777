package raftstore

import (
	"errors"
	"fmt"
	"time"

	hraft "github.com/hashicorp/raft"

	"github.com/posthouse/posthouse/storage"
)

// Stable adapts a group's term and vote to hashicorp/raft.
//
// Raft writes a vote as two keys: the term, and then the candidate. A crash between the two writes would pair the new term with
// an older candidate, whose next request would be granted without a log check (hashicorp/raft#661). So Stable buffers the first
// key, and syncs both as one record.
//
// Raft panics if it cannot store the current term, so that error is fatal here. If storing a vote fails, Raft safely withholds
// the vote. Reads come from memory and cannot fail.
type Stable struct {
	log      *storage.Log
	writes   *Writes
	voteTerm uint64 // the buffered term of a vote; owned by Raft's main goroutine
	fatal    func(msg string, err error)
}

var _ hraft.StableStore = (*Stable)(nil)

// NewStable returns the adapter for the term and vote of log. writes must be the same Writes that NewLog gets. fatal must not
// return.
func NewStable(log *storage.Log, writes *Writes, fatal func(msg string, err error)) *Stable {
	return &Stable{log: log, writes: writes, fatal: fatal}
}

const (
	keyTerm          = "CurrentTerm"
	keyVoteTerm      = "LastVoteTerm"
	keyVoteCandidate = "LastVoteCand"
)

// errStableNotFound must have exactly this text, which hashicorp/raft compares at startup.
var errStableNotFound = errors.New("not found")

// SetUint64 syncs the current term, or buffers the term of a vote.
func (s *Stable) SetUint64(key []byte, val uint64) error {
	switch string(key) {
	case keyTerm:
		s.writes.begin()
		err := s.log.SetTerm(val)
		s.writes.end()
		if err != nil {
			// The storage has failed or was closed, so the process is normally about to exit with the real cause. Wait, so that
			// the message below does not hide that cause.
			time.Sleep(storageExitDelay)
			s.fatal("store the current term", err)
		}
		return err
	case keyVoteTerm:
		s.voteTerm = val
		return nil
	}
	return fmt.Errorf("unknown stable store key %q", key)
}

// Set syncs the candidate of a vote, together with the buffered term.
func (s *Stable) Set(key, val []byte) error {
	if string(key) != keyVoteCandidate {
		return fmt.Errorf("unknown stable store key %q", key)
	}
	s.writes.begin()
	defer s.writes.end()
	return s.log.SetVote(s.voteTerm, string(val))
}

// GetUint64 returns the current term, or the term of the last vote.
func (s *Stable) GetUint64(key []byte) (uint64, error) {
	switch string(key) {
	case keyTerm:
		if t := s.log.Term(); t != 0 {
			return t, nil
		}
	case keyVoteTerm:
		if t, _, ok := s.log.Vote(); ok {
			return t, nil
		}
	}
	return 0, errStableNotFound
}

// Get returns the candidate of the last vote.
func (s *Stable) Get(key []byte) ([]byte, error) {
	if string(key) == keyVoteCandidate {
		if _, c, ok := s.log.Vote(); ok {
			return []byte(c), nil
		}
	}
	return nil, errStableNotFound
}
