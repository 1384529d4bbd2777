package txn

import (
	"bytes"
	"cmp"
	"slices"
	"unsafe"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/forward/subscriber"
	"github.com/posthouse/posthouse/router/internal/wire"
)

// This file handles acknowledgements within a transaction, which AMQP calls transactional retirement (4.4.2). The router holds
// back the client's outcome for a received message until the transaction commits or rolls back. A message is either stored (it
// comes from a queue or durable subscription) or direct (it was forwarded to a non-durable subscriber without being stored).

// Delivery identifies the origin of a message that a client has received: either a non-durable Subscriber, or a Subscription in
// the store. Both are nil if the store has already ended the link.
type Delivery struct {
	Link         *endpoint.Sender
	Subscriber   *subscriber.Subscriber
	Subscription store.Subscription
	Handle       store.Handle // identifies the delivery within Subscription
	Browsed      bool         // the link only browses, so no outcome removes the message from Subscription
}

// key returns the delivery's key in source.byKey. The key is normally the cookie that the router attached when it sent the
// message, which for a stored message is the store.Handle. Several deliveries of direct messages may have the same cookie, so
// their key is the AMQP delivery-id (o.ID) once they have been sent.
func (d Delivery) key(o *endpoint.Outcome) any {
	if d.Subscriber != nil && o.Sent {
		return o.ID
	}
	return o.Cookie
}

// retirement is the outcome that a client has given to a delivery within a transaction (4.4.2). Conn.mu guards all retirements.
//
//  1. Conn.Outcome creates the retirement, and withholds the outcome from the delivery's queue or subscription.
//  2. A commit applies the outcome (applyLocked), and a rollback undoes it (undoLocked).
//  3. Either way, forgetLocked then releases the retirement.
type retirement struct {
	Delivery
	txn     *transaction
	index   any // the key in source.byKey
	cookie  any
	ref     endpoint.SendRef
	outcome amqp.DeliveryState // the outcome to apply at the commit
	charge  int64              // bytes charged to the memory budget

	// fallback is an outcome that the client has sent later, outside of the transaction. A rollback applies it.
	fallback   amqp.DeliveryState
	settled    bool // the delivery is settled, so the link will report no further endpoint.Outcome
	overdue    bool // the ack-timeout has passed
	committing bool
	// finished means that the outcome has been applied or undone. If the delivery is not settled by then, the retirement stays in
	// source.byKey for a while, so that further dispositions of the delivery are ignored; see forgetLocked.
	finished bool
}

// retirementSize is the memory of a retirement and its entry in source.byKey, in bytes, without the outcomes.
const retirementSize = int64(unsafe.Sizeof(retirement{})) + 96

// maxStateBytes bounds the memory that one transaction uses for the errors and annotations in its outcomes. Beyond the bound,
// retainLocked shortens them.
const maxStateBytes = 8 << 20

// source indexes the retirements of one link on which the client receives.
type source struct {
	byKey      map[any]*retirement
	unfinished int
	deferred   []func() // calls to the store that lingeringSubscription has postponed until unfinished is 0
	detached   bool
}

// removesStored reports whether the outcome removes a stored message, and is therefore part of store.Commit. An outcome that
// requeues the message need not be part of that atomic commit, because a crash would requeue the message too.
func (r *retirement) removesStored() bool {
	return r.Subscription != nil && !r.Browsed && removes(r.outcome)
}

func removes(outcome amqp.DeliveryState) bool {
	switch outcome.(type) {
	case amqp.Accepted, amqp.Rejected:
		return true
	}
	return false
}

// AppliesTo reports whether o may involve a transaction, in which case the caller must pass o to Conn.Outcome. AppliesTo is cheap
// for a connection without transactions.
func (c *Conn) AppliesTo(o *endpoint.Outcome) bool {
	_, transactional := o.State.(amqp.TransactionalState)
	return transactional || c.InUse()
}

