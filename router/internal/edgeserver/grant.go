package edgeserver

import (
	"context"
	"slices"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/router/internal/wire"
)

// An edge is a router that connects to this node on behalf of its own clients, and is not a cluster member. The edge's grant
// (auth.Grant) lists the users that the edge may act for, and the addresses that it may use. A trusted edge needs no grant (see
// auth.Guard.Trusts). This file enforces the grant, and applies changes of the grant to connected edges.

// Name returns the edge's name, or "" until the connection has opened.
func (ec *Conn) Name() string { return ec.name }

// check authorizes a request in a control message against the edge's grant, and records any denial. Links are authorized by the
// client handler instead.
func (ec *Conn) check(action auth.Action, address string) error {
	guard := ec.server.local.Guard
	err := guard.Router(ec.name).Check(action, address)
	if err != nil {
		guard.Denied(auth.Actor{Via: auth.ViaRouter, Router: ec.name, Remote: ec.conn.NetConn().RemoteAddr().String()}, err)
	}
	return err
}

// AuthChanged tells Run that the auth state (the users, roles and grants) has changed. It does not block.
func (srv *Server) AuthChanged() { srv.authChanged.Notify() }

// Run applies changes of the auth state until ctx is done: it sends each edge the current users, and disconnects the edges whose
// grants have changed. With thousands of edges, this work would take too long on the goroutine that calls AuthChanged.
func (srv *Server) Run(ctx context.Context) {
	for {
		select {
		case <-ctx.Done():
			return
		case <-srv.authChanged:
		}
		for _, ec := range srv.list() {
			ec.checkGrant()
		}
		srv.broadcast(func(ec *Conn) { ec.authDirty = true })
	}
}

// checkGrant closes the connection if the edge is no longer admitted, or if the addresses in the edge's grant have changed. In
// the second case the edge reconnects and again lists the addresses that its clients receive from, which are then checked against
// the new grant.
func (ec *Conn) checkGrant() {
	guard := ec.server.local.Guard
	if err := guard.Admit(ec.name, false); err != nil {
		ec.conn.Close(wire.Unauthorized(err))
		return
	}
	if ec.grant == nil {
		return // the edge was trusted when it connected, so there is no grant to compare
	}
	grant := guard.Grant(ec.name) // nil if the edge has become trusted since Opened
	if grant == nil || !slices.Equal(ec.grant.Addresses, grant.Addresses) {
		ec.conn.Close(amqp.Errorf(amqp.ErrCondConnectionForced, "the addresses that are granted to edge %s have changed", ec.name))
	}
}

// Payer implements publisher.EdgeConn.
func (ec *Conn) Payer(user auth.UserHash) string { return ec.server.local.Guard.Payer(ec.name, user) }
