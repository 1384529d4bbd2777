package storeclient

import (
	"context"
	"errors"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// This file ends a consumer's link to a stored subscription or queue, without losing the outcomes that the consumer has given.
// The type subscription stands for one such link. Meta is the Raft group that creates and deletes subscriptions, whereas a shard
// stores their messages and commits the outcomes.
//
// A link is ended in one of three ways: by the consumer (Detach), by the router or meta (terminate), or by the shard's leader
// (handleEnded). The consumer's detach may also delete the subscription. The completion function that the consumer passes to
// Detach is called when the outcomes are committed, or when meta has answered the deletion.
//
// Invariants:
//
//   - Before a link sends the detach to the leader, every delivery has an outcome (settleAll). The link then stays registered
//     with the shard until a leader confirms the detach or ends the link, so that the outcomes survive a leader change.
//   - The completion function is called at most once, and never under subscription.mu.

// detachState tracks the consumer's detach of a link. It is guarded by subscription.mu.
type detachState struct {
	detached    bool // the consumer has called Detach or has been told that the link has ended, and must not be called again
	info        store.DetachInfo
	keepOnClose bool              // from meta's open response: by default, closing the link keeps the subscription
	done        func(*amqp.Error) // the completion function; nil after takeDone
}

// takeDone removes and returns the completion function, or nil. The caller must call the function after releasing the lock.
func (e *detachState) takeDone() func(*amqp.Error) {
	done := e.done
	e.done = nil
	return done
}

// Detach implements store.Subscription. The detach also deletes the subscription if subscription.unsubscribes says so. The
// completion function done may be nil, and may be called before Detach returns.
func (s *subscription) Detach(e store.DetachInfo, done func(*amqp.Error)) {
	if done == nil {
		done = func(*amqp.Error) {}
	}
	s.mu.Lock()
	if s.ending.done != nil || s.ending.detached || s.phase >= detaching {
		// The link is already ending, because of an earlier call or because the server has ended the link.
		s.mu.Unlock()
		done(nil)
		return
	}
	s.ending.detached = true
	s.ending.info = e
	s.ending.done = done
	if s.isShared() && !s.req.Queue && s.phase != opening && s.removesShared(e) {
		// Meta removes a shared subscription only when the subscription is unused, so this link must leave the shard first.
		s.ending.done = s.thenRemoveShared(done)
	}
	deletes := s.deletesOnDetach()
	switch {
	case s.attach.withdrawOpen != nil && s.attach.withdrawOpen():
		// The request for meta to open the subscription was still queued, and withdrawOpen has removed it from the queue. If such
		// requests stayed queued, a client could pile them up by attaching and detaching repeatedly.
		s.phase = finished
		s.mu.Unlock()
		var err *amqp.Error
		if deletes {
			err = amqp.Errorf(amqp.ErrCondResourceLimitExceeded, "the subscription was not removed, because over %d requests "+
				"of this user are in progress; close the link after its attach has been answered", maxLinkWorkers)
		}
		s.finish(err)
	case s.phase == opening:
		// Meta has not answered the open request yet. Only after that answer can the subscription be deleted, or the detach be
		// reported to meta (see detachUnjoined). If the detach deletes the subscription, done is therefore called later, by
		// detachUnjoined. Any other detach completes at once.
		if !deletes && s.attach.cancelOpen != nil && s.client.lease.currentMode() == partitioned {
			// Meta is unreachable, so cancel the request. Each user has a limited number of goroutines for such requests
			// (Client.linkWorkers), and this request would occupy one until Config.OpenTimeout.
			s.attach.cancelOpen()
		}
		s.mu.Unlock()
		if !deletes {
			s.finish(nil)
		}
		return
	case s.shard == nil: // The link is a lookup, which only finds a subscription and never registers with a shard.
		s.mu.Unlock()
		s.detachUnjoined()
		return
	case deletes:
		// Send the outcomes although the subscription is about to be deleted, because the deletion may fail.
		s.settleAll(deleting)
		s.mu.Unlock()
		if _, started := s.client.linkWorkers.add(s.req.Owner, s.delete); !started {
			s.finish(nil)
		}
	default:
		// The subscription stays, unless thenRemoveShared removes it afterward. Wait for the outcomes to be committed, so that
		// the consumer's next link does not get settled messages again.
		s.settleAll(detaching)
		s.mu.Unlock()
		s.reportDetach(e.Event)
		s.awaitCommit(nil)
	}
}

// ParentEnded implements store.Subscription. It tells meta that the AMQP session or connection of a detached link has ended.
// Depending on the expiry policy of the link's source, that event starts the timeout after which the subscription expires.
func (s *subscription) ParentEnded(e store.EndEvent) {
	s.mu.Lock()
	gone := s.ending.detached && s.shard != nil && s.expires
	s.mu.Unlock()
	if gone {
		s.reportDetach(e)
	}
}

// deletesOnDetach reports whether the detach in s.ending.info deletes an exclusive subscription. The result is false for a queue,
// and for a shared subscription, which removesShared handles instead.
func (s *subscription) deletesOnDetach() bool {
	return !s.req.Queue && !s.isShared() && s.unsubscribes(s.ending.info)
}

// unsubscribes reports whether the detach e may remove the subscription, and so must be sent to meta. The caller holds s.mu.
func (s *subscription) unsubscribes(e store.DetachInfo) bool {
	switch requested := onClose(s.req.Properties); {
	case !e.Closed || e.Abnormal:
		return false
	case requested != "":
		return requested == "remove"
	case s.req.Volatile:
		return true // a volatile subscription exists only while it has a link
	case s.req.Properties[PropertySubscription] != nil:
		// The link names its subscription in a link property. Keep such a subscription, because many clients close their links at
		// every shutdown, and would lose the backlog and the limits at each restart.
		return false
	case s.req.Lookup:
		return true // a lookup is an attach with a null source, which a JMS client sends only to unsubscribe
	case s.ending.keepOnClose:
		return false
	}
	// The subscription is named after the link. What closing the link does depends on the cluster's feature level, which may have
	// changed since the attach, so meta decides.
	return true
}

// settleAll puts the messages of all deliveries without an outcome back into the backlog, and moves the link to the given phase.
// It does not apply the default outcome of the link's source, which could acknowledge or reject a message only because the server
// ended the link.
func (s *subscription) settleAll(next phase) {
	// The consumer has not received the waiting deliveries, so release them without raising the delivery-count.
	for _, d := range s.deliveries.waiting {
		if d != nil && d.outcome == nil {
			s.releaseUndelivered(d)
		}
	}
	s.deliveries.waiting = nil
	s.returnHeldCopies()
	// Change the phase before settling the remaining deliveries. In an ending phase, subscription.settle also frees the payloads
	// that the consumer still holds.
	s.phase = next
	for _, d := range s.deliveries.unacked {
		if d.outcome == nil {
			s.settleUncounted(d, maybeSeen)
		}
	}
	s.pending = notifications{}
}

// awaitCommit completes the detach once the outcomes are committed, or after detachTimeout. The outcomes are still retried after
// the timeout. If deleting the subscription has failed, the detach completes with deleteErr either way.
func (s *subscription) awaitCommit(deleteErr *amqp.Error) {
	s.mu.Lock()
	if done := s.ending.done; done != nil && deleteErr != nil {
		s.ending.done = func(*amqp.Error) { done(deleteErr) }
	}
	if !s.attach.sent { // The attach was never sent to a leader, so the link can end at once.
		s.endLocked()
	}
	if s.phase == finished {
		// No leader will confirm the detach, so there is nothing to wait for.
		s.mu.Unlock()
		s.shard.removeLink(s)
		s.finish(deleteErr)
		return
	}
	s.phase = detaching
	s.stopTimerLocked()
	s.timer = time.AfterFunc(detachTimeout, func() { s.finish(deleteErr) })
	s.mu.Unlock()
	s.shard.markDirty(s)
}

// finish calls the detach's completion function, at most once.
func (s *subscription) finish(err *amqp.Error) {
	s.mu.Lock()
	done := s.ending.takeDone()
	s.stopTimerLocked()
	s.mu.Unlock()
	if done != nil {
		done(err)
	}
}

// handleDetached processes the leader's report that all outcomes before the detach are committed.
func (s *subscription) handleDetached() {
	s.mu.Lock()
	isReplyToOurDetach := s.phase == detaching && s.leader.detachSent
	if isReplyToOurDetach {
		s.endLocked()
	}
	s.mu.Unlock()
	if isReplyToOurDetach {
		s.shard.removeLink(s)
		s.finish(nil)
	}
}

// handleEnded processes a report from the leader or meta that the link has ended.
func (s *subscription) handleEnded(condition, text string) {
	s.mu.Lock()
	if s.phase == finished {
		s.mu.Unlock()
		return
	}
	c := amqp.Symbol(condition)
	// Two refusals can be cured by asking meta to open the subscription again:
	//   - ErrCondDetachForced: the subscription was about to be removed as unused, so the leader refuses the links that were
	//     opened before then (shard.SubscriptionStatus.Fence). Any link may get this refusal, even a link that did not ask for a
	//     shared subscription, because an operator may have made the subscription shared.
	//   - ErrCondResourceDeleted, for a queue or shared subscription: it was deleted before the link reached the shard.
	mayReopen := c == amqp.ErrCondDetachForced || (c == amqp.ErrCondResourceDeleted && s.req.Competes())
	if mayReopen && s.reopenLocked() {
		// The attach is not answered yet, so the link starts over without the consumer noticing.
		s.mu.Unlock()
		s.shard.removeLink(s)
		deadline := time.Now().Add(s.client.cfg.OpenTimeout)
		s.client.linkWorkers.add(s.req.Owner, func() { s.open(deadline) })
		return
	}
	completes := s.phase != deleting // during a deletion, subscription.delete completes the detach when meta responds
	s.endLocked()
	s.pending.ended = &amqp.Error{Condition: amqp.Symbol(condition), Description: text}
	s.mu.Unlock()
	s.shard.removeLink(s)
	s.shard.markReady(s)
	if completes {
		s.finish(nil)
	}
}

// endLocked frees the memory of all deliveries, without sending any outcome, and moves the link to the phase finished.
func (s *subscription) endLocked() {
	s.phase = finished
	for _, d := range s.deliveries.unacked {
		// Set the size to 0 atomically, so that the bytes are not released again when the consumer later calls delivery.Release.
		if n := d.size.Swap(0); n != 0 {
			s.memory.release(n)
		}
		d.releaseOutcome()
		if d.tail != nil {
			d.tail.end()
		}
	}
	s.usage.bytes = 0
	s.ackTimeout.stop()
	s.deliveries.clear()
	s.countRecords()
	s.leader.unsent = nil
}

// terminate ends the link on behalf of meta or of the router itself. Unless the subscription was deleted, the outcomes that are
// not committed yet are still sent to the leader, because the shard accepts outcomes until it learns that the link has ended.
func (s *subscription) terminate(condition, text string) {
	s.mu.Lock()
	if s.phase >= deleting || s.phase == opening {
		// The link is already ending, or is still waiting for meta and has not registered with a shard.
		s.mu.Unlock()
		return
	}
	if amqp.Symbol(condition) == amqp.ErrCondResourceDeleted {
		// The subscription is removed, so the pending outcomes are dropped. If the subscription is undeleted, the messages are
		// redelivered.
		s.mu.Unlock()
		s.handleEnded(condition, text)
		return
	}
	s.settleAll(detaching)
	s.pending.ended = &amqp.Error{Condition: amqp.Symbol(condition), Description: text}
	s.mu.Unlock()
	s.shard.markReady(s)
	s.shard.markDirty(s)
}

// delete asks meta to delete the subscription. If meta keeps it or the request fails, the link falls back to an ordinary detach,
// and reports the detach to meta. Without the report, meta would consider the subscription attached, and never let it expire.
func (s *subscription) delete() {
	if removed, err := s.requestRemoval(s.link.sub, s.link.gen); !removed {
		s.reportDetach(s.ending.info.Event)
		s.awaitCommit(err)
		return
	}
	s.mu.Lock()
	s.endLocked()
	s.mu.Unlock()
	s.shard.removeLink(s)
	s.finish(nil)
}

func (s *subscription) requestRemoval(sub, gen uint64) (removed bool, _ *amqp.Error) {
	ctx, cancel := context.WithTimeout(s.client.ctx, s.client.cfg.OpenTimeout)
	defer cancel()
	onlyClosed := onClose(s.req.Properties) == "" && !s.req.Lookup && !s.req.Volatile
	err := s.client.callMeta(ctx, &pb.RemoveRequest{Sub: sub, Owner: s.req.Owner, Gen: gen, OnlyClosed: onlyClosed})
	if refusal, ok := err.(*amqp.Error); ok && refusal.Condition == rpc.CondKept {
		return false, nil
	}
	s.mu.Lock()
	attrs := []any{"subscription", s.info.Name, "id", sub, "address", s.info.Source.Address}
	s.mu.Unlock()
	switch {
	case err == nil:
		s.audit("client deleted a subscription", attrs...)
	case errors.As(err, new(timeoutError)):
		// Meta may have committed the removal without responding.
		s.audit("client may have deleted a subscription", attrs...)
	}
	return err == nil, toAMQP(err)
}

// audit records the deletion of a backlog. Volatile subscriptions are not audited, because they always end with their links. If
// the user causes a flood of audit records, the call blocks. It then occupies one of the goroutines that run the user's requests
// (Client.linkWorkers), which throttles the user's further requests.
func (s *subscription) audit(message string, attrs ...any) {
	if s.req.Audit != nil && !s.req.Volatile {
		s.req.Audit(s.client.ctx, message, attrs...)
	}
}

// detachUnjoined ends a link that has not registered with a shard: a lookup, or a link that detached while it waited for meta to
// open the subscription.
func (s *subscription) detachUnjoined() {
	s.mu.Lock()
	s.phase = finished
	deletes := s.deletesOnDetach()
	s.mu.Unlock()
	// Below, the detach is reported to meta only if the link has a generation (the number that meta gives to each attach). A
	// lookup has generation 0, and needs no report, because meta never counts a lookup as attached.
	if deletes {
		_, started := s.client.linkWorkers.add(s.req.Owner, func() {
			removed, err := s.requestRemoval(s.link.sub, s.link.gen)
			if !removed && s.link.gen != 0 {
				s.reportDetach(s.ending.info.Event)
			}
			s.finish(err)
		})
		if !started {
			s.finish(nil) // the client is closed
		}
		return
	}
	if s.link.gen != 0 {
		s.reportDetach(s.ending.info.Event)
	}
	s.finish(nil)
}
