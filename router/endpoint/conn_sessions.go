package endpoint

import (
	"slices"

	"github.com/posthouse/posthouse/router/amqp"
)

// sessionTable holds the sessions of a connection, and counts the links of all sessions. It is guarded by Conn.mu.
type sessionTable struct {
	byRemoteChannel []*Session
	byLocalChannel  []*Session
	links           int
	refusedLinks    int // How many of the links were refused because of a resource limit, and still await the peer's detach.
	peakLinks       int // The highest number of links so far. Maps never shrink, so the user's account is charged for this many entries.
}

func (t *sessionTable) hasLinkLocked(match func(*link) bool) bool {
	return slices.ContainsFunc(t.byLocalChannel, func(s *Session) bool {
		return s != nil && slices.ContainsFunc(s.byHandle, func(l *link) bool { return l != nil && match(l) })
	})
}

// notifyAllEndedLocked notifies the Handler that all sessions have ended.
func (t *sessionTable) notifyAllEndedLocked(err *amqp.Error) {
	for _, s := range t.byLocalChannel {
		if s != nil {
			s.notifyEndedLocked(err)
		}
	}
}

// clearLocked forgets the sessions of a connection that has ended.
func (t *sessionTable) clearLocked() {
	t.byRemoteChannel = nil
	t.byLocalChannel = nil
	t.links = 0
}

// addStatsLocked adds the numbers of sessions, links and unsettled deliveries to st.
func (t *sessionTable) addStatsLocked(st *Stats) {
	st.Links = t.links
	for _, s := range t.byLocalChannel {
		if s != nil {
			st.Sessions++
			st.UnsettledIn += s.inUnsettled.len()
			st.UnsettledOut += s.outUnsettled.len()
		}
	}
}
