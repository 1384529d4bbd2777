// Package journal durably stores a node's membership state: the promises that the node made during cluster formation, the Roster,
// and the node's observations of its peers. Every change replaces the whole record atomically, and is synced before Update
// returns. Peers cannot restore the record, so a damaged journal is an error, and is never treated as empty.
package journal
