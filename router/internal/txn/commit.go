package txn

import (
	"cmp"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/account"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/wire"
)

// maxAdmissionWait bounds how long a commit waits for the store to admit the transaction's messages, that is, to decide whether
// each message is stored, direct (forwarded without being stored) or rejected. The transaction timeout also bounds the wait, but
// may be too long to leave a client without a response.
const maxAdmissionWait = time.Minute

// startCommitLocked commits t on a new goroutine, which then responds to ref, the client's commit request (a discharge, in AMQP's
// terms). The commits of one coordinator link take effect in the order of their requests.
func (k *Coordinator) startCommitLocked(t *transaction, ref endpoint.DeliveryRef) {
	c := k.conn
	start := time.Now()
	previous := k.lastCommit
	finished := make(chan struct{})
	k.lastCommit = finished
	k.committing++
	c.committing++
	// The discharge has called closeLocked, which released the transaction's memory charge. But t stays in memory during the
	// commit, so charge it again until Coordinator.finish.
	k.link.Conn().Account().Charge(account.ConnectionMemory, transactionSize)
	var outcomes []store.TransactionOutcome
	for _, r := range t.retirements {
		r.committing = true
		if r.removesStored() {
			outcomes = append(outcomes, store.TransactionOutcome{Subscription: r.Subscription, Handle: r.Handle, State: r.outcome})
		}
	}
	go func() {
		defer close(finished)
		if previous != nil {
			<-previous
		}
		result := k.commit(t, outcomes, start.Add(min(c.manager.timeout, maxAdmissionWait)))
		if result.Kind == store.Committed {
			// Non-durable subscribers get the messages only after the commit, because a sent message cannot be taken back.
			var b endpoint.Batch
			t.posting.Distribute(&b)
			b.Flush()
		}
		c.manager.metrics.commit.Observe(time.Since(start).Seconds())
		k.finish(t, ref, result)
	}()
}

// commit waits until the store has admitted the messages of t. It then commits, in one store transaction, the messages that must
// be stored and the given outcomes (the client's accepts and rejects of stored messages). If there are neither, store.Commit is
// skipped, so that direct messages do not depend on storage (G9).
func (k *Coordinator) commit(t *transaction, outcomes []store.TransactionOutcome, deadline time.Time) store.Result {
	publishes, err := t.posting.Admit(deadline, k.ended)
	switch {
	case err != nil:
		return store.Result{Kind: store.Rejected, Err: err}
	case len(publishes)+len(outcomes) == 0:
		return store.Result{Kind: store.Committed}
	}
	result := make(chan store.Result, 1)
	k.conn.manager.store.Commit(store.Transaction{Publishes: publishes, Outcomes: outcomes}, func(r store.Result) { result <- r })
	return <-result
}

// finish applies the result of a commit to the deliveries of t, and reports the result to the client.
func (k *Coordinator) finish(t *transaction, ref endpoint.DeliveryRef, result store.Result) {
	c := k.conn
	c.mu.Lock()
	defer c.mu.Unlock()
	k.committing--
	c.committing--
	k.link.Conn().Account().Release(account.ConnectionMemory, transactionSize)
	switch result.Kind {
	case store.Committed:
		for _, r := range t.retirements {
			c.applyLocked(r)
		}
		c.manager.metrics.end(resultCommitted)
		k.respond(ref, amqp.Accepted{})
	case store.Rejected:
		k.failLocked(t, ref, result.Err)
	default:
		// The store may or may not have committed, so the router can report neither success nor a rollback. It closes the
		// connection instead. Ending only the consumer links is not enough, because ordinary clients reconnect but do not
		// reattach a single link (G16).
		//
		// The outcomes that were part of store.Commit are simply forgotten. If the commit failed, the store redelivers those
		// messages.
		err := errOutcomeUnknown(cmp.Or(result.Err, &amqp.Error{Description: "a shard cannot be reached"}).Description)
		c.manager.publishers.CloseForOutage(k.link.Conn(), err)
		for _, r := range t.retirements {
			if r.removesStored() {
				c.forgetLocked(r)
			}
		}
		// Roll back the outcomes that were not part of store.Commit, such as those of direct messages. If the commit did succeed,
		// that may cause a duplicate, which is better than a lost message.
		c.rollBackLocked(t, failNone)
		c.manager.metrics.end(resultUnknown)
		k.endLocked(err)
	}
}

// errOutcomeUnknown returns the error for a transaction that may or may not commit. The condition is not a transaction error,
// because clients take a transaction error to mean a rollback.
func errOutcomeUnknown(reason string) *amqp.Error {
	err := amqp.Errorf(amqp.ErrCondDetachForced, "the outcome of a commit is unknown; all of it takes effect or none: %s", reason)
	err.Info = map[amqp.Symbol]any{wire.InfoOutcomeUnknown: uint32(1)}
	return err
}
