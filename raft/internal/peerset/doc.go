// Package peerset keeps one poller running for each other node, and holds each node's latest status or error. A Set is a node's
// only source of knowledge about which peers are live. The package does no I/O itself.
//
//   - Only members are visible to readers. A contact, which is a configured node that is not a member, is polled but never counts
//     as live.
//   - A node that changes its address, or is removed and added again, starts with no state, so that old responses never count.
//   - A Set is safe for concurrent use, and only Await, Refresh and Wait block.
//
// # Terms
//
//   - Roster: the cluster's versioned member list (membership.Roster).
//   - peer: another member of the Roster, or a contact, at one address ([Peer]).
//   - status: what a node reports about itself and its replicas (membership.NodeStatus). A poll is one request for the status.
//   - live: a member's last response arrived within the liveTimeout that was passed to [New].
package peerset
