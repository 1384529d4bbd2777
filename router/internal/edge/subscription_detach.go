package edge

import (
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/wire"
)

// An edge router relays each client's link on a subscription over a link of its own to an interior router. This file ends such
// links.
//
// While the edge has no connection to an interior router, a client may detach, and another link may take over the same durable
// subscription. The interior router must learn of these events in order. So the local links on a durable subscription form a
// chain: Uplink.holders has the newest link (the holder), and subscription.previous points to each link's predecessor. A link
// attaches only after its predecessors have ended.
//
// For example, during an outage link A closes, which deletes the subscription, and link B attaches with the same name. After
// reconnecting, the edge attaches and closes A, and only then attaches B. In the opposite order, A would delete B's subscription.

// register adds x to the uplink's subscriptions, and returns the link that x takes over from, if any.
func (u *Uplink) register(x *subscription) (before *subscription) {
	id := wire.SubscriptionID(&x.request)
	u.mu.Lock()
	before = u.holders[id]
	u.mu.Unlock()
	// Decide whether x becomes the holder:
	//   - A link on a queue or shared subscription never does.
	//   - Any other link does if there is no live holder.
	//   - x replaces a live holder only if x has the same address, still has a client, and is not a lookup (which only finds
	//     the subscription, and receives nothing).
	//
	// u.mu is not held here, because isEnding locks subscription.mu, which comes first in the lock order.
	steals := before != nil && !x.request.Lookup && !x.hasOtherAddressThan(before) && !x.request.ClientHasLeft()
	takesOver := !x.request.Competes() && (before == nil || steals || before.isEnding())
	u.mu.Lock()
	defer u.mu.Unlock()
	u.subs[x] = struct{}{}
	if !takesOver {
		return nil
	}
	before = u.holders[id] // the holder may have changed while u.mu was released
	x.previous = before
	u.holders[id] = x
	return before
}

// hasOtherAddressThan reports whether sub has the same posthouse:subscription name as holder, but another address. The interior
// router may refuse sub, so sub must not steal the subscription from holder.
func (sub *subscription) hasOtherAddressThan(holder *subscription) bool {
	_, named := sub.request.Properties[wire.PropSubscription]
	return named && holder.request.Source != nil && holder.request.Source.Address != sub.request.Source.Address
}

// isEnding reports whether the client's link has ended.
func (sub *subscription) isEnding() bool {
	sub.mu.Lock()
	defer sub.mu.Unlock()
	return sub.ending != nil || sub.closed
}

// noteSharing records whether the interior router reports a shared subscription or a queue, which the client may not have asked
// for. source may be nil.
func (sub *subscription) noteSharing(properties map[amqp.Symbol]any, source *amqp.Source) {
	isQueue := source != nil && source.DistributionMode == amqp.DistributionMove
	sub.mu.Lock()
	defer sub.mu.Unlock()
	sub.shared = sub.shared || isQueue || properties[wire.PropShared] == true
}

// handleTakeover is called when a newer local link has replaced sub as the holder. It ends sub with amqp:link:stolen, unless the
// subscription is shared, or may still turn out to be shared.
func (sub *subscription) handleTakeover() {
	sub.mu.Lock()
	live := sub.ending == nil && !sub.closed
	attached := sub.attached
	// Both links can stay if an operator has made a named subscription shared, or if they consume a queue. Only the attach
	// response shows that. So if sub is named or its response is on the way, postpone the decision until resolveTakeover.
	sub.takeoverPending = !attached && (sub.request.Properties[wire.PropSubscription] != nil || sub.unanswered != nil)
	stays := sub.shared || sub.takeoverPending
	sub.mu.Unlock()
	if !live || stays {
		return
	}
	err := amqp.Errorf(amqp.ErrCondStolen, "the subscription was attached by another link")
	sub.Detach(store.DetachInfo{Abnormal: true, Event: store.LinkDetach}, func(*amqp.Error) {})
	go func() {
		if attached {
			sub.consumer.Ended(err)
		} else {
			sub.consumer.Refused(err)
		}
	}()
}

// resolveTakeover makes the decision that handleTakeover postponed, now that sub's attach response has arrived. If the
// subscription is exclusive, sub ends. If the subscription is shared, the newer links that waited for sub attach alongside it.
func (sub *subscription) resolveTakeover() {
	sub.handleTakeover()
	u := sub.uplink
	u.mu.Lock()
	newest := u.holders[wire.SubscriptionID(&sub.request)]
	u.mu.Unlock()
	if newest == nil {
		return
	}
	for _, waiting := range append(newest.predecessors(), newest) {
		waiting.attach()
	}
}

