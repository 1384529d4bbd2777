package router

import (
	"fmt"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/anycast"
	"github.com/posthouse/posthouse/router/internal/forward"
	"github.com/posthouse/posthouse/router/internal/wire"
)

// LinkPosition is where a link of a client is at this node. Places are ordered.
type LinkPosition struct {
	Connection uint64
	endpoint.LinkPosition
}

// LinkInfo is a link of a client at one moment, for operators.
type LinkInfo struct {
	endpoint.LinkInfo
	Connection   uint64
	User         string
	Address      string // empty: each message names its own
	Subscription string // durable; else empty

	Waiting  int    // of a subscriber: copies that wait for it here, or for any of those that share an anycast address; of a publisher: messages that the store withholds
	Dropped  uint64 // copies dropped for it
	Backlog  uint64 // of a durable subscription: messages that it has not confirmed, as told last
	Withheld uint32 // of a publisher: credit that it would have
	Stalled  Stall
}

// Stall is why nothing moves on a link on which something wants to.
type Stall struct {
	Since  time.Time // zero: it is not stalled
	Reason string
}

// Publisher tells whether the client sends on the link.
func (i *LinkInfo) Publisher() bool { return i.Role == amqp.RoleReceiver }

// Links describes at most so many links of clients, from a place on; of one connection, if only is not 0. next is the place to go on
// from, if there is more.
func (r *Router) Links(s Filter, only uint64, from LinkPosition, most int) (infos []LinkInfo, next LinkPosition, more bool) {
	for _, x := range r.connections.from(max(from.Connection, only)) {
		if only != 0 && x.number != only {
			break
		}
		if s.User != "" && forward.Owner(x.conn) != s.User {
			continue
		}
		place := endpoint.LinkPosition{}
		if x.number == from.Connection {
			place = from.LinkPosition
		}
		for again := true; again; {
			var links []endpoint.LinkInfo
			links, place, again = x.conn.Links(place)
			for i := range links {
				if s.Address != "" && addressOf(&links[i]) != s.Address {
					continue
				}
				if len(infos) == most {
					return infos, LinkPosition{x.number, links[i].LinkPosition}, true
				}
				infos = append(infos, describe(x, &links[i]))
			}
		}
	}
	return infos, LinkPosition{}, false
}

// addressOf returns the canonical address of a link.
func addressOf(l *endpoint.LinkInfo) string {
	switch {
	case l.Role == amqp.RoleReceiver && l.Target != nil:
		return amqp.CanonicalAddress(l.Target.Address)
	case l.Role == amqp.RoleSender && l.Source != nil:
		return amqp.CanonicalAddress(l.Source.Address)
	}
	return ""
}

func describe(x *connectionEntry, l *endpoint.LinkInfo) LinkInfo {
	i := LinkInfo{LinkInfo: *l, Connection: x.number, User: forward.Owner(x.conn), Address: addressOf(l)}
	switch of := l.Data.(type) {
	case *forward.Publisher:
		s := of.Status(l)
		i.Waiting, i.Withheld, i.Stalled = s.Waiting, s.Withheld, Stall{s.StalledSince, s.StallReason}
	case *consumer:
		of.describe(&i)
	case *durableLink:
		of.describe(&i)
	case nil:
		i.Subscription, _ = l.Properties[wire.PropSubscription].(string)
		i.Stalled = Stall{l.Since, "it waits for this node's answer to its attach"}
	}
	return i
}

func (c *consumer) describe(i *LinkInfo) {
	s := c.Status()
	i.Waiting, i.Dropped = s.Waiting, s.Dropped
	since, stuck := s.StalledSince, s.TooManyUnsettled
	if x := anycast.At(c.entry); x != nil {
		n, first := x.Backlog()
		i.Waiting += n
		if n > 0 && (stuck || i.Credit == 0) {
			since = latest(first, i.NoCreditSince)
		}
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

// stallReason is why a client gets nothing.
func stallReason(i *LinkInfo, stuck bool) string {
	switch {
	case stuck:
		return fmt.Sprintf("the client has settled none of %d deliveries", i.Unsettled)
	case i.Credit > 0 || i.Queued > 0 && i.Window > 0:
		return "the client does not read"
	case i.Queued > 0:
		return "the client's session has no window"
	}
	return "the client gives no credit"
}

func (d *durableLink) describe(i *LinkInfo) {
	d.mu.Lock()
	defer d.mu.Unlock()
	i.Subscription, i.Waiting, i.Backlog = d.name, len(d.waiting), d.backlog
	if out := uint64(i.Unsettled + i.Queued); !i.NoCreditSince.IsZero() && (i.Waiting > 0 || d.backlog > out) {
		i.Stalled = Stall{latest(i.NoCreditSince, d.backlogSince), stallReason(i, false)}
	}
}
