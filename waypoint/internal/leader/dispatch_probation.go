package leader

// A consumer that exceeds the ack-timeout may be hung, although its connection is alive. Its member is put on probation: a
// standby replaces it, and other members take over its message groups as their deliveries return. If there is no other
// member, nothing changes.
//
// Probation has to end by time, because a member that gets no messages cannot show that it has recovered. It is not
// replicated.

// probationTimeouts is the length of a probation, in ack-timeouts.
const probationTimeouts = 10

// startProbation is called when deliveries of m have exceeded the ack-timeout.
func (d *dispatcher) startProbation(c *cursor, m *member) {
	m.probationEnd = d.cfg.Raft.Now() + probationTimeouts*c.limits.AckTimeout().Milliseconds()
	d.elect(c)
}

// checkProbation ends the probation of a member that is ready for a message, or sets the cursor's timer for that. So a
// hung consumer that has used up its credit stays on probation.
func (d *dispatcher) checkProbation(c *cursor, m *member) {
	if d.cfg.Raft.Now() < m.probationEnd {
		d.timers.set(c, m.probationEnd)
		return
	}
	m.probationEnd, m.newcomer = 0, true
}

// avoids reports whether m gets no grouped messages, because it is on probation and another active member is not.
func (g *consumerGroup) avoids(m *member) bool {
	if m.probationEnd == 0 {
		return false
	}
	for _, other := range g.members {
		if other.link != nil && !other.standby && other.probationEnd == 0 {
			return true
		}
	}
	return false
}
