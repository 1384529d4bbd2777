// Package transport carries the RPCs of hashicorp/raft between the replicas of one group, on streams of package stream.
//
//   - Every incoming RPC passes Replica.Admit, and then goes to Raft's main goroutine. The library's fast path for heartbeats is
//     disabled; Transport.submit answers a heartbeat only while the follower is writing its log.
//   - The transport may delay a request (pacer.go) or an error (backoff.go), but never fakes a peer's response. Raft sees only a
//     slower network, so safety does not depend on either delay.
//   - Raft's main goroutine never waits for the network: a request is read completely before being passed to Raft (conn.go), and
//     InstallSnapshot has no body.
package transport
