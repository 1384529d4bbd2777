// Package peerset keeps one poller running for each other node, and holds the latest status or error of each. It is a
// node's only source of knowledge about which peers are live. It does no I/O itself.
//
//   - Only members are visible to readers. A contact is polled, but never counts as live.
//   - A node that moves, or is removed and added again, starts with no state, so an old response never counts for it.
//   - A Set is safe for concurrent use, and only Await, Refresh and Wait block.
package peerset