// Outcome handles a client's disposition of d. It returns false if no transaction is involved, in which case the caller must
// handle o.
func (c *Conn) Outcome(d Delivery, o *endpoint.Outcome) (handled bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if s := c.sources[d.Link]; s != nil && s.byKey[d.key(o)] != nil {
		// The delivery already has an outcome in a transaction.
		c.updateLocked(s.byKey[d.key(o)], o)
		return true
	}
	state, transactional := o.State.(amqp.TransactionalState)
	if !transactional {
		return false
	}
	// o.Revoked means that the router has already ended the delivery, because the ack-timeout has passed.
	r := &retirement{Delivery: d, index: d.key(o), cookie: o.Cookie, ref: o.Ref, settled: o.Final, overdue: o.Revoked,
		txn: c.open[string(state.TxnID)]}
	switch {
	case r.txn == nil:
		// The transaction is not open, so the outcome is treated as rolled back.
		r.undo(failNone)
		// Detach the link only if this connection has never issued the ID. A known ID need not be the client's mistake: the
		// router may have ended the coordinator link, and with it the transaction, while the outcome was in transit.
		if !c.issued(state.TxnID) {
			d.Link.Detach(true, errUnknownID(state.TxnID))
		}
	case d.Subscriber == nil && d.Subscription == nil:
		// The store has ended the link and taken the message back, so the outcome cannot be committed.
		r.txn.posting.Fail(errLinkEnded(d.Link))
	case state.Outcome == nil && !o.Final: // the client has named the transaction, but no outcome yet
	default:
		if r.overdue {
			// The ack-timeout has requeued the message, and another consumer may have received it. So the transaction must not
			// commit.
			r.txn.posting.Fail(amqp.Errorf(amqp.ErrCondTransactionTimeout,
				"the transaction was rolled back: a message on link %.64q exceeded its ack-timeout before it was acknowledged, or "+
					"waited in the prefetch buffer behind one that did; commit sooner, or raise the ack-timeout", d.Link.Name()))
		}
		c.retireLocked(r, state.Outcome)
	}
	return true
}

// budget returns the memory budget of the transaction's user.
func (r *retirement) budget() *endpoint.Budget { return r.txn.coordinator.link.Conn().Budget() }

// retireLocked adds r to its transaction, even if the transaction has failed. If the message were requeued at once instead, it
// would be redelivered to the client and acknowledged in the same failed transaction, again and again.
func (c *Conn) retireLocked(r *retirement, outcome amqp.DeliveryState) {
	t := r.txn
	c.addWork(t)
	if !wire.IsOutcome(outcome) {
		// The client has settled the delivery without an outcome, so the default outcome from the link's attach applies (3.5.3).
		outcome = cmp.Or(r.defaultOutcome(), amqp.DeliveryState(amqp.Modified{DeliveryFailed: true}))
	}
	r.outcome = c.retainLocked(r, outcome)
	r.charge += retirementSize
	r.budget().Charge(retirementSize)
	t.retirements = append(t.retirements, r)
	s := c.sources[r.Link]
	if s == nil {
		s = &source{byKey: map[any]*retirement{}}
		c.sources[r.Link] = s
	}
	s.byKey[r.index] = r
	s.unfinished++
}

// retainLocked returns the form of a client's outcome that r keeps until the transaction ends, and charges its size to the user's
// memory budget. The outcome's error and annotations are shortened if the transaction would exceed maxStateBytes, or if the
// budget is exhausted.
func (c *Conn) retainLocked(r *retirement, outcome amqp.DeliveryState) amqp.DeliveryState {
	outcome = amqp.WithoutReserved(outcome)
	if r.txn.stateBytes+amqp.StateFootprint(outcome) > maxStateBytes || r.budget().Exhausted() {
		outcome = amqp.ShortenState(outcome, amqp.ShortStateBytes)
	}
	size := amqp.StateFootprint(outcome)
	r.txn.stateBytes += size
	r.charge += size
	r.budget().Charge(size)
	return outcome
}

// updateLocked handles a further disposition of a delivery that has an outcome in a transaction.
func (c *Conn) updateLocked(r *retirement, o *endpoint.Outcome) {
	r.settled = o.Final
	state, transactional := o.State.(amqp.TransactionalState)
	switch {
	case r.finished:
		// A commit or rollback has already given the delivery its outcome. Ignore o, so that the subscription does not get a
		// second outcome.
	case wire.IsOutcome(o.State) && r.fallback == nil:
		// The client has sent an outcome outside of the transaction. That outcome applies only if the transaction rolls back.
		r.fallback = c.retainLocked(r, o.State)
	case transactional && !bytes.Equal(state.TxnID, r.txn.id): // 4.4.2
		// A delivery can belong to only one transaction. Fail both transactions, unless they are already discharged.
		err := amqp.Errorf(amqp.ErrCondTransactionRollback, "the transaction was rolled back: a delivery has outcomes in two transactions")
		for _, t := range []*transaction{c.open[string(state.TxnID)], c.open[string(r.txn.id)]} {
			if t != nil {
				t.posting.Fail(err)
				t.coordinator.endLocked(err)
			}
		}
	}
}

