// Package transport carries the RPCs of hashicorp/raft between the replicas of one group, on streams of package stream.
//
//   - Every incoming RPC passes Replica.Admit, and then Raft's main goroutine. There is no fast path for heartbeats.
//   - The transport may delay a request (pacer.go) or an error (backoff.go), but never invents a response. Raft sees
//     only a slower network, so safety does not depend on either.
//   - Raft's main goroutine never waits for the network: a request is read completely before Raft sees it (conn.go), and
//     InstallSnapshot has no body.
package transport
