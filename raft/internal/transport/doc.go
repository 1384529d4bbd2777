// Package transport carries the RPCs of hashicorp/raft between the replicas of one group, on streams of package stream.
//
//   - Every incoming RPC passes Replica.Admit, and then goes to Raft's main goroutine. The library's fast path, which handles
//     heartbeats outside that goroutine, is disabled. Only while the main goroutine is busy writing the follower's log does
//     Transport.submit answer the leader's heartbeats itself, so that a slow disk does not depose the leader.
//   - The transport may delay a request (pacer.go) or an error (backoff.go), but never fakes a peer's response. Raft sees only a
//     slower network, so safety does not depend on either delay.
//   - Raft's main goroutine never waits for the network: a request is read completely before being passed to Raft (conn.go), and
//     InstallSnapshot has no body.
//
// # Terms
//
//   - the library, Raft: hashicorp/raft.
//   - server ID: the name of one replica (membership.ServerID), which also serves as the replica's Raft address.
//   - append: an AppendEntries request. A heartbeat is an append with neither entries nor a commit index.
//   - lease: the time for which a leader stays in office without responses from a quorum. This is not the lease of a router.
//   - pacer: delays an idle leader's heartbeats and empty appends, so that all groups send together and less often (idlePacer).
//   - pre-vote: a trial vote that changes no state. A replica campaigns by requesting pre-votes, and then votes.
//   - rank: a voter's place in the order of campaigning ([Replica.CampaignRank]). Each rank starts one turn, 60 ms by default,
//     after the previous rank.
//   - reach: a follower's count of the members that it has lost contact with, which is sent in heartbeat responses ([Reach]).
package transport
