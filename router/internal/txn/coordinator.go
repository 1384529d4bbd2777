package txn

import (
	"slices"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/account"
	"github.com/posthouse/posthouse/router/endpoint"
)

const (
	// controlCredit is the number of requests that may be outstanding on a coordinator link.
	controlCredit = 64
	// maxControlSize bounds a declare or discharge message, in bytes.
	maxControlSize = 4 << 10
	// transactionSize estimates the memory of an empty transaction in bytes, including the goroutine that commits it.
	transactionSize = 4 << 10
)

// capabilities lists the capabilities that every coordinator offers (4.5.7).
var capabilities = []amqp.Symbol{"amqp:local-transactions", "amqp:multi-txns-per-ssn", "amqp:multi-ssns-per-txn"}

// Coordinator serves a coordinator link (AMQP 1.0, section 4.2), on which a client declares (opens) and discharges (commits or
// rolls back) transactions.
type Coordinator struct {
	conn                *Conn
	link                *endpoint.Receiver
	usesRejectedOutcome bool // errors are reported with the rejected outcome instead of by ending the link

	// Guarded by Conn.mu.
	ended      chan struct{} // closed when the link has ended
	lastCommit chan struct{} // closed when the link's latest commit has finished; nil before the first
	committing int
}

// Attach accepts a link whose target is a coordinator, and sets the link's data to a new *Coordinator.
func (c *Conn) Attach(m *Manager, l *endpoint.Receiver) {
	c.mu.Lock()
	if c.manager == nil {
		c.manager = m
		c.open = map[string]*transaction{}
		c.sources = map[*endpoint.Sender]*source{}
	}
	c.mu.Unlock()
	response := l.AttachResponse()
	// Report errors with the rejected outcome if the link's source supports that outcome. Formally, a source that lists no
	// outcomes supports only accepted (3.5.3), but Qpid Proton sends such a source and still expects rejections.
	s := response.Source
	rejects := s == nil || len(s.Outcomes) == 0 || slices.Contains(s.Outcomes, amqp.OutcomeRejected)
	l.SetData(&Coordinator{conn: c, link: l, usesRejectedOutcome: rejects, ended: make(chan struct{})})
	response.Coordinator = &amqp.Coordinator{Capabilities: capabilities}
	response.MaxMessageSize = maxControlSize
	response.RcvSettleMode = amqp.ReceiverFirst
	l.Accept(response, controlCredit)
}

// Delivered handles a declare or discharge request. It runs on the connection's reader goroutine.
func (k *Coordinator) Delivered(in *endpoint.Delivery) {
	k.conn.mu.Lock()
	defer k.conn.mu.Unlock()
	if k.endedLocked() {
		return
	}
	_, transactional := in.State.(amqp.TransactionalState)
	if in.Settled || transactional {
		k.endLocked(amqp.Errorf(amqp.ErrCondNotAllowed, "a declare or discharge must be sent unsettled, and outside of transactions"))
		return
	}
	switch request, err := amqp.DecodeControl(in.Message.Bytes()); request := request.(type) {
	case amqp.Declare:
		k.declareLocked(in.Ref, request)
	case amqp.Discharge:
		k.dischargeLocked(in.Ref, request)
	default:
		k.refuseLocked(in.Ref, amqp.Errorf(amqp.ErrCondDecodeError, "invalid message for a transaction coordinator: %v", err))
	}
}

func (k *Coordinator) declareLocked(ref endpoint.DeliveryRef, request amqp.Declare) {
	switch c := k.conn; {
	case request.GlobalID != nil:
		k.refuseLocked(ref, amqp.Errorf(amqp.ErrCondNotImplemented,
			"distributed (XA) transactions are not supported; declare a local one, without a global-id"))
	case len(c.open)+c.committing >= MaxOpen:
		k.refuseLocked(ref, rollbackError(amqp.Errorf(amqp.ErrCondResourceLimitExceeded,
			"the connection has reached its limit of %d open transactions; discharge one first", MaxOpen)))
	default:
		if err := k.link.Conn().Account().Take(account.ConnectionMemory, transactionSize); err != nil {
			k.refuseLocked(ref, rollbackError(amqp.Errorf(amqp.ErrCondResourceLimitExceeded, "%v", err)))
			return
		}
		id := c.nextID()
		c.open[string(id)] = &transaction{id: id, coordinator: k, posting: c.manager.publishers.NewPosting(id, k.link.Conn(), &c.memory)}
		c.manager.metrics.open.Inc()
		k.respond(ref, amqp.Declared{TxnID: id})
	}
}

