package endpoint

import (
	"time"

	"github.com/posthouse/posthouse/router/amqp"
)

// LinkPosition locates a link within its connection. Positions are ordered by channel, then by handle.
type LinkPosition struct {
	Channel uint16 // local channel
	Handle  uint32 // local handle
}

// LinkInfo is a snapshot of a link, for monitoring.
type LinkInfo struct {
	LinkPosition
	Name    string
	Role    amqp.Role // the local role
	Pending bool      // the peer's attach awaits Accept or Refuse
	Since   time.Time
	Data    any // Link.Data; nil while Pending

	// Source and Target are the values in effect, or the values that the peer requested if Pending is set. Source, Target and
	// Properties must not be modified.
	Source        *amqp.Source
	Target        *amqp.Target
	Properties    map[amqp.Symbol]any // from the peer's attach
	SndSettleMode amqp.SenderSettleMode
	RcvSettleMode amqp.ReceiverSettleMode

	Credit        uint32    // deliveries that the sender may still start
	NoCreditSince time.Time // when credit ran out; zero if there is credit
	Window        uint32    // remaining session window, in transfer frames
	Unsettled     int
	// OldestSince is when the oldest unsettled outgoing delivery became the oldest. It is zero unless that delivery is completely
	// written and still has no outcome.
	OldestSince time.Time
	Queued      int // outgoing deliveries not yet completely written
	Deliveries  uint64
	Available   uint32 // messages that the sending peer last reported as waiting for credit
}

// Limits on the work of a call to Conn.Links, so that the lock is held only briefly, however many handles are or were in use.
const (
	maxLinksPerPage   = 256
	maxHandlesPerPage = 4096
)

// Links returns one page of the connection's links. Start with the zero LinkPosition, and continue from the returned position
// while more is true, even after an empty page.
func (c *Conn) Links(from LinkPosition) (infos []LinkInfo, next LinkPosition, more bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	scanned, handle := 0, int64(from.Handle)
	for channel := int(from.Channel); channel < len(c.sessions.byLocalChannel); channel++ {
		s := c.sessions.byLocalChannel[channel]
		for ; s != nil && handle < int64(len(s.byHandle)); handle++ {
			if len(infos) == maxLinksPerPage || scanned >= maxHandlesPerPage {
				return infos, LinkPosition{uint16(channel), uint32(handle)}, true
			}
			scanned++
			if l := s.byHandle[handle]; l != nil && l.usableLocked() && l.remote != nil {
				infos = append(infos, l.infoLocked())
			}
		}
		scanned++
		handle = 0
	}
	return infos, LinkPosition{}, false
}

func (l *link) infoLocked() LinkInfo {
	i := LinkInfo{
		LinkPosition: LinkPosition{l.session.localChannel, l.handle}, Name: l.name, Role: l.role,
		Pending: l.pending, Since: time.Unix(0, l.created),
		Source: l.local.Source, Target: l.local.Target, Properties: l.remote.Properties,
		SndSettleMode: l.local.SndSettleMode, RcvSettleMode: l.local.RcvSettleMode,
		Deliveries: l.deliveries,
	}
	if l.pending {
		i.Source, i.Target, i.SndSettleMode, i.RcvSettleMode = l.remote.Source, l.remote.Target,
			l.remote.SndSettleMode, l.remote.RcvSettleMode
	} else {
		i.Data = l.data
	}
	noCredit := false
	if s := l.snd; s != nil {
		i.Credit, i.Window, i.Unsettled, i.Queued, noCredit = s.peerCreditLocked(),
			l.session.remoteWindow, s.unsettled.n, s.queue.Len(), s.credit == 0
		if d := s.unsettled.first; d != nil && d.finished && !d.hasOutcome {
			i.OldestSince = time.Now().Add(s.oldestSince - time.Since(clockStart))
		}
	} else {
		r := l.rcv
		i.Credit = serialDistance(r.count, r.limit)
		i.Window = l.session.window
		i.Unsettled = r.unsettled.n
		i.Available = r.available
		noCredit = i.Credit == 0
	}
	if noCredit {
		i.NoCreditSince = time.Unix(0, max(l.created, l.noCreditSince))
	}
	return i
}

// noteNoCreditLocked records the current time if the link has just run out of credit.
func (l *link) noteNoCreditLocked(ranOut bool) {
	if ranOut {
		l.noCreditSince = time.Now().UnixNano()
	}
}

// clockStart is the fixed time from which Sender.oldestSince is measured. That field is updated for each delivery, so it is a
// duration: time.Since(clockStart) reads only the monotonic clock, at half the cost of time.Now.
var clockStart = time.Now()

// noteOldestLocked is called when d is added to or removed from the unsettled deliveries. If d is the oldest of them, the oldest
// delivery is changing, so noteOldestLocked records the time for LinkInfo.OldestSince.
func (s *Sender) noteOldestLocked(d *outDelivery) {
	if s.unsettled.first == d {
		s.oldestSince = time.Since(clockStart)
	}
}
