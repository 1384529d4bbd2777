package router

import (
	"crypto/x509"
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

// Logins and the permissions of links (G13). A link is authorized when it attaches, and again whenever the permissions of
// its connection change. Package forward checks individual messages, and the store whether a subscription is new.

// authentication returns the SASL settings for one client connection.
func (r *Router) authentication(login *auth.Login) *endpoint.Authentication {
	open := !r.cfg.Guard.Required()
	a := &endpoint.Authentication{
		Anonymous: open, AllowNoSASL: open, PlainNeedsTLS: !r.cfg.PlainWithoutTLS,
		Check: func(mechanism, user, password string) (string, error) {
			if mechanism != "PLAIN" {
				return "", nil
			}
			if auth.IsJWT(password) {
				err := login.JWT(user, password)
				return login.Actor().User, err // the token chooses the user if the client has named none
			}
			return user, login.Password(user, password)
		},
		CheckCleartext: func(password string) error {
			if auth.IsJWT(password) {
				return auth.ErrJWTNeedsTLS
			}
			return nil
		},
		SCRAM: func(mechanism, user string) (keys []endpoint.SCRAMKeys, err error) {
			verifiers, err := login.Verifiers(user)
			for _, v := range verifiers {
				k := endpoint.SCRAMKeys{Proved: func() { login.Proved(v) }}
				k.Salt, k.Iterations, k.StoredKey, k.ServerKey = v.Keys(mechanism)
				keys = append(keys, k)
			}
			return keys, err
		},
		Finish: func(err error) error {
			err = login.Finish(err)
			mayRetry := errors.Is(err, auth.ErrBusy) || errors.Is(err, auth.ErrNoState) || errors.Is(err, auth.ErrUnknownKey)
			if mayRetry {
				return fmt.Errorf("%w: %w", endpoint.ErrTemporary, err)
			}
			return err
		},
	}
	if s := r.cfg.Guard.State(); open && (s == nil || len(s.Users) == 0) {
		// There are no users, and so no password to check or to protect. Some clients insist on PLAIN if their URL has
		// credentials, such as guest:guest. SCRAM cannot succeed unless the server knows the password.
		a.Check = func(_, _, _ string) (string, error) { return "", nil }
		a.PlainNeedsTLS = false
		a.SCRAM = nil
	}
	if r.cfg.CertificateUser != nil {
		a.External = func(c *x509.Certificate) (string, error) {
			user, err := r.cfg.CertificateUser(c)
			if err != nil {
				return "", err
			}
			return user, login.Certificate(user, auth.Serial(c))
		}
	}
	return a
}

// authChanged applies new users, roles and grants to everything that is connected.
func (r *Router) authChanged() {
	r.peers.GrantsChanged()
	r.edges.AuthChanged()
	for _, x := range r.connections.from(0) {
		x.client.reauthorizeSoon(x.conn)
	}
	r.forgetRemovedUsers()
	r.fwd.Publishers.UsersChanged()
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
	guard := h.router.cfg.Guard
	var revoked error
	h.mu.Lock()
	before := h.permissions
	if h.edge != nil {
		h.permissions, before = guard.Router(h.edge.Name()), nil // the roles of its clients may have changed
	} else if h.bridge != nil {
		h.permissions = guard.Router(h.router.cfg.Node) // an administrator has added its rule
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
		h.expiry.keyRetired()
	} else if revoked != nil {
		guard.Denied(h.actor(c), revoked)
		c.Close(revocationError(revoked))
		return
	}
	for _, l := range links {
		l.Post(func() { h.reauthorizeLink(l) })
	}
}

// revocationError returns the error that closes a connection whose login is no longer valid.
func revocationError(reason error) *amqp.Error {
	if errors.Is(reason, auth.ErrPasswordChanged) || errors.Is(reason, auth.ErrUnknownKey) {
		// The client may have a new password or token by now. Clients reconnect after this condition, but not after unauthorized-access.
		return amqp.Errorf(amqp.ErrCondConnectionForced, "%v", reason)
	}
	return wire.Unauthorized(reason)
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
		return h.router.cfg.Guard.UserAt(owner, h.edge.Name())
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
	case p.UsesMessaging() && h.router.fwd.Temporaries.CreatedBy(req.address, p.User):
		return nil
	}
	return p.Check(auth.Receive, req.address)
}

// deny records the denial of a link, and returns the error for the client.
func (h *clientConn) deny(l endpoint.Link, reason error) *amqp.Error {
	h.router.cfg.Guard.Denied(h.actor(l.Conn()), reason)
	return wire.Unauthorized(reason)
}

func (h *clientConn) actor(c *endpoint.Conn) auth.Actor {
	remote := c.NetConn().RemoteAddr().String()
	if h.edge != nil {
		return auth.Actor{Via: auth.ViaRouter, Router: h.edge.Name(), Remote: remote}
	}
	var actor auth.Actor
	if h.login != nil {
		actor = h.login.Actor() // names the holder of a token
	}
	actor.Via = auth.ViaAMQP
	actor.User = naming.UserOf(c)
	actor.Remote = remote
	return actor
}