var errIncomplete = amqp.Errorf(amqp.ErrCondTransactionRollback,
	"the transaction was rolled back: one of its messages is incomplete or was discarded, or it settles a delivery that the node "+
		"had already taken back")

func (k *Coordinator) dischargeLocked(ref endpoint.DeliveryRef, request amqp.Discharge) {
	c := k.conn
	t := c.open[string(request.TxnID)]
	if t == nil {
		k.refuseLocked(ref, errUnknownID(request.TxnID))
		return
	}
	if t.work == 0 {
		// Count the discharge of an empty transaction toward the connection's request rate limit. Such a transaction moves no
		// message, so nothing else would slow down a client that discharges them in a tight loop.
		k.link.Conn().CountRequest()
	}
	c.closeLocked(t)
	switch err := t.posting.Err(); {
	case request.Fail:
		// The client has asked for a rollback, which succeeds even if the transaction has already failed.
		c.rollBackLocked(t, failAll)
		c.manager.metrics.end(rollbackResult(err))
		k.respond(ref, amqp.Accepted{})
	case err != nil:
		// The transaction failed earlier, and has stayed open so that this discharge can report why.
		k.failLocked(t, ref, err)
	case t.pending > 0:
		// The client has sent work that never reached the transaction, such as an aborted transfer. A commit would silently omit
		// that work, so roll back.
		c.rollBackLocked(t, failNone)
		c.manager.metrics.end(resultFailed)
		k.endLocked(errIncomplete) // 4.4.1 requires the link to end
	default:
		k.startCommitLocked(t, ref)
	}
}

// failLocked rolls back a transaction that the client has asked to commit, and reports cause to the client.
func (k *Coordinator) failLocked(t *transaction, ref endpoint.DeliveryRef, cause *amqp.Error) {
	k.conn.rollBackLocked(t, failNone)
	k.conn.manager.metrics.end(rollbackResult(cause))
	err := rollbackError(cause)
	if k.usesRejectedOutcome && err.Condition == amqp.ErrCondTransactionRollback && k.link.Conn().Remote().Properties["product"] == "QpidJMS" {
		// If the rejection has the condition amqp:transaction:rollback, Qpid JMS tells the application that the commit is in
		// doubt. With any other condition, it correctly reports a rollback (AmqpTransactionCoordinator.processDeliveryUpdates).
		// So substitute another condition.
		err = &amqp.Error{Condition: amqp.ErrCondPreconditionFailed, Description: err.Description, Info: err.Info}
	}
	k.refuseLocked(ref, err)
}

func (k *Coordinator) respond(ref endpoint.DeliveryRef, state amqp.DeliveryState) {
	k.link.Grant(1, nil)
	k.link.Settle(ref, state, nil)
}

// refuseLocked reports that a request has failed (4.2, 4.3).
func (k *Coordinator) refuseLocked(ref endpoint.DeliveryRef, err *amqp.Error) {
	k.link.Conn().CountRequest()
	if k.usesRejectedOutcome {
		k.respond(ref, amqp.Rejected{Error: err})
	} else {
		k.endLocked(err)
	}
}

// endLocked ends the coordinator link with err. The link then takes no more requests.
//
// A client takes err as the result of all its outstanding requests, including a commit that is in progress and may still succeed.
// So during a commit, err is replaced by errOutcomeUnknown, which the client does not mistake for a rollback.
func (k *Coordinator) endLocked(err *amqp.Error) {
	if k.committing > 0 {
		err = errOutcomeUnknown(err.Description)
	}
	if !k.endedLocked() {
		close(k.ended)
		k.link.ForceDetach(err)
	}
}

func (k *Coordinator) endedLocked() bool {
	select {
	case <-k.ended:
		return true
	default:
		return false
	}
}

// Detached rolls back the open transactions that were declared on the link (4.1). It runs on the connection's reader goroutine.
func (k *Coordinator) Detached(how endpoint.Detached) {
	c := k.conn
	c.mu.Lock()
	defer c.mu.Unlock()
	if !k.endedLocked() {
		close(k.ended)
	}
	for _, t := range c.open {
		if t.coordinator == k {
			c.closeLocked(t)
			c.rollBackLocked(t, failuresOf(how))
			c.manager.metrics.end(rollbackResult(t.posting.Err()))
		}
	}
}
