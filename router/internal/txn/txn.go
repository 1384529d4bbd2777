// Package txn is the transactional resource of AMQP 1.0 part 4: it serves coordinator links, and holds the work of
// local transactions until they are discharged. Section numbers refer to the specification. DESIGN.md explains the
// decisions.
package txn

import (
	"bytes"
	"crypto/rand"
	"encoding/binary"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/account"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/forward/publisher"
)

const (
	// MaxWork bounds the messages that one transaction sends and receives, taken together.
	MaxWork = 10_000
	// MaxOpen bounds the transactions of one connection. A JMS session has one, and two while it commits.
	MaxOpen = 2048
)

// Manager is what the transactions of one router share.
type Manager struct {
	publishers *publisher.Manager
	store      store.Store
	timeout    time.Duration
	metrics    *metrics
}

// NewManager returns a manager whose transactions are rolled back if they are not discharged within timeout of their
// first work. Call SetStore before any connection uses it.
func NewManager(publishers *publisher.Manager, timeout time.Duration, r prometheus.Registerer) *Manager {
	return &Manager{publishers: publishers, timeout: timeout, metrics: newMetrics(r)}
}

// SetStore sets the store that commits the stored part of transactions.
func (m *Manager) SetStore(s store.Store) { m.store = s }

// Conn holds the transactions of one connection, on any of whose links their ids are valid. The zero value has none.
// Unless stated otherwise, its methods must be called on the connection's reader goroutine.
type Conn struct {
	manager *Manager // nil until a coordinator is attached
	prefix  [8]byte  // begins every id, so that the ids of other connections are unknown here
	lastID  uint64
	memory  publisher.PostingAccount
	timed   atomic.Int64 // the open transactions that hold work

	// mu is taken before the locks of links, subscribers and the store.
	mu         sync.Mutex
	open       map[string]*transaction // declared and not discharged, by id
	committing int
	sources    map[*endpoint.Sender]*source
}

// transaction is a declared transaction. Conn.mu guards its retirements. The other fields belong to the reader
// goroutine, and after the discharge to the goroutine that commits.
type transaction struct {
	id          []byte
	coordinator *Coordinator       // that declared it
	posting     *publisher.Posting // its error is the transaction's: once it is set, the transaction can only roll back
	retirements []*retirement      // oldest first
	work        int                // messages and outcomes
	stateBytes  int64              // memory of the outcomes
	pending     int                // work that the client has begun to send and that has not arrived
	timer       *time.Timer        // runs while the transaction holds work
}

// InUse reports whether the connection has ever had a coordinator link.
func (c *Conn) InUse() bool { return c.manager != nil }

func (c *Conn) nextID() []byte {
	if c.lastID == 0 {
		_, _ = rand.Read(c.prefix[:]) // never fails
	}
	c.lastID++
	return binary.BigEndian.AppendUint64(c.prefix[:], c.lastID)
}

// issued reports whether id looks like that of a transaction which this connection has or had.
func (c *Conn) issued(id []byte) bool { return c.lastID > 0 && bytes.HasPrefix(id, c.prefix[:]) }

func errUnknownID(id []byte) *amqp.Error {
	return amqp.Errorf(amqp.ErrCondTransactionUnknownID, "transaction %x is not open on this connection; declare a new one", id)
}

// PendingWork implements endpoint.Handler.PendingWork.
func (c *Conn) PendingWork(id []byte) {
	if t := c.open[string(id)]; t != nil {
		t.pending++
	}
}

// Post adds a message, whose state names the transaction id, to that transaction.
func (c *Conn) Post(id []byte, l *endpoint.Receiver, p *publisher.Publisher, in *endpoint.Delivery) {
	b := l.Conn().Batch()
	t := c.open[string(id)] // only this goroutine modifies the map
	if t == nil {
		p.Refuse(in, errUnknownID(id), b)
		return
	}
	// PendingWork counted this message when its transfer began.
	t.pending--
	c.addWork(t)
	p.Delivered(in, t.posting, b)
}

var errTooMuchWork = amqp.Errorf(amqp.ErrCondResourceLimitExceeded,
	"a transaction may send and receive at most 10,000 messages; commit more often")

// addWork counts a message or an outcome. The first one starts the timeout: a JMS session declares its next transaction
// as soon as one ends, however long it is idle afterwards.
func (c *Conn) addWork(t *transaction) {
	t.work++
	if t.work > MaxWork {
		t.posting.Fail(errTooMuchWork)
	}
	if t.timer == nil {
		c.timed.Add(1)
		timeout := c.manager.timeout
		t.timer = time.AfterFunc(timeout, func() {
			c.expire(t, amqp.Errorf(amqp.ErrCondTransactionTimeout,
				"the transaction was not committed within %v (amqp.transaction-timeout); commit sooner, and receive at most "+
					"max-in-flight messages from a queue or subscription in one transaction", timeout))
		})
	}
}

// expire rolls back the work of t, unless it is discharged first. t stays open, so that its commit can report err. It
// may be called on any goroutine.
func (c *Conn) expire(t *transaction, err *amqp.Error) {
	t.coordinator.link.Post(func() {
		c.mu.Lock()
		defer c.mu.Unlock()
		// The discharge may have arrived before this function runs.
		if c.open[string(t.id)] == t {
			t.posting.Fail(err)
			c.rollBackLocked(t, failAll)
		}
	})
}

// closeLocked ends the validity of t's id.
func (c *Conn) closeLocked(t *transaction) {
	delete(c.open, string(t.id))
	t.coordinator.link.Conn().Account().Release(account.ConnectionMemory, transactionSize)
	t.stopTimer()
}

func (t *transaction) stopTimer() {
	if t.timer != nil {
		t.timer.Stop()
		t.timer = nil
		t.coordinator.conn.timed.Add(-1)
	}
}

// failures says which deliveries of a transaction that is rolled back count a failure toward max-deliveries.
type failures uint8

const (
	failNone   failures = iota // the router or the store has ended the transaction
	failOldest                 // the client has ended or lost a link, as for unsettled deliveries
	failAll                    // the client has rolled back, or has taken too long
)

// failuresOf returns the failures for the end of a link that a transaction needs.
func failuresOf(how endpoint.Detached) failures {
	if how.Local {
		return failNone
	}
	return failOldest
}

// rollBackLocked undoes the work that t holds.
func (c *Conn) rollBackLocked(t *transaction, f failures) {
	t.stopTimer()
	t.posting.Discard()
	c.undoLocked(t.retirements, f)
	t.retirements = nil
}

// rollbackError returns the error that reports a rollback (4.5.8). Its info has that of the cause, and the cause's
// condition.
func rollbackError(cause *amqp.Error) *amqp.Error {
	if cause.Condition == amqp.ErrCondTransactionTimeout || cause.Condition == amqp.ErrCondTransactionRollback {
		return cause
	}
	err := amqp.Errorf(amqp.ErrCondTransactionRollback, "the transaction was rolled back: %s", cause.Description)
	err.Info = map[amqp.Symbol]any{"cause": cause.Condition}
	for key, value := range cause.Info {
		err.Info[key] = value
	}
	return err
}
