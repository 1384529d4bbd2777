package raft

import hraft "github.com/hashicorp/raft"

// The library bounds an append by its number of entries, and ours have from a few bytes to 1 MiB. A number that suits the large ones would
// give a replica that is behind four small ones for each round trip and fsync: a far or slow one would never keep pace. So appends are filled up.
const (
	appendEntries     = 4       // that the library puts in, whatever their size: a follower has them in memory several times
	appendBytes       = 1 << 20 // an append that has fewer takes another entry
	appendEntriesMost = 64      // at a follower that is behind with applying, heartbeats wait for as many Applies
)

// complete makes an append of the library's ready to be sent. It returns ErrNotLeader if the append's term is over: the log is read entry by entry,
// without a lock, so a later leader may have replaced its end in between, and a follower that is still in the old term would take the mixture.
func (inst *instance) complete(args *hraft.AppendEntriesRequest) error {
	if len(args.Entries) == 0 {
		return nil
	}
	if inst.group.instance() != inst {
		return ErrNotLeader
	}
	if len(args.Entries) == appendEntries {
		args.Entries = inst.fill(args.Entries) // the library learns from the request what was sent
	}
	if inst.raft.CurrentTerm() != args.Term {
		return ErrNotLeader
	}
	return nil
}

// fill adds the entries that follow, as far as an append has room.
func (inst *instance) fill(entries []*hraft.Log) []*hraft.Log {
	bytes := 0
	for _, e := range entries {
		bytes += len(e.Data)
	}
	next, last := entries[len(entries)-1].Index+1, inst.raft.LastIndex()
	for ; next <= last && bytes < appendBytes && len(entries) < appendEntriesMost; next++ {
		e := new(hraft.Log)
		if inst.logs.GetLog(next, e) != nil {
			break // the library comes to it with its next append
		}
		entries, bytes = append(entries, e), bytes+len(e.Data)
	}
	return entries
}