// awaitsPrevious reports whether sub must delay its attach, because a predecessor has neither ended nor learned that the
// subscription is shared. Predecessors can end in any order, so it follows the chain past those that have ended.
func (sub *subscription) awaitsPrevious() bool {
	sub.mu.Lock()
	before := sub.previous
	sub.mu.Unlock()
	for before != nil {
		before.mu.Lock()
		precedes := !before.closed && !before.shared
		next := before.previous
		before.mu.Unlock()
		if precedes {
			return true
		}
		// This predecessor has ended or is shared. Unlink it, so that the chain does not grow with each takeover.
		before = next
		sub.mu.Lock()
		sub.previous = before
		sub.mu.Unlock()
	}
	return false
}

// predecessors returns the earlier links on the subscription, newest first.
func (sub *subscription) predecessors() (all []*subscription) {
	for {
		sub.mu.Lock()
		before := sub.previous
		sub.mu.Unlock()
		if before == nil {
			return all
		}
		all = append(all, before)
		sub = before
	}
}

// Detach implements store.Subscription. The link to the interior router is detached in the same way as the client's link.
func (sub *subscription) Detach(e store.DetachInfo, done func(*amqp.Error)) {
	sub.mu.Lock()
	if sub.ending != nil || sub.closed {
		sub.mu.Unlock()
		done(nil)
		return
	}
	sub.ending = &e
	sub.done = done
	sub.endedAt = time.Now()
	link := sub.link
	// If the interior router has not answered the edge's attach yet, sub.link is nil and the link is in sub.unanswered. Normally,
	// detach that link at once, so that the attach cannot take over the subscription after the client has left. The exception is
	// a close that may delete the subscription, if the subscription is shared or the client's link was already attached (the edge
	// is reattaching). Such a deletion needs a fully attached link, so wait for the answer.
	needsAttachedLink := (sub.request.Shared || sub.attached) && !sub.nothingToReportLocked()
	if link == nil && !needsAttachedLink {
		link = sub.unanswered
	}
	needless := sub.conn == nil && sub.nothingToReportLocked()
	// If neither case below applies, the detach must wait for a link. subscription.accepted then sends it, unless
	// subscription.tick times out first.
	sub.mu.Unlock()
	switch {
	case link != nil:
		sub.detachLink(link, e)
	case needless:
		sub.end(endpoint.Detached{Lost: true})
	}
}

// nothingToReportLocked reports whether sub, whose client has ended its link, can end without telling an interior router. That
// matters when the edge has no link on which to send the detach. sub.ending must not be nil.
func (sub *subscription) nothingToReportLocked() bool {
	// Only a deliberate close that deletes the subscription must be reported, because only an interior router can perform the
	// deletion. If the client's link ends in any other way, the interior router infers that from the lost connection.
	closes := sub.ending.Closed && !sub.ending.Abnormal
	deletable := !sub.request.Competes() || (sub.request.Shared && !sub.request.Volatile)
	return !closes || !deletable
}

func (sub *subscription) detachLink(l *endpoint.Receiver, e store.DetachInfo) {
	var err *amqp.Error
	if e.Abnormal {
		err = &amqp.Error{Condition: wire.CondLinkEnded, Info: map[amqp.Symbol]any{"event": uint32(e.Event)}}
	}
	l.Detach(e.Closed, err)
}

// ParentEnded implements store.Subscription. It reports that the client's session or connection has ended. The report goes to the
// interior router only after the link has been detached.
func (sub *subscription) ParentEnded(e store.EndEvent) {
	sub.mu.Lock()
	sub.parentEnded = max(sub.parentEnded, e)
	closed := sub.closed
	sub.mu.Unlock()
	if closed {
		sub.uplink.sendEnded(wire.SubscriptionID(&sub.request), e)
	}
}

// sendEnded reports the end of a subscriber's session or connection. Nothing is sent without a connection, because an interior
// router that has lost the edge assumes that all of the edge's clients are gone.
func (u *Uplink) sendEnded(id wire.Digest, e store.EndEvent) {
	u.mu.Lock()
	if u.conn.Load() != nil {
		u.endedUpdates[id] = max(u.endedUpdates[id], e)
	}
	u.mu.Unlock()
	u.flush(nil)
}

// confirmTakeover reports whether to retry an attach that was refused because it would displace another link. The interior router
// refuses unless the attach names that link (earlierLink), because the attach may be stale: its client may have given up and
// reconnected elsewhere, and the attach would evict that client's new link (G16). If the client is still connected to this edge,
// the attach is not stale, and the retry names the link to displace.
func (sub *subscription) confirmTakeover(err *amqp.Error) bool {
	if err == nil {
		return false
	}
	link, displaces := err.Info[store.InfoDisplaces].(string)
	if !displaces || sub.isEnding() || sub.request.ClientHasLeft() {
		return false
	}
	sub.mu.Lock()
	defer sub.mu.Unlock()
	sub.earlierLink = link
	return true
}

