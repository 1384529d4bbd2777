package raft

import hraft "github.com/hashicorp/raft"

// hashicorp/raft limits an append by entry count, but entries range from a few bytes to 1 MiB. With a count that is safe for
// large entries, a lagging follower would get only four small entries per round trip and fsync, and might never catch up. So
// instance.extend adds entries up to a byte limit: an append can carry 64 entries of 1 KiB, or 16 entries of 64 KiB.
const (
	appendEntries    = 4       // the library's limit, regardless of size
	appendBytes      = 1 << 20 // no entries are added once an append has this many bytes
	maxAppendEntries = 64      // bounds the Apply calls that can delay a heartbeat on a slow follower
)

// PrepareAppend extends an append that has reached the library's limit, and returns ErrNotLeader if the append's term has ended.
//
// The term check is needed because the log is read without a lock. A new leader may have replaced the log's tail during the
// reads, and a follower that is still in the old term would accept the mix of old and new entries.
func (inst *instance) PrepareAppend(args *hraft.AppendEntriesRequest) error {
	if len(args.Entries) == 0 {
		return nil
	}
	if inst.group.instance() != inst {
		return ErrNotLeader
	}
	if len(args.Entries) == appendEntries {
		// Change args in place, because the library later reads args.Entries to learn which entries were sent.
		args.Entries = inst.extend(args.Entries)
	}
	// This check must follow the last read of the log. If the term is unchanged, no other leader has changed the log.
	if inst.raft.CurrentTerm() != args.Term {
		return ErrNotLeader
	}
	return nil
}

// extend appends the following log entries to entries, up to appendBytes and maxAppendEntries.
func (inst *instance) extend(entries []*hraft.Log) []*hraft.Log {
	bytes := 0
	for _, e := range entries {
		bytes += len(e.Data)
	}
	next, last := entries[len(entries)-1].Index+1, inst.raft.LastIndex()
	for ; next <= last && bytes < appendBytes && len(entries) < maxAppendEntries; next++ {
		e := new(hraft.Log)
		if inst.logs.GetLog(next, e) != nil {
			break // the library handles the error in its next append
		}
		entries = append(entries, e)
		bytes += len(e.Data)
	}
	return entries
}
