package clients

import (
	"fmt"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/anycast"
	"github.com/posthouse/posthouse/router/internal/forward/publisher"
	"github.com/posthouse/posthouse/router/internal/naming"
	"github.com/posthouse/posthouse/router/internal/wire"
)

// LinkPosition is the position of a link in the listing of Server.Links.
type LinkPosition struct {
	Connection uint64
	endpoint.LinkPosition
}

// LinkInfo is a snapshot of a client's link.
type LinkInfo struct {
	endpoint.LinkInfo
	Connection   uint64
	ContainerID  string
	User         string
	Address      string // empty for an anonymous link
	Subscription string // the name of the durable subscription, if any

	// Waiting counts, for a subscriber, the messages that are buffered for it, including those that it shares with the other
	// consumers of its address. For a publisher, Waiting counts the messages that wait for the store to admit them.
	Waiting  int
	Dropped  uint64 // direct messages dropped for this subscriber
	Backlog  uint64 // unacknowledged messages of a durable subscription, as last reported
	Withheld uint32 // credit withheld from a publisher, mostly for lack of memory or disk space
	Stalled  Stall
}

// Stall says since when, and why, a link has been unable to transfer its waiting messages.
type Stall struct {
	Since  time.Time // zero if the link is not stalled
	Reason string
}

// Publisher reports whether the client is the sender.
func (i *LinkInfo) Publisher() bool { return i.Role == amqp.RoleReceiver }

// Links returns a page of up to limit matching client links, starting at the given position. A nonzero conn selects one
// connection. Links also returns where the next page starts, and whether there is one.
func (srv *Server) Links(filter Filter, conn uint64, from LinkPosition, limit int) (infos []LinkInfo, next LinkPosition, more bool) {
	for _, x := range srv.connections.from(max(from.Connection, conn)) {
		if conn != 0 && x.number != conn {
			break
		}
		if filter.User != "" && naming.UserOf(x.conn) != filter.User {
			continue
		}
		role := endpoint.LinkPosition{}
		if x.number == from.Connection {
			role = from.LinkPosition
		}
		for again := true; again; {
			var links []endpoint.LinkInfo
			links, role, again = x.conn.Links(role)
			for i := range links {
				if !filter.matchLink(x, &links[i]) {
					continue
				}
				if len(infos) == limit {
					return infos, LinkPosition{x.number, links[i].LinkPosition}, true
				}
				infos = append(infos, describe(x, &links[i]))
			}
		}
	}
	return infos, LinkPosition{}, false
}

// addressOf returns the canonical address of a link.
func (h *clientConn) addressOf(l *endpoint.LinkInfo) string {
	var spelling string
	var mayBeList bool
	switch {
	case l.Role == amqp.RoleReceiver && l.Target != nil:
		spelling = l.Target.Address
	case l.Role == amqp.RoleSender && l.Source != nil:
		spelling = l.Source.Address
		mayBeList = subscribesToTopic(&amqp.Attach{Source: l.Source, Properties: l.Properties})
	}
	// The error can be ignored, because a link with an invalid address is about to be refused.
	address, _ := h.parseAddress(spelling, mayBeList)
	return address.Name
}

func describe(x *connectionEntry, l *endpoint.LinkInfo) LinkInfo {
	i := LinkInfo{LinkInfo: *l, Connection: x.number, User: naming.UserOf(x.conn), Address: x.client.addressOf(l)}
	i.ContainerID = x.conn.Remote().ContainerID
	switch data := l.Data.(type) {
	case *publisher.Publisher:
		s := data.Status(l)
		i.Waiting = s.Waiting
		i.Withheld = s.Withheld
		i.Stalled = Stall{s.StalledSince, s.StallReason}
	case *consumer:
		data.describe(&i)
	case *durableLink:
		data.describe(&i)
	case nil:
		i.Subscription, _ = l.Properties[wire.PropSubscription].(string)
		i.Stalled = Stall{l.Since, "the attach is waiting for this node's response"}
	}
	return i
}

func (c *consumer) describe(i *LinkInfo) {
	s := c.Status()
	i.Waiting = s.Waiting
	i.Dropped = s.Dropped
	since, stuck := s.StalledSince, s.TooManyUnsettled
	// A balanced, closest or temporary-queue address has one backlog for all its consumers. Add that backlog to the link's own.
	var shared int
	var sharedSince time.Time
	if x := anycast.At(c.entry); x != nil {
		shared, sharedSince = x.Backlog()
	} else if q := c.client.server.fwd.Temporaries.Queue(c.address); q != nil {
		var dropped uint64
		shared, sharedSince, dropped = q.Backlog()
		i.Dropped += dropped
	}
	i.Waiting += shared
	if shared > 0 && (stuck || i.Credit == 0) {
		since = latest(sharedSince, i.NoCreditSince)
	}
	if !since.IsZero() {
		i.Stalled = Stall{since, stallReason(i, stuck)}
	}
}

func latest(a, b time.Time) time.Time {
	if b.After(a) {
		return b
	}
	return a
}

// stallReason explains why a subscriber is not receiving.
func stallReason(i *LinkInfo, stuck bool) string {
	switch {
	case stuck:
		return fmt.Sprintf("the client has settled none of %d deliveries", i.Unsettled)
	case i.Credit > 0 || (i.Queued > 0 && i.Window > 0):
		return "the client does not read"
	case i.Queued > 0:
		return "the client's session has no window"
	}
	return "the client gives no credit"
}

func (d *durableLink) describe(i *LinkInfo) {
	d.mu.Lock()
	defer d.mu.Unlock()
	i.Subscription = d.name
	i.Waiting = len(d.waiting)
	i.Backlog = d.backlog
	if out := uint64(i.Unsettled + i.Queued); !i.NoCreditSince.IsZero() && (i.Waiting > 0 || d.backlog > out) {
		i.Stalled = Stall{latest(i.NoCreditSince, d.backlogSince), stallReason(i, false)}
	}
	// Also report a stall if the oldest delivery has long been unsettled. The check above can miss a hung consumer, which may
	// have credit left while other consumers have emptied the backlog.
	isSlow := !i.OldestSince.IsZero() && time.Since(i.OldestSince) >= model.SlowAck
	if isSlow && !d.request.Browse {
		i.Stalled = Stall{i.OldestSince, "the client has not settled its oldest delivery"}
	}
}