func (sub *subscription) detached(d endpoint.Detached) {
	// End a browsing receiver instead of reattaching it, because a new link would start at the first message again.
	if d.Lost && sub.request.Browse && !sub.isEnding() {
		d = endpoint.Detached{Err: amqp.Errorf(amqp.ErrCondDetachForced, "the edge has lost its interior router; browse again")}
		sub.end(d)
	}
	takesOver := sub.confirmTakeover(d.Err)
	sub.mu.Lock()
	sub.link = nil
	sub.unanswered = nil
	sub.conn = nil
	sub.creditLocked()
	clear(sub.refs)
	var answered, revoked []store.Handle
	for h, o := range sub.open {
		// Sort the open deliveries. If the edge has sent the client's outcome (o.decided), the outcome may or may not have
		// reached the interior router, so the delivery is reported as unconfirmed. Without an outcome, the store redelivers the
		// message.
		if o.decided {
			answered = append(answered, h)
		} else {
			revoked = append(revoked, h)
		}
	}
	clear(sub.open)
	// After a lost connection, reattach if the client's link is still open. If the client has ended its link, reattach only to
	// pass on a close that may delete the subscription.
	reattach := d.Lost && (sub.ending == nil || !sub.nothingToReportLocked()) // at the next interior router
	closed := sub.closed
	sub.mu.Unlock()
	if !closed && len(answered) > 0 {
		sub.consumer.Unconfirmed(answered)
	}
	// The client's link stays attached, so take back from the client (consumer.Overdue) the deliveries that have no outcome. The
	// store redelivers those messages, and two consumers would otherwise process them at once.
	if !closed && reattach && len(revoked) > 0 {
		sub.consumer.Overdue(revoked)
	}
	if takesOver {
		sub.attach()
	} else if !closed && !reattach {
		if d.Lost {
			d.Err = nil // The client has detached and nothing is pending, so the uplink's failure does not concern the client.
		}
		sub.end(d)
	}
}

// end finishes the subscription, notifies the client's link, and lets the successor attach.
func (sub *subscription) end(d endpoint.Detached) {
	sub.mu.Lock()
	closed := sub.closed
	attached := sub.attached
	done := sub.done
	parentEnded := sub.parentEnded
	sub.closed = true
	clear(sub.open)
	sub.mu.Unlock()
	if closed {
		return
	}
	u, id := sub.uplink, wire.SubscriptionID(&sub.request)
	earlier := sub.predecessors()
	u.mu.Lock()
	delete(u.subs, sub)
	next := u.holders[id]
	if next == sub {
		// This is the newest link. The newest predecessor that has not ended, if any, becomes the holder again.
		delete(u.holders, id)
		for _, y := range earlier {
			if _, live := u.subs[y]; live {
				u.holders[id] = y // the next link must still wait for y
				break
			}
		}
	}
	u.mu.Unlock()
	if next != nil && next != sub {
		// The successor may be waiting for this link to end. Defer the successor's attach, so that the interior router first
		// learns of this link's end.
		defer next.attach()
	}
	// The client's session or connection has ended too. ParentEnded has deferred that report until after the detach.
	if parentEnded != 0 && !d.Lost {
		u.sendEnded(id, parentEnded)
	}
	err := d.Err
	switch {
	// done is set if Detach was called, because the client ended the link or another local link stole the subscription.
	case done != nil && isAddressGone(err):
		// The interior router no longer has the subscription, so report the close as successful. That happens if an earlier
		// attempt to close deleted the subscription, but its response was lost.
		done(nil)
	case done != nil:
		done(err)
	case !attached:
		sub.consumer.Refused(errOrDetachForced(err))
	default:
		sub.consumer.Ended(errOrDetachForced(err))
	}
}

func errOrDetachForced(err *amqp.Error) *amqp.Error {
	if err == nil {
		return amqp.Errorf(amqp.ErrCondDetachForced, "the interior router ended the link; attach again")
	}
	return err
}

// Close marks all subscriptions as closed. Messages that still wait in localAnycast for a local consumer are returned to their
// publishers, so that their memory is freed. Close must be called after Run has returned.
func (u *Uplink) Close() {
	_, subs, _ := u.snapshot()
	for _, x := range subs {
		x.mu.Lock()
		x.closed = true
		x.mu.Unlock()
	}
	u.anycast.refresh(nil, false)
}

// tick fails an attach or detach that has waited too long for an interior router, and otherwise retries the attach.
func (sub *subscription) tick(now time.Time) {
	sub.mu.Lock()
	connected := sub.link != nil
	attachOverdue := !sub.attached && !sub.request.WaitsInOutage && now.Sub(sub.since) > requestTimeout
	detachOverdue := sub.ending != nil && now.Sub(sub.endedAt) > requestTimeout
	sub.mu.Unlock()
	// Only the client's first attach and its detach can time out. A client whose link is attached keeps the link through any
	// outage.
	if (attachOverdue || detachOverdue) && !connected {
		sub.end(endpoint.Detached{Err: errDisconnected})
		return
	}
	sub.updatePause()
	sub.attach()
}
