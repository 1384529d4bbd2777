package txn

import (
	"bytes"
	"crypto/rand"
	"encoding/binary"
	"maps"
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
	// MaxWork bounds the total number of messages that one transaction sends and receives.
	MaxWork = 10_000
	// MaxOpen bounds the open and committing transactions of one connection. A JMS session has one transaction, or two during a
	// commit.
	MaxOpen = 2048
)

// Manager holds the state that all transactions of a router share.
type Manager struct {
	publishers *publisher.Manager
	store      store.Store
	timeout    time.Duration
	metrics    *metrics
}

// NewManager returns a Manager. A transaction is rolled back unless it is discharged within timeout of its first work (a message
// or an outcome). Call SetStore before any connection uses the Manager.
func NewManager(publishers *publisher.Manager, timeout time.Duration, r prometheus.Registerer) *Manager {
	return &Manager{publishers: publishers, timeout: timeout, metrics: newMetrics(r)}
}

// SetStore sets the store that commits the stored part of transactions.
func (m *Manager) SetStore(s store.Store) { m.store = s }

// Conn holds the transactions of one connection. A transaction's ID is valid on every link of the connection. The zero value has
// no transactions. Unless stated otherwise, the methods must be called on the connection's reader goroutine.
type Conn struct {
	manager *Manager // nil until a coordinator is attached
	// prefix is the random start of every transaction ID, so that an ID from another connection matches no transaction here.
	prefix [8]byte
	lastID uint64
	memory publisher.PostingAccount
	timed  atomic.Int64 // the number of open transactions that hold work

	// mu guards the fields below. Lock order: mu comes before the locks of links, subscribers and the store.
	mu         sync.Mutex
	open       map[string]*transaction // declared and not yet discharged, by ID
	committing int
	sources    map[*endpoint.Sender]*source
}

// transaction is a declared transaction. Conn.mu guards the retirements field. The other fields belong to the reader goroutine
// until the discharge, and then to the goroutine that commits.
type transaction struct {
	id          []byte
	coordinator *Coordinator // the link that declared the transaction
	// posting holds the posted messages and the transaction's error. Once posting.Err is set, the transaction can only roll back.
	posting     *publisher.Posting
	retirements []*retirement // oldest first
	work        int           // the number of messages and outcomes
	stateBytes  int64         // memory of the outcomes, in bytes
	pending     int           // pending counts the work that PendingWork has announced and that has not arrived.
	timer       *time.Timer   // the timeout; runs while the transaction holds work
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

// issued reports whether id has this connection's prefix, and so probably belongs to a current or past transaction of the
// connection.
func (c *Conn) issued(id []byte) bool { return c.lastID > 0 && bytes.HasPrefix(id, c.prefix[:]) }

func errUnknownID(id []byte) *amqp.Error {
	return amqp.Errorf(amqp.ErrCondTransactionUnknownID, "transaction %x is not open on this connection; declare a new one", id)
}

// PendingWork records that the client has begun to send a message or an outcome in the transaction id. The transaction cannot
// commit unless that work arrives. See endpoint.Handler.PendingWork.
func (c *Conn) PendingWork(id []byte) {
	if t := c.open[string(id)]; t != nil {
		t.pending++
	}
}

// Post adds an incoming message to a transaction. id is the transaction ID from the message's delivery state. The message is
// refused if that transaction is not open.
func (c *Conn) Post(id []byte, l *endpoint.Receiver, p *publisher.Publisher, in *endpoint.Delivery) {
	b := l.Conn().Batch()
	t := c.open[string(id)] // no lock is needed, because only this goroutine modifies the map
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

// addWork counts a message or an outcome. The timeout starts with the first work and not with the declare, because a JMS session
// declares its next transaction as soon as the previous transaction ends, and may then be idle for any length of time.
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

// expire rolls back the work of t after a timeout, unless the client discharges t first. t stays open, so that a later commit
// request is refused with err. expire may be called on any goroutine.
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

// closeLocked removes t from the open transactions, which invalidates its ID, and stops the timeout.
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

// failures says which deliveries of a rolled-back transaction count a failed attempt toward max-deliveries.
type failures uint8

const (
	failNone failures = iota // the router or the store has ended the transaction
	// failOldest applies when the client has ended or lost a link. Only the oldest delivery may count, because the client was
	// presumably processing it (store.Abandoned).
	failOldest
	failAll // the client has rolled back, or has taken too long
)

// failuresOf returns the failures to count when a transaction is rolled back because a link has ended.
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

// rollbackError converts cause into an error that reports a rollback (4.5.8), unless it already reports a rollback or a
// transaction timeout. A converted error keeps the original condition in its info map, under "cause".
func rollbackError(cause *amqp.Error) *amqp.Error {
	if cause.Condition == amqp.ErrCondTransactionTimeout || cause.Condition == amqp.ErrCondTransactionRollback {
		return cause
	}
	err := amqp.Errorf(amqp.ErrCondTransactionRollback, "the transaction was rolled back: %s", cause.Description)
	err.Info = map[amqp.Symbol]any{"cause": cause.Condition}
	maps.Copy(err.Info, cause.Info)
	return err
}
