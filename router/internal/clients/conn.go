package clients

import (
	"slices"
	"sync"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/account"
	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/edgeserver"
	"github.com/posthouse/posthouse/router/internal/forward/publisher"
	"github.com/posthouse/posthouse/router/internal/management"
	"github.com/posthouse/posthouse/router/internal/naming"
	"github.com/posthouse/posthouse/router/internal/txn"
	"github.com/posthouse/posthouse/router/internal/wire"
)

// clientConn is the endpoint.Handler of the connection of a client, a bridge to an external broker, or an edge router. It passes
// each event to the object that serves the link, which is stored in the link's Data: a *publisher.Publisher, a *consumer
// (non-durable receiver), a *durableLink (receiver of stored messages), a *txn.Coordinator, a *management.Pair or a *quorumLink
// (receiver that watches the router's health).
type clientConn struct {
	endpoint.BaseHandler
	server       *Server
	named        map[linkName]endpoint.Link // non-durable links, by name
	entry        *connectionEntry           // nil before Opened, and if the connection was refused
	edge         *edgeserver.Conn           // nil for a client's connection
	login        *auth.Login                // nil for an edge's connection
	bridge       *model.Bridge              // nil unless the connection belongs to a bridge
	account      *account.Account           // nil before Opened
	transactions txn.Conn
	management   management.Conn
	refusal      *amqp.Error
	sole         *soleConnection // nil unless the client has asked for a unique container-id
	temporaries  ownedTemporaries
	orphans      orphanedSenders
	work         connWork
	expiry       *loginExpiry // nil unless the login expires; see closeAtExpiry
	// waits is set if the client's requests wait while the store is unavailable, instead of failing (see propOutage). It is never
	// set for an edge or a bridge.
	waits      bool
	isRabbitMQ bool // the client uses one of RabbitMQ's libraries

	mu          sync.Mutex                   // guards the fields below, which reauthorize uses from other goroutines
	links       map[endpoint.Link]linkCharge // the links that count against Config.MaxLinks
	permissions *auth.Permissions            // of the client, or of the edge as a whole
}

func (srv *Server) newClientConn() *clientConn {
	h := &clientConn{server: srv, links: map[endpoint.Link]linkCharge{}}
	h.work.transactions = &h.transactions
	h.orphans.limit = min(maxOrphanedSenders, int(srv.cfg.HandleMax/4))
	return h
}

// Opened registers the connection, or refuses it if the connection limit is reached or its client ID is in use.
func (h *clientConn) Opened(c *endpoint.Conn, open *amqp.Open) {
	// Extend the open frame of a refusal too. Otherwise RabbitMQ's clients would report a missing version instead of the reason.
	management.ExtendOpen(c, open, h.server.cfg.Node)
	h.refusal = h.admit(c, open)
	if h.refusal != nil {
		c.Close(h.refusal)
		return
	}
	c.ChargeTo(h.memoryUser(c))
	h.work.conn.Store(c)
	h.temporaries.server = h.server
	h.temporaries.payer = h.account
	h.isRabbitMQ = management.IsRabbitMQClient(open)
	if isQpidJMS(open) {
		// Never let the session window close for Qpid JMS. When a flow reopens the window in the middle of a message, that client
		// may leave the last frame unflushed until its next heartbeat (AmqpProvider.pumpToProtonTransport).
		c.UnlimitWindows()
	}
	if isRabbitMQShovel(open) {
		// The shovel of RabbitMQ 4.0 crashes when the session window closes before its link credit is used up.
		c.UnlimitWindows()
	}
	if slices.Contains(open.OfferedCapabilities, wire.CapabilityForward) {
		// The peer is another cluster that forwards messages here, and the long round trip needs a large window. Without a
		// window, the router can throttle the peer only by not reading the socket. That is acceptable here, because it delays no
		// unrelated link.
		c.UnlimitWindows()
	}
	h.server.metrics.connections.Inc()
	h.expiry = h.closeAtExpiry(c) // Set h.expiry before connections.add makes h visible to other goroutines.
	h.entry = h.server.connections.add(c, h)
	// Load the permissions after connections.add, because AuthChanged updates only listed connections, and a revocation in
	// between would be missed.
	h.reauthorize(c)
}

func isQpidJMS(open *amqp.Open) bool { return open.Properties["product"] == "QpidJMS" }

// isRabbitMQShovel recognizes RabbitMQ's Erlang client, which the shovel uses, by its product name.
func isRabbitMQShovel(open *amqp.Open) bool { return open.Properties["product"] == "AMQP 1.0 client" }

// memoryUser returns the user that is charged for the connection's messages. An edge counts as one user.
func (h *clientConn) memoryUser(c *endpoint.Conn) string {
	if h.edge != nil {
		return naming.EdgeUserPrefix + h.edge.Name()
	}
	return c.Identity()
}

