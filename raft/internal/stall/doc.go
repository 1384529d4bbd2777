// Package stall decides from the nodes' reports whether a leader that does not serve should hand over, and to whom. It
// has no clock, goroutine or lock.
//
// A report does not say which end is at fault, so it counts against both. A node's score is the number of voters,
// itself included, with which it has a stall. A leader hands over only to a follower with a lower score.
// With leader a and followers b and c:
//
//	fault                      stalls           scores of a, b, c   result
//	a's loop or router         a-a, a-b, a-c    3, 1, 1             b or c leads
//	the path between a and b   a-b              1, 1, 0             c leads
//	b's router                 a-b, b-c         1, 2, 1             a stays
//
// Requiring a quorum of reports would be simpler, but would miss the second case.
package stall
