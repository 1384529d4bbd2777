package clients

import (
	"crypto/x509"
	"errors"
	"fmt"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/naming"
	"github.com/posthouse/posthouse/router/internal/wire"
)

// This file logs clients in (G13). It chooses the SASL mechanisms to offer, and passes the credentials to package auth, which
// checks them. It also builds a connection's auth.Actor, which says who is acting and from where.

// authentication returns the SASL settings for one client connection.
func (srv *Server) authentication(login *auth.Login) *endpoint.Authentication {
	open := !srv.cfg.Guard.Required()
	var presented [][]*x509.Certificate // the verified chains; nil unless the client presents a certificate
	a := &endpoint.Authentication{
		Anonymous: open, AllowNoSASL: open, PlainNeedsTLS: !srv.cfg.PlainWithoutTLS,
		Check: func(mechanism, user, password string) (string, error) {
			if mechanism != "PLAIN" {
				return "", nil
			}
			if auth.IsJWT(password) {
				err := login.JWT(user, password)
				return login.Actor().User, err // if the client has named no user, the token determines the user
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
				k := endpoint.SCRAMKeys{OnVerified: func() { login.Proved(v) }}
				k.Salt, k.Iterations, k.StoredKey, k.ServerKey = v.Keys(mechanism)
				keys = append(keys, k)
			}
			return keys, err
		},
		OnCertificate: func(chains [][]*x509.Certificate) {
			presented = chains
			login.Presented(chains)
		},
		Finish: func(err error) error {
			// The TLS handshake alone cannot enforce RequireCertificate, because some listeners have no TLS, or ask for no
			// certificate.
			if err == nil && srv.cfg.RequireCertificate {
				err = srv.checkCertificateOwner(presented, login.Actor().User)
			}
			err = login.Finish(err)
			mayRetry := errors.Is(err, auth.ErrBusy) || errors.Is(err, auth.ErrNoState) || errors.Is(err, auth.ErrUnknownKey)
			if mayRetry {
				return fmt.Errorf("%w: %w", endpoint.ErrTemporary, err)
			}
			return err
		},
	}
	if s := srv.cfg.Guard.State(); open && (s == nil || len(s.Users) == 0) {
		// There are no users, and so no password to check or to protect. Accept any PLAIN login, because some clients insist on
		// PLAIN if their URL has credentials, such as guest:guest. Do not offer SCRAM, which cannot succeed unless the server
		// knows the password.
		a.Check = func(_, _, _ string) (string, error) { return "", nil }
		a.PlainNeedsTLS = false
		a.SCRAM = nil
	}
	if srv.cfg.CertificateUser != nil && !srv.cfg.RequirePassword {
		a.External = func(chains [][]*x509.Certificate) (string, error) {
			user, err := srv.cfg.CertificateUser(chains)
			if err != nil {
				return "", err
			}
			return user, login.Certificate(user, auth.Serial(chains[0][0]))
		}
		a.IsKnown = func(chains [][]*x509.Certificate) bool {
			user, err := srv.cfg.CertificateUser(chains)
			return err == nil && srv.cfg.Guard.UserID(user) != ""
		}
	}
	return a
}

// checkCertificateOwner returns an error unless the chains belong to a certificate of the user. Otherwise a client with any valid
// certificate could use the stolen password of another user.
func (srv *Server) checkCertificateOwner(chains [][]*x509.Certificate, user string) error {
	if chains == nil {
		return errors.New("amqp.tls.require demands a client certificate; present one at amqp.tls.listen or amqp.websocket.listen")
	}
	holder, err := srv.cfg.CertificateUser(chains)
	if err != nil {
		return err
	}
	if holder != user {
		return fmt.Errorf("the client certificate belongs to %q; amqp.tls.require demands that of the user who logs in", holder)
	}
	return nil
}

// revocationError returns the error that closes a connection whose login is no longer valid.
func revocationError(reason error) *amqp.Error {
	if errors.Is(reason, auth.ErrPasswordChanged) || errors.Is(reason, auth.ErrUnknownKey) {
		// The client may have a new password or token by now, so use connection:forced. Clients reconnect after that error, but
		// not after unauthorized-access.
		return amqp.Errorf(amqp.ErrCondConnectionForced, "%v", reason)
	}
	return wire.Unauthorized(reason)
}

func (h *clientConn) actor(c *endpoint.Conn) auth.Actor {
	remote := c.NetConn().RemoteAddr().String()
	if h.edge != nil {
		return auth.Actor{Via: auth.ViaRouter, Router: h.edge.Name(), Remote: remote}
	}
	var actor auth.Actor
	if h.login != nil {
		actor = h.login.Actor() // names the token's holder, if there is a token
	}
	actor.Via = auth.ViaAMQP
	actor.User = naming.UserOf(c)
	actor.Remote = remote
	return actor
}
