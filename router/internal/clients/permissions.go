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

// The permissions of links (G13). A link is authorized when it attaches, and again whenever the permissions of
// its connection change. Package forward checks individual messages, and the store whether a subscription is new.

// AuthChanged applies new users, roles and grants to all connections.
func (srv *Server) AuthChanged() {
	for _, x := range srv.connections.from(0) {
		x.client.reauthorizeSoon(x.conn)
	}
	srv.forgetRemovedUsers()
}

// reauthorizeSoon calls reauthorize, which needs the connection's locks. If they are busy, the call finishes in the
// background, so that it delays no other revocation. Calls may overtake each other: each applies the latest permissions.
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

// reauthorize closes a connection whose login has been revoked. Otherwise it updates the connection's permissions, and
// detaches the links that they no longer allow.
func (h *clientConn) reauthorize(c *endpoint.Conn) {
	guard := h.server.cfg.Guard
	var revoked error
	h.mu.Lock()
	before := h.permissions
	if h.edge != nil {
		h.permissions, before = guard.Router(h.edge.Name()), nil // the roles of its clients may have changed
	} else if h.bridge != nil {
		h.permissions = guard.Router(h.server.cfg.Node) // an administrator has added its rule
	} else {
		h.permissions, revoked = guard.User(naming.UserOf(c)), h.login.Revoked()
	}
	var links []endpoint.Link
	if !reflect.DeepEqual(before, h.permissions) {
		links = slices.Collect(maps.Keys(h.links))
	}
	h.mu.Unlock()
	if errors.Is(revoked, auth.ErrUnknownKey) && h.expiry != nil {
		// Issuers retire keys routinely. Closing at once would make the running jobs run twice.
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

// permissionsOf returns the permissions that apply to a link. An edge names the user of each receiver, but its senders
// carry the messages of all its users.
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
	case req.address == "", // an anonymous or dynamic terminus, or the lookup of the user's own subscription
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
