package clients

import (
	"cmp"
	"crypto/tls"
	"slices"
	"sync"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/naming"
)

// connectionList holds the open client connections for inspection. Connections are numbered from 1 after each start of the node.
type connectionList struct {
	mu     sync.Mutex
	last   uint64
	open   []*connectionEntry // sorted by number
	closed trafficTotals      // the traffic of connections that have closed
}

type connectionEntry struct {
	number uint64
	conn   *endpoint.Conn
	client *clientConn
	since  time.Time
	tls    string // the TLS version; empty without TLS
}

func (l *connectionList) add(c *endpoint.Conn, client *clientConn) *connectionEntry {
	x := &connectionEntry{conn: c, client: client, since: time.Now()}
	if t, ok := c.NetConn().(interface{ ConnectionState() tls.ConnectionState }); ok { // also implemented by secure WebSockets
		x.tls = tls.VersionName(t.ConnectionState().Version)
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	l.last++
	x.number = l.last
	l.open = append(l.open, x)
	return x
}

func (l *connectionList) remove(x *connectionEntry) {
	last := x.conn.Stats()
	l.mu.Lock()
	defer l.mu.Unlock()
	if i, found := l.searchLocked(x.number); found {
		l.open = slices.Delete(l.open, i, i+1)
		l.closed.add(&last)
	}
}

func (l *connectionList) searchLocked(number uint64) (int, bool) {
	return slices.BinarySearchFunc(l.open, number, func(x *connectionEntry, n uint64) int { return cmp.Compare(x.number, n) })
}

func (l *connectionList) find(number uint64) *connectionEntry {
	l.mu.Lock()
	defer l.mu.Unlock()
	if i, found := l.searchLocked(number); found {
		return l.open[i]
	}
	return nil
}

// from returns the connections whose numbers are at least number.
func (l *connectionList) from(number uint64) []*connectionEntry {
	l.mu.Lock()
	defer l.mu.Unlock()
	i, _ := l.searchLocked(number)
	return slices.Clone(l.open[i:])
}

// ConnectionInfo is a snapshot of a client connection.
type ConnectionInfo struct {
	Number          uint64 // unique until the node restarts
	User            string
	ContainerID     string
	Product         string // product and version, as the client reports them
	Remote          string // the client's network address
	TLS             string // the TLS version; empty without TLS
	Mechanism       string // the SASL mechanism; empty without SASL
	Credential      string // names what the client logged in with, such as "token ID"; no secret
	Since           time.Time
	IdleTimeout     time.Duration // how long the client may be silent; 0 means no limit
	PeerIdleTimeout time.Duration // how long the client lets the router be silent; 0 means no limit
	Stats           endpoint.Stats
}

func (e *connectionEntry) info() ConnectionInfo {
	c := e.conn
	i := ConnectionInfo{Number: e.number, User: naming.UserOf(c), Remote: c.NetConn().RemoteAddr().String(),
		TLS: e.tls, Mechanism: c.Mechanism(), Since: e.since,
		IdleTimeout: max(c.IdleTimeout(), 0), Stats: c.Stats()}
	if login := e.client.login; login != nil {
		i.Credential = login.Credential()
	}
	if remote := c.Remote(); remote != nil {
		i.ContainerID, i.Product = remote.ContainerID, product(remote.Properties)
		i.PeerIdleTimeout = time.Duration(remote.IdleTimeOut) * time.Millisecond
	}
	return i
}

func product(properties map[amqp.Symbol]any) string {
	name, _ := properties["product"].(string)
	version, _ := properties["version"].(string)
	if name != "" && version != "" {
		name += " "
	}
	return name + version
}

// Filter selects connections or links. An empty field matches everything, with one exception: links to $quorum, which client
// libraries attach to watch the node's health, match only if Address is $quorum.
type Filter struct {
	User string

	// These fields apply to links. A connection matches if any of its links matches.
	Address      string
	Subscription string
	StalledFor   time.Duration // the link has been stalled for at least this long
}

// matchLink reports whether a link passes the fields of f that apply to links.
func (f *Filter) matchLink(x *connectionEntry, l *endpoint.LinkInfo) bool {
	address := x.client.addressOf(l)
	if address == quorumAddress && f.Address != quorumAddress {
		return false
	}
	if f.Address != "" && !model.Includes(address, f.Address) {
		return false
	}
	if f.Subscription == "" && f.StalledFor == 0 {
		return true
	}
	i := describe(x, l)
	stalled := i.Stalled != Stall{} && time.Since(i.Stalled.Since) >= f.StalledFor
	return (f.Subscription == "" || i.Subscription == f.Subscription) && (f.StalledFor == 0 || stalled)
}

// Connections returns a page of up to limit matching client connections, starting at the given connection number. It also returns
// the number at which the next page starts, or 0 after the last page.
func (srv *Server) Connections(filter Filter, from uint64, limit int) (infos []ConnectionInfo, next uint64) {
	for _, x := range srv.connections.from(from) {
		if (filter.User != "" && naming.UserOf(x.conn) != filter.User) || (filter != (Filter{User: filter.User}) && !x.hasLink(&filter)) {
			continue
		}
		if len(infos) == limit {
			return infos, x.number
		}
		infos = append(infos, x.info())
	}
	return infos, 0
}

func (e *connectionEntry) hasLink(filter *Filter) bool {
	for from, more := (endpoint.LinkPosition{}), true; more; {
		var links []endpoint.LinkInfo
		links, from, more = e.conn.Links(from)
		for i := range links {
			if filter.matchLink(e, &links[i]) {
				return true
			}
		}
	}
	return false
}

// Connection returns the client connection with that number, and whether it exists.
func (srv *Server) Connection(number uint64) (ConnectionInfo, bool) {
	x := srv.connections.find(number)
	if x == nil {
		return ConnectionInfo{}, false
	}
	return x.info(), true
}

// CloseConnection closes a client connection with amqp:connection:forced. It returns the connection's last state, and whether the
// connection existed, without waiting for the client's close.
func (srv *Server) CloseConnection(number uint64, reason string) (ConnectionInfo, bool) {
	x := srv.connections.find(number)
	if x == nil {
		return ConnectionInfo{}, false
	}
	i := x.info()
	x.conn.Close(amqp.Errorf(amqp.ErrCondConnectionForced, "%s", reason))
	srv.cfg.Logger.Info("connection closed by an operator", "connection", number, "user", i.User,
		"container-id", i.ContainerID, "remote", i.Remote, "reason", reason)
	return i, true
}

// TraceConnection starts to trace the frames of a client connection, including the first payloadBytes of each payload.
// The caller must close the trace. The error is endpoint.ErrClosed or endpoint.ErrLimit.
func (srv *Server) TraceConnection(number uint64, payloadBytes int) (*endpoint.Trace, error) {
	x := srv.connections.find(number)
	if x == nil {
		return nil, endpoint.ErrClosed
	}
	return x.conn.Trace(payloadBytes)
}