// applyLocked gives a delivery the outcome of its committed transaction.
func (c *Conn) applyLocked(r *retirement) {
	r.settle(r.outcome)
	if !r.removesStored() {
		// store.Commit has applied only the outcomes that remove a stored message. Any other outcome, such as released or the
		// outcome of a direct message, still has to be passed to the delivery's subscription or subscriber.
		r.report(r.outcome)
	}
	c.forgetLocked(r)
}

// undoLocked rolls back the retirements in list. The list must be ordered oldest first, because failOldest applies only to the
// first unfinished retirement.
func (c *Conn) undoLocked(list []*retirement, f failures) {
	for _, r := range list {
		// SourceDetached may have undone the retirement already.
		if r.finished {
			continue
		}
		if r.undo(f) {
			// The client keeps the delivery and will send another outcome. Conn.Outcome would ignore that outcome if r were still
			// in source.byKey. So pretend that the delivery is settled, which makes forgetLocked remove r at once.
			r.settled = true
		}
		c.forgetLocked(r)
		if f == failOldest {
			f = failNone
		}
	}
}

// undo rolls back the outcome (4.4.4.2), and reports whether the client keeps the delivery. The first matching case applies:
//   - If the client has also sent an outcome outside of the transaction (r.fallback), the delivery gets that outcome.
//   - If the delivery is neither settled nor overdue, the client keeps it.
//   - Otherwise the delivery gets the link's default outcome, or is requeued as a failed attempt. f says which deliveries of the
//     transaction count as failed: none, the oldest or all.
func (r *retirement) undo(f failures) (acquired bool) {
	outcome := r.fallback
	isAbandoned := f == failOldest && r.Subscription != nil && !r.overdue
	switch byDefault := r.defaultOutcome(); {
	case outcome != nil:
		// Keep the fallback.
	case !r.settled && !r.overdue:
		return true
	case isAbandoned && !removes(byDefault):
		outcome = store.Abandoned(byDefault)
	case r.overdue || (!removes(byDefault) && (f != failNone || r.Subscriber != nil)):
		// Requeue the message as a failed attempt. That happens to an overdue delivery whatever the link's default outcome is. If
		// the default outcome would requeue the message anyway, it also happens in two more cases:
		//   - f is not failNone, so this rollback counts toward the message's max-deliveries.
		//   - The message is direct. The client may have seen the message, so it must be marked as a redelivery (guarantee G4).
		modified, _ := byDefault.(amqp.Modified)
		modified.DeliveryFailed = true
		outcome = modified
	case r.Subscriber != nil:
		// The message is direct, and the default outcome removes it.
		outcome = byDefault
	}
	// For a stored message, outcome may still be nil. The store then applies the default outcome and counts no failure.
	r.settle(outcome)
	r.report(outcome)
	return false
}

func (r *retirement) defaultOutcome() amqp.DeliveryState {
	if s := r.Link.Remote().Source; s != nil && wire.IsOutcome(s.DefaultOutcome) {
		return s.DefaultOutcome
	}
	return nil
}

// settle settles the delivery on the client's link, unless it is already settled. r.settled stays false if Sender.Settle fails,
// because the delivery or the link has ended in the meantime.
func (r *retirement) settle(outcome amqp.DeliveryState) {
	r.settled = r.settled || r.Link.Settle(r.ref, outcome, nil)
}

// report passes an outcome to the subscriber or subscription that the delivery came from. The store treats nil as the default
// outcome, and counts no failure.
func (r *retirement) report(outcome amqp.DeliveryState) {
	switch {
	case r.Subscriber != nil:
		r.Subscriber.Retire(r.cookie, outcome)
	case r.Subscription != nil:
		r.Subscription.Outcome(r.Handle, outcome)
	}
}

