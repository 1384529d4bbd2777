package membership

import "time"

const (
	// HandoverInterval is the minimum time between two handovers of a group. In a handover, a leader that makes no progress (a
	// stalled leader; see stall.go) transfers the leadership to a follower.
	HandoverInterval = 30 * time.Second
	// The penalty is the time after a handover during which the leader balancer (raft/balance.go) does not move the leadership
	// back to the stalled node. The node may look healthy, but some faults show only while it leads. The penalty starts at
	// minPenalty. If the same node causes the next handover too, within twice maxPenalty, the penalty doubles: 1, 2, 4 minutes
	// and so on, up to maxPenalty.
	minPenalty = time.Minute
	maxPenalty = time.Hour
)

// Handover records the latest handover of a stalled group. Replicas copy the record from each other's status, so that the rate
// limit and the penalty apply under any leader. The zero value means that there has been no handover.
type Handover struct {
	From    string
	Term    uint64 // the term in which From stalled
	Penalty time.Duration
	Age     time.Duration // time since the handover, when the record was sent or read
}

// Within reports whether there was a handover less than d ago.
func (h Handover) Within(d time.Duration) bool { return h.From != "" && h.Age < d }

// Penalizes reports whether the balancer should still avoid node.
func (h Handover) Penalizes(node string) bool { return h.From == node && h.Within(h.Penalty) }

// Next returns the record for a new handover by a leader that stalled in term. h is the previous record.
func (h Handover) Next(from string, term uint64) Handover {
	penalty := minPenalty
	if h.From == from && h.Within(2*maxPenalty) {
		penalty = min(2*h.Penalty, maxPenalty)
	}
	return Handover{From: from, Term: term, Penalty: penalty}
}
