package clients

import (
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/txn"
)

// This file connects a client's links to its transactions, which package txn implements.

func (h *clientConn) attachCoordinator(l *endpoint.Receiver) *amqp.Error {
	if h.server.uplink != nil || h.edge != nil {
		return amqp.Errorf(amqp.ErrCondNotImplemented, "an edge router does not support transactions; connect to an interior router")
	}
	if err := h.checkProperties(l.Remote(), "a transaction coordinator"); err != nil {
		return err
	}
	h.claimName(l)
	if !h.transactions.InUse() {
		// The connection starts using transactions. A rollback must not lose messages, so from now on its non-durable receivers
		// get released messages again.
		for _, other := range h.named {
			if c, ok := other.Data().(*consumer); ok {
				c.EnableRedelivery()
			}
		}
	}
	h.transactions.Attach(h.server.transactions, l)
	return nil
}

// PendingWork implements endpoint.Handler. It keeps a transaction from committing while some of the transaction's work has not
// arrived.
func (h *clientConn) PendingWork(_ *endpoint.Conn, txnID []byte) { h.transactions.PendingWork(txnID) }

// retire offers a subscriber's disposition to the connection's transactions, and reports whether a transaction has taken the
// disposition. (Retiring is AMQP's term for applying an outcome within a transaction.)
func (h *clientConn) retire(s *endpoint.Sender, o *endpoint.Outcome) bool {
	d := txn.Delivery{Link: s}
	var stored *durableLink
	switch l := s.Data().(type) {
	case *consumer:
		d.Subscriber = l.Subscriber
	case *durableLink:
		if _, isStored := o.Cookie.(store.Handle); !isStored {
			d.Subscriber = l.direct.Subscriber
		} else {
			stored, d.Subscription, d.Handle = l, l.subscription(), o.Cookie.(store.Handle)
			d.Browsed = l.request.Browse
		}
	}
	taken := h.transactions.Outcome(d, o)
	if taken && stored != nil {
		// When a link is lost, abandoned.settle blames the oldest unsettled message for the crash, unless the client has just
		// requeued an earlier message. This outcome is not committed yet, so record it as a requeue. Otherwise a crash now would
		// be blamed on the next message, which was only prefetched.
		stored.abandoned.observe(d.Handle, amqp.Released{})
	}
	return taken
}
