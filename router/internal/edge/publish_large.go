package edge

import (
	"fmt"
	"io"
	"sync/atomic"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/wire"
)

// largePublish sends one large message from this edge router to its interior router, while the message is still arriving from the
// client. The message travels on a separate link and session so that other messages are not blocked. Meanwhile, package publisher
// delays the client's later messages to the address.
//
// Payload is only the first part of the message. The rest, called the tail, can be read only once, so the message is retried only
// if sending has not begun.
type largePublish struct {
	store.Publish
	uplink *Uplink
	since  time.Time

	aborted atomic.Bool // by the publisher, which then gets no outcome
	sent    atomic.Bool // the last byte has been sent

	// Guarded by Uplink.mu.
	link  *endpoint.Sender
	begun bool
	done  bool
}

func (u *Uplink) publishLarge(p store.Publish) {
	x := &largePublish{Publish: p, uplink: u, since: time.Now()}
	// Locking the address's uplinkPublisher marks it as used, which keeps it from expiring. That publisher maintains the
	// address's status (whether the interior router would admit a publish), which the edge must not forget.
	u.lockPublisher(p.Address).mu.Unlock()
	u.mu.Lock()
	u.large[x] = struct{}{}
	u.mu.Unlock()
	x.attach()
}

// maxDedupKeyBytes is an upper bound on the bytes that withDedupKey adds to a message.
const maxDedupKeyBytes = 256

// attach implements linkOwner.
func (lp *largePublish) attach() {
	u := lp.uplink
	a := u.conn.Load()
	u.mu.Lock()
	defer u.mu.Unlock()
	needsLink := lp.link == nil && !lp.begun && !lp.done
	if a == nil || !needsLink || !a.attaches.tryAcquire(lp) {
		return
	}
	s, err := a.conn.Begin()
	if err != nil {
		a.attaches.release(lp)
		return
	}
	u.links++
	lp.link, _ = s.NewSender(amqp.Attach{
		Name: fmt.Sprint(wire.LinkPrefixLarge, u.links), SndSettleMode: amqp.SenderMixed,
		Source: &amqp.Source{Address: u.local.Node}, Target: &amqp.Target{Address: lp.Address},
		Properties: map[amqp.Symbol]any{
			wire.PropEdgeProducer: u.producer[:], wire.PropEdgeLarge: uint64(len(lp.Payload) + maxDedupKeyBytes), wire.PropEdgeUnrouted: true,
		},
	}, lp)
}

// credit starts sending the message once the link has credit.
func (lp *largePublish) credit(conn *uplinkConn, l *endpoint.Sender) {
	u := lp.uplink
	u.mu.Lock()
	// A message cannot be retried once sending has begun, so do not begin on a connection that is about to close.
	if lp.begun || lp.done || l.Credit() == 0 || conn.quiescing.Load() {
		u.mu.Unlock()
		return
	}
	lp.begun = true
	u.mu.Unlock()
	payload := lp.Payload
	if head, tail := withDedupKey(lp.Key, lp.Payload); head != nil {
		payload = append(head, tail...)
	}
	msg := endpoint.NewBorrowedMessage(payload, lp)
	feed := endpoint.NewFeed(msg, payload, lp, func(whole bool) {
		lp.sent.Store(whole)
		lp.Tail.Close()
	})
	msg.Release()
	lp.Tail.OnReadable(feed.Fill)
	tag := publishTag(&lp.Publish, u.number.Add(1))
	if _, err := l.Send(&endpoint.Outgoing{Tap: feed.Tap, Tag: tag.Append(nil), Cookie: lp}, l.Conn().Batch()); err != nil {
		feed.Close()
		lp.Tail.Close()
		lp.end(&store.Result{Kind: store.Rejected,
			Err: amqp.Errorf(amqp.ErrCondMessageSizeExceeded, "cannot send the message to the interior router: %v", err)})
	}
}

// Release implements endpoint.Releaser. The payload is a copy, and needs no release.
func (lp *largePublish) Release() {}

// Read implements endpoint.FeedSource by reading the tail.
func (lp *largePublish) Read(b []byte) (int, error) {
	n, err := lp.Tail.Read(b)
	if err != nil && err != io.EOF {
		lp.aborted.Store(true)
	}
	return n, err
}

