// Package journal stores what a node must not forget about its place in the cluster: its promises, the Roster, and what
// it has seen of its peers. Every change is synced before Update returns, and replaces the whole record atomically.
// Peers cannot restore the record, so a damaged journal is never treated as an empty one.
package journal
