package router

import (
	"cmp"
	"crypto/tls"
	"slices"
	"sync"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/forward"
)

// connectionList are those of clients that have opened, by their numbers, which count up from the node's start.
type connectionList struct {
	mu     sync.Mutex
	last   uint64
	open   []*connectionEntry // in the order of their numbers
	closed trafficTotals      // what went through those that are no more
}

// connectionEntry is a client's, for operators.
type connectionEntry struct {
	number uint64
	conn   *endpoint.Conn
	since  time.Time
	tls    string // version; empty without
}

func (h *connectionList) add(c *endpoint.Conn) *connectionEntry {
	x := &connectionEntry{conn: c, since: time.Now()}
	if t, ok := c.NetConn().(interface{ ConnectionState() tls.ConnectionState }); ok { // a WebSocket's, too
		x.tls = tls.VersionName(t.ConnectionState().Version)
	}
	h.mu.Lock()
	defer h.mu.Unlock()
	h.last++
	x.number = h.last
	h.open = append(h.open, x)
	return x
}

// remove forgets a connection; nil does nothing.
func (h *connectionList) remove(x *connectionEntry) {
	if x == nil {
		return
	}
	last := x.conn.Stats()
	h.mu.Lock()
	defer h.mu.Unlock()
	if i, found := h.searchLocked(x.number); found {
		h.open = slices.Delete(h.open, i, i+1)
		h.closed.add(&last)
	}
}

func (h *connectionList) searchLocked(number uint64) (int, bool) {
	return slices.BinarySearchFunc(h.open, number, func(x *connectionEntry, n uint64) int { return cmp.Compare(x.number, n) })
}

// find returns the connection of a number; nil: there is none.
func (h *connectionList) find(number uint64) *connectionEntry {
	h.mu.Lock()
	defer h.mu.Unlock()
	if i, found := h.searchLocked(number); found {
		return h.open[i]
	}
	return nil
}

// from returns all connections from a number on.
func (h *connectionList) from(number uint64) []*connectionEntry {
	h.mu.Lock()
	defer h.mu.Unlock()
	i, _ := h.searchLocked(number)
	return slices.Clone(h.open[i:])
}

// ConnectionInfo is a connection of a client at one moment, for operators.
type ConnectionInfo struct {
	Number          uint64 // unique at this node until it starts again
	User            string
	ContainerID     string
	Product         string // and version, as the client says
	Remote          string // address
	TLS             string // version; empty without
	Mechanism       string // of SASL; empty without
	Since           time.Time
	IdleTimeout     time.Duration // how long the client may be silent; 0: for ever
	PeerIdleTimeout time.Duration // how long it bears silence of ours, by half of which it is told that we live; 0: for ever
	Stats           endpoint.Stats
}

func (x *connectionEntry) info() ConnectionInfo {
	c := x.conn
	i := ConnectionInfo{Number: x.number, User: forward.Owner(c), Remote: c.NetConn().RemoteAddr().String(), TLS: x.tls, Mechanism: c.Mechanism(), Since: x.since,
		IdleTimeout: max(c.IdleTimeout(), 0), Stats: c.Stats()}
	if remote := c.Remote(); remote != nil {
		i.ContainerID, i.Product = remote.ContainerID, product(remote.Properties)
		i.PeerIdleTimeout = time.Duration(remote.IdleTimeOut) * time.Millisecond
	}
	return i
}

// product is what a client says that it is.
func product(properties map[amqp.Symbol]any) string {
	name, _ := properties["product"].(string)
	version, _ := properties["version"].(string)
	if name != "" && version != "" {
		name += " "
	}
	return name + version
}

// Filter says which connections, or links, are meant. Empty fields mean all.
type Filter struct {
	User    string
	Address string // that a link is on
}

// Connections describes at most so many connections of clients, from a number on. next is the number to go on from; 0: these are the last.
func (r *Router) Connections(s Filter, from uint64, most int) (infos []ConnectionInfo, next uint64) {
	for _, x := range r.connections.from(from) {
		if s.User != "" && forward.Owner(x.conn) != s.User || s.Address != "" && !x.uses(s.Address) {
			continue
		}
		if len(infos) == most {
			return infos, x.number
		}
		infos = append(infos, x.info())
	}
	return infos, 0
}

// uses tells whether a link is on an address.
func (x *connectionEntry) uses(address string) bool {
	for from, more := (endpoint.LinkPosition{}), true; more; {
		var links []endpoint.LinkInfo
		links, from, more = x.conn.Links(from)
		for i := range links {
			if addressOf(&links[i]) == address {
				return true
			}
		}
	}
	return false
}

// Connection describes one connection; false: there is none of that number.
func (r *Router) Connection(number uint64) (ConnectionInfo, bool) {
	x := r.connections.find(number)
	if x == nil {
		return ConnectionInfo{}, false
	}
	return x.info(), true
}

// CloseConnection ends a client's connection (amqp:connection:forced) and returns what it was. It does not wait for the client's close.
func (r *Router) CloseConnection(number uint64, reason string) (ConnectionInfo, bool) {
	x := r.connections.find(number)
	if x == nil {
		return ConnectionInfo{}, false
	}
	i := x.info()
	x.conn.Close(amqp.Errorf(amqp.ErrCondConnectionForced, "%s", reason))
	r.cfg.Logger.Info("an operator closed a connection", "connection", number, "user", i.User, "container-id", i.ContainerID, "remote", i.Remote, "reason", reason)
	return i, true
}

// TraceConnection begins to trace a client's connection, with so many first bytes of payloads; the caller closes the trace. The error is
// endpoint.ErrGone or endpoint.ErrLimit.
func (r *Router) TraceConnection(number uint64, payload int) (*endpoint.Trace, error) {
	x := r.connections.find(number)
	if x == nil {
		return nil, endpoint.ErrClosed
	}
	return x.conn.Trace(payload)
}
