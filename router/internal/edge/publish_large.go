package edge

import (
	"fmt"
	"io"
	"sync/atomic"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/wire"
	"github.com/posthouse/posthouse/router/store"
)

// largePublish is a large message on its way to the node above: on a link and in a session of its own, since it takes long. What follows from the same publisher to the
// same address waits for it (route.large). Its rest is read once, so it can be sent again only if that has not begun.
type largePublish struct {
	store.Publish
	uplink *Uplink
	since  time.Time

	aborted atomic.Bool // by its publisher, who wants no answer
	sent    atomic.Bool // all of it went out

	// guarded by uplink.mu
	link  *endpoint.Sender
	begun bool
	done  bool
}

func (u *Uplink) publishLarge(p store.Publish) {
	x := &largePublish{Publish: p, uplink: u, since: time.Now()}
	u.publisher(p.Address).touch() // it is published to
	u.mu.Lock()
	u.large[x] = struct{}{}
	u.mu.Unlock()
	x.attach()
}

// attach makes a link to the node above.
func (x *largePublish) attach() {
	u := x.uplink
	a := u.conn.Load()
	u.mu.Lock()
	defer u.mu.Unlock()
	if a == nil || x.link != nil || x.begun || x.done || !a.attaches.tryAcquire(x) {
		return
	}
	s, err := a.conn.Begin()
	if err != nil {
		a.attaches.release(x)
		return
	}
	u.links++
	x.link, _ = s.NewSender(amqp.Attach{
		Name: fmt.Sprint(wire.LinkPrefixLarge, u.links), SndSettleMode: amqp.SenderMixed, Source: &amqp.Source{Address: u.local.Node}, Target: &amqp.Target{Address: x.Address},
		Properties: map[amqp.Symbol]any{wire.PropEdgeProducer: u.producer[:], wire.PropEdgeLarge: true},
	}, x)
}

// credit sends the message, when there is some.
func (x *largePublish) credit(above *uplinkConn, l *endpoint.Sender) {
	u := x.uplink
	u.mu.Lock()
	if x.begun || x.done || l.Credit() == 0 || above.quiescing.Load() {
		u.mu.Unlock()
		return
	}
	x.begun = true
	u.mu.Unlock()
	beginning := x.Payload
	if head, tail := withDedupKey(x.Key, x.Payload); head != nil {
		beginning = append(head, tail...)
	}
	msg := endpoint.NewBorrowedMessage(beginning, x)
	feed := endpoint.NewFeed(msg, beginning, x, func(whole bool) {
		x.sent.Store(whole)
		x.Tail.Close()
	})
	msg.Release()
	x.Tail.OnReadable(feed.Fill)
	if _, err := l.Send(&endpoint.Outgoing{Tap: feed.Tap, Tag: wire.AppendPublishTag(nil, u.number.Add(1), x.Type), Cookie: x}, l.Conn().Batch()); err != nil {
		feed.Close()
		x.Tail.Close()
		x.end(&store.Result{Kind: store.Rejected, Err: amqp.Errorf(amqp.ErrCondMessageSizeExceeded, "the message can't be sent to the node above: %v", err)})
	}
}

// Release does nothing: the beginning is the store's own (endpoint.Releaser).
func (x *largePublish) Release() {}

// Read reads what follows the beginning (endpoint.Source).
func (x *largePublish) Read(b []byte) (int, error) {
	n, err := x.Tail.Read(b)
	if err != nil && err != io.EOF {
		x.aborted.Store(true)
	}
	return n, err
}

// Written does nothing: what was read is counted where it came in.
func (x *largePublish) Written(int) {}

// outcome answers the publisher.
func (x *largePublish) outcome(o *endpoint.Outcome) {
	var a store.Result
	switch {
	case !o.Final:
		return
	case !o.Lost:
		a = x.uplink.resultOf(x.Address, o.State)
	case x.aborted.Load():
		x.end(nil)
		return
	case x.sent.Load():
		a = store.Result{Kind: store.Unknown}
	default:
		a = store.Result{Kind: store.Rejected, Err: amqp.Errorf(amqp.ErrCondIllegalState, "the connection to the node above was lost while the message was on its way: send it again")}
	}
	x.end(&a)
}

func (x *largePublish) detached(d endpoint.Detached) {
	x.uplink.mu.Lock()
	x.link = nil
	x.uplink.mu.Unlock()
	if !d.Lost && d.Err != nil {
		a := resultOfDetach(d.Err)
		x.end(&a)
	}
}

// tick gives up what has waited for too long, as upward.look does. What has begun has its outcome by its link.
func (x *largePublish) tick(now time.Time, alone bool) {
	u := x.uplink
	u.mu.Lock()
	begun, linked := x.begun, x.link != nil
	u.mu.Unlock()
	late := now.Sub(x.since) > requestTimeout
	switch _, unseen := u.timeoutResults(x.Address, alone); {
	case begun:
	case linked && late:
		a := u.noCreditResult(x.Address)
		x.end(&a)
	case linked:
	case unseen.now || late:
		if !unseen.count || u.CountPartitioned(x.Address) {
			x.end(&unseen.Result)
		}
	default:
		x.attach()
	}
}

// end answers the publisher, if he wants an answer, and lets the link go.
func (x *largePublish) end(a *store.Result) {
	u := x.uplink
	u.mu.Lock()
	over, link, begun := x.done, x.link, x.begun
	x.done = true
	delete(u.large, x)
	u.mu.Unlock()
	if over {
		return
	}
	if !begun {
		x.Tail.Close() // else it may be read at this moment: its feed does so
	}
	if link != nil {
		link.Detach(true, nil)
	}
	if a != nil {
		x.Receipt.Done(*a)
	}
}
