package membership

// A leader can keep sending Raft heartbeats while it serves no work, for example because its router is stuck. So each node
// reports its stalls: work that it has sent to a node, and that makes no progress. The rules in this file use these reports to
// decide whether a leader should hand over the leadership, and to which follower.
//
// A report does not say which end is at fault, so the stall counts against both ends. Only the reports of certain nodes count,
// and the code calls these nodes the senders: the group's voters, and the live members that do not store the group. A node's
// score is the number of senders with which the node has a stall, in either direction. A node can also have a stall with itself.
// A leader hands over only to a follower with a lower score.
//
// In these examples, a is the leader, b and c are followers, and "a-b" is a stall between a and b:
//
//	fault                      stalls           scores of a, b, c   result
//	a's loop or router         a-a, a-b, a-c    3, 1, 1             b or c leads
//	the path between a and b   a-b              1, 1, 0             c leads
//	b's router                 a-b, b-c         1, 2, 1             a stays
//
// Handing over only when a quorum reports the leader would be simpler, but would miss the second case.

import (
	"slices"
	"time"
)

const (
	// StallTimeout is how long work may make no progress before its leader counts as stalled.
	StallTimeout = 5 * time.Second
	// suspectTimeout is how long a stall must last to count against a prospective leader. It is shorter than StallTimeout,
	// because the stalls caused by one fault begin at slightly different times. With a single threshold, a faulty follower could
	// still look healthy when the leader's first stall reaches StallTimeout, and be made leader.
	suspectTimeout = StallTimeout / 2
)

// Stall describes work that the reporting node sent to Node and that is making no progress.
type Stall struct {
	Node    string // may be the reporting node
	Group   uint32
	For     time.Duration // time without progress
	NoRoute bool          `json:",omitempty"` // nothing can be sent to Node at all
	// Recovered marks a stall that has just ended. Such a stall still counts against a prospective leader, because the stalls
	// caused by one fault end at different times. Otherwise a faulty follower whose stalls end first could look healthier than
	// the leader, and be made leader.
	Recovered bool `json:",omitempty"`
}

// Stalled reports whether s has lasted for long enough to count against a leader.
func Stalled(s Stall) bool { return s.For >= StallTimeout }

// Suspected reports whether s has lasted for long enough to count against a prospective leader.
func Suspected(s Stall) bool { return s.For >= suspectTimeout }

func recent(s Stall) bool  { return Suspected(s) || s.Recovered }
func noRoute(s Stall) bool { return s.NoRoute }

// StallReports holds the stalls of one group, by reporting node.
type StallReports map[string][]Stall

// has reports whether a matching stall was reported for work sent from one node to the other.
func (r StallReports) has(from, to string, match func(Stall) bool) bool {
	return slices.ContainsFunc(r[from], func(s Stall) bool { return s.Node == to && match(s) })
}

// StalledWith returns the senders that have a matching stall with node, in either direction.
func (r StallReports) StalledWith(node string, senders []string, match func(Stall) bool) []string {
	return slices.DeleteFunc(slices.Clone(senders), func(v string) bool {
		return !r.has(v, node, match) && !r.has(node, v, match)
	})
}

// Score returns the number of senders that have a matching stall with node.
func (r StallReports) Score(node string, senders []string, match func(Stall) bool) int {
	return len(r.StalledWith(node, senders, match))
}

// Isolated reports whether node has routes to fewer than a quorum of the voters. Unlike slow work, a missing route is a definite
// fault, so it counts without waiting for StallTimeout.
func (r StallReports) Isolated(node string, voters []string) bool {
	return len(voters)-r.Score(node, voters, noRoute) <= len(voters)/2
}

// Replacements returns the best successors of a stalled leader among candidates. It returns none if the leader is not
// stalled, or if no candidate would do better.
func (r StallReports) Replacements(leader string, senders, candidates []string) (best []string) {
	own := r.Score(leader, senders, Stalled)
	// The leader may be at fault if a sender's work is stuck at the leader, or if the leader has stalls with a majority of the
	// senders.
	reported := slices.ContainsFunc(senders, func(v string) bool { return r.has(v, leader, Stalled) })
	if !reported && own <= len(senders)/2 {
		return nil // the leader merely waits for a faulty follower
	}
	// A successor needs a strictly lower score than the leader. A candidate's score also includes stalls that have lasted only
	// suspectTimeout, or have just ended.
	lowest := own - 1
	for _, c := range candidates {
		switch score := r.Score(c, senders, recent); {
		case score < lowest:
			lowest, best = score, []string{c}
		case score == lowest:
			best = append(best, c)
		}
	}
	return best
}
