package endpoint

import (
	"time"

	"github.com/posthouse/posthouse/router/amqp"
)

// LinkPosition is where a link is in its connection. Places are ordered.
type LinkPosition struct {
	Channel uint16 // of our side
	Handle  uint32 // likewise
}

// LinkInfo is a link at one moment, for operators.
type LinkInfo struct {
	LinkPosition
	Name    string
	Role    amqp.Role // ours: a peer's receiving link is a sender here
	Pending bool      // the peer waits for Accept or Refuse
	Since   time.Time
	Data    any // of Link.Data; nil while Pending, when it may be set at any moment

	// Source and Target are those in force, or while Pending the peer's. They must not be changed.
	Source        *amqp.Source
	Target        *amqp.Target
	Properties    map[amqp.Symbol]any // of the peer's attach; likewise
	SndSettleMode amqp.SenderSettleMode
	RcvSettleMode amqp.ReceiverSettleMode

	Credit        uint32    // deliveries that the sending side may still begin
	NoCreditSince time.Time // since when that is 0; else zero
	Window        uint32    // transfers that the session lets through
	Unsettled     int
	Queued        int // deliveries of ours that are not written to their end
	Deliveries    uint64
	Available     uint32 // what the peer last said that it has waiting
}

// So much is looked at under one lock: who asks must not stop a connection, however many links it has or had.
const (
	linksAtOnce  = 256
	placesAtOnce = 4096
)

// Links describes some links, from a place on. more: there are perhaps others, from next on. It may be called from any goroutine, and
// holds the connection's lock for a moment.
func (c *Conn) Links(from LinkPosition) (infos []LinkInfo, next LinkPosition, more bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	looked, handle := 0, int64(from.Handle)
	for channel := int(from.Channel); channel < len(c.out); channel++ {
		s := c.out[channel]
		for ; s != nil && handle < int64(len(s.byHandle)); handle++ {
			if len(infos) == linksAtOnce || looked >= placesAtOnce {
				return infos, LinkPosition{uint16(channel), uint32(handle)}, true
			}
			looked++
			if l := s.byHandle[handle]; l != nil && l.usableLocked() && l.remote != nil {
				infos = append(infos, l.infoLocked())
			}
		}
		looked++
		handle = 0
	}
	return infos, LinkPosition{}, false
}

func (l *link) infoLocked() LinkInfo {
	i := LinkInfo{
		LinkPosition: LinkPosition{l.session.local, l.handle}, Name: l.name, Role: l.role, Pending: l.pending, Since: time.Unix(0, l.since),
		Source: l.local.Source, Target: l.local.Target, Properties: l.remote.Properties, SndSettleMode: l.local.SndSettleMode, RcvSettleMode: l.local.RcvSettleMode,
		Deliveries: l.deliveries,
	}
	if l.pending {
		i.Source, i.Target, i.SndSettleMode, i.RcvSettleMode = l.remote.Source, l.remote.Target, l.remote.SndSettleMode, l.remote.RcvSettleMode
	} else {
		i.Data = l.data
	}
	dry := false
	if s := l.snd; s != nil {
		i.Credit, i.Window, i.Unsettled, i.Queued, dry = s.allowedLocked(), l.session.remoteWindow, s.unsettled.n, s.queue.len(), s.credit == 0
	} else {
		r := l.rcv
		i.Credit, i.Window, i.Unsettled, i.Available = ahead(r.count, r.limit), l.session.window, r.unsettled.n, r.available
		dry = i.Credit == 0
	}
	if dry {
		i.NoCreditSince = time.Unix(0, max(l.since, l.drySince))
	}
	return i
}

// dryLocked notes when the last credit is used up: now, if so.
func (l *link) dryLocked(now bool) {
	if now {
		l.drySince = time.Now().UnixNano()
	}
}