// Closed unregisters the connection.
func (h *clientConn) Closed(c *endpoint.Conn, err error) {
	if h.entry == nil {
		return
	}
	if l, ok := c.Data().(detachedSubs); ok {
		l.parentEnded(store.ConnectionClose)
		for key := range l {
			l.remove(key)
		}
	}
	if h.expiry != nil {
		h.expiry.stop()
	}
	h.temporaries.close()
	h.management.Close()
	h.sole.release()
	h.server.metrics.connections.Dec()
	h.server.connections.remove(h.entry)
	if h.edge == nil {
		h.account.Release(account.Connections, 1)
	}
}

// Delivered routes a published message, or handles a request to a transaction coordinator or to /management.
func (h *clientConn) Delivered(r *endpoint.Receiver, d *endpoint.Delivery) {
	switch l := r.Data().(type) {
	case *publisher.Publisher:
		if !h.work.processesPublish(d) {
			return
		}
		h.server.metrics.published.Inc()
		if state, ok := d.State.(amqp.TransactionalState); ok {
			h.transactions.Post(state.TxnID, r, l, d)
		} else {
			l.Delivered(d, nil, r.Conn().Batch())
		}
	case *txn.Coordinator:
		l.Delivered(d)
	case *management.Pair:
		l.Delivered(d)
	}
}

// SenderState handles a delivery that its publisher has settled.
func (h *clientConn) SenderState(r *endpoint.Receiver, ref endpoint.DeliveryRef, state amqp.DeliveryState, settled bool) {
	if p, ok := r.Data().(*publisher.Publisher); ok && settled {
		p.Settled(ref, state, r.Conn().Batch())
	}
}

// Outcome handles a subscriber's disposition.
func (h *clientConn) Outcome(s *endpoint.Sender, o *endpoint.Outcome) {
	// For RabbitMQ's clients, treat undeliverable-here as a rejection whose annotations go to the dead letter.
	if modified, ok := o.State.(amqp.Modified); ok && modified.UndeliverableHere && h.isRabbitMQ {
		o.State = model.Discard(modified.MessageAnnotations)
	}
	if l, ok := s.Data().(*durableLink); ok {
		l.noteProgress(o)
	}
	if h.transactions.AppliesTo(o) && h.retire(s, o) {
		return
	}
	switch l := s.Data().(type) {
	case *consumer:
		// The outcome goes to the publisher, which must not see internal annotations, such as the one with which an edge reports
		// that its client left the message unsettled (store.Abandoned).
		o.State = amqp.WithoutReserved(o.State)
		l.Outcome(o, s.Conn().Batch())
	case *durableLink:
		if _, stored := o.Cookie.(store.Handle); !stored {
			l.direct.Outcome(o, s.Conn().Batch()) // a direct message from before the address became a queue
		} else {
			l.outcome(o)
		}
	}
}

// Credit sends the messages that were waiting for credit, and answers a flow that has the drain flag.
func (h *clientConn) Credit(s *endpoint.Sender) {
	b := s.Conn().Batch()
	switch l := s.Data().(type) {
	case *consumer:
		l.credit(b)
	case *durableLink:
		if l.lookup != nil {
			// A lookup (a link that only finds a subscription by name) has no messages to send, so it must not answer the drain
			// flag.
			l.lookup.consumeIfAsked()
		} else {
			l.flow()
		}
	case *management.Pair:
		l.Credit()
	case *quorumLink:
		if s.Draining() {
			s.Drained(b)
		}
	}
}

// Detached releases the state of a link.
func (h *clientConn) Detached(l endpoint.Link, d endpoint.Detached) {
	h.mu.Lock()
	charge, counted := h.links[l]
	delete(h.links, l)
	h.mu.Unlock()
	if counted {
		charge.release()
	}
	h.releaseName(l)
	if s, ok := l.(*endpoint.Sender); ok {
		h.transactions.SourceDetached(s, d)
	}
	switch x := l.Data().(type) {
	case *quorumLink:
		x.detached()
	case *txn.Coordinator:
		x.Detached(d)
	case *management.Pair:
		x.Detached(l)
	case *publisher.Publisher:
		x.Close(d)
		h.orphans.remove(l)
	case *consumer:
		x.close()
	case *durableLink:
		x.detached(d)
		if x.queue {
			h.server.queueLinks.Remove(x)
			h.management.RemoveConsumer(x.claim, x.wasAttached())
		}
	}
	h.temporaries.detached(l, d)
}

// Ended handles the end of a session. A subscription whose link was detached earlier may expire with the session or with the
// connection. Ended therefore notifies these subscriptions, and moves them to the connection's Data, so that Closed can notify
// them again.
func (h *clientConn) Ended(s *endpoint.Session, err *amqp.Error) {
	l, ok := s.Data().(detachedSubs)
	if !ok {
		return
	}
	l.parentEnded(store.SessionEnd)
	if all, ok := s.Conn().Data().(detachedSubs); ok {
		for key, sub := range l {
			l.remove(key)
			all.add(key, sub)
		}
	} else {
		s.Conn().SetData(l)
	}
}

// StreamEnded handles the end of a large published message.
func (h *clientConn) StreamEnded(r *endpoint.Receiver, st *endpoint.Stream, complete bool) {
	if p, ok := r.Data().(*publisher.Publisher); ok {
		p.StreamEnded(st, complete, r.Conn().Batch())
	}
}
