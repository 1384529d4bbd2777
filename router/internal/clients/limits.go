package clients

import (
	"context"
	"net"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/amqp/selector"
	"github.com/posthouse/posthouse/router/common/account"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/management"
	"github.com/posthouse/posthouse/router/internal/naming"
)

// This file limits the connections, links and memory of clients, so that one user cannot exhaust the node. Each resource is
// charged to an account in the node's ledger (account.Ledger), which refuses a charge that exceeds a limit.
//
// Two kinds of connection are not ordinary clients. An edge is a router that connects to this router on behalf of its own
// clients. A bridge moves messages to or from an external broker or another cluster.

func (srv *Server) errTooManyConnections() *amqp.Error {
	return amqp.Errorf(amqp.ErrCondResourceLimitExceeded,
		"node %s has reached its limit of %d client connections (amqp.max-connections)", srv.cfg.Node, srv.cfg.MaxConnections)
}

// admit charges a newly opened connection to its user, or returns the error for the client.
func (h *clientConn) admit(c *endpoint.Conn, open *amqp.Open) *amqp.Error {
	srv := h.server
	// Edges and bridges are admitted even at Config.MaxConnections, so that a flood of clients cannot lock them out.
	if h.edge != nil {
		h.account = srv.ledger.Unlisted(h.memoryUser(c))
		// The ledger denies the last 10% of a node-wide limit to a user who holds more than half of that limit. An edge serves
		// many users, so its connection gets a system account, which is exempt from that rule. clientConn.payer charges the
		// edge's receivers to their own users.
		if err := c.SetAccount(srv.ledger.Unlisted("$edge")); err != nil {
			return srv.overLimit(refusedConnections, err)
		}
		return nil
	}
	if h.bridge != nil {
		h.account = srv.ledger.Unlisted(model.BridgeUser)
		h.account.Charge(account.Connections, 1) // for the bridge's socket to the broker
		return nil
	}
	h.account = srv.ledger.Account(naming.UserOf(c))
	if err := h.account.Take(account.Connections, 1); err != nil {
		return srv.overLimit(refusedConnections, err)
	}
	refusal := h.admitClient(c, open)
	if refusal != nil {
		h.account.Release(account.Connections, 1)
	}
	return refusal
}

// admitClient does the remaining checks on a client's connection, after admit has counted the connection against its user.
func (h *clientConn) admitClient(c *endpoint.Conn, open *amqp.Open) (refusal *amqp.Error) {
	srv := h.server
	if refusal = management.CheckVirtualHost(open, srv.cfg.VirtualHost); refusal != nil {
		return refusal
	}
	if h.waits, refusal = parseOutageProperty(open); refusal != nil {
		return refusal
	}
	if err := c.SetAccount(h.account); err != nil {
		return srv.overLimit(refusedConnections, err)
	}
	c.LimitBuffers()
	srv.setRates(h.account)
	if !srv.cfg.Admit(c.NetConn()) {
		srv.metrics.refused.WithLabelValues(refusedConnections).Inc()
		return srv.errTooManyConnections()
	}
	h.sole, refusal = srv.claimClientID(c, open)
	return refusal
}

// overLimit counts a refusal by the ledger, and returns the error for the client.
func (srv *Server) overLimit(what string, refusal error) *amqp.Error {
	srv.metrics.refused.WithLabelValues(what).Inc()
	return amqp.Errorf(amqp.ErrCondResourceLimitExceeded, "node %s: %v", srv.cfg.Node, refusal)
}

// linkCharge is what a user is charged for a link or a temporary address: one slot of Config.MaxLinks, and memory in bytes.
type linkCharge struct {
	payer        *account.Account
	memory       uint64
	slotReleased bool
}

func (c linkCharge) take() error {
	if err := c.payer.Take(account.Links, 1); err != nil {
		return err
	}
	err := c.payer.Take(account.ConnectionMemory, c.memory)
	if err != nil {
		c.payer.Release(account.Links, 1)
	}
	return err
}

func (c linkCharge) release() {
	c.releaseSlot()
	c.payer.Release(account.ConnectionMemory, c.memory)
}

func (c *linkCharge) releaseSlot() {
	if !c.slotReleased {
		c.slotReleased = true
		c.payer.Release(account.Links, 1)
	}
}

func (h *clientConn) chargeLink(l endpoint.Link) (linkCharge, *amqp.Error) {
	if h.bridge != nil {
		h.account.Charge(account.Links, 1)
		return linkCharge{payer: h.account}, nil
	}
	charge := linkCharge{payer: h.payer(l), memory: linkMemory(l.Remote()) + h.selectorMemory(l.Remote().Source)}
	if err := charge.take(); err != nil {
		return linkCharge{}, h.server.overLimit(refusedLinks, err)
	}
	return charge, nil
}

// payer returns the account that is charged for a link. An edge's receiver is charged to the receiver's user rather than to the
// edge, so that the edge's other users can still attach.
func (h *clientConn) payer(l endpoint.Link) *account.Account {
	if _, receives := l.(*endpoint.Sender); !receives || h.edge == nil {
		return h.account
	}
	p := h.permissionsOf(l)
	if p.CheckUser(p.User) != nil || !h.server.userExists(p.User) {
		return h.account
	}
	return h.server.ledger.Account(p.User)
}

// linkMemory estimates the bytes that the router and the store keep for a link. Package endpoint charges its own part.
func linkMemory(a *amqp.Attach) uint64 {
	const (
		overhead = 3 << 10
		copies   = 2 // names, addresses and properties are also kept in keys, indexes and requests
	)
	return uint64(overhead + copies*a.Footprint())
}

// selectorMemory returns the size in bytes of a source's parsed selector. source may be nil.
func (h *clientConn) selectorMemory(source *amqp.Source) uint64 {
	if source == nil {
		return 0
	}
	// The error can be ignored. An invalid selector is refused later, and so takes no memory.
	text, _, _ := selector.FromFilters(source.Filter)
	if text == "" {
		return 0
	}
	// Parse only one selector at a time, because parsing takes up to 8 MiB, and many connections together could exhaust the
	// memory. Blocking here is safe, because a parse only computes and never waits. Acquire cannot fail, because neither a
	// deadline nor a limit on waiters (MaxWaiting) is set.
	release, _ := h.server.parsing.Acquire(context.Background(), h.account.User())
	defer release()
	return uint64(selector.CostOf(text).Memory)
}

// refuseConnection completes the handshake only to send the client an error: an open, followed by a close (2.4.3).
func (srv *Server) refuseConnection(ctx context.Context, nc net.Conn, cfg endpoint.Config, what string, reason *amqp.Error) {
	srv.metrics.refused.WithLabelValues(what).Inc()
	err := endpoint.Accept(nc, cfg, refusingHandler{err: reason}).Run(ctx)
	srv.cfg.Logger.Debug("client connection refused", "what", what, "remote", nc.RemoteAddr().String(), "error", err)
}

type refusingHandler struct {
	endpoint.BaseHandler
	err *amqp.Error
}

// Opened implements endpoint.Handler.
func (r refusingHandler) Opened(c *endpoint.Conn, _ *amqp.Open) { c.Close(r.err) }