// forgetLocked marks a retirement as finished, releases its memory, and removes it from source.byKey: at once if the delivery is
// settled, and otherwise later, on the connection's reader goroutine.
func (c *Conn) forgetLocked(r *retirement) {
	s := c.sources[r.Link]
	r.finished = true
	r.budget().Release(r.charge)
	if r.settled {
		delete(s.byKey, r.index)
	} else {
		// The connection's reader goroutine has yet to handle the delivery's final endpoint.Outcome. It must still find r, or it
		// would report a second outcome to the subscription. So queue the deletion behind that event. If the link has ended, the
		// callback never runs, and SourceDetached cleans up instead.
		r.Link.Post(func() {
			c.mu.Lock()
			defer c.mu.Unlock()
			delete(s.byKey, r.index)
		})
	}
	s.unfinished--
	if s.unfinished == 0 && s.detached {
		// The link has ended, and r was its last unfinished retirement. So make the calls to the store that AfterTransactions has
		// postponed.
		delete(c.sources, r.Link)
		for _, call := range s.deferred {
			call()
		}
	}
}

// Overdue is called when deliveries on l have exceeded the ack-timeout. It times out each transaction that holds an outcome for
// one of these deliveries. rest lists the deliveries that no transaction holds, which the caller must revoke itself. inUse
// reports whether the connection has ever had a coordinator link (InUse). Overdue may be called on any goroutine.
func (c *Conn) Overdue(l *endpoint.Sender, handles []store.Handle) (rest []store.Handle, inUse bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	s := c.sources[l]
	if s == nil {
		return handles, c.InUse()
	}
	return slices.DeleteFunc(slices.Clone(handles), func(h store.Handle) bool {
		r := s.byKey[h]
		if r == nil {
			return false
		}
		r.overdue = true
		// A commit that has begun can no longer time out.
		if !r.committing && !r.finished {
			c.expire(r.txn, amqp.Errorf(amqp.ErrCondTransactionTimeout,
				"the transaction was not committed within the ack-timeout of a message on link %.64q; commit sooner", l.Name()))
		}
		return true
	}), true
}

func errLinkEnded(l *endpoint.Sender) *amqp.Error {
	return amqp.Errorf(amqp.ErrCondDetachForced, "link %.64q, on which it received messages, has ended", l.Name())
}

// SourceDetached must be called when a link on which the client receives has ended. If the client itself has detached the link,
// the link's outcomes stay in their transactions. If the link was lost or the router ended it, the open transactions with
// outcomes on the link fail, and those outcomes are rolled back at once.
func (c *Conn) SourceDetached(l *endpoint.Sender, how endpoint.Detached) {
	if !c.InUse() {
		return
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	s := c.sources[l]
	if s == nil {
		return
	}
	s.detached = true
	if s.unfinished == 0 {
		delete(c.sources, l)
	}
	if !how.Lost && !how.Local {
		// The client has detached the link itself, and may still commit its outcomes.
		return
	}
	// A transaction that is committing is not affected, because the store decides its result.
	affected := map[*transaction]struct{}{}
	for _, r := range s.byKey {
		if !r.committing && !r.finished {
			affected[r.txn] = struct{}{}
		}
	}
	for t := range affected {
		t.posting.Fail(errLinkEnded(l))
		c.undoLocked(slices.DeleteFunc(slices.Clone(t.retirements), func(r *retirement) bool { return r.Link != l }), failuresOf(how))
	}
}

// AfterTransactions lets a client commit outcomes after it has detached their link l. It wraps the link's subscription, so that
// the store learns of the detach only when those transactions have ended. Otherwise the store would requeue the messages. The
// client gets its detach response at once, because it may wait for the response before committing.
func (c *Conn) AfterTransactions(l *endpoint.Sender, sub store.Subscription) store.Subscription {
	c.mu.Lock()
	defer c.mu.Unlock()
	if s := c.sources[l]; s != nil {
		return &lingeringSubscription{Subscription: sub, conn: c, source: s}
	}
	return sub
}

type lingeringSubscription struct {
	store.Subscription
	conn   *Conn
	source *source
}

func (s *lingeringSubscription) Detach(e store.DetachInfo, done func(*amqp.Error)) {
	s.later(func() { s.Subscription.Detach(e, func(*amqp.Error) {}) })
	done(nil)
}

func (s *lingeringSubscription) ParentEnded(e store.EndEvent) {
	s.later(func() { s.Subscription.ParentEnded(e) })
}

func (s *lingeringSubscription) later(call func()) {
	s.conn.mu.Lock()
	defer s.conn.mu.Unlock()
	if s.source.unfinished == 0 {
		call()
	} else {
		s.source.deferred = append(s.source.deferred, call)
	}
}
