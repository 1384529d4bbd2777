package membership

import "time"

const (
	// HandoverInterval is the minimum time between two handovers of a stalled group.
	HandoverInterval = 30 * time.Second
	// After a handover the balancer does not return the group to the stalled node for minPenalty, because some faults
	// show only while the node leads. The penalty doubles, up to maxPenalty, each time the same node stalls again.
	minPenalty = time.Minute
	maxPenalty = time.Hour
)

// Handover records the latest handover of a stalled group. Replicas copy it from each other's status, so that the
// rate limit and the penalty hold under any leader. The zero value means that there has been none.
type Handover struct {
	From    string
	Term    uint64 // the term in which From stalled
	Penalty time.Duration
	Age     time.Duration // as of the moment at which the record was sent or read
}

// Within reports whether there was a handover less than d ago.
func (h Handover) Within(d time.Duration) bool { return h.From != "" && h.Age < d }

// Penalizes reports whether the balancer should still avoid node.
func (h Handover) Penalizes(node string) bool { return h.From == node && h.Within(h.Penalty) }

// Next returns the record of a new handover.
func (h Handover) Next(from string, term uint64) Handover {
	penalty := minPenalty
	if h.From == from && h.Within(2*maxPenalty) {
		penalty = min(2*h.Penalty, maxPenalty)
	}
	return Handover{From: from, Term: term, Penalty: penalty}
}
