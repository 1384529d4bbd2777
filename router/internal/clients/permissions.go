package clients

import (
	"errors"
	"fmt"
	"maps"
	"reflect"
	"slices"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/forward/publisher"
	"github.com/posthouse/posthouse/router/internal/naming"
	"github.com/posthouse/posthouse/router/internal/wire"
)

// This file enforces the permissions of links (guarantee G13). A link is authorized when it attaches, and again whenever the
// connection's permissions change. Two checks happen elsewhere: package forward authorizes individual messages, and the store
// checks the permission to create a subscription.

// AuthChanged applies new users, roles and grants to all connections.
func (srv *Server) AuthChanged() {
	for _, x := range srv.connections.from(0) {
		x.client.reauthorizeSoon(x.conn)
	}
	srv.forgetRemovedUsers()
}

// reauthorizeSoon calls reauthorize, but waits for at most 1 ms, after which the call finishes in the background. reauthorize
// needs the connection's locks, so a busy connection could otherwise delay the revocation of other connections. Calls may
// overtake each other, which is safe because each call applies the latest permissions.
func (h *clientConn) reauthorizeSoon(c *endpoint.Conn) {
	done := make(chan struct{})
	go func() {
		defer close(done)
		h.reauthorize(c)
	}()
	select {
	case <-done:
	case <-time.After(time.Millisecond):
	}
}

// reauthorize closes the connection if its login has been revoked. Otherwise reauthorize updates the connection's permissions,
// and detaches the links that are no longer allowed.
func (h *clientConn) reauthorize(c *endpoint.Conn) {
	guard := h.server.cfg.Guard
	var revoked error
	h.mu.Lock()
	before := h.permissions
	if h.edge != nil {
		// Always recheck an edge's links, because its clients' roles may have changed even if the edge's own permissions have
		// not.
		h.permissions, before = guard.Router(h.edge.Name()), nil
	} else if h.bridge != nil {
		// A bridge has the router's own permissions, because an administrator added the broker rule.
		h.permissions = guard.Router(h.server.cfg.Node)
	} else {
		h.permissions, revoked = guard.User(naming.UserOf(c)), h.login.Revoked()
	}
	var links []endpoint.Link
	if !reflect.DeepEqual(before, h.permissions) {
		links = slices.Collect(maps.Keys(h.links))
	}
	h.mu.Unlock()
	if errors.Is(revoked, auth.ErrUnknownKey) && h.expiry != nil {
		// The issuer has withdrawn the signing key of the client's token. That is routine, so let the client finish its work
		// before the close. Otherwise the messages in progress would be processed twice.
		h.expiry.onKeyRetired()
	} else if revoked != nil {
		guard.Denied(h.actor(c), revoked)
		c.Close(revocationError(revoked))
		return
	}
	for _, l := range links {
		l.Post(func() { h.reauthorizeLink(l) })
	}
}

func (h *clientConn) reauthorizeLink(l endpoint.Link) {
	if req, invalid := h.parseAttach(l); invalid == nil {
		if err := h.authorize(l, req); err != nil {
			l.ForceDetach(h.deny(l, err))
		}
	}
	if d, ok := l.Data().(*durableLink); ok {
		d.authorizeAddress()
	}
	if p, ok := l.Data().(*publisher.Publisher); ok {
		p.SetPermissions(h.permissionsOf(l))
	}
}

// permissionsOf returns the permissions that apply to a link. Normally these are the connection's permissions. The exception is
// an edge router, whose one connection serves many users: a link on which the edge receives has the permissions of the user that
// the edge names in the attach. A link on which the edge sends carries the messages of all the edge's users, and so has the
// permissions of the edge as a whole.
func (h *clientConn) permissionsOf(l endpoint.Link) *auth.Permissions {
	if _, receives := l.(*endpoint.Sender); receives && h.edge != nil {
		owner, _ := l.Remote().Properties[wire.PropEdgeOwner].(string)
		return h.server.cfg.Guard.UserAt(owner, h.edge.Name())
	}
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.permissions
}

// authorize returns an error unless the link may be attached.
func (h *clientConn) authorize(l endpoint.Link, req attachRequest) error {
	p := h.permissionsOf(l)
	_, receives := l.(*endpoint.Sender)
	if receives {
		if err := p.CheckUser(p.User); err != nil {
			return err
		}
	}
	switch {
	case req.address == "", // an anonymous or dynamic terminus, or the user's own subscription found by name
		watchesQuorum(l, req.address):
		if !p.UsesMessaging() {
			return fmt.Errorf("user %q may neither send nor receive: none of its roles has such a permission", p.User)
		}
		return nil
	case !receives:
		return publisher.CheckSend(p, req.address)
	case p.UsesMessaging() && h.server.fwd.Temporaries.CreatedBy(req.address, p.User):
		return nil
	}
	return p.Check(auth.Receive, req.address)
}

// deny records the denial of a link, and returns the error for the client.
func (h *clientConn) deny(l endpoint.Link, reason error) *amqp.Error {
	h.server.cfg.Guard.Denied(h.actor(l.Conn()), reason)
	return wire.Unauthorized(reason)
}