// Written implements endpoint.FeedSource. It does nothing, because the bytes are accounted for on the publisher's connection.
func (lp *largePublish) Written(int) {}

func (lp *largePublish) outcome(o *endpoint.Outcome) {
	var result store.Result
	switch {
	case !o.Final:
		return
	case !o.Lost:
		result = lp.uplink.resultOf(lp.Address, o.State)
	case lp.aborted.Load():
		lp.end(nil)
		return
	case o.Aborted:
		// The publisher did not abort the message, so the message must have exceeded the link's max-message-size.
		result = store.Result{Kind: store.Rejected,
			Err: amqp.Errorf(amqp.ErrCondMessageSizeExceeded, "the message is larger than the interior router accepts")}
	default:
		// The link has ended. A call of detached follows, with the reason.
		return
	}
	lp.end(&result)
}

func (lp *largePublish) detached(d endpoint.Detached) {
	lp.uplink.mu.Lock()
	lp.link = nil
	begun := lp.begun
	lp.uplink.mu.Unlock()
	// If none of these cases applies, sending has not begun and the link was not refused. The message then stays pending, and
	// tick attaches a new link.
	switch {
	case lp.sent.Load() && !rulesOutDelivery(d.Err):
		// The whole message was sent, so it may have been stored.
		lp.end(&store.Result{Kind: store.Unknown})
	case !d.Lost && d.Err != nil:
		// The interior router has refused the link or the message.
		result := resultOfDetach(d.Err)
		lp.end(&result)
	case begun:
		// Only a part of the message was sent, and the tail cannot be read again for a retry. Rejecting is safe, because an
		// incomplete message is never stored.
		lp.end(&store.Result{Kind: store.Rejected, Err: errTransferInterrupted})
	}
}

var errTransferInterrupted = &amqp.Error{Condition: amqp.ErrCondIllegalState, Info: errDisconnected.Info,
	Description: "the connection to the interior router was lost during the transfer; send the message again"}

// rulesOutDelivery reports whether the error of a detach proves that the link's message was not delivered. err may be nil.
func rulesOutDelivery(err *amqp.Error) bool {
	isTooLarge := err != nil && err.Condition == amqp.ErrCondMessageSizeExceeded
	return isTooLarge || isAddressGone(err)
}

// tick applies the timeouts, and attaches a link if necessary. Once sending has begun, no timeout applies.
func (lp *largePublish) tick(now time.Time, disconnected bool) {
	u := lp.uplink
	u.mu.Lock()
	begun, linked := lp.begun, lp.link != nil
	u.mu.Unlock()
	late := now.Sub(lp.since) > requestTimeout
	isHeld := lp.Wait == store.WaitForRecovery && u.holdsUnsent(lp.Address)
	switch _, ifUnsent := u.timeoutResults(lp.Address, disconnected); {
	case begun:
	case linked && late:
		a := u.noCreditResult(lp.Address)
		lp.end(&a)
	case linked:
		// The link may still get credit.
	case late || (ifUnsent.appliesImmediately && !isHeld):
		// The wait for a link is over, and no interior router has received the message. If the message may have reached only the
		// edge's own clients, count it with CountPartitioned before reporting the result, so that durable subscriptions are later
		// told that they missed a message. If counting fails, a later tick retries.
		if !ifUnsent.mustBeCounted || u.CountPartitioned(lp.Address) {
			lp.end(&ifUnsent.Result)
		}
	default:
		lp.attach()
	}
}

// end detaches the link, and reports result unless result is nil.
func (lp *largePublish) end(result *store.Result) {
	u := lp.uplink
	u.mu.Lock()
	closed := lp.done
	link := lp.link
	begun := lp.begun
	lp.done = true
	delete(u.large, lp)
	u.mu.Unlock()
	if closed {
		return
	}
	if !begun {
		// Close the tail here only if sending has not begun. After that, the endpoint.Feed may be reading the tail, and closes it
		// itself.
		lp.Tail.Close()
	}
	if link != nil {
		link.Detach(true, nil)
	}
	if result != nil {
		lp.Receipt.Done(*result)
	}
}
