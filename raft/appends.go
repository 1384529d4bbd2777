package raft

import hraft "github.com/hashicorp/raft"

// The library bounds an append by its number of entries, and ours have from a few bytes to 1 MiB. A number that suits the large ones would
// give a replica that is behind four small ones for each round trip and fsync: a far or slow one would never keep pace. So appends are filled up.
const (
	appendEntries     = 4       // that the library puts in, whatever their size: a follower has them in memory several times
	appendBytes       = 1 << 20 // an append that has fewer takes another entry
	appendEntriesMost = 256     // a follower hands them to its state machine before it answers, and 512 can wait there
)

// fill adds the entries that follow to an append that the library has ended for their number. The library learns from the request
// what was sent.
func (inst *instance) fill(args *hraft.AppendEntriesRequest) {
	if len(args.Entries) < appendEntries || inst.group.instance() != inst {
		return
	}
	entries, bytes := args.Entries, 0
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
	// In a later term another leader may have replaced the end of the log while it was read.
	if inst.raft.CurrentTerm() == args.Term {
		args.Entries = entries
	}
}
